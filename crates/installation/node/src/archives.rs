//! Imports the archives in `<data-dir>/images` into the node's runtime, before the first pod starts and whenever one is
//! added.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result};
use kubelet::inotify::Watcher;
use nix::sys::inotify::AddWatchFlags;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use crate::images;

/// The record of imported archives, which describes the state of containerd's directory.
const RECORD: &str = "containerd/imported.json";
const RETRY: Duration = Duration::from_secs(60);

/// Serializes imports: node startup and the directory watch share the record.
static IMPORTING: Mutex<()> = Mutex::const_new(());

/// An archive as it was when it was imported, and the images in it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Imported {
    bytes: u64,
    modified: u64,
    images: Vec<String>,
}

/// Imports newly added archives until `shutdown`.
pub async fn run(data_dir: PathBuf, socket: PathBuf, shutdown: CancellationToken) -> Result<()> {
    let directory = data_dir.join("images");
    atomic_file::make_private(&directory).with_context(|| format!("create {}", directory.display()))?;
    let watcher = Watcher::new().context("watch the image archives")?;
    watcher.add(&directory, AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVED_TO)?;
    // Existing archives are imported as soon as the runtime responds.
    let mut complete = true;
    loop {
        let again = async move {
            match complete {
                true => std::future::pending().await,
                false => tokio::time::sleep(RETRY).await,
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            () = watcher.changed() => {}
            () = again => {}
        }
        complete = import_new(&data_dir, &socket).await;
    }
}

/// Imports archives that are new, changed, or missing from the runtime. Returns false, and logs the error, if an import
/// failed.
pub async fn import_new(data_dir: &Path, socket: &Path) -> bool {
    let _one = IMPORTING.lock().await;
    let archives = archives(&data_dir.join("images"));
    if archives.is_empty() {
        return true;
    }
    let record = data_dir.join(RECORD);
    let mut imported: BTreeMap<PathBuf, Imported> =
        std::fs::read(&record).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
    let present = match images::names(socket).await {
        Ok(names) => names,
        Err(error) => {
            tracing::warn!("failed to list containerd's images, so no image archive was imported: {error:#}");
            return false;
        }
    };
    let mut complete = true;
    for (path, bytes, modified) in archives {
        let is_there = imported.get(&path).is_some_and(|old| {
            (old.bytes, old.modified) == (bytes, modified)
                && old.images.iter().all(|image| present.contains(image))
        });
        if is_there {
            continue;
        }
        match images::import_one(socket, &path).await {
            Ok(images) => {
                tracing::info!(archive = %path.display(), images = images.join(" "), "imported an image archive");
                imported.insert(path, Imported { bytes, modified, images });
            }
            Err(error) => {
                tracing::warn!(archive = %path.display(), "failed to import an image archive: {error:#}");
                complete = false;
            }
        }
    }
    let written = serde_json::to_vec_pretty(&imported).map_err(std::io::Error::from);
    if let Err(error) = written.and_then(|text| std::fs::write(&record, text)) {
        tracing::warn!(file = %record.display(), %error, "failed to record which image archives were imported; they will be imported again");
    }
    complete
}

/// Files that may be archives, with size and time.
fn archives(directory: &Path) -> Vec<(PathBuf, u64, u64)> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut archives: Vec<_> = entries
        .filter_map(|entry| {
            let name = entry.file_name().to_string_lossy().to_lowercase();
            let endings = [".tar", ".tar.gz", ".tgz", ".tar.zst", ".tar.zstd"];
            let is_archive = !name.starts_with('.') && endings.iter().any(|ending| name.ends_with(ending));
            let metadata = std::fs::metadata(entry.path()).ok().filter(|m| is_archive && m.is_file())?;
            let modified = metadata.modified().ok()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            Some((entry.path(), metadata.len(), modified))
        })
        .collect();
    archives.sort();
    archives
}

#[cfg(test)]
mod tests {
    #[test]
    fn archives_are_recognized_by_file_name() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["a.tar", "b.TGZ", "c.tar.zst", "notes.txt", ".d.tar"] {
            std::fs::write(directory.path().join(name), "x").unwrap();
        }
        let found = super::archives(directory.path());
        let names: Vec<_> = found.iter().map(|(path, ..)| path.file_name().unwrap().to_owned()).collect();
        assert_eq!(names, ["a.tar", "b.TGZ", "c.tar.zst"]);
    }
}
