//! Counts a directory's files only if its file system has changed since the last count, so that an unused disk can
//! sleep. Finding that out does not touch the disk.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use jiff::Timestamp;
use nix::sys::stat::{major, minor};
use nix::sys::statfs::statfs;
use parking_lot::Mutex;

/// Btrfs and ZFS, whose files name no block device.
const POOLED_FILE_SYSTEMS: [u32; 2] = [0x9123_683e, 0x2fc1_2fc1];
const DAY_SECONDS: i64 = 24 * 60 * 60;

/// Differs after a change to a file system.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Version {
    /// These show most changes at once, before they reach the disk.
    free_blocks: u64,
    free_inodes: u64,
    /// This shows the rest, such as a file that was moved to another volume.
    writes: Writes,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Writes {
    Sectors(u64),
    /// They are not counted, and so are assumed to happen once a day.
    UnknownOnDay(i64),
}

impl Version {
    /// `None` for a file system in memory or on the network.
    fn of(path: &Path, device: u64) -> Option<Version> {
        let file_system = statfs(path).ok()?;
        let writes = match POOLED_FILE_SYSTEMS.contains(&(file_system.filesystem_type().0 as u32)) {
            true => Writes::UnknownOnDay(Timestamp::now().as_second() / DAY_SECONDS),
            false => Writes::Sectors(sectors_written(device)?),
        };
        Some(Version {
            free_blocks: file_system.blocks_free(),
            free_inodes: file_system.files_free(),
            writes,
        })
    }
}

fn sectors_written(device: u64) -> Option<u64> {
    const FIELD: usize = 6;

    let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    std::fs::read_to_string(path).ok()?.split_whitespace().nth(FIELD)?.parse().ok()
}

/// Bytes and inodes.
type Count = (u64, u64);

/// By device: its version, and what was counted in that version, by the directory's inode.
#[derive(Default)]
pub struct Counts(Mutex<HashMap<u64, (Version, HashMap<u64, Count>)>>);

impl Counts {
    /// The bytes and inodes at and beneath `path`. Blocks.
    pub fn of(&self, path: &Path) -> Count {
        let count = || crate::host::files::disk_usage(path);
        let Ok(directory) = path.symlink_metadata() else { return count() };
        let Some(version) = Version::of(path, directory.dev()) else { return count() };
        self.kept_or((directory.dev(), directory.ino()), version, count)
    }

    /// `version` is from before the count, so that a change during it leads to another.
    fn kept_or(&self, (device, inode): (u64, u64), version: Version, count: impl FnOnce() -> Count) -> Count {
        if let Some((known, counts)) = self.0.lock().get(&device)
            && *known == version
            && let Some(kept) = counts.get(&inode)
        {
            return *kept;
        }

        let counted = count();
        let mut devices = self.0.lock();
        let (known, counts) = devices.entry(device).or_insert_with(|| (version, HashMap::new()));
        if std::mem::replace(known, version) != version {
            counts.clear();
        }
        counts.insert(inode, counted);
        counted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_counted_again_only_after_its_file_system_has_changed() {
        let counts = Counts::default();
        for (step, (directory, free_blocks, sectors, want)) in (0..).zip([
            ((1, 1), 50, 7, 0),
            ((1, 2), 50, 7, 1),
            ((2, 1), 90, 0, 2),
            ((1, 1), 50, 7, 0),
            ((1, 1), 49, 7, 4),
            ((1, 2), 49, 7, 5),
            ((1, 2), 49, 8, 6),
            ((2, 1), 90, 0, 2),
        ]) {
            let version = Version { free_blocks, free_inodes: 1, writes: Writes::Sectors(sectors) };
            assert_eq!(counts.kept_or(directory, version, || (step, 0)).0, want, "step {step}");
        }
    }
}
