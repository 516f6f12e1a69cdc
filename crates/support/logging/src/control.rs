//! The Unix socket through which `isopod log-level` reads and changes the filter of a running process.
//!
//! A connection carries one request: `get`, `reset` or `set FILTER`. The answer is `ok FILTER` or an error message.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinHandle;

use crate::Filter;

/// The socket's name in its directory.
pub const SOCKET: &str = "log-level.sock";

const MESSAGE_BYTES_MAX: u64 = 8192;
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

pub enum Request {
    Get,
    Set(Filter),
    /// Returns to the filter that the process started with.
    Reset,
}

/// Sends a request to the process that listens in `directory`. Returns the filter that then applies.
pub async fn ask(directory: &Path, request: &Request) -> io::Result<String> {
    let request = match request {
        Request::Get => "get".to_owned(),
        Request::Set(filter) => format!("set {filter}"),
        Request::Reset => "reset".to_owned(),
    };

    let directory = File::open(directory)?;
    let mut stream = UnixStream::connect(address(&directory)).await?;
    stream.write_all(request.as_bytes()).await?;
    stream.shutdown().await?;

    let answer = read(&mut stream).await?;
    match answer.strip_prefix("ok ") {
        Some(filter) => Ok(filter.to_owned()),
        None if answer.is_empty() => Err(io::ErrorKind::UnexpectedEof.into()),
        None => Err(io::Error::other(answer)),
    }
}

/// Answers root and the user of this process until it is dropped.
pub struct Listener {
    path: PathBuf,
    task: JoinHandle<()>,
}

impl Listener {
    /// Replaces the socket of an earlier process, so the caller must have locked `directory`.
    pub fn start(directory: &Path) -> io::Result<Listener> {
        let path = directory.join(SOCKET);
        let _ = fs::remove_file(&path);

        let directory = File::open(directory)?;
        let listener = UnixListener::bind(address(&directory))?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        Ok(Listener { path, task: tokio::spawn(serve(listener)) })
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.task.abort();
        let _ = fs::remove_file(&self.path);
    }
}

/// A path that fits into a socket's address, however long the directory's path is.
fn address(directory: &File) -> String {
    format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd())
}

async fn serve(listener: UnixListener) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        if let Err(error) = answer(stream).await {
            tracing::debug!(%error, "failed to answer isopod log-level");
        }
    }
}

async fn answer(mut stream: UnixStream) -> io::Result<()> {
    // Another user may have connected before the socket got its mode.
    if ![0, nix::unistd::geteuid().as_raw()].contains(&stream.peer_cred()?.uid()) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }

    let answer = match perform(&read(&mut stream).await?) {
        Ok(filter) => format!("ok {filter}"),
        Err(message) => message,
    };
    stream.write_all(answer.as_bytes()).await
}

fn perform(request: &str) -> Result<Filter, String> {
    let filter = match request.split_once(' ') {
        None if request == "get" => return Ok(crate::subscribe().borrow().clone()),
        None if request == "reset" => crate::initial(),
        Some(("set", filter)) => filter.parse::<Filter>().map_err(|error| error.to_string())?,
        _ => return Err("the running release of Isopod does not know this request".into()),
    };

    crate::set(filter.clone());
    tracing::info!(%filter, "changed the log filter");
    Ok(filter)
}

async fn read(stream: &mut UnixStream) -> io::Result<String> {
    let mut text = String::new();
    tokio::time::timeout(READ_TIMEOUT, stream.take(MESSAGE_BYTES_MAX).read_to_string(&mut text)).await??;
    Ok(text)
}
