//! Atomic writes of state files, and access to paths whose file system may not respond.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// Replaces a file atomically and durably. Only root may read it.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(directory)?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let temporary = directory.join(format!(".{name}.tmp"));
    let mut file =
        fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    fs::File::open(directory)?.sync_all()
}

/// Runs `work` on a blocking thread. A call into a dead network mount never returns, and the async threads also serve
/// the other components of the process. `work` continues if the caller is cancelled.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    // Boxed, so that the task machinery is instantiated per result type instead of per closure.
    let work: Box<dyn FnOnce() -> Result<T, String> + Send> = Box::new(work);
    tokio::task::spawn_blocking(work).await.map_err(|e| e.to_string())?
}

/// The entries of a directory; none if there is no such directory.
pub fn entries(path: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(path) {
        Ok(list) => list.map(|entry| entry.map(|entry| entry.path())).collect(),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        Err(error) => Err(error),
    }
}

/// Whether the parent directory lists `path`. Unlike `stat`, this neither hangs on a dead mount nor misses a stale one.
pub fn is_listed(path: &Path) -> bool {
    let entries = path.parent().and_then(|parent| fs::read_dir(parent).ok());
    entries.into_iter().flatten().flatten().any(|entry| entry.path() == path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocked_work_does_not_stall_the_runtime() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let work = blocking(move || {
            receiver.recv_timeout(std::time::Duration::from_secs(30)).map_err(|e| e.to_string())
        });
        let (result, ()) = futures::join!(work, async { sender.send(1).unwrap() });
        assert_eq!(result, Ok(1));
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
