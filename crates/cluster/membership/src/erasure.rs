//! Erases the cluster's keys and the store on a server that was deleted.
//!
//! Having lost its membership proves nothing to a server: after `--cluster-reset`, the others hear the same, and may
//! have the only copy of the latest writes. The proof is that another server, verified by the cluster's CA, refuses
//! this server's certificate. The files for that question are erased last, so an interrupted erasure is repeated.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use client::JsonApi;
use data_dir::Marker;
use pki::certificate::{blocks, key_id};
use storage::{KeyRange, RangeRequest, Store};

use crate::members::PATH;
use crate::{Config, ENCRYPTION_FLAG, life, token};

const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Only API servers have a certificate for this name.
const SERVER_NAME: &str = "kubernetes.default.svc";
/// The files in `pki` with which a server asks the others. None of them gives access once it is deleted.
const FOR_ASKING: [&str; 3] = ["ca.crt", "admin.crt", "admin.key"];
/// A key for each running API server, which ends with its address.
const API_SERVERS: &str = "/registry/masterleases/";

/// Whether the data directory has the certificate with which [`peers`] are asked.
pub fn can_ask(data_dir: &Path) -> bool {
    FOR_ASKING.iter().all(|name| data_dir.join("pki").join(name).exists())
}

/// Connections to the other servers, with this server's administrator certificate as it is on the disk.
pub async fn peers(data_dir: &Path) -> Result<Vec<JsonApi>> {
    let [authorities, certificate, key] = FOR_ASKING.map(|name| {
        let path = data_dir.join("pki").join(name);
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    });
    let (authorities, pair) = (authorities?, pki::Pair { certificate: certificate?, key: key? });

    let mut peers = Vec::new();
    for url in Marker::read(data_dir)?.unwrap_or_default().peers {
        let text = pki::kubeconfig(&url, &authorities, pki::holders::ADMIN, &pair);
        let mut config = client::kubeconfig::config(client::kubeconfig::parse(text.as_bytes())?).await?;
        config.tls_server_name = Some(SERVER_NAME.to_owned());
        config.proxy_url = None;
        peers.push(JsonApi::new(client::connect(config)?).with_timeout(ANSWER_WITHIN));
    }
    Ok(peers)
}

/// Whether one of `peers` refuses this server's certificate.
pub async fn is_refused(peers: &[JsonApi]) -> bool {
    let answers = futures::future::join_all(peers.iter().map(|peer| peer.get(PATH))).await;
    answers.iter().any(|answer| answer.as_ref().is_err_and(|error| error.code() == Some(401)))
}

/// Records the other running servers as this server's peers. An external datastore has no members that name them.
pub async fn remember_running_servers(config: &Config, store: &dyn Store) -> Result<()> {
    let running = store.range(RangeRequest::new(KeyRange::prefix(API_SERVERS))).await?;
    let addresses = running.kvs.iter().filter_map(|kv| {
        str::from_utf8(&kv.key).ok()?.strip_prefix(API_SERVERS)?.parse::<std::net::IpAddr>().ok()
    });
    let others = addresses.filter(|address| *address != config.address);

    let peers = others.map(|address| crate::url(address, config.api_port)).collect();
    Marker::update(&config.data_dir, |marker| marker.peers = peers)
}

/// Erases the store, and the state of this cluster that restores and rejoins have moved aside. It does not take
/// the store's lock, which a server that has just stopped serving may hold until its process ends.
pub fn erase_stores(data_dir: &Path) -> Result<()> {
    empty(&data_dir.join(life::STORE), &[])?;
    remove(&data_dir.join(data_dir::RESTORING))?;

    let own = authority_keys(data_dir);
    for path in entries(data_dir)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if ![data_dir::BEFORE_RESTORE, data_dir::BEFORE_REJOIN].iter().any(|prefix| name.starts_with(prefix))
        {
            continue;
        }

        // A restore may have replaced another cluster, of which this is the only copy.
        let theirs = authority_keys(&path);
        if theirs.is_empty() || theirs.iter().any(|key| own.contains(key)) {
            remove(&path)?;
        }
    }
    Ok(())
}

/// Erases the keys, the tokens and the shared settings.
pub fn erase_keys(data_dir: &Path) -> Result<()> {
    let keys = data_dir.join("pki");
    // A rejoin brings the cluster's encryption configuration again.
    Marker::update(data_dir, |marker| {
        marker.flags.retain(|flag, value| flag != ENCRYPTION_FLAG || !Path::new(value).starts_with(&keys));
    })?;

    remove(&pki::node_token_file(data_dir))?;
    remove(&token::file(data_dir))?;
    remove(&data_dir.join(pki::keyring::DIRECTORY))?;
    // Without its record, a server that rejoins would count as just upgraded, and could keep its own protections.
    empty(&data_dir.join(data_dir::CLUSTER_SETTINGS), &[data_dir::PROTECTIONS_RECORD])?;
    data_dir::sync(data_dir)?;

    empty(&keys, &FOR_ASKING)?;
    empty(&keys, &[])
}

/// Identifies the CAs in the `pki` below a directory.
fn authority_keys(directory: &Path) -> Vec<String> {
    let bundle = std::fs::read_to_string(directory.join("pki/ca.crt")).unwrap_or_default();
    blocks(&bundle).iter().map(|block| key_id(block)).collect()
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let paths =
        std::fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    paths.with_context(|| format!("read {}", directory.display()))
}

/// Durably deletes what is in a directory, except `kept`. The directory stays, because it may be a disk of its own.
fn empty(directory: &Path, kept: &[&str]) -> Result<()> {
    if !directory.exists() {
        return Ok(());
    }

    for path in entries(directory)? {
        let name = path.file_name().unwrap_or_default();
        if !data_dir::must_stay_in_place(name) && !kept.iter().any(|kept| name == *kept) {
            remove(&path)?;
        }
    }
    data_dir::sync(directory)
}

fn remove(path: &Path) -> Result<()> {
    let removed = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("delete {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use pki::Pki;

    use super::*;

    #[test]
    fn only_this_clusters_keys_and_stores_are_erased() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let pki = Pki::open(&data.join("pki")).unwrap();
        pki.admin().unwrap();
        Pki::open(&data.join("before-restore-1/pki")).unwrap();

        let erased = ["etcd/log", "server-token", "keyring/server.key", "before-rejoin-1/pki/ca.crt"];
        let kept = ["volumes/table", "manifests/app.yaml", "token", "before-restore-1/etcd/log"];
        for name in erased.iter().chain(&kept) {
            std::fs::create_dir_all(data.join(name).parent().unwrap()).unwrap();
            std::fs::write(data.join(name), pki.ca_certificate()).unwrap();
        }
        assert!(can_ask(data));

        for _ in 0..2 {
            erase_stores(data).unwrap();
            erase_keys(data).unwrap();
        }

        assert!(!can_ask(data) && !life::has_cluster(data));
        assert_eq!(erased.map(|name| data.join(name).exists()), [false; 4]);
        assert_eq!(kept.map(|name| data.join(name).exists()), [true; 4]);
    }

    #[test]
    fn an_erased_server_loses_the_clusters_policy_files_and_remembers_its_own_protections() {
        let directory = tempfile::tempdir().unwrap();
        let settings = directory.path().join(data_dir::CLUSTER_SETTINGS);
        let (copies, record) = (settings.join("protections"), settings.join(data_dir::PROTECTIONS_RECORD));
        std::fs::create_dir_all(&copies).unwrap();
        std::fs::write(&record, "{}").unwrap();

        erase_keys(directory.path()).unwrap();

        assert_eq!(entries(&settings).unwrap(), [record]);
    }
}
