//! Disk usage, syncs, and access to paths whose file system may not respond.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use atomic_file::at;

/// Calls `step` for every item, also after a failure, and returns the first error.
pub(crate) fn try_all<T>(
    items: impl IntoIterator<Item = T>,
    mut step: impl FnMut(T) -> io::Result<()>,
) -> io::Result<()> {
    let mut outcome = Ok(());
    for item in items {
        outcome = outcome.and(step(item));
    }
    outcome
}

/// Creates a directory only if it is missing. `mkdir` waits for a stalled disk even if the directory exists, so each
/// refresh of a pod's volumes would block a thread of the async runtime, until none is left for the node's heartbeats.
pub(crate) fn ensure_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() { Ok(()) } else { fs::create_dir_all(path) }
}

/// Waits until all that was written to the file system of `path` has reached the disk.
pub async fn sync_file_system(path: PathBuf) -> io::Result<()> {
    blocking(move || fs::File::open(&path).and_then(|file| Ok(nix::unistd::syncfs(file)?)).map_err(at(&path)))
        .await
}

/// Runs `work` on a blocking thread. A call into a dead network mount never returns, and the async threads also serve
/// the other components of the process. `work` continues if the caller is cancelled.
pub async fn blocking<T: Send + 'static, E: From<io::Error> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    // Another thread would make the order of a simulation's events a matter of chance.
    #[cfg(test)]
    if super::clock::SIMULATED.get().is_some() {
        return work();
    }
    erased::spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Bytes on disk and inodes at and beneath a path, which symbolic links do not lead out of. A file with several names counts once;
/// other file systems that are mounted there do not count.
pub fn disk_usage(path: &Path) -> (u64, u64) {
    let (mut sum, mut linked, mut left) = ((0, 0), HashSet::new(), vec![path.to_owned()]);
    let mut device = None;
    while let Some(path) = left.pop() {
        let Ok(meta) = std::fs::symlink_metadata(&path) else { continue };
        // Only directories: on overlayfs, files have the device of their layer.
        if meta.is_dir() && *device.get_or_insert(meta.dev()) != meta.dev() {
            continue;
        }
        if meta.is_dir() {
            left.extend(std::fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()));
        } else if meta.nlink() > 1 && !linked.insert((meta.dev(), meta.ino())) {
            continue;
        }
        sum = (sum.0 + meta.blocks() * 512, sum.1 + 1);
    }
    sum
}

/// Whether the parent directory lists `path`. Unlike `stat`, this neither hangs on a dead mount nor misses a stale one.
pub fn is_listed(path: &Path) -> bool {
    let entries = path.parent().and_then(|parent| fs::read_dir(parent).ok());
    entries.into_iter().flatten().flatten().any(|entry| entry.path() == path)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// For a test whose mount was refused.
    #[track_caller]
    pub(crate) fn report_skipped() {
        prerequisites::missing("the right to mount file systems");
    }

    /// Wraps the directory's content in `depth` more directories.
    pub(crate) fn bury(root: &Path, depth: usize) {
        let outer = root.with_extension("outer");
        for _ in 0..depth {
            fs::create_dir(&outer).unwrap();
            fs::rename(root, outer.join("deeper")).unwrap();
            fs::rename(&outer, root).unwrap();
        }
    }

    #[tokio::test]
    async fn blocked_work_does_not_stall_the_runtime() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let work = blocking(move || {
            receiver.recv_timeout(std::time::Duration::from_secs(30)).map_err(io::Error::other)
        });
        let (result, ()) = futures::join!(work, async { sender.send(1).unwrap() });
        assert_eq!(result.unwrap(), 1);
    }

    #[test]
    fn a_path_is_listed_even_if_stat_fails() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("globalmount");
        assert!(!is_listed(&path));
        std::os::unix::fs::symlink("missing", &path).unwrap();
        assert!(is_listed(&path) && !path.exists());
    }
}
