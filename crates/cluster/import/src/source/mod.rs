//! Reads the present value of every key from each kind of store.

mod bolt;
pub mod isopod;
mod kine;
mod replay;
mod wal;

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use etcd::remote::{Options, Remote};
use kube_apiserver::cache::ROOT;
use storage::{KeyRange, KeyValue, RangeRequest, Revision, Store};
use tempfile::TempDir;

/// How often a running store is copied before its reader gives up.
const COPY_ATTEMPTS: usize = 10;
/// Values have up to 1.5 MB, and each answer must arrive within the client's timeout.
const PAGE_KEYS: usize = 200;

#[derive(Clone, Debug)]
pub enum Source {
    /// k3s' `state.db`, which may be in use.
    Sqlite(PathBuf),
    /// A file of `etcdctl snapshot save` or `k3s etcd-snapshot`, which may be zipped.
    EtcdSnapshot(PathBuf),
    /// The data directory of an etcd that was stopped or killed.
    EtcdDirectory(PathBuf),
    Etcd(Options),
}

/// A store at one revision.
#[derive(Default)]
pub struct Contents {
    pub revision: Revision,
    pub records: Vec<KeyValue>,
}

impl Source {
    pub(crate) async fn read(&self, scratch: &Path) -> Result<Contents> {
        let (contents, place) = match self {
            Source::Sqlite(path) => (kine::read(path, scratch), path.display().to_string()),
            Source::EtcdSnapshot(path) => (bolt::read_snapshot(path, scratch), path.display().to_string()),
            Source::EtcdDirectory(path) => (bolt::read_directory(path), path.display().to_string()),
            Source::Etcd(options) => (read_remote(options).await, options.endpoints.join(",")),
        };
        contents.with_context(|| format!("read the store at {place}"))
    }
}

async fn read_remote(options: &Options) -> Result<Contents> {
    let store = Remote::connect(options.clone()).await?;
    let mut request = RangeRequest { limit: PAGE_KEYS, ..RangeRequest::new(KeyRange::prefix(ROOT)) };
    let mut records = Vec::new();
    loop {
        let page = store.range(request.clone()).await?;
        let revision = *request.revision.get_or_insert(page.revision);
        records.extend(page.kvs.into_iter().map(Arc::unwrap_or_clone));
        match records.last() {
            Some(last) if page.more => request.range.start = [&last.key[..], b"\0"].concat().into(),
            _ => return Ok(Contents { revision, records }),
        }
    }
}

/// A directory for the copy of a store, which holds Secrets.
fn private_directory(scratch: &Path) -> Result<TempDir> {
    tempfile::Builder::new()
        .prefix("isopod-import-")
        .permissions(std::fs::Permissions::from_mode(0o700))
        .tempdir_in(scratch)
        .with_context(|| format!("create a directory in {}", scratch.display()))
}
