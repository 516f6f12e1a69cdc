//! Log rotation for Isopod and its runtime.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

const PERIOD: Duration = Duration::from_secs(60);
const SIZE_MAX: u64 = 20 << 20;
/// The number of rotated files to keep, as `NAME.1` and so on.
const PARTS: u32 = 4;

/// Rotates files that have grown too large. Their writers append and need no notification.
pub async fn rotate_periodically(files: Vec<PathBuf>, shutdown: CancellationToken) {
    while shutdown.run_until_cancelled(tokio::time::sleep(PERIOD)).await.is_some() {
        for file in &files {
            if fs::metadata(file).is_ok_and(|m| m.is_file() && m.len() > SIZE_MAX)
                && let Err(error) = rotate(file)
            {
                tracing::warn!(file = %file.display(), %error, "failed to rotate a log file; it keeps growing");
            }
        }
    }
}

/// Copies and truncates the file: after a rename, writers would keep appending to it.
fn rotate(file: &Path) -> io::Result<()> {
    let part = |number: u32| PathBuf::from(format!("{}.{number}", file.display()));
    for number in (1..PARTS).rev() {
        match fs::rename(part(number), part(number + 1)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    // With the permissions of the original.
    fs::copy(file, part(1))?;
    OpenOptions::new().write(true).open(file)?.set_len(0)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_log_is_rotated_under_its_writer() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let mut writer = OpenOptions::new().create(true).append(true).open(&log).unwrap();
        for round in 0..6 {
            writeln!(writer, "{round}").unwrap();
            rotate(&log).unwrap();
        }
        writeln!(writer, "last").unwrap();
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap_or_default();
        assert_eq!(["log", "log.1", "log.4", "log.5"].map(read), ["last\n", "5\n", "2\n", ""]);
    }
}
