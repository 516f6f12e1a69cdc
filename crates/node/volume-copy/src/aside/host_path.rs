//! Makes way for a restore by moving a whole host path aside.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::{DIRECTORY, Records, Replaced, Site, Stage};
use crate::host_paths::mounts_below;
use crate::room::{Reserve, Room};
use crate::tree::path_of;

/// Fails unless `path`, which has no links in it, can be renamed, and `bytes` more fit on its disk. `reserve` gets the
/// total bytes and inodes of that disk.
pub fn check(path: &Path, bytes: u64, reserve: impl FnOnce(u64, u64) -> Reserve) -> io::Result<()> {
    let parent = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let metadata = fs::metadata(path)?;
    let mounts = mounts_below(parent, &mounts::MountTable::read()?);

    if mounts.iter().any(|mount| parent.join(mount).starts_with(path))
        || metadata.is_dir() && metadata.dev() != fs::metadata(parent)?.dev()
    {
        return Err(io::Error::other("it is a mount point, or contains one"));
    }
    if !metadata.is_dir() && !metadata.is_file() {
        return Err(io::Error::other("it is a socket, a pipe or a device"));
    }
    Room::of(parent, reserve)?.require(bytes)
}

/// Leaves nothing at the site's path.
pub(crate) fn rename(records: &Records, site: &Site) -> io::Result<Replaced> {
    let mut replaced = Replaced::begin(records, site, true)?;
    match site.path.file_name().filter(|_| site.is_file) {
        Some(name) => fs::rename(&site.path, path_of(&replaced.open(&replaced.relative_path())?).join(name))?,
        None => {
            let private = replaced.open(&format!("{DIRECTORY}/{}", replaced.name))?;
            fs::rename(&site.path, path_of(&private).join("files"))?;
        }
    }
    replaced.tree()?.sync()?;
    replaced.is_exact = true;
    replaced.stage = Stage::Kept;
    records.save(&replaced)?;

    // What was replaced within the directory has gone along, and must stay out of it when it returns or is erased.
    for mut inner in records.list()? {
        let Ok(relative) = inner.holder.strip_prefix(&site.path) else { continue };
        let moved = Replaced { holder: replaced.directory().join(relative), ..inner.clone() };
        if moved.directory().exists() {
            rustix::fs::renameat(
                moved.open(DIRECTORY)?,
                &inner.name,
                replaced.open(DIRECTORY)?,
                &inner.name,
            )?;
            inner.holder.clone_from(&replaced.holder);
            records.save(&inner)?;
        }
    }

    replaced.bytes = replaced.measure(&|| Ok(()))?;
    records.save(&replaced)?;
    Ok(replaced)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_must_have_room_for_both() {
        let data = tempfile::tempdir().unwrap();
        let fits = |bytes| check(data.path(), bytes, |_, _| Reserve::default()).map_err(|error| error.kind());

        assert_eq!([1, u64::MAX].map(fits), [Ok(()), Err(io::ErrorKind::StorageFull)]);
    }
}
