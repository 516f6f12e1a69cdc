//! Makes Isopod's store of a cluster's objects.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use etcd::{Header, Version};
use storage::{KeyValue, LeaseId};

use crate::cluster::Cluster;
use crate::later_writes::Baseline;
use crate::source;

/// Of all objects only events expire. They start their usual lifetime again, on one lease.
const LEASE: LeaseId = 1;
const LEASE_SECONDS: i64 = 3600;

impl Cluster {
    /// Writes the store to `directory`, which must be absent or empty. The store appears whole or not at all.
    ///
    /// Its history is marked as compacted at a much higher revision, so that every client lists again.
    pub async fn write(&self, directory: &Path) -> Result<Baseline> {
        let refusals = self.refusals();
        ensure!(refusals.is_empty(), "the cluster cannot be carried over:\n{}", refusals.join("\n"));

        let staged = directory.with_extension("importing");
        remove(&staged)?;
        let written = self.write_through(&staged, directory).await;
        remove(&staged)?;

        written.with_context(|| format!("write the store to {}", directory.display()))?;
        Ok(self.baseline())
    }

    async fn write_through(&self, staged: &Path, directory: &Path) -> Result<()> {
        let mut records: Vec<&KeyValue> =
            self.objects.values().map(|object| &object.stored).chain(&self.foreign).collect();
        records.sort_by_key(|record| record.mod_revision);
        let versions =
            records.chunk_by(|a, b| a.mod_revision == b.mod_revision).flat_map(|same| same.iter().zip(0..));
        let versions = versions.map(|(&record, sub)| {
            let lease = if record.lease == 0 { 0 } else { LEASE };
            Ok(Version { sub, kv: Arc::new(KeyValue { lease, ..record.clone() }) })
        });

        let revision = etcd::leap::revision_after(self.revision);
        let leases = vec![(LEASE, LEASE_SECONDS, LEASE_SECONDS)];
        let header = Header { revision, compacted: revision, leases, meta_version: 1, ..Header::default() };
        let disk = etcd::Directory::open(staged)?;
        etcd::restore(&disk, &header, versions)?;

        let found = source::isopod::read_in_place(disk).await.context("read it back")?.records.len();
        ensure!(found == records.len(), "it has {found} keys instead of {}", records.len());

        // This fails if the directory holds anything.
        std::fs::rename(staged, directory)?;
        Ok(atomic_file::sync_parent(directory)?)
    }
}

fn remove(staged: &Path) -> Result<()> {
    match std::fs::remove_dir_all(staged) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("delete {}", staged.display())),
    }
}
