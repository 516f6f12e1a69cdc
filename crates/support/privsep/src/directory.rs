//! The children's directory: the socket of each, and `root`, which is all that they see of the file system.

use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::net::UnixStream;

use crate::error::{Error, doing};

/// In the root: a hard link to the file of [`Directory::tie_to`].
const TIE: &str = "tie";
/// Where distributions keep the CAs; the first is also the children's.
const AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
const EXIT_WITHIN: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct Directory(PathBuf);

impl Directory {
    pub fn new(path: impl Into<PathBuf>) -> Directory {
        Directory(path.into())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn root(&self) -> PathBuf {
        self.0.join("root")
    }

    fn create(&self) -> io::Result<()> {
        let inner = ["", "etc", "etc/ssl", "etc/ssl/certs"].map(|path| (self.root().join(path), 0o755));
        for (path, mode) in [(self.0.clone(), 0o700)].into_iter().chain(inner) {
            fs::create_dir_all(&path)?;
            fs::set_permissions(&path, Permissions::from_mode(mode))?;
        }
        Ok(())
    }

    /// Children without a parent exit once `file` is deleted or replaced. Tie them to a file that every start replaces,
    /// before it does: then they give up their ports if that start has no use for them.
    pub fn tie_to(&self, file: &Path) -> Result<(), Error> {
        let link = || {
            self.create()?;
            let new = self.0.join(TIE);
            let _ = fs::remove_file(&new);
            fs::hard_link(file, &new)?;
            fs::rename(new, self.root().join(TIE))
        };
        link().map_err(doing(format!("prepare {}", self.0.display())))
    }

    /// Brings the root's copies of the machine's files up to date: what it takes to resolve names and to verify servers.
    pub(crate) fn refresh(&self) -> io::Result<()> {
        // All children have the same root.
        static WRITING: Mutex<()> = Mutex::new(());
        let _writing = WRITING.lock();
        if !self.root().join("etc/nsswitch.conf").exists() {
            self.put("/etc/nsswitch.conf", b"hosts: files dns\n", None)?;
        }
        let chosen = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
        let authorities = chosen.into_iter().chain(AUTHORITIES.map(PathBuf::from)).find(|path| path.exists());
        let same = ["/etc/resolv.conf", "/etc/hosts"].map(|path| (PathBuf::from(path), path));
        for (from, to) in same.into_iter().chain(authorities.map(|from| (from, AUTHORITIES[0]))) {
            let version = |path: &Path| fs::metadata(path).and_then(|m| Ok((m.len(), m.modified()?))).ok();
            // One that is gone, as while it is replaced, keeps its last content.
            let Some(new) = version(&from) else { continue };
            if version(&self.inner(to)) != Some(new) {
                self.put(to, &fs::read(from).unwrap_or_default(), Some(new.1))?;
            }
        }
        Ok(())
    }

    /// Shows the children a file of this content at `path`, which is in `/etc`.
    pub fn share(&self, path: &str, content: &[u8]) -> io::Result<()> {
        if fs::read(self.inner(path)).is_ok_and(|shared| shared == content) {
            return Ok(());
        }
        self.put(path, content, None)
    }

    fn inner(&self, path: &str) -> PathBuf {
        self.root().join(path.trim_start_matches('/'))
    }

    fn put(&self, path: &str, content: &[u8], modified: Option<SystemTime>) -> io::Result<()> {
        self.create()?;

        let mut copy = atomic_file::Replacement::begin(&self.inner(path), 0o644)?;
        copy.write_all(content)?;
        copy.file().set_modified(modified.unwrap_or_else(SystemTime::now))?;
        copy.commit_without_sync()
    }

    pub(crate) fn socket(&self, name: &str, version: &str) -> PathBuf {
        self.0.join(format!("{name}.{version}"))
    }

    /// The sockets of the children of this name.
    pub(crate) fn sockets(&self, name: &str) -> Vec<PathBuf> {
        let paths = fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path());
        paths.filter(|path| path.file_stem().is_some_and(|stem| stem == name)).collect()
    }

    /// Whether a child of this name was started, and not stopped since.
    pub fn has(&self, name: &str) -> bool {
        !self.sockets(name).is_empty()
    }

    /// Ends the children of this name. No keeper may be running for them.
    pub async fn stop(&self, name: &str) -> Result<(), Error> {
        for path in self.sockets(name) {
            end(&path, &[Signal::SIGTERM, Signal::SIGKILL]).await.map_err(doing(format!("stop {name}")))?;
        }
        Ok(())
    }
}

/// In a child.
pub fn is_tied() -> bool {
    fs::metadata(Path::new("/").join(TIE)).is_ok_and(|status| status.nlink() > 1)
}

/// Connects to the child that listens at `path`. If it has exited, its socket is removed.
pub async fn reach(path: &Path) -> io::Result<Option<(UnixStream, Pid)>> {
    match UnixStream::connect(path).await {
        Ok(stream) => {
            // Zero stands for a process of another PID namespace, and to `kill` for the caller's own group.
            let pid = stream.peer_cred()?.pid().filter(|pid| *pid > 1);
            let pid = pid.ok_or_else(|| io::Error::other("its process is not visible from here"))?;
            Ok(Some((stream, Pid::from_raw(pid))))
        }
        Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => {
            let _ = fs::remove_file(path);
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Signals the process that [`reach`] found at `path`, if it is a child of that name. A socket tells the ID of the process
/// that began to listen. If that has passed the socket on and exited, the ID may be anybody's by now.
pub fn send(signal: Signal, path: &Path, pid: Pid) {
    let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    if command.split(|byte| *byte == 0).next() == path.file_stem().map(OsStrExt::as_bytes) {
        let _ = kill(pid, signal);
    }
}

/// Sends one signal after the other, until the child at `path` has exited.
pub async fn end(path: &Path, signals: &[Signal]) -> io::Result<()> {
    for signal in signals {
        let Some((_, pid)) = reach(path).await? else { return Ok(()) };
        send(*signal, path, pid);
        let exited = async {
            while is_alive(pid) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let _ = tokio::time::timeout(EXIT_WITHIN, exited).await;
    }
    match reach(path).await? {
        Some((_, pid)) => Err(io::Error::other(format!(
            "process {pid} did not exit, or another has its socket {}",
            path.display()
        ))),
        None => Ok(()),
    }
}

fn is_alive(pid: Pid) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    // A zombie keeps its descriptors until its last thread has ended.
    let has_ended = status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n");
    !status.is_empty() && !has_ended
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixListener;

    use nix::errno::Errno;
    use tokio::process::Command;

    use super::*;

    #[tokio::test]
    async fn a_process_that_only_has_the_id_of_a_child_gets_no_signal() {
        let path = std::env::temp_dir().join(format!("privsep-child.{}", std::process::id()));
        for (name, is_child) in [("privsep-child", true), ("unrelated", false)] {
            let _ = fs::remove_file(&path);
            let mut command = Command::new("sleep");
            command.arg0(name).arg("600").kill_on_drop(true);
            command.stdin(OwnedFd::from(UnixListener::bind(&path).unwrap()));
            let listen = || -> io::Result<()> {
                // SAFETY: takes integers only.
                Errno::result(unsafe { libc::listen(libc::STDIN_FILENO, libc::SOMAXCONN) })?;
                Ok(())
            };
            // SAFETY: a system call that touches no memory.
            let mut process = unsafe { command.pre_exec(listen) }.spawn().unwrap();
            drop(command);
            // Empty until the kernel has loaded the program.
            while fs::read(format!("/proc/{}/cmdline", process.id().unwrap())).unwrap().is_empty() {
                assert!(process.try_wait().unwrap().is_none());
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            let outcome = end(&path, &[Signal::SIGKILL]).await;
            let _ = fs::remove_file(&path);
            assert_eq!([outcome.is_ok(), process.try_wait().unwrap().is_some()], [is_child; 2], "{name}");
        }
    }
}
