//! `fsGroup`: the files of a volume belong to a group that all containers of the pod are in.

use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use k8s_openapi::api::core::v1::Pod;
use mounts::{names, path_of};
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::Mode;

use super::mounter::Mounter;
use crate::model::spec;

/// The permissions added for owner and group. New files inherit the group of their directory.
const FILE: u32 = 0o660;
const DIRECTORY: u32 = 0o2770;
/// Each level of a walk holds a descriptor and a stack frame.
const DEPTH_MAX: usize = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ownership {
    pub group: u32,
    /// `fsGroupChangePolicy: OnRootMismatch`. Walking a large volume is slow.
    pub only_if_root_differs: bool,
}

impl Ownership {
    pub fn of(pod: &Pod) -> Option<Ownership> {
        let context = spec::spec(pod).security_context.as_ref()?;
        Some(Ownership {
            group: u32::try_from(context.fs_group?).ok()?,
            only_if_root_differs: context.fs_group_change_policy.as_deref() == Some("OnRootMismatch"),
        })
    }

    /// Gives a volume to the group.
    pub async fn apply(self, root: &Path) -> std::io::Result<()> {
        let root = root.to_owned();
        crate::host::files::blocking(move || self.apply_blocking(&root)).await
    }

    /// For volumes that count as set up once they are mounted: after a failure, the next attempt must start over.
    pub(super) async fn apply_or_unmount(self, mounter: &Mounter, mount_point: &Path) -> std::io::Result<()> {
        self.apply(mount_point).await.map_err(|error| match mounter.detach(mount_point, true) {
            Ok(()) => error,
            Err(unmount) => std::io::Error::other(format!("{error}; unmounting failed too: {unmount}")),
        })
    }

    fn apply_blocking(self, root: &Path) -> std::io::Result<()> {
        // A link stands for the directory that it leads to.
        let root = open(root, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
        if !self.only_if_root_differs || !self.is_given(&fs::metadata(path_of(&root))?) {
            self.give(&root, 0)?;
        }
        Ok(())
    }

    fn is_given(self, root: &fs::Metadata) -> bool {
        root.is_dir() && root.gid() == self.group && root.mode() & DIRECTORY == DIRECTORY
    }

    /// Changes the root last, so that a matching root implies a complete walk. Files that cannot be changed are
    /// skipped, but a directory that cannot be read fails the walk.
    ///
    /// Works on open files: a pod that shares the volume could replace any name with a link to the host's files.
    fn give(self, file: &OwnedFd, depth: usize) -> std::io::Result<()> {
        let path = path_of(file);
        let meta = fs::metadata(&path)?;
        if meta.is_symlink() {
            return Ok(());
        }
        if depth > DEPTH_MAX {
            return Err(std::io::Error::other(format!("directories are nested more than {DEPTH_MAX} deep")));
        }
        for name in if meta.is_dir() { names(file)? } else { Vec::new() } {
            let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            let inner = openat(file, name.as_os_str(), flags, Mode::empty()).map_err(std::io::Error::from);
            match inner.and_then(|inner| self.give(&inner, depth + 1)) {
                // Another pod may delete files meanwhile.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                result => result?,
            }
        }
        let mode = meta.mode() & 0o7777 | if meta.is_dir() { DIRECTORY } else { FILE };
        let owned = chown(&path, None, Some(self.group));
        if let Err(error) = owned.and(fs::set_permissions(&path, fs::Permissions::from_mode(mode))) {
            let path = fs::read_link(&path).unwrap_or(path);
            tracing::warn!(path = %path.display(), group = self.group, %error, "failed to apply fsGroup to a file");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ownership_walk_is_skipped_if_the_root_matches() {
        let directory = tempfile::tempdir().unwrap();
        let (root, link) = (directory.path().join("volume"), directory.path().join("link"));
        let file = root.join("file");
        fs::create_dir(&root).unwrap();
        fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&root, &link).unwrap();
        let own = fs::metadata(&file).unwrap().gid();
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o7777;
        let set =
            |path: &Path, mode: u32| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        for (policy, root_before, file_after) in
            [(false, 0o700, 0o660), (false, 0o2770, 0o660), (true, 0o700, 0o660), (true, 0o2770, 0o600)]
        {
            set(&file, 0o600);
            set(&root, root_before);
            Ownership { group: own, only_if_root_differs: policy }.apply_blocking(&link).unwrap();
            assert_eq!((mode(&root), mode(&file)), (0o2770, file_after), "{policy} {root_before:o}");
        }
    }

    fn unreadable_volume(directory: &tempfile::TempDir) -> std::path::PathBuf {
        let root = directory.path().join("volume");
        fs::create_dir(&root).unwrap();
        crate::host::files::tests::bury(&root, DEPTH_MAX + 1);
        root
    }

    #[tokio::test]
    async fn a_volume_is_unmounted_after_an_incomplete_walk() {
        let mounter = Mounter::default();
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("target");
        if crate::volumes::disk::bind(&mounter, &unreadable_volume(&directory), &target).is_err() {
            return crate::host::files::tests::report_skipped();
        }
        let result =
            Ownership { group: 0, only_if_root_differs: false }.apply_or_unmount(&mounter, &target).await;
        let mounted = mounter.is_mount_point(&target);
        let _ = mounter.detach(&target, false);
        assert_eq!((result.is_err(), mounted.unwrap()), (true, false));
    }

    #[test]
    fn an_incomplete_walk_fails_and_leaves_the_root_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let root = unreadable_volume(&directory);
        let before = fs::metadata(&root).unwrap();
        let ownership = Ownership { group: before.gid(), only_if_root_differs: false };
        assert!(ownership.apply_blocking(&root).is_err());
        assert_eq!(fs::metadata(&root).unwrap().mode(), before.mode());
    }

    #[test]
    fn links_do_not_lead_the_walk_out_of_the_volume() {
        let directory = tempfile::tempdir().unwrap();
        let [root, host] = ["volume", "host"].map(|name| directory.path().join(name));
        for path in [&root, &host] {
            fs::create_dir(path).unwrap();
        }
        std::os::unix::fs::symlink(&host, root.join("link")).unwrap();
        let before = fs::metadata(&host).unwrap();
        Ownership { group: before.gid(), only_if_root_differs: false }.apply_blocking(&root).unwrap();
        assert_eq!(fs::metadata(&host).unwrap().mode(), before.mode());
    }
}
