//! The file that accompanies each tree in a repository, with what restic does not keep: checksums, versions, and whether
//! a file has holes.
//!
//! After [`MAGIC`] comes the number of records. Each record is followed by the inode number that restic saw.
//!
//! A short listing is embedded in the index, which spares two calls of restic. Any other has a snapshot of its own.

use std::io::{Read, Write};

use anyhow::{Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};
use volume_copy::listing::{Listing, Record};
use volume_copy::wire::{read_number, write_number};

const MAGIC: &[u8] = b"isopod listing 1\n";
/// Every restore reads the whole index, and every backup stores it anew.
const EMBEDDED_BYTES_MAX: usize = 4 << 20;

/// A listing in the index, in Base64.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Embedded(String);

impl Embedded {
    pub fn new(bytes: Vec<u8>) -> Embedded {
        Embedded(BASE64_STANDARD.encode(bytes))
    }

    pub fn read(&self, visit: impl FnMut(Record, u64)) -> Result<()> {
        read(&BASE64_STANDARD.decode(&self.0)?[..], visit)
    }
}

/// How long an embedded listing may be in a backup of so many roots.
pub fn room_in_index(roots: usize) -> usize {
    EMBEDDED_BYTES_MAX / roots.max(1)
}

/// What `write` produces, unless that is longer than `room`.
pub fn within(room: usize, write: impl Fn(&mut dyn Write) -> Result<()>) -> Option<Vec<u8>> {
    let mut buffer = vec![0; room];
    let mut free = &mut buffer[..];
    write(&mut free).ok()?;

    let length = room - free.len();
    buffer.truncate(length);
    Some(buffer)
}

pub fn file_name(tree: &str) -> String {
    format!("{tree}.listing")
}

pub fn write(listing: &Listing, inodes: &[u64], out: &mut dyn Write) -> Result<()> {
    out.write_all(MAGIC)?;
    write_number(out, listing.records.len() as u64)?;
    for (record, inode) in listing.records.iter().zip(inodes) {
        record.write(out)?;
        write_number(out, *inode)?;
    }
    Ok(())
}

/// Succeeds only if the file is whole.
pub fn read(mut input: impl Read, mut visit: impl FnMut(Record, u64)) -> Result<()> {
    let mut magic = [0; MAGIC.len()];
    input.read_exact(&mut magic)?;
    ensure!(magic == MAGIC, "it is damaged, or needs a later release of Isopod");

    for _ in 0..read_number::<u64>(&mut input)? {
        visit(Record::read(&mut input)?, read_number(&mut input)?);
    }
    ensure!(input.read(&mut [0])? == 0, "it is damaged");
    Ok(())
}
