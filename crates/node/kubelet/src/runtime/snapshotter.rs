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
pub fn choose(directory: &Path) -> &'static str {
    let place = directory.join("overlay-check");
    let outcome = try_overlay(&place);
    let _ = crate::host::files::remove_tree(&place);
    match outcome {
        Ok(()) => OVERLAYFS,
        Err(error) => {
            tracing::warn!(
                directory = %directory.display(), %error,
                "overlayfs cannot be mounted here; containers get copies of their images, which takes more time and disk"
            );
            NATIVE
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
