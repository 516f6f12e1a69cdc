//! Atomic updates of a directory: the files are in a subdirectory that `..data` points to, and the visible names are
//! symlinks through `..data`. Replacing that link updates all files at once.
//!
//! Nothing is synced: the files are compared with their source before a pod starts again after a power cut.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};

use jiff::Timestamp;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    pub data: Vec<u8>,
    pub mode: u32,
    /// Who owns it, where that is not root.
    pub owner: Option<u32>,
}

/// By path relative to the volume.
pub type Payload = BTreeMap<String, File>;

const DATA: &str = "..data";

/// Whether `path` stays inside its volume and out of this module's way.
pub fn acceptable(path: &str) -> bool {
    let parts: Vec<Component<'_>> = Path::new(path).components().collect();
    !parts.is_empty()
        && !path.starts_with("..")
        && parts.iter().all(|c| matches!(c, Component::Normal(_) | Component::CurDir))
}

/// Makes `dir` show exactly `payload`. Nothing is touched if it does already.
pub fn write(dir: &Path, payload: &Payload, group: Option<u32>) -> io::Result<bool> {
    if let Some(bad) = payload.keys().find(|p| !acceptable(p)) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("invalid path {bad:?}")));
    }
    crate::host::files::ensure_directory(dir)?;
    let old = fs::read_link(dir.join(DATA)).ok();
    // Only a name that this module chose: any other could lead out of the volume.
    let is_own =
        |name: &PathBuf| name.to_str().is_some_and(|n| n.starts_with("..") && n != ".." && !n.contains('/'));
    let kept = old.filter(|name| is_own(name) && same(&dir.join(name), payload));
    let changed = kept.is_none();
    let current = match kept {
        Some(name) => name,
        None => replace_data(dir, payload, group)?,
    };
    // Also without a change: the last update may have been interrupted here.
    show(dir, payload, &current)?;
    Ok(changed)
}

/// Writes the files into a new subdirectory, points `..data` to it, and returns its name.
fn replace_data(dir: &Path, payload: &Payload, group: Option<u32>) -> io::Result<PathBuf> {
    let stamp = Timestamp::now().strftime("..%Y_%m_%d_%H_%M_%S").to_string();
    let name = format!("{stamp}.{}", rand::random::<u32>());
    let fresh = dir.join(&name);
    fs::create_dir(&fresh)?;
    // The owner's group gets in where one is set; everybody may otherwise, as the files' modes decide.
    let dir_mode = 0o755;
    set(&fresh, dir_mode, None, group, true)?;
    for (path, file) in payload {
        // Without a trailing slash.
        let target: PathBuf = fresh.join(path).components().collect();
        if let Some(parent) = Path::new(path).parent() {
            let mut at = fresh.clone();
            for part in parent.components() {
                at.push(part);
                if !at.exists() {
                    fs::create_dir(&at)?;
                    set(&at, dir_mode, None, group, true)?;
                }
            }
        }
        fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&target)?
            .write_all(&file.data)?;
        let mode = if group.is_some() { file.mode | 0o440 } else { file.mode };
        set(&target, mode, file.owner, group, false)?;
    }
    let staged = dir.join("..data_tmp");
    let _ = fs::remove_file(&staged);
    symlink(&name, &staged)?;
    fs::rename(&staged, dir.join(DATA))?;
    Ok(name.into())
}

/// Links the payload's names, and removes other links and all subdirectories of data but `current`.
fn show(dir: &Path, payload: &Payload, current: &Path) -> io::Result<()> {
    let tops: Vec<PathBuf> = payload
        .keys()
        .filter_map(|p| Path::new(p).components().find(|c| matches!(c, Component::Normal(_))))
        .map(|c| c.as_os_str().into())
        .collect();
    for top in &tops {
        let link = dir.join(top);
        if fs::symlink_metadata(&link).is_err() {
            symlink(Path::new(DATA).join(top), &link)?;
        }
    }
    for entry in fs::read_dir(dir)?.flatten() {
        let shown = PathBuf::from(entry.file_name());
        if !shown.to_string_lossy().starts_with("..") {
            // Directories are mount points of nested volumes, and stay.
            if !tops.contains(&shown) && !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                let _ = fs::remove_file(entry.path());
            }
        } else if shown != current && shown != Path::new(DATA) {
            let _ = mounts::remove_tree(&entry.path());
        }
    }
    Ok(())
}

fn set(path: &Path, mode: u32, owner: Option<u32>, group: Option<u32>, is_dir: bool) -> io::Result<()> {
    if owner.is_some() || group.is_some() {
        std::os::unix::fs::chown(path, owner, group)?;
    }
    let mode = if is_dir && group.is_some() { mode | 0o2050 } else { mode };
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

fn same(dir: &Path, payload: &Payload) -> bool {
    let mut found = 0;
    let mut stack = vec![dir.to_path_buf()];
    while let Some(at) = stack.pop() {
        let Ok(entries) = fs::read_dir(&at) else { return false };
        for entry in entries.flatten() {
            let path = entry.path();
            if path.is_dir() {
                stack.push(path);
                continue;
            }
            let Ok(relative) = path.strip_prefix(dir) else { return false };
            let wanted = payload.iter().find(|(p, _)| {
                Path::new(p).components().filter(|c| *c != Component::CurDir).eq(relative.components())
            });
            match wanted {
                Some((_, file)) if fs::read(&path).is_ok_and(|d| d == file.data) => found += 1,
                _ => return false,
            }
        }
    }
    found == payload.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_payload_is_replaced_only_when_it_changes() {
        let tmp = tempfile::tempdir().unwrap();
        let file = |d: &str| File { data: d.into(), mode: 0o644, owner: None };
        let one = Payload::from([("a".into(), file("1")), ("d/b".into(), file("2"))]);
        assert!(write(tmp.path(), &one, None).unwrap());
        assert!(!write(tmp.path(), &one, None).unwrap());
        assert_eq!(fs::read_to_string(tmp.path().join("d/b")).unwrap(), "2");
        let two = Payload::from([("a".into(), file("3"))]);
        assert!(write(tmp.path(), &two, None).unwrap());
        assert_eq!(fs::read_to_string(tmp.path().join("a")).unwrap(), "3");
        assert!(!tmp.path().join("d").exists());
        let entries: Vec<_> = fs::read_dir(tmp.path()).unwrap().flatten().map(|e| e.file_name()).collect();
        assert_eq!(entries.len(), 3, "{entries:?}");
        assert!(write(tmp.path(), &Payload::new(), None).unwrap());
        assert!(!tmp.path().join("a").exists());
        for bad in ["../x", "/x", "", "..x", "a/../b"] {
            assert!(!acceptable(bad), "{bad}");
        }
    }

    /// CVE-2017-1002102.
    #[test]
    fn an_update_deletes_nothing_outside_the_volume() {
        let tmp = tempfile::tempdir().unwrap();
        let [volume, other] = ["volume", "other"].map(|name| tmp.path().join(name));
        fs::create_dir(&other).unwrap();
        fs::write(other.join("file"), "kept").unwrap();
        let payload = Payload::from([("a".into(), File { data: "1".into(), mode: 0o644, owner: None })]);
        write(&volume, &payload, None).unwrap();
        symlink(&other, volume.join("..link")).unwrap();
        for target in [Path::new("..link"), Path::new(".."), Path::new("../other"), &other] {
            fs::remove_file(volume.join(DATA)).unwrap();
            symlink(target, volume.join(DATA)).unwrap();
            write(&volume, &payload, None).unwrap();
            assert!(other.join("file").exists() && volume.join("a").exists(), "{target:?}");
        }
    }

    #[test]
    fn a_group_only_makes_files_readable() {
        use std::os::unix::fs::MetadataExt;
        for (mode, want) in [(0o700, 0o740), (0o600, 0o640), (0o755, 0o755), (0o004, 0o444)] {
            let tmp = tempfile::tempdir().unwrap();
            let payload = Payload::from([("a".into(), File { data: "1".into(), mode, owner: None })]);
            write(tmp.path(), &payload, Some(fs::metadata(&tmp).unwrap().gid())).unwrap();
            assert_eq!(fs::metadata(tmp.path().join("a")).unwrap().mode() & 0o7777, want, "{mode:o}");
        }
    }

    #[test]
    fn an_interrupted_update_is_completed() {
        let tmp = tempfile::tempdir().unwrap();
        let payload = Payload::from([("a".into(), File { data: "1".into(), mode: 0o644, owner: None })]);
        write(tmp.path(), &payload, None).unwrap();
        fs::remove_file(tmp.path().join("a")).unwrap();
        fs::create_dir(tmp.path().join("..earlier")).unwrap();
        write(tmp.path(), &payload, None).unwrap();
        assert!(tmp.path().join("a").exists() && !tmp.path().join("..earlier").exists());
    }

    #[test]
    fn a_path_with_a_leading_dot_is_not_written_again() {
        let tmp = tempfile::tempdir().unwrap();
        let file = File { data: "1".into(), mode: 0o644, owner: None };
        let payload = Payload::from([("./a".into(), file.clone()), ("./d/./b".into(), file)]);
        assert!(write(tmp.path(), &payload, None).unwrap());
        assert!(!write(tmp.path(), &payload, None).unwrap());
    }

    #[test]
    fn a_path_with_a_trailing_slash_names_a_file() {
        let tmp = tempfile::tempdir().unwrap();
        let payload = Payload::from([("d/a/".into(), File { data: "1".into(), mode: 0o644, owner: None })]);
        assert!(write(tmp.path(), &payload, None).unwrap() && !write(tmp.path(), &payload, None).unwrap());
        assert_eq!(fs::read_to_string(tmp.path().join("d/a")).unwrap(), "1");
    }

    #[test]
    fn a_file_that_a_power_cut_emptied_is_written_again() {
        let tmp = tempfile::tempdir().unwrap();
        let payload = Payload::from([("a".into(), File { data: "1".into(), mode: 0o644, owner: None })]);
        write(tmp.path(), &payload, None).unwrap();
        fs::write(tmp.path().join("a"), "").unwrap();
        write(tmp.path(), &payload, None).unwrap();
        assert_eq!(fs::read_to_string(tmp.path().join("a")).unwrap(), "1");
    }
}
