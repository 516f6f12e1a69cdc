//! A snapshot that has been unpacked into a directory. Its progress is in its marker. The archive itself never changes.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::json;

use crate::{Outcome, Progress, Readers, Step, certificate, progress_file};

const MARKER: &str = "isopod.json";

const STEPS: &[Step<PathBuf>] = &[Step {
    purpose: "find the server's names, which 0.2.0 and earlier did not save among the flags",
    readers: Readers::AlsoEarlier,
    convert: |unpacked| save_names(unpacked),
}];

/// The progress of a snapshot that this release saves.
pub fn current_progress() -> Progress {
    Progress::after(STEPS)
}

/// Converts the snapshot in the directory `unpacked`.
pub fn migrate(unpacked: &Path) -> Result<()> {
    let marker = unpacked.join(MARKER);
    let stored = progress_file::read(&marker)?;

    // The result is not the machine's state yet, so a trial does not hold up any step.
    crate::run(STEPS, &mut unpacked.to_owned(), stored, false, |_, progress| {
        progress_file::record(&marker, progress)
    })
}

/// Takes `--tls-san`, and the `--node-name` of a server that was the only one, from the API server's certificate.
fn save_names(unpacked: &Path) -> Result<Outcome> {
    let path = unpacked.join("pki/apiserver.crt");
    if !path.exists() {
        return Ok(Outcome::Done);
    }
    let pem = std::fs::read(&path).with_context(|| format!("read {}", path.display()))?;

    // The Service's full name is followed by the node name, and then by the host names of --tls-san.
    let names = certificate::dns_names(&pem);
    let mut names = names.into_iter().skip_while(|name| !name.starts_with("kubernetes.default.svc.")).skip(1);
    let node_name = names.next();
    let tls_san = Vec::from_iter(names).join(",");

    let mut marker = progress_file::read_object(&unpacked.join(MARKER))?;
    let flags =
        marker.entry("flags").or_insert(json!({})).as_object_mut().context("its flags are damaged")?;
    let was_only_server = !flags.contains_key("cluster-init") && !flags.contains_key("server");
    if let Some(node_name) = node_name.filter(|_| was_only_server) {
        flags.entry("node-name").or_insert(json!(node_name));
    }
    if !tls_san.is_empty() {
        flags.entry("tls-san").or_insert(json!(tls_san));
    }

    progress_file::write_object(&unpacked.join(MARKER), &marker)?;
    Ok(Outcome::Done)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::samples::{self, write};

    fn flags(unpacked: &Path) -> Value {
        progress_file::read_object(&unpacked.join(MARKER)).unwrap()["flags"].clone()
    }

    #[test]
    fn only_the_released_snapshot_of_a_single_server_gets_its_node_name() {
        for (sample, file, node_name) in [
            ("single-server-data", "d/data/snapshots/on-demand-d-20261227-044140.tar.gz", json!("d")),
            ("three-servers-data", "a/data/snapshots/on-demand-a-20261227-044142.tar.gz", Value::Null),
        ] {
            let machines = samples::unpack(&samples::released(sample));
            let unpacked = samples::unpack(&machines.path().join(file));
            let service_cidr = flags(unpacked.path())["service-cidr"].clone();

            migrate(unpacked.path()).unwrap();

            let flags = flags(unpacked.path());
            assert_eq!(
                (&flags["node-name"], &flags["service-cidr"]),
                (&node_name, &service_cidr),
                "{sample}"
            );
        }
    }

    #[test]
    fn the_certificate_gives_only_the_names_that_were_not_saved() {
        let names = ["kubernetes", "kubernetes.default.svc.cluster.local", "one", "a.test", "b.test"];
        let certified = rcgen::generate_simple_self_signed(names.map(String::from)).unwrap();
        let saved = json!({"node-name": "two", "tls-san": "192.0.2.9"});

        for (before, after) in [
            (json!({}), json!({"node-name": "one", "tls-san": "a.test,b.test"})),
            (json!({"server": "x"}), json!({"server": "x", "tls-san": "a.test,b.test"})),
            (saved.clone(), saved),
        ] {
            let unpacked = tempfile::tempdir().unwrap();
            write(&unpacked.path().join("pki/apiserver.crt"), &certified.cert.pem());
            write(&unpacked.path().join(MARKER), &json!({"flags": before}).to_string());

            migrate(unpacked.path()).unwrap();

            assert_eq!(flags(unpacked.path()), after);
        }
    }
}
