//! [`mounts::bounded`] for asynchronous callers, which retry.

use std::io;
use std::path::Path;

pub use mounts::bounded::call_once;
use mounts::bounded::{TIMEOUT, no_answer};

use super::files::blocking;
use super::locks::Locks;

/// By path, held until the call returns. Otherwise retries would use up the threads that all other pods need.
static CALLS: Locks = Locks::new();

/// Runs a short `work` that touches `path`. Fails with [`io::ErrorKind::TimedOut`] if it hangs.
pub async fn call<T: Send + 'static, E: From<io::Error> + Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    // Simulations that run side by side must not wait for each other.
    #[cfg(test)]
    if super::clock::SIMULATED.get().is_some() {
        return work(path);
    }

    let attempt = async {
        let guard = CALLS.lock(&path.to_string_lossy()).await;
        let path = path.to_owned();
        blocking(move || {
            let _guard = guard;
            work(&path)
        })
        .await
    };
    tokio::time::timeout(TIMEOUT, attempt).await.map_err(|_| no_answer(path))?
}

/// Fails if looking at `path` hangs. Any answer will do, even that the path is missing.
pub async fn check_answers(path: &Path) -> io::Result<()> {
    call(path, |path| {
        let _ = path.metadata();
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_path_that_hangs_is_named_and_takes_one_thread_however_often_it_is_tried() {
        let directory = tempfile::tempdir().unwrap();
        let dead = directory.path().join("dead");
        let (answer, answered) = mpsc::channel::<()>();

        let hanging = call(&dead, move |_| answered.recv().map_err(io::Error::other));
        let (first, ()) = futures::join!(hanging, tokio::time::advance(TIMEOUT * 2));
        assert!(first.unwrap_err().to_string().contains("dead did not answer"));
        let (second, ()) = futures::join!(check_answers(&dead), tokio::time::advance(TIMEOUT * 2));
        assert_eq!(second.unwrap_err().kind(), io::ErrorKind::TimedOut);
        check_answers(directory.path()).await.unwrap();

        answer.send(()).unwrap();
        check_answers(&dead).await.unwrap();
    }
}
