//! The server's socket. It is a file: containers on the host's network could reach an abstract one.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, UnixAddr, sockopt};
use sha2::{Digest, Sha256};

use crate::executor;

pub const DEFAULT_DIRECTORY: &str = "/run/containerd/s";

/// containerd's shim uses the same name, so a pod keeps its server when the node changes shims.
pub fn name(containerd: &str, namespace: &str, group: &str) -> String {
    let key: PathBuf = Path::new(&format!("{containerd}/{namespace}/{group}")).components().collect();
    hex::encode(Sha256::digest(key.as_os_str().as_encoded_bytes()))
}

pub fn path_of(address: &str) -> &Path {
    Path::new(address.strip_prefix("unix://").unwrap_or(address))
}

/// Connects without blocking.
pub fn connect(path: &Path) -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let stream = socket::socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    socket::connect(stream.as_raw_fd(), &UnixAddr::new(path)?)?;
    Ok(stream)
}

pub fn listen(path: &Path) -> io::Result<UnixListener> {
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Accepts a connection, but only from the shim's own user.
pub async fn accept(listener: &UnixListener) -> io::Result<UnixStream> {
    executor::readable(listener).await;
    let (stream, _) = listener.accept()?;

    let user = socket::getsockopt(&stream, sockopt::PeerCredentials)?.uid();
    if user != nix::unistd::geteuid().as_raw() {
        return Err(io::Error::other(format!("the user {user} is not allowed")));
    }

    stream.set_nonblocking(true)?;
    Ok(stream)
}

/// Listens at `path`, unless a server already does.
pub fn claim(path: &Path) -> io::Result<Option<UnixListener>> {
    let _lock = lock_directory(path)?;
    if vacate(path)? { listen(path).map(Some) } else { Ok(None) }
}

pub fn remove_if_dead(path: &Path) -> io::Result<()> {
    let _lock = lock_directory(path)?;
    vacate(path).map(drop)
}

/// Without the lock, a socket between `bind` and `listen` would look dead to another process.
fn lock_directory(socket: &Path) -> io::Result<File> {
    let path = socket.parent().ok_or(ErrorKind::InvalidInput)?;
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;

    let directory = File::open(path)?;
    directory.lock()?;
    Ok(directory)
}

/// Removes the socket of a dead server. Returns whether the path is free.
fn vacate(path: &Path) -> io::Result<bool> {
    let Err(error) = connect(path) else { return Ok(false) };
    match error.kind() {
        ErrorKind::WouldBlock => Ok(false),
        ErrorKind::NotFound => Ok(true),
        ErrorKind::ConnectionRefused => fs::remove_file(path).map(|()| true),
        _ => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_live_socket_is_kept_and_a_dead_one_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("s/pod");
        let listener = claim(&path).unwrap().unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        remove_if_dead(&path).unwrap();
        assert!(claim(&path).unwrap().is_none());

        socket::shutdown(listener.as_raw_fd(), socket::Shutdown::Both).unwrap();
        assert!(claim(&path).unwrap().is_some());
    }
}
