//! The file that accompanies each tree in a repository, with what restic does not keep: checksums, versions, and whether
//! a file has holes.
//!
//! After [`MAGIC`] comes the number of records. Each record is followed by the inode number that restic saw.

use std::io::{Read, Write};

use anyhow::{Result, ensure};
use volume_copy::listing::{Listing, Record};
use volume_copy::wire::{read_number, write_number};

const MAGIC: &[u8] = b"isopod listing 1\n";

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
