//! Copies of the files that may change before a server has fetched them.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use rustix::fs::MemfdFlags;

use crate::listing::Record;
use crate::protocol::Proceed;
use crate::room::{Room, WorkDir};
use crate::tree::{self, CHUNK_BYTES};

/// What is kept in memory if the disk has no room. That suffices for a small database beside many photos.
const MEMORY_BYTES_MAX: u64 = 32 << 20;
/// Each copy in memory takes a file descriptor, so it counts as at least this much.
const MEMORY_BYTES_PER_FILE: u64 = 64 << 10;

#[derive(Clone, Copy, PartialEq)]
pub enum Need {
    /// The file is changing.
    Certain,
    /// The file has changed a moment ago. Its copy leaves half of the room to the others.
    Likely,
    /// The file might change. Its copy also gives way to one that is certain to be needed.
    Precaution,
}

struct Staged {
    version: u64,
    need: Need,
    /// If the copy is not on the disk: the file, and the bytes that it counts as.
    memory: Option<(File, u64)>,
}

struct Disk {
    directory: PathBuf,
    room: Room,
    half_of_room: u64,
}

pub struct Staging {
    /// Or why it cannot be used.
    disk: Result<Disk, String>,
    /// By [`Record::identity`].
    copies: HashMap<u64, Staged>,
    free_memory: u64,
}

impl Staging {
    /// The memory is divided among the number of `roots` that are read together.
    pub fn new(work_dir: &Result<WorkDir, String>, roots: usize) -> Staging {
        let open = |work_dir: &WorkDir| -> io::Result<Disk> {
            let room = work_dir.room()?;
            Ok(Disk { directory: work_dir.path.clone(), half_of_room: room.available()? / 2, room })
        };
        let disk = match work_dir {
            Ok(work_dir) => open(work_dir).map_err(|error| error.to_string()),
            Err(why) => Err(why.clone()),
        };
        Staging { disk, copies: HashMap::new(), free_memory: MEMORY_BYTES_MAX / roots as u64 }
    }

    pub fn has(&self, record: &Record) -> bool {
        self.copies.get(&record.identity).is_some_and(|copy| copy.version == record.version)
    }

    /// The copy of this version, if there is one.
    pub fn open(&self, record: &Record) -> Option<File> {
        let copy = self.copies.get(&record.identity).filter(|copy| copy.version == record.version)?;
        match &copy.memory {
            Some((file, _)) => file.try_clone().ok(),
            None => File::open(self.disk.as_ref().ok()?.path(record.identity)).ok(),
        }
    }

    /// Notes that the copy is not the record's version after all. It still saves the next copy work.
    pub fn disown(&mut self, record: &Record) {
        if let Some(copy) = self.copies.get_mut(&record.identity) {
            copy.version = crate::stamp::random();
        }
    }

    /// Makes a copy, or brings it up to date. After an error there is none.
    pub fn copy(
        &mut self,
        source: &File,
        record: &Record,
        need: Need,
        proceed: Proceed<'_>,
    ) -> io::Result<()> {
        let earlier = self.copies.remove(&record.identity).and_then(|copy| copy.memory);
        self.free_memory += earlier.map_or(0, |(_, bytes)| bytes);

        let bytes = record.length.max(MEMORY_BYTES_PER_FILE);
        let memory = match self.copy_to_disk(source, record, need, proceed) {
            Ok(()) => None,
            Err(_) if (need == Need::Certain || record.is_open) && bytes <= self.free_memory => {
                let copy = rustix::fs::memfd_create("staged", MemfdFlags::CLOEXEC)?.into();
                copy_differences(source, &copy, record.length, proceed)?;
                self.free_memory -= bytes;
                Some((copy, bytes))
            }
            Err(error) => return Err(error),
        };

        self.copies.insert(record.identity, Staged { version: record.version, need, memory });
        Ok(())
    }

    fn copy_to_disk(
        &mut self,
        source: &File,
        record: &Record,
        need: Need,
        proceed: Proceed<'_>,
    ) -> io::Result<()> {
        let disk = self.disk.as_ref().map_err(|why| io::Error::other(why.clone()))?;
        let delete = |identity| drop(fs::remove_file(disk.path(identity)));

        let mut copied = disk.copy(source, record, need, proceed);
        if need == Need::Certain
            && copied.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull)
        {
            let dispensable =
                self.copies.extract_if(|_, copy| copy.need == Need::Precaution && copy.memory.is_none());
            dispensable.for_each(|(identity, _)| delete(identity));
            copied = disk.copy(source, record, need, proceed);
        }
        copied.inspect_err(|_| delete(record.identity))
    }
}

impl Disk {
    fn path(&self, identity: u64) -> PathBuf {
        self.directory.join(identity.to_string())
    }

    fn copy(&self, source: &File, record: &Record, need: Need, proceed: Proceed<'_>) -> io::Result<()> {
        self.room.require(0)?;
        let copy = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(self.path(record.identity))?;
        let old_length = copy.metadata()?.len();
        if old_length > record.length {
            copy.set_len(record.length)?;
        }
        if rustix::fs::ioctl_ficlone(&copy, source).is_ok() {
            return Ok(());
        }

        let spared = if need != Need::Certain && old_length == 0 { self.half_of_room } else { 0 };
        self.room.require(record.room().saturating_sub(old_length) + spared)?;
        copy_differences(source, &copy, record.length, &|| proceed().and_then(|()| self.room.require(0)))
    }
}

/// Compares before it writes: a database changes few pages of a large file, and reading is faster than writing.
fn copy_differences(source: &File, copy: &File, length: u64, proceed: Proceed<'_>) -> io::Result<()> {
    let extents = tree::extents(source, length)?;
    let mut old_length = copy.metadata()?.len();
    let is_still_data = |old: &std::ops::Range<u64>| {
        let new = extents.get(extents.partition_point(|new| new.end < old.end));
        new.is_some_and(|new| new.start <= old.start)
    };
    if !tree::extents(copy, old_length)?.iter().all(is_still_data) {
        copy.set_len(0)?;
        old_length = 0;
    }
    copy.set_len(length)?;

    let mut buffers = [(); 2].map(|()| vec![0; length.min(CHUNK_BYTES as u64) as usize]);
    for (offset, length) in tree::chunks(&extents) {
        proceed()?;
        let [new, old] = buffers.each_mut().map(|buffer| &mut buffer[..length]);
        tree::read_padded(source, new, offset)?;
        if offset < old_length {
            tree::read_padded(copy, old, offset)?;
            if old == new {
                continue;
            }
        }
        copy.write_all_at(new, offset)?;
    }
    Ok(())
}
