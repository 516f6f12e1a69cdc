//! The named pipes and files that output is copied to.

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::executor::Backoff;

const READER_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Sink {
    pub file: OwnedFd,
    is_fifo: bool,
}

impl From<OwnedFd> for Sink {
    fn from(file: OwnedFd) -> Self {
        Self { file, is_fifo: false }
    }
}

impl Sink {
    pub fn create(path: &Path) -> io::Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(path.parent().ok_or(ErrorKind::InvalidInput)?)?;
        let file = File::options()
            .append(true)
            .create(true)
            .mode(0o644)
            .custom_flags(libc::O_NONBLOCK)
            .open(path)?;
        Ok(OwnedFd::from(file).into())
    }

    /// Waits for a named pipe's reader, which would hang if it came after a short process had gone.
    pub async fn open(path: &Path) -> io::Result<Self> {
        let mut options = File::options();
        options.append(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY);

        let deadline = Instant::now() + READER_TIMEOUT;
        let mut backoff = Backoff::default();
        let file = loop {
            match options.open(path) {
                Err(error) if error.raw_os_error() == Some(libc::ENXIO) && Instant::now() < deadline => {
                    backoff.wait().await;
                }
                result => break result?,
            }
        };

        // With the shim as a second reader, writes wait instead of failing while containerd is away.
        let is_fifo = file.metadata()?.file_type().is_fifo();
        let file = if is_fifo { options.read(true).open(path)? } else { file };
        Ok(Self { file: file.into(), is_fifo })
    }

    /// Closes a named pipe only when it is empty: the kernel would discard its content if containerd is away.
    pub async fn close(self) {
        let mut backoff = Backoff::default();
        while self.is_fifo && self.unread() > 0 {
            backoff.wait().await;
        }
    }

    fn unread(&self) -> libc::c_int {
        let mut length: libc::c_int = 0;
        // SAFETY: this request writes one `int`.
        unsafe { libc::ioctl(self.file.as_raw_fd(), libc::FIONREAD, &mut length) };
        length
    }
}
