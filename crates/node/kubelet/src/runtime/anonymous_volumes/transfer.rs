//! Copies the files of an anonymous volume into the directory that it hides. All functions block.
//!
//! That directory is never replaced, because other containers may have mounted it. The copy is made in a subdirectory,
//! renamed once it is complete, and then emptied into its parent. The next attempt discards or completes what an
//! interruption has left.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use atomic_file::create_directories;
use mounts::{Space, entries, is_mount_point, names, path_of, remove_tree};

use super::cover::Cover;
use crate::host::beneath;
use crate::host::files::disk_usage;

pub(super) const PARTIAL: &str = ".isopod-partial-";
pub(super) const COMPLETE: &str = ".isopod-complete-";
/// An init container may have prepared empty directories for the data, up to this deep.
const SKELETON_DEPTH_MAX: usize = 8;

impl Cover {
    pub fn has_files(&self) -> io::Result<bool> {
        Ok(!entries(&self.source)?.is_empty())
    }

    pub fn is_in_empty_dir(&self) -> bool {
        self.volume.iter().any(|name| name == "kubernetes.io~empty-dir")
    }

    /// Tells the copies of different containers apart.
    fn tag(&self) -> String {
        self.source.file_name().unwrap_or_default().to_string_lossy().chars().take(12).collect()
    }

    /// Opens the hidden directory, creating it if need be.
    pub fn open(&self) -> io::Result<OwnedFd> {
        let is_kubelets = |name: &str| name == "volume-subpaths" || name.starts_with("kubernetes.io~");
        let needs_mount =
            !self.is_in_empty_dir() && self.volume.to_string_lossy().split('/').any(is_kubelets);
        if needs_mount && !is_mount_point(&self.volume)? {
            return Err(io::Error::other(format!("{} is not mounted", self.volume.display())));
        }

        let opened = beneath::open(&self.volume, &self.part)?;
        if path_of(&opened).is_dir() { Ok(opened) } else { Err(ErrorKind::NotADirectory.into()) }
    }

    /// The identity of the hidden directory, if it exists and has no files.
    pub fn vacancy(&self) -> Option<String> {
        let directory = beneath::open_existing(&self.volume, &self.part).ok()?;
        has_no_files(&directory, SKELETON_DEPTH_MAX).ok()?.then(|| identity(&directory).ok())?
    }

    /// Gives an empty directory the image's files and owner, which the image's program expects there.
    pub fn seed(&self, directory: &OwnedFd) -> io::Result<()> {
        self.resume(directory)?;
        if !is_vacant(directory)? {
            return Ok(());
        }

        // containerd's default says nothing about the image, and an owner other than root is somebody's choice.
        let wanted = self.source.metadata()?;
        let is_default = wanted.uid() == 0 && wanted.mode() & 0o777 == 0o755;
        if !is_default && path_of(directory).metadata()?.uid() == 0 {
            self.hand_over(directory)?;
        }
        if self.has_files()? { self.fill(directory) } else { Ok(()) }
    }

    /// Saves a container's files. If the directory has others, they go beside it, and that path in the volume is returned.
    pub fn save(&self, directory: &OwnedFd) -> io::Result<Option<PathBuf>> {
        if self.resume(directory)? {
            return Ok(None);
        }
        if has_no_files(directory, SKELETON_DEPTH_MAX)? {
            remove_empty_directories(directory, SKELETON_DEPTH_MAX)?;
            self.hand_over(directory)?;
            return self.fill(directory).map(|()| None);
        }

        let part = PathBuf::from(format!("{}.saved-{}", self.part.display(), self.tag()));
        let beside = beneath::open(&self.volume, &part)?;
        self.resume(&beside)?;
        if is_vacant(&beside)? {
            self.hand_over(&beside)?;
            self.fill(&beside)?;
        }
        Ok(Some(part))
    }

    /// Moves the files out of their container's directory, which needs no space. Returns where they are.
    pub fn set_aside(&self) -> io::Result<PathBuf> {
        // The source is ROOT/containers/ID/volumes/NAME.
        let kept = self.source.ancestors().nth(4).ok_or(ErrorKind::InvalidInput)?.join("saved-volumes");
        create_directories(&kept)?;
        fs::set_permissions(&kept, Permissions::from_mode(0o700))?;

        let path = kept.join(self.tag());
        fs::rename(&self.source, &path)?;
        atomic_file::sync_parent(&path)?;
        Ok(path)
    }

    /// Gives the directory the anonymous volume's owner and mode. It stays open to the pod's `fsGroup`.
    fn hand_over(&self, directory: &OwnedFd) -> io::Result<()> {
        let path = path_of(directory);
        let wanted = self.source.metadata()?;
        let has_fs_group = path.metadata()?.mode() & 0o2070 == 0o2070;
        let mode = wanted.mode() & 0o7777 | if has_fs_group { 0o2070 } else { 0 };

        match chown(&path, Some(wanted.uid()), (!has_fs_group).then_some(wanted.gid())) {
            // A file server may refuse, and the mode would then lock the container out.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
            owned => owned.and_then(|()| fs::set_permissions(&path, Permissions::from_mode(mode))),
        }
    }

    fn fill(&self, directory: &OwnedFd) -> io::Result<()> {
        let top = path_of(directory);
        let [partial, complete] = [PARTIAL, COMPLETE].map(|prefix| format!("{prefix}{}", self.tag()));

        // The copy is tried again and again, and the cluster's store may be on the same disk.
        let (needed, _) = disk_usage(&self.source);
        let disk = Space::of(&top)?;
        let free = disk.free_bytes;
        if disk.bytes > 0 && needed > free {
            let text = format!("they need {needed} bytes, and the volume has {free} bytes free");
            return Err(io::Error::new(ErrorKind::StorageFull, text));
        }

        let copy = beneath::open(&top, partial.as_ref())?;
        if let Err(error) = volume_copy::copy_directory(&self.source, &path_of(&copy), &self.nested) {
            // It may have filled the disk.
            return remove_tree(&top.join(&partial)).and(Err(error));
        }

        fs::rename(top.join(&partial), top.join(&complete))?;
        File::open(&top)?.sync_all()?;
        move_up(&top, &complete)
    }

    /// Deals with interrupted copies. Returns whether that has completed this volume's.
    fn resume(&self, directory: &OwnedFd) -> io::Result<bool> {
        let top = path_of(directory);
        let mut is_done = false;
        for name in names(directory)?.iter().filter_map(|name| name.to_str()) {
            if let Some(tag) = name.strip_prefix(COMPLETE) {
                move_up(&top, name)?;
                is_done |= tag == self.tag();
            } else if name.starts_with(PARTIAL) {
                // Renamed first, so that another node that is still writing it cannot declare it complete.
                let discarded = top.join(format!("{PARTIAL}{}", rand::random::<u64>()));
                fs::rename(top.join(name), &discarded)?;
                remove_tree(&discarded)?;
            }
        }
        Ok(is_done)
    }
}

/// The same through every mount of a directory.
pub fn identity(directory: &OwnedFd) -> io::Result<String> {
    path_of(directory).metadata().map(|meta| format!("{}:{}", meta.dev(), meta.ino()))
}

fn is_vacant(directory: &OwnedFd) -> io::Result<bool> {
    Ok(names(directory)?.iter().all(|name| name.to_string_lossy().starts_with(PARTIAL)))
}

fn has_no_files(directory: &OwnedFd, depth: usize) -> io::Result<bool> {
    let top = path_of(directory);
    for name in names(directory)?.iter().filter(|name| !name.to_string_lossy().starts_with(PARTIAL)) {
        let may_descend = depth > 0 && top.join(name).symlink_metadata()?.is_dir();
        if !may_descend || !has_no_files(&beneath::open_existing(&top, name.as_ref())?, depth - 1)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Fails at a file that has appeared meanwhile.
fn remove_empty_directories(directory: &OwnedFd, depth: usize) -> io::Result<()> {
    let top = path_of(directory);
    for name in names(directory)? {
        if depth > 0 {
            remove_empty_directories(&beneath::open_existing(&top, name.as_ref())?, depth - 1)?;
        }
        fs::remove_dir(top.join(name))?;
    }
    Ok(())
}

fn move_up(top: &Path, subdirectory: &str) -> io::Result<()> {
    let copy = beneath::open_existing(top, subdirectory.as_ref())?;
    for name in names(&copy)? {
        fs::rename(path_of(&copy).join(&name), top.join(&name))?;
    }
    fs::remove_dir(top.join(subdirectory))?;
    File::open(top)?.sync_all()
}
