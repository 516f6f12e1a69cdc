//! Unpacks an archive that is not trusted into an empty directory that nobody else uses.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, PermissionsExt};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, Timespec, Timestamps, XattrFlags};

use crate::archive::{self, Entry, Kind, Layout, damaged};
use crate::room::Room;
use crate::tree::{self, CHUNK_BYTES, Tree, at, path_of};

/// Succeeds only if the archive is complete and `input` ends without an error.
pub fn unpack(mut input: impl Read, tree: &Tree, room: &Room) -> io::Result<()> {
    let root = archive::read_header(&mut input)?.map(|(entry, _)| entry);
    let root = root.filter(|root| root.path == b"." && root.kind == Kind::Directory);
    // A directory gets its metadata after its content, which would change its time and inherit its default ACL.
    let mut unfinished = vec![root.ok_or_else(|| damaged("the top directory"))?];
    let mut buffer = vec![0; CHUNK_BYTES];

    while let Some((entry, layout)) = archive::read_header(&mut input)? {
        let (parent, _) = split(&entry.path)?;
        while let Some(directory) = unfinished.pop_if(|directory| directory.path != parent) {
            set_metadata(tree, &directory)?;
        }
        if unfinished.is_empty() {
            return Err(at(&entry.path, damaged("its directory")));
        }

        room.require(layout.stored_bytes())?;
        if let Some(file) = create(tree, &entry).map_err(|error| at(&entry.path, error))? {
            fill(&file, &layout, &mut input, &mut buffer).map_err(|error| at(&entry.path, error))?;
        }
        match entry.kind {
            Kind::Directory => unfinished.push(entry),
            Kind::HardLink(_) => {}
            _ => set_metadata(tree, &entry)?,
        }
    }

    archive::read_end(&mut input)?;
    unfinished.iter().rev().try_for_each(|directory| set_metadata(tree, directory))
}

/// A path's directory and last name.
pub fn split(path: &[u8]) -> io::Result<(&[u8], &[u8])> {
    crate::listing::split(path)
        .filter(|(_, name)| !matches!(*name, b"" | b"." | b".."))
        .ok_or_else(|| at(path, damaged("its name")))
}

/// Fails if the name exists. Returns a regular file, open for writing.
pub fn create(tree: &Tree, entry: &Entry) -> io::Result<Option<File>> {
    let (parent, name) = split(&entry.path)?;
    let parent = tree.resolve(parent)?;
    match &entry.kind {
        Kind::File => {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            return Ok(Some(rustix::fs::openat(&parent, name, flags, Mode::RWXU)?.into()));
        }
        Kind::Directory => rustix::fs::mkdirat(&parent, name, Mode::RWXU)?,
        Kind::Symlink(target) => rustix::fs::symlinkat(&target[..], &parent, name)?,
        Kind::HardLink(target) => {
            let (directory, first) = split(target)?;
            rustix::fs::linkat(tree.resolve(directory)?, first, &parent, name, AtFlags::empty())?;
        }
        Kind::Fifo => rustix::fs::mknodat(&parent, name, FileType::Fifo, Mode::RWXU, 0)?,
        Kind::Whiteout => rustix::fs::mknodat(&parent, name, FileType::CharacterDevice, Mode::RWXU, 0)?,
    }
    Ok(None)
}

fn fill(file: &File, layout: &Layout, input: &mut impl Read, buffer: &mut [u8]) -> io::Result<()> {
    file.set_len(layout.length)?;
    for (offset, length) in tree::chunks(&layout.extents) {
        input.read_exact(&mut buffer[..length])?;
        file.write_all_at(&buffer[..length], offset)?;
    }
    archive::skip_padding(input, layout.stored_bytes())
}

pub fn set_metadata(tree: &Tree, entry: &Entry) -> io::Result<()> {
    let set = || {
        let handle = tree.resolve(&entry.path)?;
        // For a symbolic link, this path ends at the link and does not lead on to its target.
        let path = path_of(&handle);

        // First, because a change of owner clears capabilities and the set-user-ID bit.
        std::os::unix::fs::chown(&path, Some(entry.uid), Some(entry.gid))?;
        for (name, value) in entry.xattrs.iter().filter(|(name, _)| tree::is_portable(name)) {
            rustix::fs::setxattr(&path, &name[..], value, XattrFlags::empty())
                .map_err(|error| at(name, error.into()))?;
        }
        if !matches!(entry.kind, Kind::Symlink(_)) {
            std::fs::set_permissions(&path, Permissions::from_mode(entry.mode))?;
        }

        let time = Timespec { tv_sec: entry.modified.0, tv_nsec: entry.modified.1.into() };
        let times = Timestamps { last_access: time, last_modification: time };
        Ok(rustix::fs::utimensat(rustix::fs::CWD, &path, &times, AtFlags::empty())?)
    };
    set().map_err(|error| at(&entry.path, error))
}
