//! Names, creates and erases the directories of volumes.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use atomic_file::at;
use mounts::{entries, mount_points_below};

use crate::volumes::project_quota;

const NAME_BYTES_MAX: usize = 255;
/// How the name of a provisioned volume begins. The UID of its claim follows.
pub const PROVISIONED_PREFIX: &str = "pvc-";

/// The directory of a volume. A name is one plain component, so that nothing else can be meant.
pub fn directory(root: &Path, name: &str) -> io::Result<PathBuf> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let refused = name.is_empty() || name.len() > NAME_BYTES_MAX || name.starts_with('.');
    if refused || !name.chars().all(plain) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("{name:?} is not the name of a volume"),
        ));
    }
    Ok(root.join(name))
}

/// The names of the volumes in `root`, sorted.
pub fn list(root: &Path) -> io::Result<Vec<String>> {
    let paths = entries(root).map_err(at(root))?;
    let names = paths.iter().filter_map(|path| path.file_name()?.to_str());
    let mut names: Vec<String> =
        names.filter(|name| directory(root, name).is_ok()).map(str::to_owned).collect();
    names.sort();
    Ok(names)
}

/// Whether anything is at `path`, be it a link to a disk that is not mounted.
pub fn exists(path: &Path) -> io::Result<bool> {
    match fs::symlink_metadata(path) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(at(path)(error)),
    }
}

/// Makes the directory unless it is there. Containers of any user may write to it, as to upstream's; no more than `size` bytes,
/// where the file system keeps project quotas.
pub fn create(root: &Path, name: &str, size: Option<u64>) -> io::Result<PathBuf> {
    let path = directory(root, name)?;
    atomic_file::create_directories(root)?;
    // Otherwise every user of the machine could, too.
    atomic_file::make_private(root)?;
    match fs::create_dir(&path) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
        Err(error) => return Err(error),
    }
    // Also for one that was there: the last attempt may have been interrupted here.
    if fs::read_dir(&path)?.next().is_none() {
        fs::set_permissions(&path, fs::Permissions::from_mode(0o777))?;
    }
    // The device may be out of reach, as in a container: better a volume without a limit than none.
    if let Some(size) = size.filter(|size| *size > 0)
        && let Err(error) = project_quota::limit(&path, size)
    {
        tracing::warn!(volume = name, %error, "the volume's size is not limited: setting its project quota failed");
    }

    // The PersistentVolume is stored next, and no pod starts if its directory is missing.
    fs::File::open(&path)?.sync_all()?;
    atomic_file::sync_parent(&path)?;
    Ok(path)
}

/// Deletes the directory and all in it; one that is gone is no error.
pub fn delete(root: &Path, name: &str) -> io::Result<()> {
    let path = directory(root, name)?;
    refuse_mounts(&path)?;

    // First, because only the directory tells its project. No other volume gets a project that still has files.
    let project = if path.is_symlink() { None } else { project_quota::project(&path) };
    if let Some(Err(error)) = project.map(|project| project_quota::release(root, project)) {
        tracing::warn!(volume = name, %error, "failed to remove the volume's project quota");
    }
    mounts::remove_tree(&path)?;

    // Nothing would delete a directory that a power cut brings back.
    if root.exists() { atomic_file::sync_parent(&path) } else { Ok(()) }
}

/// Fails if somebody else's files are mounted at or below `path`.
pub fn refuse_mounts(path: &Path) -> io::Result<()> {
    match mount_points_below(path)?.first() {
        Some(mount) => Err(io::Error::other(format!("{} is a mount point", mount.display()))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_directories_are_created_and_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("volumes");
        let path = create(&root, "pvc-1_default_data", Some(1 << 20)).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o777);
        assert_eq!(fs::metadata(&root).unwrap().permissions().mode() & 0o007, 0);
        fs::write(path.join("file"), "kept").unwrap();
        create(&root, "pvc-1_default_data", Some(1 << 20)).unwrap();
        assert_eq!(fs::read_to_string(path.join("file")).unwrap(), "kept");
        delete(&root, "pvc-1_default_data").unwrap();
        delete(&root, "pvc-1_default_data").unwrap();
        assert!(!path.exists() && root.exists());
    }

    #[test]
    fn an_interrupted_creation_is_completed_but_a_used_directory_keeps_its_mode() {
        for (inner, want) in [("v", 0o777), ("v/data", 0o700)] {
            let root = tempfile::tempdir().unwrap();
            fs::create_dir_all(root.path().join(inner)).unwrap();
            fs::set_permissions(root.path().join("v"), fs::Permissions::from_mode(0o700)).unwrap();
            let path = create(root.path(), "v", None).unwrap();
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, want, "{inner}");
        }
    }

    #[test]
    fn a_name_cannot_lead_out_of_the_volumes() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("volumes");
        fs::create_dir_all(&root).unwrap();
        for name in ["", ".", "..", "../other", "a/b", "/etc", ".hidden", "a\0b", "a b", &"x".repeat(256)] {
            assert!(create(&root, name, None).is_err(), "{name:?}");
            assert!(delete(&root, name).is_err(), "{name:?}");
        }
        assert!(root.exists());
    }
}
