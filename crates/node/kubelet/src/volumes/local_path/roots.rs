//! The directories that hold a node's volumes: the default one, and those that StorageClasses name. Each has its own
//! trash, because a rename works only within a file system.
//!
//! The node records the further directories, so that their trash expires even after the class is gone. A lost record
//! is rebuilt as volumes are mounted.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use atomic_file::at;
use mounts::is_same_file;
use parking_lot::Mutex;

use super::directories::{self, PROVISIONED_PREFIX};
use super::trash::Trash;

#[derive(Default)]
pub struct Roots {
    default: Arc<Trash>,
    others: Mutex<Vec<Arc<Trash>>>,
    record: PathBuf,
    retention: Duration,
    /// Notified when a directory is added.
    pub added: tokio::sync::Notify,
}

impl Roots {
    /// Touches none of the directories, because their disks may hang.
    pub fn open(default: PathBuf, retention: Duration, kubelet_dir: &Path) -> Roots {
        let record = kubelet_dir.join("volume-roots.json");
        let recorded: Vec<PathBuf> =
            fs::read(&record).ok().and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();

        let trash = |path| Arc::new(Trash::new(path, retention));
        let others = Mutex::new(recorded.into_iter().filter(|path| *path != default).map(trash).collect());
        Roots { default: trash(default), others, record, retention, added: Default::default() }
    }

    pub fn default_dir(&self) -> &Path {
        self.default.volumes_dir()
    }

    /// The trash of each directory: the default one first, and the others in the order of their addition.
    pub fn all(&self) -> Vec<Arc<Trash>> {
        [self.default.clone()].into_iter().chain(self.others.lock().iter().cloned()).collect()
    }

    /// As [`Roots::all`], without the directories that are links to an earlier one.
    pub fn distinct(&self) -> Vec<Arc<Trash>> {
        let mut distinct: Vec<Arc<Trash>> = Vec::new();
        for trash in self.all() {
            if !distinct.iter().any(|earlier| is_same_file(earlier.volumes_dir(), trash.volumes_dir())) {
                distinct.push(trash);
            }
        }
        distinct
    }

    /// The names of the volumes in one of the directories.
    pub fn volumes_in(&self, root: &Path) -> io::Result<Vec<String>> {
        let mut names = directories::list(root)?;
        names.retain(|name| self.may_hold(root, name));
        Ok(names)
    }

    /// Outside the default directory, what is not named like a provisioned volume is the user's own.
    fn may_hold(&self, root: &Path, name: &str) -> bool {
        root == self.default_dir() || name.starts_with(PROVISIONED_PREFIX)
    }

    /// The trash beside the volume `name`, if the node has that volume. A directory that cannot be read matters only if
    /// no other has the volume.
    pub fn holding(&self, name: &str) -> io::Result<Option<Arc<Trash>>> {
        let mut outcome = Ok(None);
        for trash in self.all().into_iter().filter(|trash| self.may_hold(trash.volumes_dir(), name)) {
            match directories::exists(&directories::directory(trash.volumes_dir(), name)?) {
                Ok(true) => return Ok(Some(trash)),
                Ok(false) => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Brings a volume back from whichever trash has it, unless it is in place somewhere.
    pub fn restore(&self, name: &str) -> io::Result<Option<PathBuf>> {
        if let Some(trash) = self.holding(name)? {
            return trash.restore(name);
        }
        for trash in self.all().iter().filter(|trash| self.may_hold(trash.volumes_dir(), name)) {
            if let Some(path) = trash.restore(name)? {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }

    /// Prepares the directory that a StorageClass names for the new volume `name`.
    pub fn admit(&self, root: &Path, name: &str) -> io::Result<()> {
        if root == self.default_dir() {
            return Ok(());
        }
        let refuse = |reason: &str| {
            let text = format!("the StorageClass's nodePath {} {reason}", root.display());
            Err(io::Error::new(io::ErrorKind::InvalidInput, text))
        };

        if !root.is_absolute() || root.components().any(|part| part == Component::ParentDir) {
            return refuse("must be an absolute path without \"..\"");
        }
        if !self.may_hold(root, name) {
            return refuse("takes only provisioned volumes");
        }
        // Creating it would put the volumes on the system's disk while the intended one is not mounted.
        if !root.is_dir() {
            return refuse("is not a directory on this node. Mount its disk, and create the directory there");
        }
        if is_shared_with_users(root)? {
            return refuse(
                "has other files, and every user may enter it. Choose an empty directory, or close this one with chmod o-rwx",
            );
        }

        atomic_file::make_private(root).map_err(at(root))?;
        self.remember(root)
    }

    /// Records a directory that has volumes of this node.
    pub(super) fn remember(&self, root: &Path) -> io::Result<()> {
        let mut others = self.others.lock();
        let mut paths: Vec<&Path> = others.iter().map(|trash| trash.volumes_dir()).collect();
        if root == self.default_dir() || paths.contains(&root) {
            return Ok(());
        }

        paths.push(root);
        atomic_file::replace(&self.record, &serde_json::to_vec(&paths)?).map_err(at(&self.record))?;
        others.push(Arc::new(Trash::new(root.to_owned(), self.retention)));
        self.added.notify_one();
        Ok(())
    }
}

/// Whether closing the directory would lock users out of files that are not volumes.
fn is_shared_with_users(root: &Path) -> io::Result<bool> {
    let is_open = fs::metadata(root).map_err(at(root))?.permissions().mode() & 0o007 != 0;
    let is_ours = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(PROVISIONED_PREFIX) || [".trash", ".copies", "lost+found"].contains(&&*name)
    };
    Ok(is_open && !mounts::entries(root).map_err(at(root))?.iter().all(is_ours))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path) -> Roots {
        Roots::open(dir.join("default"), Duration::from_secs(60), dir)
    }

    #[test]
    fn a_deleted_volume_stays_on_its_disk_and_returns_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let large = dir.path().join("large");
        fs::create_dir(&large).unwrap();
        let roots = open(dir.path());
        roots.admit(&large, "pvc-1").unwrap();
        let volume = directories::create(&large, "pvc-1", None).unwrap();
        fs::write(volume.join("photo"), "kept").unwrap();

        roots.holding("pvc-1").unwrap().unwrap().put("pvc-1").unwrap();
        assert!(!volume.exists() && !roots.default_dir().exists());

        assert_eq!(open(dir.path()).restore("pvc-1").unwrap(), Some(volume.clone()));
        assert_eq!(fs::read_to_string(volume.join("photo")).unwrap(), "kept");
    }

    #[test]
    fn a_directory_that_is_missing_or_has_users_files_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().join("home");
        fs::create_dir_all(home.join("letters")).unwrap();
        fs::set_permissions(&home, fs::Permissions::from_mode(0o755)).unwrap();
        let roots = open(dir.path());

        for root in [dir.path().join("unmounted"), home.clone(), home.join("letters/.."), "src".into()] {
            assert!(roots.admit(&root, "pvc-1").is_err(), "{root:?}");
        }
        assert_eq!(fs::metadata(&home).unwrap().permissions().mode() & 0o777, 0o755);
        assert_eq!(roots.all().len(), 1);

        roots.remember(&home).unwrap();
        assert!(roots.holding("letters").unwrap().is_none());
        assert!(roots.volumes_in(&home).unwrap().is_empty());
    }

    #[test]
    fn a_stored_record_is_read_and_a_damaged_one_does_not_stop_the_node() {
        for (record, count) in [(r#"["/mnt/large"]"#, 2), ("", 1)] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("volume-roots.json"), record).unwrap();
            assert_eq!(open(dir.path()).all().len(), count);
        }
    }

    #[test]
    fn a_directory_that_cannot_be_read_hides_no_volume_of_another() {
        let dir = tempfile::tempdir().unwrap();
        let (roots, large) = (open(dir.path()), dir.path().join("large"));
        fs::create_dir_all(large.join("pvc-1")).unwrap();
        roots.remember(&large).unwrap();
        std::os::unix::fs::symlink(roots.default_dir(), roots.default_dir()).unwrap();

        assert_eq!(roots.holding("pvc-1").unwrap().unwrap().volumes_dir(), large);
        assert!(roots.holding("pvc-2").is_err());
    }
}
