//! Finds the server that a command for credentials means, and refuses flags that name different clusters.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use pki::certificate::blocks;

use crate::cli::local_cluster::Plan;
use crate::host::run_dir::Record;
use crate::host::witness;
use crate::settings::{DATA_DIR, Place};

/// The data directory that the user named, or else that of the running server.
pub fn data_dir(run_dir: &Path, named: &Path) -> PathBuf {
    if let Some(plan) = Plan::of_data(run_dir, named) {
        return plan.data_of(1);
    }
    let recorded = Record::read(run_dir).ok().flatten().filter(|_| named == Path::new(DATA_DIR));
    recorded.map_or_else(|| named.to_owned(), |record| record.data_dir)
}

/// As [`data_dir`], unless the user has `given` the kubeconfig of another cluster.
pub fn checked_data_dir(place: &Place, given: &BTreeMap<String, Vec<String>>) -> Result<PathBuf> {
    let data_dir = data_dir(&place.run_dir, &place.data_dir);
    // Scripts pass the same directory flags on agents, which write no kubeconfig.
    if given.contains_key("write-kubeconfig") && (place.write_kubeconfig.exists() || !names_cluster(given)) {
        check_kubeconfig(&place.write_kubeconfig, &data_dir)?;
    }
    Ok(data_dir)
}

/// Whether the user has chosen one of this machine's clusters.
pub fn names_cluster(given: &BTreeMap<String, Vec<String>>) -> bool {
    ["name", "data-dir", "run-dir", "config"].iter().any(|flag| given.contains_key(*flag))
}

/// Fails unless a kubeconfig leads to the cluster of a data directory.
pub fn check_kubeconfig(kubeconfig: &Path, data_dir: &Path) -> Result<()> {
    if witness::names(kubeconfig, data_dir)? {
        return Ok(());
    }

    let own = blocks(&pki::files::read(&data_dir.join("pki/ca.crt"))?.unwrap_or_default());
    ensure!(
        blocks(&authorities(kubeconfig).unwrap_or_default()).iter().any(|ca| own.contains(ca)),
        "{} is not a kubeconfig of the cluster in {}, so nothing was changed. On a server of the cluster that you mean, \
         choose it with --name or --data-dir alone",
        kubeconfig.display(),
        data_dir.display()
    );
    Ok(())
}

/// The CAs of a kubeconfig's current context, in PEM.
fn authorities(kubeconfig: &Path) -> Option<String> {
    let config = client::kubeconfig::read(kubeconfig).ok()?;
    let current = config.current_context?;
    let context = config.contexts.into_iter().find(|context| context.name == current)?.context?;
    let cluster = config.clusters.into_iter().find(|cluster| cluster.name == context.cluster)?.cluster?;

    match cluster.certificate_authority_data {
        Some(data) => String::from_utf8(BASE64_STANDARD.decode(data).ok()?).ok(),
        None => std::fs::read_to_string(cluster.certificate_authority?).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kubeconfig_of_another_cluster_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let [blue, green, kubeconfig] =
            ["blue", "green", "kubeconfig"].map(|name| directory.path().join(name));
        pki::Pki::open(&green.join("pki")).unwrap();
        let keys = pki::Pki::open(&blue.join("pki")).unwrap();
        let text =
            pki::kubeconfig("https://127.0.0.1", keys.ca_certificate(), "admin", &keys.admin().unwrap());
        std::fs::write(&kubeconfig, text).unwrap();

        check_kubeconfig(&kubeconfig, &blue).unwrap();
        assert!(check_kubeconfig(&kubeconfig, &green).is_err());
    }
}
