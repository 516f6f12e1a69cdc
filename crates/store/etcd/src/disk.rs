//! The disk as a handle: a flat directory of append-only files. Tests substitute one that loses unsynced writes,
//! tears the last one, or runs full.

use std::fs::{File, OpenOptions};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use mounts::Space;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The bytes written between syncs, so that a log sync never waits behind a large one.
pub(crate) const SYNC_BYTES: u64 = 2 << 20;

/// A directory of append-only files.
pub trait Disk: Send + Sync + 'static {
    /// Names of all files.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens a file for random reads, which keep working while it grows and after it was removed.
    fn open(&self, name: &str) -> io::Result<Arc<dyn ReadFile>>;
    /// Opens a file for appending after cutting it to `len` bytes; creates it when it is missing.
    fn append_to(&self, name: &str, len: u64) -> io::Result<Box<dyn AppendFile>>;
    /// Atomic and durable.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes creations and removals durable.
    fn sync(&self) -> io::Result<()>;

    /// How full the disk is; `None` if that is unknown.
    fn space(&self) -> Option<Space> {
        None
    }

    /// Makes a file without content take `len` bytes of the disk; creates it when it is missing.
    fn allocate(&self, name: &str, len: u64) -> io::Result<()> {
        self.append_to(name, 0)?.append(&vec![0; len as usize])
    }
}

/// A file to read from.
pub trait ReadFile: Send + Sync {
    fn size(&self) -> io::Result<u64>;
    /// Fills `out` from `offset` on; fails with `UnexpectedEof` where the file is shorter.
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<()>;
}

/// A file whose content only grows.
pub trait AppendFile: Send {
    /// All or nothing as far as the process sees; durable only after [`AppendFile::sync`].
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    fn sync(&mut self) -> io::Result<()>;
    /// Writes `len` zeros behind the content, for later appends to replace. A failure may leave some of them.
    fn zero_ahead(&mut self, len: usize) -> io::Result<()>;
    /// Durably cuts the file back to `len` bytes, to remove a failed append or zeros.
    fn truncate(&mut self, len: u64) -> io::Result<()>;
}

/// A real directory. Files are created 0600; a lock keeps a second process out.
pub struct Directory {
    path: PathBuf,
    _lock: File,
    /// Declared after the lock, so that the lock is released before this is dropped.
    released: DropGuard,
}

impl Directory {
    /// Opens (creating it 0700 when missing) and locks a directory.
    pub fn open(path: &Path) -> io::Result<Directory> {
        use std::os::unix::fs::DirBuilderExt;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(path.join("LOCK"))?;
        lock.try_lock().map_err(|e| match e {
            std::fs::TryLockError::WouldBlock => io::Error::new(
                io::ErrorKind::ResourceBusy,
                format!("{} is in use by another process", path.display()),
            ),
            std::fs::TryLockError::Error(e) => e,
        })?;
        Ok(Directory { path: path.to_owned(), _lock: lock, released: CancellationToken::new().drop_guard() })
    }

    /// Cancelled when the directory is no longer in use and can be reopened.
    pub fn released(&self) -> CancellationToken {
        self.released.token().clone()
    }
}

impl Disk for Directory {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.path)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn ReadFile>> {
        Ok(Arc::new(File::open(self.path.join(name))?))
    }

    fn append_to(&self, name: &str, len: u64) -> io::Result<Box<dyn AppendFile>> {
        let path = self.path.join(name);
        let mut file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?;
        if file.metadata()?.len() != len {
            file.set_len(len)?;
            file.sync_all()?;
        }
        file.seek(SeekFrom::Start(len))?;
        Ok(Box::new(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.path.join(from), self.path.join(to))?;
        self.sync()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.path.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }

    fn space(&self) -> Option<Space> {
        Space::of(&self.path).ok().filter(|space| space.bytes > 0)
    }

    fn allocate(&self, name: &str, len: u64) -> io::Result<()> {
        let path = self.path.join(name);
        let file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?;
        if len <= file.metadata()?.len() {
            return file.set_len(len);
        }
        Ok(nix::fcntl::posix_fallocate(&file, 0, len.try_into().map_err(io::Error::other)?)?)
    }
}

impl ReadFile for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(out, offset)
    }
}

/// The file's position is the end of its content.
impl AppendFile for File {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }

    fn zero_ahead(&mut self, len: usize) -> io::Result<()> {
        let end = self.stream_position()?;
        self.write_all_at(&vec![0; len], end)
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        self.seek(SeekFrom::Start(len))?;
        self.set_len(len)?;
        self.sync_all()
    }
}
