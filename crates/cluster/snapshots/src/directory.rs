//! Snapshot files in a local directory.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use erased::Sort;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub const SUFFIX: &str = ".tar.gz";

/// A snapshot in a directory or a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub path: PathBuf,
    pub bytes: u64,
    /// When the file was written or uploaded.
    pub saved: Timestamp,
}

/// Lists the snapshots in a directory, oldest first.
pub fn list(directory: &Path) -> Result<Vec<Snapshot>> {
    let reading = || format!("read {}", directory.display());
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(reading)?,
    };

    let mut snapshots = Vec::new();
    for entry in entries {
        let path = entry.with_context(reading)?.path();
        if !file_name(&path).ends_with(SUFFIX) {
            continue;
        }
        match describe(&path) {
            // Retention has deleted the file meanwhile.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            snapshot => snapshots.push(snapshot.with_context(|| format!("read {}", path.display()))?),
        }
    }

    sort_by_age(&mut snapshots);
    Ok(snapshots)
}

pub fn describe(path: &Path) -> io::Result<Snapshot> {
    let metadata = std::fs::metadata(path)?;
    let saved = Timestamp::try_from(metadata.modified()?).unwrap_or_default();
    Ok(Snapshot { path: path.to_owned(), bytes: metadata.len(), saved })
}

/// Puts the oldest snapshot first.
pub fn sort_by_age(snapshots: &mut [Snapshot]) {
    snapshots.order_by(|a, b| (a.saved, &a.path).cmp(&(b.saved, &b.path)));
}

pub fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// A private directory among the temporary files, deleted when this is dropped.
pub struct Scratch(pub PathBuf);

impl Scratch {
    pub fn create() -> Result<Scratch> {
        let path = std::env::temp_dir().join(format!("isopod-snapshot-{}", pki::random_text(16)));
        pki::make_directory(&path)?;
        Ok(Scratch(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
