//! How full a file system is. The kubelet's thresholds and the tools' checks must agree on that.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use nix::sys::statvfs::{Statvfs, fstatvfs, statvfs};

/// Free blocks that are reserved for root count neither as free nor toward the size. Otherwise, a disk with a large
/// reserve would never have enough free space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    pub free_bytes: u64,
    /// Zero if the file system reports no size.
    pub bytes: u64,
    pub free_inodes: u64,
    /// Zero if the file system allocates its inodes dynamically.
    pub inodes: u64,
}

impl Space {
    pub fn of(path: &Path) -> io::Result<Space> {
        Ok(statvfs(path)?.into())
    }

    pub fn of_open(file: &impl AsFd) -> io::Result<Space> {
        Ok(fstatvfs(file)?.into())
    }
}

impl From<Statvfs> for Space {
    fn from(status: Statvfs) -> Space {
        let blocks = usable_blocks(status.blocks(), status.blocks_free(), status.blocks_available());
        Space {
            free_bytes: status.blocks_available().saturating_mul(status.fragment_size()),
            bytes: blocks.saturating_mul(status.fragment_size()),
            free_inodes: status.files_available(),
            inodes: status.files(),
        }
    }
}

fn usable_blocks(total: u64, free_for_root: u64, free_for_others: u64) -> u64 {
    total.saturating_sub(free_for_root.saturating_sub(free_for_others))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roots_reserve_does_not_count_toward_the_size() {
        for (case, [total, free_for_root, free_for_others], expected) in [
            ("no reserve", [100, 40, 40], 100),
            ("a large reserve", [100, 90, 30], 40),
            ("root has used a part of its reserve", [100, 2, 0], 98),
            ("a network file system that reports no size", [0, 50, 0], 0),
        ] {
            assert_eq!(usable_blocks(total, free_for_root, free_for_others), expected, "{case}");
        }
    }
}
