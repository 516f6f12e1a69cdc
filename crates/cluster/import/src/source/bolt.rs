//! etcd's database file, in a snapshot or a data directory.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::{self, Read as _, Seek as _};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use prost::Message as _;
use storage::KeyValue;

use super::replay::Keyspace;
use super::{Contents, private_directory, wal};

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
        return read_database(path).map(Keyspace::into_contents);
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
    read_database(&unpacked).map(Keyspace::into_contents)
}

pub fn read_directory(directory: &Path) -> Result<Contents> {
    let path = directory.join("member/snap/db");
    let lock = File::open(&path).with_context(|| format!("open {}", path.display()))?;
    match lock.try_lock_shared() {
        Ok(()) => read_with_log(&path, &directory.join("member/wal")),
        Err(TryLockError::WouldBlock) => bail!("etcd is still running"),
        Err(TryLockError::Error(error)) => Err(error.into()),
    }
}

fn read_with_log(database: &Path, log: &Path) -> Result<Contents> {
    let mut keyspace = read_database(database)?;

    let file = etcd::bolt::File::open(File::open(database)?)?;
    let mut applied = 0;
    file.each(b"meta", |key, value| {
        if key == b"consistent_index" {
            applied = u64::from_be_bytes(value.try_into().map_err(io::Error::other)?);
        }
        Ok(())
    })?;

    // During an alarm, etcd logs writes and then refuses them.
    let mut has_alarm = false;
    file.each(b"alarm", |_, _| {
        has_alarm = true;
        Ok(())
    })?;

    if !has_alarm {
        for request in wal::requests_after(applied, log).context("read its write-ahead log")? {
            keyspace.apply(request).context("apply its write-ahead log")?;
        }
    }
    Ok(keyspace.into_contents())
}

fn read_database(path: &Path) -> Result<Keyspace> {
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
    Ok(Keyspace { revision: etcd::backup::last_revision(path)?, present })
}
