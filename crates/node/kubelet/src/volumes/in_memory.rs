//! Keeps secrets and tokens off the disk.

use std::io;
use std::path::Path;

use mounts::{entries, remove_tree};
use nix::mount::MsFlags;

use super::TMPFS;
use super::mounter::Mounter;

/// The plugins whose volumes may hold secrets, as annotations may.
pub const PLUGINS: [&str; 3] = ["secret", "projected", "downward-api"];

/// Mounts a tmpfs that is not swapped out, where the kernel can promise that.
pub fn mount_tmpfs(mounter: &Mounter, path: &Path, flags: MsFlags, options: &str) -> nix::Result<()> {
    let attempt =
        |options: &str| mounter.mount(Some(Path::new(TMPFS)), path, Some(TMPFS), flags, Some(options));
    attempt(format!("noswap,{options}").trim_end_matches(',')).or_else(|_| attempt(options))
}

/// Makes `path` a tmpfs unless it is one, after deleting what is on the disk there. Returns whether it is new.
///
/// A directory with files stays while containers run (`is_in_use`), because they may have been given that directory.
pub fn ensure(mounter: &Mounter, path: &Path, is_in_use: bool) -> io::Result<bool> {
    if mounter.is_mount_point(path)? {
        return Ok(false);
    }
    if is_in_use && !entries(path)?.is_empty() {
        return Ok(false);
    }
    remove_tree(path)?;
    std::fs::create_dir_all(path)?;
    mount_tmpfs(mounter, path, MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "")
        .map_err(|error| io::Error::other(format!("mounting a tmpfs at {}: {error}", path.display())))?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_directory_that_outlived_its_tmpfs_gets_a_new_one() {
        let root = tempfile::tempdir().unwrap();
        let (mounter, volume) = (Mounter::default(), root.path().join("secret"));
        fs::create_dir(&volume).unwrap();
        fs::write(volume.join("key"), "secret").unwrap();

        assert!(!ensure(&mounter, &volume, true).unwrap() && volume.join("key").exists());
        if !prerequisites::root() {
            return;
        }
        let (first, second) = (ensure(&mounter, &volume, false), ensure(&mounter, &volume, false));
        mounter.detach(&volume, false).unwrap();
        assert_eq!((first.unwrap(), second.unwrap()), (true, false));
        assert!(entries(&volume).unwrap().is_empty(), "nothing is hidden below the tmpfs");
    }
}
