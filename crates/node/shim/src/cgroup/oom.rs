//! Notices when the kernel kills a cgroup's process for lack of memory.
//!
//! Notifications can arrive after the victim's exit, so they only wake the shim. The kernel's counter decides: it
//! rises before the victim gets its signal.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;

use super::files::{self, failure, keyed, number, text};

const CONTROL_V1: &str = "memory.oom_control";
const EVENTS_V2: &str = "memory.events";

/// A descriptor that becomes readable when [`OomWatch::killed`] should be called.
pub struct OomWatch {
    /// An eventfd for version 1, an epoll instance for version 2.
    notifier: File,
    version: Version,
}

enum Version {
    One(KillsV1),
    Two { kills: KillsV2, _watched: Vec<File> },
}

impl OomWatch {
    pub(super) fn version_1(directory: &Path) -> io::Result<OomWatch> {
        let flags = libc::EFD_CLOEXEC | libc::EFD_NONBLOCK;
        // SAFETY: the call has no pointers, and returns a new descriptor.
        let notifier = unsafe { File::from_raw_fd(Errno::result(libc::eventfd(0, flags))?) };

        let control = open(&directory.join(CONTROL_V1))?;
        let registration = format!("{} {}", notifier.as_raw_fd(), control.as_raw_fd());
        files::write(directory, "cgroup.event_control", &registration)?;
        Ok(OomWatch { notifier, version: Version::One(KillsV1::new(directory)) })
    }

    /// Uses epoll rather than inotify, of which a user gets only 128 instances by default.
    pub(super) fn version_2(directory: &Path) -> io::Result<OomWatch> {
        let kills = KillsV2::new(directory)?;
        let directories = [Some(directory), kills.slice.as_deref()].into_iter().flatten();
        let watched =
            directories.map(|path| open(&path.join(EVENTS_V2))).collect::<io::Result<Vec<File>>>()?;
        Ok(OomWatch {
            notifier: watch_changes(&watched)?,
            version: Version::Two { kills, _watched: watched },
        })
    }

    /// Whether a process was killed since the last call. It never blocks. A call after a process has exited accounts
    /// for that process, whether or not the descriptor is readable.
    pub fn killed(&mut self) -> io::Result<bool> {
        match &mut self.version {
            Version::One(kills) => {
                let mut count = [0; 8];
                match self.notifier.read(&mut count) {
                    Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
                    _ => kills.has_new(u64::from_ne_bytes(count)),
                }
            }
            Version::Two { kills, .. } => {
                drain_changes(&self.notifier)?;
                kills.has_new()
            }
        }
    }
}

impl AsFd for OomWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.notifier.as_fd()
    }
}

fn open(path: &Path) -> io::Result<File> {
    File::open(path).map_err(|error| failure("open", path, error))
}

/// An epoll instance that is readable after one of the cgroup files has changed.
pub(super) fn watch_changes(watched: &[File]) -> io::Result<File> {
    // SAFETY: the call has no pointers, and returns a new descriptor.
    let epoll = unsafe { File::from_raw_fd(Errno::result(libc::epoll_create1(libc::EPOLL_CLOEXEC))?) };
    for file in watched {
        // Edge-triggered, because the file of a removed cgroup stays ready for ever.
        let mut event = libc::epoll_event { events: (libc::EPOLLPRI | libc::EPOLLET) as u32, u64: 0 };
        // SAFETY: both descriptors are open, and `event` outlives the call.
        let added =
            unsafe { libc::epoll_ctl(epoll.as_raw_fd(), libc::EPOLL_CTL_ADD, file.as_raw_fd(), &mut event) };
        Errno::result(added)?;
    }
    Ok(epoll)
}

pub(super) fn drain_changes(epoll: &File) -> io::Result<()> {
    let mut events = [libc::epoll_event { events: 0, u64: 0 }; 2];
    // SAFETY: the pointer and the length describe `events`.
    Errno::result(unsafe {
        libc::epoll_wait(epoll.as_raw_fd(), events.as_mut_ptr(), events.len() as i32, 0)
    })?;
    Ok(())
}

/// The number of OOM kills, or `None` if the cgroup was removed.
fn count(directory: &Path, file: &str) -> io::Result<Option<u64>> {
    Ok(keyed(&text(directory, file)?, "oom_kill"))
}

pub(super) struct KillsV1 {
    directory: PathBuf,
    counted: u64,
}

impl KillsV1 {
    pub fn new(directory: &Path) -> KillsV1 {
        KillsV1 { directory: directory.to_owned(), counted: 0 }
    }

    pub fn has_new(&mut self, notifications: u64) -> io::Result<bool> {
        // The removal of a cgroup causes one notification too.
        let Some(kills) = count(&self.directory, CONTROL_V1)? else { return Ok(notifications > 1) };
        if kills > std::mem::replace(&mut self.counted, kills) {
            return Ok(true);
        }

        // A notification precedes the kill, and reaches every cgroup below the one that is full. The victim is sure
        // to be here only if this cgroup has reached its own limit.
        let file = |name| number(&self.directory, name);
        Ok(notifications > 0 && file("memory.max_usage_in_bytes")? >= file("memory.limit_in_bytes")?)
    }
}

/// systemd removes a scope, and so its counter, as soon as the last process exits. The counter of the slice above
/// includes the scope's kills and remains. Kills in the slice's other scopes wake the watch too, and are accounted
/// for while this scope still exists.
pub(super) struct KillsV2 {
    directory: PathBuf,
    counted: u64,
    slice: Option<PathBuf>,
    counted_in_slice: u64,
}

impl KillsV2 {
    pub fn new(directory: &Path) -> io::Result<KillsV2> {
        // crun puts the container in a child of the scope.
        let scope =
            directory.ancestors().take(2).find(|path| path.extension().is_some_and(|end| end == "scope"));
        let slice =
            scope.and_then(Path::parent).filter(|slice| slice.join(EVENTS_V2).exists()).map(Path::to_owned);

        let mut kills = KillsV2 { directory: directory.to_owned(), counted: 0, slice, counted_in_slice: 0 };
        kills.counted_in_slice = kills.count_in_slice()?;
        Ok(kills)
    }

    pub fn has_new(&mut self) -> io::Result<bool> {
        // The kernel counts from the victim upwards. In this order, no kill is seen in the slice alone.
        let in_slice = self.count_in_slice()?;
        if let Some(kills) = count(&self.directory, EVENTS_V2)? {
            self.counted_in_slice = in_slice;
            return Ok(kills > std::mem::replace(&mut self.counted, kills));
        }

        let has_risen = self.count_in_slice()? > self.counted_in_slice;
        self.slice = None;
        Ok(has_risen)
    }

    fn count_in_slice(&self) -> io::Result<u64> {
        let Some(slice) = &self.slice else { return Ok(0) };
        Ok(count(slice, EVENTS_V2)?.unwrap_or(0))
    }
}
