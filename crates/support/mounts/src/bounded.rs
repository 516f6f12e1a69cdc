//! Calls into file systems that may never answer, such as the mount of a NAS that is switched off. No such call can be
//! cancelled, so it runs on a thread that its caller leaves behind.

use std::io;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

/// Long enough for a disk to spin up.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// The error of a call that took longer than [`TIMEOUT`].
pub fn no_answer(path: &Path) -> io::Error {
    let text = format!(
        "the file system of {} did not answer within {} seconds; check its disk or server",
        path.display(),
        TIMEOUT.as_secs()
    );
    io::Error::new(io::ErrorKind::TimedOut, text)
}

/// Runs a short `work` that touches `path`. Fails with [`io::ErrorKind::TimedOut`] if it hangs. Each attempt that hangs
/// keeps a thread, so this is not for code that retries.
pub fn call_once<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (done, outcome) = mpsc::channel();
    let own = path.to_owned();
    std::thread::Builder::new().spawn(move || drop(done.send(work(&own))))?;
    outcome.recv_timeout(TIMEOUT).map_err(|_| no_answer(path))?
}
