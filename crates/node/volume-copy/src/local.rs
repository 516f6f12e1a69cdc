//! Copies a directory within a node, without an archive.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::archive::{Entry, Kind};
use crate::tree::{Tree, path_of};
use crate::unpack::{create, set_metadata};

/// Copies `from` into the empty directory `to`, except for the relative paths in `skipped`. The copy is on the disk when
/// this returns.
pub fn copy_directory(from: &Path, to: &Path, skipped: &[PathBuf]) -> io::Result<()> {
    let target = Tree::open(to)?;
    let skipped: Vec<PathBuf> = skipped.iter().map(|path| Path::new(".").join(path)).collect();
    let mut directories = Vec::new();
    let mut first_names = HashMap::new();

    Tree::open(from)?.walk(|mut found| {
        let path = Path::new(OsStr::from_bytes(&found.entry.path));
        if skipped.iter().any(|skipped| path.starts_with(skipped)) {
            return Ok(());
        }
        if found.entry.kind == Kind::File && found.metadata.nlink() > 1 {
            let first = first_names.entry(found.id()).or_insert_with(|| found.entry.path.clone());
            if *first != found.entry.path {
                found.entry.kind = Kind::HardLink(first.clone());
            }
        }

        if found.entry.path != b"."
            && let Some(mut file) = create(&target, &found.entry)?
        {
            io::copy(&mut found.open()?, &mut file)?;
        }
        match found.entry.kind {
            Kind::Directory => directories.push(found.entry),
            Kind::HardLink(_) => {}
            _ => set_permitted_metadata(&target, &found.entry)?,
        }
        Ok(())
    })?;

    directories.iter().rev().try_for_each(|directory| set_permitted_metadata(&target, directory))?;
    target.sync()
}

/// A file server may let nobody choose owners or extended attributes.
pub fn set_permitted_metadata(tree: &Tree, entry: &Entry) -> io::Result<()> {
    match set_metadata(tree, entry) {
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unsupported) => {}
        outcome => return outcome,
    }
    if matches!(entry.kind, Kind::Symlink(_)) {
        return Ok(());
    }
    // Without the set-ID bits, which were meant for another owner.
    fs::set_permissions(path_of(&tree.resolve(&entry.path)?), Permissions::from_mode(entry.mode & 0o1777))
}
