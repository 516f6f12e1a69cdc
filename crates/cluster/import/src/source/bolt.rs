//! etcd's database file, in a snapshot or a data directory.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::{self, Read as _, Seek as _};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use prost::Message as _;
use storage::KeyValue;

use super::{Contents, private_directory};

/// A revision and its position take this many bytes. A deletion has one more.
const REVISION_BYTES: usize = 17;
const ZIP_MAGIC: &[u8] = b"PK\x03\x04";
const ZIP_HEADER_BYTES: usize = 30;
const ZIP_DEFLATED: i64 = 8;

pub fn read_snapshot(path: &Path, scratch: &Path) -> Result<Contents> {
    let mut file = File::open(path)?;
    let mut header = [0; ZIP_HEADER_BYTES];
    file.read_exact(&mut header).context("it is not a snapshot")?;
    if !header.starts_with(ZIP_MAGIC) {
        return read_database(path);
    }

    // k3s' archives have one file, which ends with its own checksum.
    let number = |at: usize| i64::from(u16::from_le_bytes([header[at], header[at + 1]]));
    let [method, name_bytes, extra_bytes] = [8, 26, 28].map(number);
    ensure!(method == ZIP_DEFLATED, "k3s did not make this archive. Unzip it, and name the snapshot in it");
    file.seek_relative(name_bytes + extra_bytes)?;

    let directory = private_directory(scratch)?;
    let unpacked = directory.path().join("snapshot");
    io::copy(&mut flate2::read::DeflateDecoder::new(file), &mut File::create(&unpacked)?)
        .context("unzip it")?;
    read_database(&unpacked)
}

pub fn read_directory(directory: &Path) -> Result<Contents> {
    let path = directory.join("member/snap/db");
    let lock = File::open(&path).with_context(|| format!("open {}", path.display()))?;
    match lock.try_lock_shared() {
        Ok(()) => read_database(&path),
        Err(TryLockError::WouldBlock) => bail!("etcd is still running"),
        Err(TryLockError::Error(error)) => Err(error.into()),
    }
}

fn read_database(path: &Path) -> Result<Contents> {
    // Verifies the checksum, where there is one.
    etcd::backup::status(path)?;

    let mut present = BTreeMap::new();
    etcd::bolt::File::open(File::open(path)?)?.each(b"key", |revision, message| {
        let etcd::api::KeyValue { key, value, create_revision, mod_revision, version, lease } =
            etcd::api::KeyValue::decode(message).map_err(io::Error::other)?;
        if revision.len() > REVISION_BYTES {
            present.remove(&key);
        } else {
            present
                .insert(key.clone(), KeyValue { key, value, create_revision, mod_revision, version, lease });
        }
        Ok(())
    })?;
    Ok(Contents { revision: etcd::backup::last_revision(path)?, records: present.into_values().collect() })
}
