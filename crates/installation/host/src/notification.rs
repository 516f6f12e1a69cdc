//! The socket on which a service manager such as systemd hears from this process.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::OnceLock;

/// The service manager's notification socket, from the environment.
static MANAGER: OnceLock<String> = OnceLock::new();

/// Programs that the server starts must not report to its manager, so the variable is taken out of the environment first.
pub fn service_manager(socket: String) {
    let _ = MANAGER.set(socket);
}

pub fn has_service_manager() -> bool {
    MANAGER.get().is_some()
}

/// Sends one message of the protocol of sd_notify(3).
pub fn notify(message: &str) {
    let Some(socket) = MANAGER.get() else { return };
    let address = match socket.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(socket),
    };
    let sent =
        address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address));
    if let Err(error) = sent {
        tracing::debug!(%error, socket, "notify the service manager");
    }
}
