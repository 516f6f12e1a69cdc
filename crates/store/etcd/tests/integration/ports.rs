//! Ports for servers that must be told their address before they start.

use std::net::{TcpListener, TcpStream};

/// A port of 127.0.0.1. A closed connection leaves it in TIME_WAIT, so for a minute the kernel gives it to no other
/// test, while a server that sets `SO_REUSEADDR` can bind it.
pub fn reserve() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();

    let _client = TcpStream::connect(address).unwrap();
    // The side that closes first is the one that waits.
    drop(listener.accept().unwrap());
    address.port()
}
