//! A reserve file, deleted when the disk is too full for pods to terminate: the runtime must record container exits,
//! and retries until it can.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::fcntl::posix_fallocate;

const NAME: &str = "disk-reserve";
pub const SIZE: u64 = 16 << 20;

/// Creates the file in `dir` if it is missing.
pub fn keep(dir: &Path) -> io::Result<()> {
    let path = dir.join(NAME);
    if path.metadata().is_ok_and(|file| file.len() == SIZE) {
        return Ok(());
    }
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
    posix_fallocate(&file, 0, SIZE as i64).inspect_err(|_| {
        let _ = std::fs::remove_file(&path);
    })?;
    Ok(())
}

/// Deletes the file. Returns whether it existed.
pub fn release(dir: &Path) -> bool {
    std::fs::remove_file(dir.join(NAME)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_takes_up_room_until_it_is_released() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            keep(dir.path()).unwrap();
            assert!(crate::volumes::usage::files(dir.path()).0 >= SIZE);
        }
        assert!(release(dir.path()));
        assert!(!release(dir.path()));
    }
}
