//! Moves or copies files to the same paths in another tree. It replaces nothing, and can be repeated.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use rustix::fs::AtFlags;
use rustix::io::Errno;

use crate::editing::{UNFINISHED, remove, reset_metadata};
use crate::listing::{Entry, Kind, ROOT, ancestors, join};
use crate::protocol::Proceed;
use crate::tree::{self, CHUNK_BYTES, Depth, FileId, Found, Tree, path_of};
use crate::unpack::{create, split};

#[derive(Clone, Copy, PartialEq)]
pub enum Method {
    Move,
    Copy,
}

pub struct Transfer {
    pub from: Tree,
    pub to: Tree,
    /// The first copy of each file that has several names.
    first_names: HashMap<FileId, Vec<u8>>,
    /// Whether a directory moves by one rename. That also takes along what no walk sees, such as a mount point.
    pub renames_directories: bool,
}

pub fn find(tree: &Tree, path: &[u8]) -> io::Result<Option<Found>> {
    let mut only = None;
    tree.walk_from(path, Depth::Top, |found| {
        only = Some(found);
        Ok(())
    })?;
    Ok(only)
}

impl Transfer {
    pub fn new(from: Tree, to: Tree) -> Transfer {
        Transfer { from, to, first_names: HashMap::new(), renames_directories: false }
    }

    /// Creates a directory and those above it, like their originals, unless they exist.
    pub fn directory(&self, path: &[u8]) -> io::Result<()> {
        let missing: Vec<&[u8]> = ancestors(path).take_while(|path| self.to.resolve(path).is_err()).collect();
        for path in missing.into_iter().rev() {
            let original = find(&self.from, path)?.ok_or(io::ErrorKind::NotFound)?;
            create(&self.to, &original.entry)?;
            reset_metadata(&self.to, &original.entry)?;
        }
        Ok(())
    }

    /// Transfers one name. A directory is only created, and its original stays.
    pub fn entry(&mut self, found: &Found, method: Method) -> io::Result<()> {
        let path = &found.entry.path;
        if found.metadata.is_dir() {
            return self.directory(path);
        }

        let (parent, name) = split(path)?;
        if name == UNFINISHED.as_bytes() {
            return if method == Method::Move { remove(&self.from, path) } else { Ok(()) };
        }
        self.directory(parent)?;
        let destination = self.to.resolve(parent)?;

        match find(&self.to, path)? {
            // An interrupted transfer has copied it.
            Some(other) if other.entry == found.entry && other.metadata.len() == found.metadata.len() => {}
            Some(_) => {
                return Err(io::Error::other("another file has taken its place meanwhile. Move that away"));
            }
            None if method == Method::Copy => self.copy(found, method)?,
            None => match rustix::fs::renameat(self.from.resolve(parent)?, name, &destination, name) {
                // Directories with different project quotas count as different disks too.
                Err(Errno::XDEV) => self.copy(found, method)?,
                renamed => return Ok(renamed?),
            },
        }

        if method == Method::Move {
            File::open(path_of(&destination))?.sync_all()?;
            remove(&self.from, path)?;
        }
        Ok(())
    }

    fn copy(&mut self, found: &Found, method: Method) -> io::Result<()> {
        if let Some(first) = self.first_names.get(&found.id()) {
            return create(&self.to, &Entry { kind: Kind::HardLink(first.clone()), ..found.entry.clone() })
                .map(drop);
        }

        let (parent, name) = split(&found.entry.path)?;
        let unfinished = Entry { path: join(parent, UNFINISHED.as_bytes()), ..found.entry.clone() };
        let parent = self.to.resolve(parent)?;
        let _ = rustix::fs::unlinkat(&parent, UNFINISHED, AtFlags::empty());

        if let Some(copy) = create(&self.to, &unfinished)? {
            copy_content(&found.open()?, &copy, found.metadata.len())?;
            if method == Method::Move {
                copy.sync_all()?;
            }
        }
        reset_metadata(&self.to, &unfinished)?;
        rustix::fs::renameat(&parent, UNFINISHED, &parent, name)?;

        if found.metadata.nlink() > 1 {
            self.first_names.insert(found.id(), found.entry.path.clone());
        }
        Ok(())
    }

    /// Moves a directory with all its files. Returns false if they have to move one by one.
    fn rename_directory(&self, found: &Found) -> io::Result<bool> {
        let path = &found.entry.path;
        if !found.metadata.is_dir() || !matches!(self.to.resolve(path), Err(Errno::NOENT)) {
            return Ok(false);
        }

        let (parent, name) = split(path)?;
        self.directory(parent)?;
        match rustix::fs::renameat(self.from.resolve(parent)?, name, self.to.resolve(parent)?, name) {
            Err(Errno::XDEV) => Ok(false),
            renamed => Ok(renamed.map(|()| true)?),
        }
    }

    /// Transfers `top` and all below it. Without `renames_directories`, it goes one by one, so that mount points stay
    /// where they are.
    pub fn tree(&mut self, top: &[u8], method: Method, proceed: Proceed<'_>) -> io::Result<()> {
        let is_single_file = self.from.single_file().or(self.to.single_file()).is_some();
        let mut directories = Vec::new();
        self.from.try_clone()?.walk_from(top, Depth::All, |found| {
            proceed()?;
            if is_single_file && found.entry.path == ROOT {
                return Ok(());
            }

            self.to.admit(&found.entry.path)?;
            if method == Method::Move && self.renames_directories && self.rename_directory(&found)? {
                return Ok(());
            }
            self.entry(&found, method)?;
            directories.extend(found.metadata.is_dir().then_some(found.entry));
            Ok(())
        })?;

        for directory in directories.iter().rev() {
            reset_metadata(&self.to, directory)?;
            if method == Method::Move && directory.path != ROOT {
                match remove(&self.from, &directory.path) {
                    Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
                    removed => removed?,
                }
            }
        }
        Ok(())
    }
}

fn copy_content(original: &File, copy: &File, length: u64) -> io::Result<()> {
    if rustix::fs::ioctl_ficlone(copy, original).is_ok() {
        return Ok(());
    }
    copy_blocks(original, copy, length, &|| Ok(()))
}

/// Copies a file's content without a reflink, and keeps its holes.
pub fn copy_blocks(original: &File, copy: &File, length: u64, proceed: Proceed<'_>) -> io::Result<()> {
    let mut buffer = vec![0; length.min(CHUNK_BYTES as u64) as usize];
    for (offset, bytes) in tree::chunks(&tree::extents(original, length)?) {
        proceed()?;
        tree::read_padded(original, &mut buffer[..bytes], offset)?;
        copy.write_all_at(&buffer[..bytes], offset)?;
    }
    copy.set_len(length)
}
