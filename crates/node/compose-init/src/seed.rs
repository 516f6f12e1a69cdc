//! Fills an empty volume. The copy is made in a directory inside the volume, whose name says whether it is complete,
//! so the next run can finish an interrupted one without deleting anything else.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

const PARTIAL: &str = ".isopod-seeding";
const COMPLETE: &str = ".isopod-seeded";
/// The kernel's limit for an extended attribute, and for the list of their names.
const ATTRIBUTE_BYTES_MAX: usize = 65536;

/// The first copy of each file with several names, by device and inode.
type Links = HashMap<(u64, u64), PathBuf>;

pub fn seed(from: &Path, volume: &Path) -> io::Result<()> {
    // Pods that share the volume may start together.
    let directory = File::open(volume)?;
    directory.lock()?;

    let partial = volume.join(PARTIAL);
    let complete = volume.join(COMPLETE);
    if partial.try_exists()? {
        fs::remove_dir_all(&partial)?;
    }
    if is_empty(volume)? {
        let from = match fs::canonicalize(from) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            from => from?,
        };
        if !from.is_dir() {
            return Err(ErrorKind::NotADirectory.into());
        }
        copy(&from, &partial, &mut Links::new())?;
        rustix::fs::syncfs(&directory)?;
        fs::rename(&partial, &complete)?;
    }

    if complete.try_exists()? {
        for entry in fs::read_dir(&complete)? {
            let entry = entry?;
            fs::rename(entry.path(), volume.join(entry.file_name()))?;
        }
        // Docker fills volumes before any service starts, so it never undoes the chown of a preparing service.
        let was_given_away = directory.metadata()?.uid() != 0 && complete.metadata()?.uid() == 0;
        if !was_given_away {
            copy_metadata(&complete, volume)?;
        }
        fs::remove_dir(&complete)?;
    }
    directory.sync_all()
}

fn is_empty(volume: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(volume)? {
        if entry?.file_name() != "lost+found" {
            return Ok(false);
        }
    }
    Ok(true)
}

fn copy(from: &Path, to: &Path, links: &mut Links) -> io::Result<()> {
    let metadata = fs::symlink_metadata(from)?;
    if !metadata.is_dir() && metadata.nlink() > 1 {
        let first = links.entry((metadata.dev(), metadata.ino())).or_insert_with(|| to.to_owned());
        if first != to {
            return fs::hard_link(first, to);
        }
    }

    match FileType::from_raw_mode(metadata.mode()) {
        FileType::Directory => {
            fs::create_dir(to)?;
            for entry in fs::read_dir(from)? {
                let entry = entry?;
                copy(&entry.path(), &to.join(entry.file_name()), links)?;
            }
        }
        FileType::RegularFile => fs::copy(from, to).map(drop)?,
        FileType::Symlink => symlink(fs::read_link(from)?, to)?,
        special => rustix::fs::mknodat(CWD, to, special, Mode::empty(), metadata.rdev())?,
    }
    copy_metadata(from, to)
}

fn copy_metadata(from: &Path, to: &Path) -> io::Result<()> {
    // The owner comes first, because changing it clears set-user-ID bits and capabilities.
    let metadata = fs::symlink_metadata(from)?;
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    if !metadata.is_symlink() {
        copy_attributes(from, to)?;
        fs::set_permissions(to, metadata.permissions())?;
    }

    let time = Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn copy_attributes(from: &Path, to: &Path) -> io::Result<()> {
    let mut names = vec![0u8; ATTRIBUTE_BYTES_MAX];
    let length = match rustix::fs::llistxattr(from, &mut names[..]) {
        Err(Errno::NOTSUP) => 0,
        length => length?,
    };

    // Security labels belong to the place, not to the file.
    let prefixes = ["user.", "system.posix_acl_", "security.capability"];
    for name in names[..length].split(|byte| *byte == 0) {
        if prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes())) {
            let mut value = vec![0u8; ATTRIBUTE_BYTES_MAX];
            let length = rustix::fs::lgetxattr(from, name, &mut value[..])?;
            rustix::fs::lsetxattr(to, name, &value[..length], XattrFlags::empty())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn directory_with(files: &[&str]) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        for file in files {
            let path = directory.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, file).unwrap();
        }
        directory
    }

    #[test]
    fn only_an_empty_or_interrupted_volume_is_filled() {
        let image = directory_with(&["a", "b/c"]);
        let cases: [(&[&str], &[&str]); 6] = [
            (&[], &["a", "b"]),
            (&["lost+found/1"], &["a", "b", "lost+found"]),
            (&["rows"], &["rows"]),
            (&[".isopod-seeding/a"], &["a", "b"]),
            (&[".isopod-seeding/a", "rows"], &["rows"]),
            (&[".isopod-seeded/b/c", "a"], &["a", "b"]),
        ];
        for (before, after) in cases {
            let volume = directory_with(before);
            seed(image.path(), volume.path()).unwrap();

            let mut names: Vec<_> =
                fs::read_dir(&volume).unwrap().map(|entry| entry.unwrap().file_name()).collect();
            names.sort();
            assert_eq!(names, after, "{before:?}");
        }
    }

    #[test]
    fn an_empty_volume_keeps_the_owner_that_another_service_gave_it() {
        if !prerequisites::root() {
            return;
        }
        let image = directory_with(&[]);
        let volume = directory_with(&[]);
        lchown(&volume, Some(1000), None).unwrap();

        seed(image.path(), volume.path()).unwrap();

        assert_eq!(volume.path().metadata().unwrap().uid(), 1000);
    }

    #[test]
    fn modes_times_and_links_are_kept() {
        let image = directory_with(&["file"]);
        let volume = directory_with(&[]);
        let image = image.path();
        let volume = volume.path();
        fs::set_permissions(image, fs::Permissions::from_mode(0o1750)).unwrap();
        fs::hard_link(image.join("file"), image.join("twin")).unwrap();
        symlink("/nowhere", image.join("link")).unwrap();
        File::open(image.join("file")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();

        seed(&image.join("absent"), volume).unwrap();
        seed(image, volume).unwrap();

        assert_eq!(volume.metadata().unwrap().mode() & 0o7777, 0o1750);
        let twin = volume.join("twin").metadata().unwrap();
        assert_eq!((twin.nlink(), twin.mtime()), (2, 0));
        assert_eq!(fs::read_link(volume.join("link")).unwrap(), Path::new("/nowhere"));
    }
}
