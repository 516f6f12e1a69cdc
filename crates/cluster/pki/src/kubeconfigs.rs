//! Tells Isopod's own kubeconfig files from those of the user.

use std::path::Path;

use anyhow::{Context, Result, bail};
use base64::Engine as _;

use super::holders::ADMIN;

/// Whether every cluster in a kubeconfig has this CA.
pub fn has_only_ca(path: &Path, authority: &str) -> bool {
    let encoded = base64::engine::general_purpose::STANDARD.encode(authority);
    let Ok(config) = client::kubeconfig::read(path) else { return false };
    let data =
        |cluster: &kube::config::NamedCluster| cluster.cluster.as_ref()?.certificate_authority_data.clone();
    !config.clusters.is_empty()
        && config.clusters.iter().all(|cluster| data(cluster).as_ref() == Some(&encoded))
}

/// Fails if writing the admin kubeconfig would overwrite unrelated content.
pub fn check_replaceable(path: &Path) -> Result<()> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };

    if text.trim().is_empty() {
        return Ok(());
    }

    let own = client::kubeconfig::parse(text.as_bytes()).is_ok_and(|config| {
        config.clusters.len() <= 1
            && config.auth_infos.len() == 1
            && config.auth_infos.iter().all(|user| user.name == ADMIN)
    });

    if !own {
        bail!(
            "--write-kubeconfig would overwrite {}, which holds more than Isopod's own cluster. Choose another file; \
             isopod kubeconfig merge adds the cluster to yours",
            path.display()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(user: &str) -> String {
        let pair = crate::Pair { certificate: "c".into(), key: "k".into() };
        crate::kubeconfig("https://127.0.0.1:6443", "authority", user, &pair)
    }

    #[test]
    fn files_with_other_clusters_are_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        let other = config("isopod-admin").replace("users:\n", "users:\n- name: other\n  user: {}\n");
        for (text, replaceable) in [
            (config("isopod-admin").as_str(), true),
            ("", true),
            (&config("somebody"), false),
            (&other, false),
            ("notes of mine", false),
        ] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(check_replaceable(&path).is_ok(), replaceable, "{text}");
        }
        check_replaceable(&directory.path().join("new")).unwrap();
    }

    #[test]
    fn the_key_is_on_one_line_and_in_the_form_that_java_clients_read() {
        let pair = crate::self_signed("a", &[], &[]).unwrap();
        let text = crate::kubeconfig("https://127.0.0.1:6443", "authority", "007", &pair);

        let data = text.lines().find_map(|line| line.trim().strip_prefix("client-key-data: ")).unwrap();
        let key = String::from_utf8(base64::engine::general_purpose::STANDARD.decode(data).unwrap()).unwrap();
        assert!(key.starts_with("-----BEGIN EC PRIVATE KEY-----\n"));
        assert!(crate::Pair { key, ..pair }.matches());
        assert_eq!(client::kubeconfig::parse(text.as_bytes()).unwrap().auth_infos[0].name, "007");
    }

    #[test]
    fn a_cluster_is_identified_by_its_ca() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        std::fs::write(&path, config("isopod-admin")).unwrap();
        assert!(has_only_ca(&path, "authority"));
        assert!(!has_only_ca(&path, "another"));
        assert!(!has_only_ca(&directory.path().join("none"), "authority"));
    }
}
