//! The administrator's kubeconfig on the host.
//!
//! A server replaces that file within its directory, which a node with files of its own does not share with the host.
//! So the first server writes it into its data directory, and the host gets a copy.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::plan::Plan;

/// The file's name in a server's data directory.
pub const FILE: &str = "kubeconfig.yaml";

/// Where server `number` writes its kubeconfig.
pub fn written_by(plan: &Plan, number: u8) -> PathBuf {
    match &plan.kubeconfig {
        Some(of_host) if !plan.has_own_files && plan.servers == 1 => of_host.clone(),
        _ => plan.data_of(number).join(FILE),
    }
}

/// The text that the first server has written. `None` before its first start.
pub fn original(plan: &Plan) -> Option<String> {
    std::fs::read_to_string(written_by(plan, 1)).ok()
}

/// Copies the first server's kubeconfig to the host, with an address that the host reaches and that outlasts that server.
pub fn copy_to_host(plan: &Plan) -> Result<()> {
    let source = written_by(plan, 1);
    let Some(target) = plan.kubeconfig.as_ref().filter(|target| **target != source) else { return Ok(()) };

    let copy = || {
        let mut original = File::open(&source)?;
        let mut text = String::new();
        original.read_to_string(&mut text)?;
        let text = with_hosts_address(plan, &text);
        if std::fs::read_to_string(target).is_ok_and(|present| present == text) {
            return std::fs::set_permissions(target, original.metadata()?.permissions());
        }

        std::fs::create_dir_all(target.parent().unwrap_or(target))?;
        let mut replacement = atomic_file::Replacement::begin(target, original.metadata()?.mode() & 0o777)?;
        replacement.write_all(text.as_bytes())?;
        if let Ok(earlier) = target.metadata() {
            std::os::unix::fs::fchown(replacement.file(), Some(earlier.uid()), Some(earlier.gid()))?;
        }
        replacement.commit_without_sync()
    };
    copy().with_context(|| format!("write {}", target.display()))
}

fn with_hosts_address(plan: &Plan, text: &str) -> String {
    let without_port = |address| membership::url(address, 0).trim_end_matches('0').to_owned();
    let own = without_port(plan.node_address(1));
    match plan.api_port {
        Some(port) => {
            text.replace(&format!("{own}{}", port.node), &membership::url(port.address.into(), port.host))
        }
        None => text.replace(&own, &without_port(plan.server_address())),
    }
}

/// Deletes the kubeconfig at `path` if it leads to this cluster alone.
pub fn delete_if_own(plan: &Plan, path: &Path) -> Result<()> {
    let Ok(config) = client::kubeconfig::read(path) else { return Ok(()) };
    let [only] = &config.clusters[..] else { return Ok(()) };

    let url = only.cluster.as_ref().and_then(|cluster| cluster.server.as_deref());
    if url.is_some_and(|url| plan.serves(url)) {
        std::fs::remove_file(path).with_context(|| format!("delete {}", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use ip_family::IpFamily;

    use super::*;

    #[test]
    fn the_hosts_copy_leads_to_whichever_server_is_up_and_only_its_cluster_deletes_it() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("new/kubeconfig");
        let plan = Plan {
            servers: 3,
            subnet: [198, 18, 7],
            families: vec![IpFamily::V4],
            data_dir: directory.path().to_owned(),
            kubeconfig: Some(target.clone()),
            ..Plan::default()
        };
        let pair = pki::Pair { certificate: "c".into(), key: "k".into() };
        std::fs::create_dir_all(plan.data_of(1)).unwrap();
        std::fs::write(written_by(&plan, 1), pki::kubeconfig("https://198.18.7.2:6443", "ca", "a", &pair))
            .unwrap();

        copy_to_host(&plan).unwrap();
        delete_if_own(&Plan { subnet: [198, 18, 8], ..plan.clone() }, &target).unwrap();

        assert!(std::fs::read_to_string(&target).unwrap().contains("https://198.18.7.254:6443"));
        delete_if_own(&plan, &target).unwrap();
        assert!(!target.exists());
    }
}
