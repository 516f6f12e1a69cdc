//! How much a process has received over the TCP connections that it opened.

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::PathBuf;

use netlink::{NLM_F_DUMP, Protocol, Socket, as_u32, attrs};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_INFO: u16 = 2;
const TCP_ESTABLISHED: u8 = 1;
const TCP_LISTEN: u8 = 10;
/// The sizes of `inet_diag_req_v2` and `inet_diag_msg`.
const REQUEST_BYTES: usize = 56;
const ANSWER_BYTES: usize = 72;
/// The offset of `tcpi_bytes_received` in `tcp_info`.
const BYTES_RECEIVED: usize = 128;

/// Bytes, by the inode of the socket.
pub type Received = HashMap<u32, u64>;

struct TcpSocket {
    is_listening: bool,
    local_port: u16,
    inode: u32,
    received: u64,
}

impl TcpSocket {
    fn parse(answer: &[u8]) -> Option<TcpSocket> {
        let (header, attributes) = answer.split_at_checked(ANSWER_BYTES)?;
        let (_, info) = attrs(attributes).find(|(kind, _)| *kind == INET_DIAG_INFO)?;
        Some(TcpSocket {
            is_listening: header[1] == TCP_LISTEN,
            local_port: u16::from_be_bytes([header[4], header[5]]),
            inode: as_u32(&header[68..]),
            received: u64::from_ne_bytes(*info.get(BYTES_RECEIVED..)?.first_chunk()?),
        })
    }
}

/// Fails for a process in another network namespace.
pub fn received_by(pid: i32) -> io::Result<Received> {
    let process = PathBuf::from(format!("/proc/{pid}"));
    if !mounts::is_same_file(&process.join("ns/net"), "/proc/thread-self/ns/net".as_ref()) {
        return Err(io::Error::other(format!("process {pid} is not in this network namespace")));
    }

    let inode = |descriptor: &PathBuf| -> Option<u32> {
        descriptor.read_link().ok()?.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    };
    let own: HashSet<u32> = mounts::entries(&process.join("fd"))?.iter().filter_map(inode).collect();

    let mut sockets = tcp_sockets()?;
    sockets.retain(|socket| own.contains(&socket.inode));
    let served: Vec<u16> = sockets.iter().filter(|s| s.is_listening).map(|s| s.local_port).collect();
    sockets.retain(|socket| !served.contains(&socket.local_port));
    Ok(sockets.iter().map(|socket| (socket.inode, socket.received)).collect())
}

fn tcp_sockets() -> io::Result<Vec<TcpSocket>> {
    let mut kernel = Socket::open(Protocol::SocketDiagnostics)?;
    let states: u32 = (1 << TCP_ESTABLISHED) | (1 << TCP_LISTEN);

    let mut sockets = Vec::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        let mut request = vec![family as u8, libc::IPPROTO_TCP as u8, 1 << (INET_DIAG_INFO - 1), 0];
        request.extend(states.to_ne_bytes());
        request.resize(REQUEST_BYTES, 0);
        kernel.exchange(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &request, |_, answer| {
            sockets.extend(TcpSocket::parse(answer));
        })?;
    }

    // The answer of a kernel without the module. The kubelet itself has sockets.
    if sockets.is_empty() {
        return Err(io::Error::other("the kernel does not list TCP sockets"));
    }
    Ok(sockets)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_outgoing_connections_are_counted() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut outgoing = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut incoming, _) = listener.accept().unwrap();
        incoming.write_all(b"layer").unwrap();
        outgoing.read_exact(&mut [0; 5]).unwrap();

        let received = received_by(std::process::id() as i32).unwrap();
        let of = |stream: &TcpStream| received.get(&(nix::sys::stat::fstat(stream).unwrap().st_ino as u32));
        assert_eq!((of(&outgoing), of(&incoming)), (Some(&5), None));
    }
}
