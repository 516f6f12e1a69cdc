//! Selects containerd's snapshotter: overlayfs, or copying if overlayfs cannot be mounted, as on a disk that is an
//! overlay itself (containers, live systems).

use std::fs;
use std::io;
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};

pub const OVERLAYFS: &str = "overlayfs";
/// Copies every layer: it works everywhere, but is slow and uses more disk space.
pub const NATIVE: &str = "native";

/// The snapshotter that works below `directory`.
pub fn choose(directory: &Path) -> io::Result<&'static str> {
    let place = directory.join("overlay-check");
    let outcome = try_overlay(&place);
    let _ = mounts::remove_tree(&place);
    match outcome {
        Ok(()) => Ok(OVERLAYFS),
        // With another snapshotter containerd would not find the layers that it has.
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            Err(atomic_file::at(directory)(error))
        }
        Err(error) => {
            tracing::warn!(
                directory = %directory.display(), %error,
                "overlayfs cannot be mounted here; containers get copies of their images, which takes more time and disk"
            );
            Ok(NATIVE)
        }
    }
}

fn try_overlay(place: &Path) -> io::Result<()> {
    let at = |name: &str| place.join(name);
    for name in ["lower", "upper", "work", "merged"] {
        fs::create_dir_all(at(name))?;
    }
    fs::write(at("lower/file"), "")?;
    // Separators of options and directories are escaped.
    let text = |name: &str| {
        let path = at(name).display().to_string();
        path.replace('\\', "\\\\").replace(':', "\\:").replace(',', "\\,")
    };
    let options = format!("lowerdir={},upperdir={},workdir={}", text("lower"), text("upper"), text("work"));
    mount(Some("overlay"), &at("merged"), Some("overlay"), MsFlags::empty(), Some(options.as_str()))?;
    // Test a deletion too: mounting can succeed on a file system that does not support whiteouts.
    let outcome = fs::remove_file(at("merged/file"));
    umount2(&at("merged"), MntFlags::MNT_DETACH)?;
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_not_taken_for_one_without_overlayfs() {
        if !prerequisites::root() {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        mount(Some("tmpfs"), directory.path(), Some("tmpfs"), MsFlags::empty(), Some("nr_inodes=2")).unwrap();
        let chosen = choose(directory.path());
        umount2(directory.path(), MntFlags::MNT_DETACH).unwrap();
        assert_eq!(chosen.unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
