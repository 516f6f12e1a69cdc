//! Listening sockets, and socket options of accepted connections.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::TcpStream;

/// Connections that may wait to be accepted.
const BACKLOG: i32 = 1024;

/// Listens on `address`. As with servers written in Go, 0.0.0.0 means all addresses of the machine, those of IPv6
/// included; peers that connect over IPv4 then have IPv4-mapped addresses.
pub fn listen(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    if address.ip() != Ipv4Addr::UNSPECIFIED {
        return bind(address, true);
    }
    match bind(SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port())), false) {
        // A kernel without IPv6.
        Err(error) if !matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::PermissionDenied) => {
            bind(address, true)
        }
        outcome => outcome,
    }
}

fn bind(address: SocketAddr, one_family: bool) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        // "::" itself means every address too.
        socket.set_only_v6(one_family && address.ip() != Ipv6Addr::UNSPECIFIED)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Disables Nagle's algorithm, and enables TCP keepalive after `quiet` of inactivity.
///
/// HTTP/2's pings detect the same, but hyper then reads the clock for every frame.
pub fn tune(stream: &TcpStream, quiet: Duration) {
    // The socket still works if these options fail.
    let _ = stream.set_nodelay(true);
    let keepalive = TcpKeepalive::new().with_time(quiet).with_interval(quiet.min(PROBE));
    let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
}

/// The interval between keepalive probes; the kernel's probe count (nine) is unchanged.
const PROBE: Duration = Duration::from_secs(15);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unspecified_address_is_every_address() {
        let all = if std::net::TcpListener::bind("[::1]:0").is_ok() { 2 } else { 1 };
        for (address, families) in [("0.0.0.0:0", all), ("[::]:0", all), ("127.0.0.1:0", 1), ("[::1]:0", 1)] {
            let listener = match listen(address.parse().unwrap()) {
                Err(_) if address == "[::1]:0" => continue,
                listener => listener.unwrap(),
            };
            let port = listener.local_addr().unwrap().port();
            let reached = ["127.0.0.1", "::1"]
                .iter()
                .filter(|ip| std::net::TcpStream::connect((**ip, port)).is_ok())
                .count();
            assert_eq!(reached, families, "{address}");
        }
    }

    #[tokio::test]
    async fn accepted_sockets_enable_keepalive_and_nodelay() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connecting = TcpStream::connect(listener.local_addr().unwrap());
        let (near, far) = tokio::join!(listener.accept(), connecting);
        let (near, _far) = (near.unwrap().0, far.unwrap());
        for (quiet, interval) in [(180, 15), (5, 5)] {
            tune(&near, Duration::from_secs(quiet));
            let socket = SockRef::from(&near);
            assert!(near.nodelay().unwrap() && socket.keepalive().unwrap());
            assert_eq!(socket.tcp_keepalive_time().unwrap(), Duration::from_secs(quiet));
            assert_eq!(socket.tcp_keepalive_interval().unwrap(), Duration::from_secs(interval));
        }
    }
}
