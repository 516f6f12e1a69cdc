//! Distinguishes an external datastore that was emptied or replaced from a new one.
//!
//! The first server writes a random ID into the datastore, and each server keeps a copy in its data directory. The
//! cluster's objects would be no evidence, because a running server creates the built-in ones again.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use backoff::Backoff;
use data_dir::DATASTORE_ID;
use storage::{Change, Expect, KeyRange, RangeRequest, Store, WriteRequest};

const KEY: &str = "/registry/isopod-datastore/id";
const ID_LENGTH: usize = 16;
/// A watch would not do: a datastore that starts again without its files sends no event.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// Records the datastore's ID at the first start. Fails at a later one if the datastore no longer has that ID.
pub async fn claim(store: &dyn Store, data_dir: &Path) -> Result<()> {
    let path = data_dir.join(DATASTORE_ID);
    let stored = read(store).await;
    if let Some(known) = pki::files::read(&path)? {
        return if stored == Some(known) { Ok(()) } else { Err(refusal(&path)) };
    }

    if stored.is_none() {
        let change = Change::Put { value: pki::random_text(ID_LENGTH).into(), lease: 0 };
        let request = WriteRequest { key: KEY.into(), expect: Expect::Absent, change };
        store.write(request).await.context("write an ID into the external datastore")?;
    }

    // Another server may have been first.
    let id = read(store).await.context("the external datastore has lost the ID that it was just given")?;
    atomic_file::write(&path, id, 0o600).with_context(|| format!("write {}", path.display()))
}

/// Completes when the datastore answers, and lacks the ID that [`claim`] has recorded.
pub async fn lost(store: &dyn Store, data_dir: &Path) -> anyhow::Error {
    let path = data_dir.join(DATASTORE_ID);
    loop {
        match pki::files::read(&path) {
            Ok(None) => {}
            Ok(known) if read(store).await == known => {}
            Ok(Some(_)) => return refusal(&path),
            Err(error) => tracing::warn!(
                ?path,
                "failed to read the datastore-id file, so Isopod cannot detect whether the external etcd was emptied or replaced: {error:#}"
            ),
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Waits until the datastore answers.
async fn read(store: &dyn Store) -> Option<String> {
    let mut delays = RETRY.delays();
    loop {
        match store.range(RangeRequest::new(KeyRange::key(KEY))).await {
            Ok(found) => return found.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned()),
            Err(error) => {
                tracing::warn!(%error, "failed to read the ID of the external datastore; trying again")
            }
        }
        tokio::time::sleep(delays.next_delay()).await;
    }
}

fn refusal(path: &Path) -> anyhow::Error {
    anyhow!(
        "the external datastore was emptied or replaced, and this server refuses to run without its cluster's state. Check \
         --datastore-endpoint, or restore the datastore with its own tools. To go on with what it holds now, delete {}",
        path.display()
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn an_emptied_datastore_stops_each_server_until_its_administrator_accepts_that() {
        let directories = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [a, b, files] = directories.each_ref().map(tempfile::TempDir::path);
        let disk = Arc::new(etcd::Directory::open(files).unwrap());
        let store = etcd::Engine::open(disk, etcd::Options { sync: false, ..Default::default() }).unwrap();
        for server in [a, b, a] {
            claim(&store, server).await.unwrap();
        }

        let key = "/registry/isopod-datastore/id".into();
        Store::write(&store, WriteRequest { key, expect: Expect::Anything, change: Change::Delete })
            .await
            .unwrap();
        claim(&store, a).await.unwrap_err();
        assert!(lost(&store, a).await.to_string().contains("was emptied"));

        std::fs::remove_file(a.join("datastore-id")).unwrap();
        claim(&store, a).await.unwrap();
        claim(&store, b).await.unwrap_err();
    }
}
