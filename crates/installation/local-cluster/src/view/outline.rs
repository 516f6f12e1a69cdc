//! The view of the host's files for an ordinary user.
//!
//! The kernel lets such a user overlay no directory with a mount below it, because that would show what the mount
//! hides. So those directories are rebuilt as an _outline_, and each of their other entries gets a view of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::Result;
use mounts::MountTable;

use super::{Kind, is_not_viewed};

/// Writes the outline into the directory `outline`. Returns the paths to mount on it, for the host's `shown` mounts.
pub fn split(
    table: &MountTable,
    shown: &BTreeMap<PathBuf, Kind>,
    outline: &Path,
) -> Result<BTreeMap<PathBuf, Kind>> {
    let points: BTreeSet<PathBuf> = table.mounts().map(|mount| mount.point).collect();
    let above: BTreeSet<&Path> = points.iter().flat_map(|point| point.ancestors().skip(1)).collect();

    let mut parts = BTreeMap::from([(PathBuf::from("/"), Kind::Writable)]);
    let mut pending = vec![PathBuf::from("/")];
    fs::create_dir_all(outline)?;
    while let Some(directory) = pending.pop() {
        // What the user may not read is missing.
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
            let (path, file_type) = (entry.path(), entry.file_type()?);
            let copy = outline.join(path.strip_prefix("/")?);
            let is_left_out = is_not_viewed(&path) || (points.contains(&path) && !shown.contains_key(&path));

            if file_type.is_symlink() {
                std::os::unix::fs::symlink(fs::read_link(&path)?, copy)?;
            } else if file_type.is_dir() {
                fs::create_dir(copy)?;
                if !is_left_out && above.contains(path.as_path()) {
                    pending.push(path);
                } else if !is_left_out && fs::read_dir(&path).is_ok() {
                    parts.insert(path.clone(), shown.get(&path).copied().unwrap_or(Kind::Writable));
                }
            } else if file_type.is_file() && !is_left_out && File::open(&path).is_ok() {
                File::create(copy)?;
                parts.insert(path, Kind::ReadOnly);
            }
        }
    }
    Ok(parts)
}
