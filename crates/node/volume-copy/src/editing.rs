//! The changes to single files and directories that writing and moving aside share.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use rustix::fs::AtFlags;
use rustix::io::Errno;

use crate::listing::{Entry, join};
use crate::tree::{Depth, Tree, path_of};
use crate::unpack::{set_metadata, split};

/// Always the same, so that the next attempt replaces what a killed one has left.
pub const UNFINISHED: &str = ".isopod-unfinished";

/// The path itself, or the nearest directory above it that exists.
pub fn nearest_directory(path: &Path) -> &Path {
    path.ancestors().find(|path| path.is_dir()).unwrap_or(path)
}

/// Creates the missing directories above `path`. They belong to the owner of the one that exists, as in a user's home.
pub fn create_parents(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().skip(1).take_while(|above| !above.exists()).collect();
    let owner = nearest_directory(path).metadata()?;

    for directory in missing.iter().rev() {
        fs::create_dir(directory)?;
    }
    for directory in missing {
        // Only root may give a directory away, and on a file server perhaps nobody.
        let _ = std::os::unix::fs::lchown(directory, Some(owner.uid()), Some(owner.gid()));
    }
    Ok(())
}

/// Removes one name. A directory must be empty but for sockets, which no listing has.
pub fn remove(tree: &Tree, path: &[u8]) -> io::Result<()> {
    let (parent, name) = split(path)?;
    let parent = tree.resolve(parent)?;
    match rustix::fs::unlinkat(&parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => {}
        Err(Errno::NOENT) => return Ok(()),
        outcome => return Ok(outcome?),
    }

    let directory = tree.resolve(&join(path, b"."))?;
    for entry in fs::read_dir(path_of(&directory))? {
        let entry = entry?;
        if entry.file_type()?.is_socket() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(rustix::fs::unlinkat(&parent, name, AtFlags::REMOVEDIR)?)
}

/// Also removes the extended attributes that the entry lacks, such as an ACL that a new file has inherited.
pub fn reset_metadata(tree: &Tree, entry: &Entry) -> io::Result<()> {
    tree.walk_from(&entry.path, Depth::Top, |found| {
        // Security modules assign their labels themselves, and setting the owner removes capabilities.
        let mut names =
            found.entry.xattrs.iter().map(|(name, _)| name).filter(|name| !name.starts_with(b"security."));
        Ok(names.try_for_each(|name| rustix::fs::removexattr(found.path(), &name[..]))?)
    })?;

    if nix::unistd::geteuid().is_root() {
        set_metadata(tree, entry)
    } else {
        crate::local::set_permitted_metadata(tree, entry)
    }
}
