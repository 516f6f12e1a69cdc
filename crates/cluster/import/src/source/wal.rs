//! etcd's write-ahead log. etcd acknowledges a write once it is there, and updates its database file up to 100 ms later.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bytes::{Buf as _, Bytes};
use prost::Message;

const ENTRY_RECORD: i64 = 2;
/// Starts a file, with the checksum of all earlier files.
const CHECKSUM_RECORD: i64 = 4;
/// Other entries change the cluster's members.
const REQUEST_ENTRY: i32 = 0;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    /// Of the data of all records up to this one.
    #[prost(uint32, tag = "2")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

/// The encoded requests that follow the entry `applied`.
///
/// The log does not reliably say which of them were committed. Like a member that becomes the leader, this takes all.
pub fn requests_after(applied: u64, directory: &Path) -> Result<Vec<Bytes>> {
    let files = files(directory)?;
    let first = files.iter().rposition(|(_, first_index)| *first_index <= applied).unwrap_or(0);

    let mut entries = BTreeMap::new();
    for (path, _) in &files[first..] {
        for entry in read_entries(path).with_context(|| format!("read {}", path.display()))? {
            // A new leader's entry replaces those from its index on.
            entries.split_off(&entry.index);
            if entry.index > applied {
                entries.insert(entry.index, entry);
            }
        }
    }

    for (index, expected) in entries.keys().zip(applied + 1..) {
        ensure!(*index == expected, "it lacks entry {expected}. Start the old cluster, and try again");
    }
    Ok(entries.into_values().filter(|entry| entry.kind == REQUEST_ENTRY).map(|entry| entry.data).collect())
}

/// The files in their order, each with the index of its first entry.
fn files(directory: &Path) -> Result<Vec<(PathBuf, u64)>> {
    let listing = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            tracing::warn!(
                ?directory,
                "found no etcd write-ahead log; if etcd was killed, the import may lack its last writes"
            );
            return Ok(Vec::new());
        }
        listing => listing?,
    };

    let first_index =
        |name: &str| u64::from_str_radix(name.strip_suffix(".wal")?.split_once('-')?.1, 16).ok();
    let mut files = Vec::new();
    for file in listing {
        let file = file?;
        files.extend(first_index(&file.file_name().to_string_lossy()).map(|index| (file.path(), index)));
    }
    files.sort();
    Ok(files)
}

/// A file ends at its preallocated zeros, or at a record whose write was interrupted.
fn read_entries(path: &Path) -> Result<Vec<Entry>> {
    let mut rest = Bytes::from(fs::read(path)?);
    let mut checksum = 0;
    let mut entries = Vec::new();
    while let Some(frame) = next_frame(&mut rest) {
        let is_intact = |record: &Record| {
            record.kind == CHECKSUM_RECORD || record.checksum == crc32c::crc32c_append(checksum, &record.data)
        };
        let Some(record) = Record::decode(frame).ok().filter(is_intact) else {
            tracing::warn!(
                ?path,
                "etcd's write-ahead log has an incomplete or damaged record; ignoring the rest of the file"
            );
            break;
        };

        checksum = record.checksum;
        if record.kind == ENTRY_RECORD {
            entries.push(Entry::decode(record.data)?);
        }
    }
    Ok(entries)
}

/// A frame has its length in the lower seven of eight bytes, and is padded to a multiple of eight.
fn next_frame(rest: &mut Bytes) -> Option<Bytes> {
    let length = rest.try_get_u64_le().ok()? & (u64::MAX >> 8);
    let padded = usize::try_from(length.next_multiple_of(8)).ok()?;
    (length > 0 && padded <= rest.len()).then(|| rest.split_to(padded).slice(..length as usize))
}
