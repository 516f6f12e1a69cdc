//! The master side of a process's terminal, which the runtime sends over a socket.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};

use crate::bundle::TempPath;
use crate::executor::{self, Backoff};
use crate::socket;

/// A terminal yields no more than this at once.
const CHUNK_LENGTH: usize = 4096;

pub struct ConsoleSocket {
    listener: UnixListener,
    path: TempPath,
    /// The path leads through this descriptor, since the bundle's own path is too long for a socket.
    _bundle: File,
}

impl ConsoleSocket {
    pub fn listen(bundle: &Path) -> io::Result<Self> {
        let bundle = File::open(bundle)?;
        let directory = format!("/proc/{}/fd/{}", std::process::id(), bundle.as_raw_fd());
        let path = TempPath::new(Path::new(&directory), "console");
        Ok(Self { listener: socket::listen(&path.0)?, path, _bundle: bundle })
    }

    pub fn path(&self) -> PathBuf {
        self.path.0.clone()
    }

    pub async fn receive(self) -> io::Result<OwnedFd> {
        let stream = socket::accept(&self.listener).await?;
        executor::readable(&stream).await;

        let mut name = [0; 256];
        let mut buffers = [IoSliceMut::new(&mut name)];
        let mut control = nix::cmsg_space!(RawFd);
        let message =
            recvmsg::<()>(stream.as_raw_fd(), &mut buffers, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
        let received = match message.cmsgs()?.next() {
            Some(ControlMessageOwned::ScmRights(received)) => received,
            _ => Vec::new(),
        };

        // SAFETY: the kernel has just made these descriptors, and nothing else owns them.
        let mut received: Vec<_> =
            received.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }).collect();
        let master = received.pop().ok_or_else(|| io::Error::other("the runtime sent none"))?;
        executor::set_nonblocking(&master)?;
        Ok(master)
    }
}

pub fn resize(master: &OwnedFd, width: u16, height: u16) -> nix::Result<()> {
    let size = libc::winsize { ws_row: height, ws_col: width, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: this request reads one `winsize`.
    Errno::result(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCSWINSZ, &size) }).map(drop)
}

/// Copies output until `hung_up` holds and the terminal is empty.
pub async fn copy_output(
    master: &OwnedFd,
    sink: Option<&OwnedFd>,
    hung_up: impl Fn() -> bool,
) -> io::Result<()> {
    let mut backoff = Backoff::default();
    loop {
        match executor::try_read(master, CHUNK_LENGTH) {
            Ok(chunk) if !chunk.is_empty() => {
                if let Some(sink) = sink {
                    executor::write_all(sink, &chunk).await?;
                }
                executor::yield_now().await;
            }
            _ if hung_up() => return Ok(()),
            Err(Errno::EAGAIN) => {
                executor::unless(executor::until(&hung_up), executor::readable(master)).await;
            }
            // The process has closed its terminal, and may open it again, as init systems do.
            _ => {
                executor::unless(executor::until(&hung_up), backoff.wait()).await;
            }
        }
    }
}
