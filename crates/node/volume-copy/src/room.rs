//! Keeps copies from filling a disk.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use mounts::Space;

/// What must stay free on a file system.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Reserve {
    pub bytes: u64,
    pub inodes: u64,
}

/// A directory beside the volumes, for the files of one request.
#[derive(serde::Serialize, serde::Deserialize)]
pub struct WorkDir {
    pub path: PathBuf,
    pub reserve: Reserve,
}

impl WorkDir {
    pub fn room(&self) -> io::Result<Room> {
        Room::of(&self.path, |_, _| self.reserve)
    }
}

pub struct Room {
    directory: File,
    pub reserve: Reserve,
}

impl Room {
    /// `reserve` gets the total bytes and inodes of the directory's file system.
    pub fn of(directory: &Path, reserve: impl FnOnce(u64, u64) -> Reserve) -> io::Result<Room> {
        let directory = File::open(directory)?;
        let disk = Space::of_open(&directory)?;
        Ok(Room { directory, reserve: reserve(disk.bytes, disk.inodes) })
    }

    /// How many bytes fit now.
    pub fn available(&self) -> io::Result<u64> {
        Ok(Space::of_open(&self.directory)?.free_bytes.saturating_sub(self.reserve.bytes))
    }

    /// Fails with [`io::ErrorKind::StorageFull`] unless a file of this size fits now.
    pub fn require(&self, bytes: u64) -> io::Result<()> {
        self.require_after_freeing(bytes, 0)
    }

    /// Like [`Room::require`], as if `freed` more bytes were free.
    pub fn require_after_freeing(&self, bytes: u64, freed: u64) -> io::Result<()> {
        let disk = Space::of_open(&self.directory)?;
        let lack = if disk.free_bytes.saturating_add(freed) < bytes.saturating_add(self.reserve.bytes) {
            let [needed, free, kept] =
                [bytes, disk.free_bytes, self.reserve.bytes].map(|bytes| bytes.div_ceil(1_000_000));
            format!("{needed} MB are needed, {free} MB are free, and {kept} MB must stay free")
        } else if disk.inodes > 0 && disk.free_inodes <= self.reserve.inodes {
            "too few inodes are free".to_owned()
        } else {
            return Ok(());
        };
        Err(io::Error::new(
            io::ErrorKind::StorageFull,
            format!("not enough space on the node's disk: {lack}"),
        ))
    }
}
