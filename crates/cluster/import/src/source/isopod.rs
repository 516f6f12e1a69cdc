//! Isopod's own store, whether or not its server runs.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Result, bail, ensure};

use super::{COPY_ATTEMPTS, Contents, private_directory};

const CHUNK_BYTES: usize = 1 << 20;

/// The store only appends to its files. If none came or went during a copy, the copy is what a crash would have left.
pub async fn read(store: &Path, scratch: &Path) -> Result<Contents> {
    for _ in 0..COPY_ATTEMPTS {
        let copy = private_directory(scratch)?;
        let names = file_names(store)?;
        ensure!(names.iter().any(|name| name == "VERSION"), "the directory holds no store");

        let copied =
            names.iter().try_for_each(|name| fs::copy(store.join(name), copy.path().join(name)).map(drop));
        if file_names(store)? == names {
            copied?;
            return read_in_place(etcd::Directory::open(copy.path())?).await;
        }
    }
    bail!("it changes faster than it can be copied")
}

fn file_names(directory: &Path) -> io::Result<BTreeSet<OsString>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect()
}

/// Reads a store that no server has open.
pub async fn read_in_place(disk: etcd::Directory) -> Result<Contents> {
    let released = disk.released();
    let engine = etcd::Engine::open(Arc::new(disk), etcd::Options::default())?;

    let contents = present(engine.snapshot());
    drop(engine);
    released.cancelled().await;
    contents
}

/// Unlike a range, a snapshot needs no quorum.
fn present(mut snapshot: etcd::Snapshot) -> Result<Contents> {
    let mut newest = BTreeMap::new();
    while let Some(versions) = snapshot.next(CHUNK_BYTES)? {
        newest.extend(versions.into_iter().map(|version| (version.kv.key.clone(), version.kv)));
    }
    let records = newest.into_values().filter(|record| record.version > 0).map(Arc::unwrap_or_clone);
    Ok(Contents { revision: snapshot.header.revision, records: records.collect() })
}
