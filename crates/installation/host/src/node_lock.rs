//! A lock that allows one node per network namespace, because its bridge, tunnel and rules have fixed names.

use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use anyhow::{Context, Result};

const NAME: &str = "isopod/node";

/// Holds the network namespace until it is dropped. None: another process holds it.
///
/// Abstract sockets are scoped to a network namespace and are released when their process exits.
pub fn take() -> Result<Option<UnixListener>> {
    match SocketAddr::from_abstract_name(NAME).and_then(|address| UnixListener::bind_addr(&address)) {
        Ok(lock) => Ok(Some(lock)),
        Err(error) if error.kind() == ErrorKind::AddrInUse => Ok(None),
        Err(error) => Err(error).context("lock this machine's network"),
    }
}
