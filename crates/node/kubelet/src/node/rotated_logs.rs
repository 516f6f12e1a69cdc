//! Keeps a container's rotated logs few and small, as they count towards its storage limit.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use mounts::entries;

use crate::host::files::try_all;

/// Leaves the newest `keep` of the files `LOG.TIME`, and compresses all but the last, which collectors may still be reading.
pub(super) fn shrink(log: &Path, keep: usize) -> io::Result<()> {
    let Some(directory) = log.parent() else { return Ok(()) };
    let prefix = format!("{}.", log.display());
    let mut all: Vec<String> = entries(directory)?.iter().map(|file| file.display().to_string()).collect();
    all.retain(|file| file.starts_with(&prefix));
    all.sort();
    // An interrupted compression leaves its output, which may be incomplete, and its input.
    let is_leftover = |file: &&String| {
        file.ends_with(".tmp") || file.strip_suffix(".gz").is_some_and(|plain| all.iter().any(|f| f == plain))
    };
    let (leftovers, rotated): (Vec<_>, Vec<_>) = all.iter().partition(is_leftover);
    let (excess, kept) = rotated.split_at(rotated.len().saturating_sub(keep));
    let removed = try_all(leftovers.iter().chain(excess), fs::remove_file);
    let plain = kept.iter().rev().skip(1).filter(|file| !file.ends_with(".gz"));
    removed.and(try_all(plain, |file| compress(file)))
}

fn compress(file: &str) -> io::Result<()> {
    let (mut plain, temporary) = (File::open(file)?, format!("{file}.tmp"));
    let output =
        File::options().write(true).create_new(true).mode(plain.metadata()?.mode()).open(&temporary)?;
    let mut encoder = GzEncoder::new(output, Compression::default());
    io::copy(&mut plain, &mut encoder)?;
    encoder.finish()?.sync_data()?;
    fs::rename(temporary, format!("{file}.gz"))?;
    fs::remove_file(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_logs_are_compressed_also_after_an_interruption() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in
            ["0.log", "0.log.1", "0.log.2", "0.log.2.gz", "0.log.3", "0.log.3.tmp", "0.log.4", "1.log.1"]
        {
            fs::write(path(name), name).unwrap();
        }
        for _ in 0..2 {
            shrink(&path("0.log"), 3).unwrap();
            let mut left = entries(directory.path()).unwrap();
            left.sort();
            assert_eq!(left, ["0.log", "0.log.2.gz", "0.log.3.gz", "0.log.4", "1.log.1"].map(path));
            let decoder = flate2::read::GzDecoder::new(File::open(path("0.log.2.gz")).unwrap());
            assert_eq!(io::read_to_string(decoder).unwrap(), "0.log.2");
        }
    }

    #[test]
    fn a_file_that_cannot_be_removed_does_not_keep_the_others() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::create_dir(path("0.log.1")).unwrap();
        for name in ["0.log.2", "0.log.3"] {
            fs::write(path(name), name).unwrap();
        }

        assert!(shrink(&path("0.log"), 1).is_err());
        assert!(!path("0.log.2").exists());
    }
}
