//! Finds the user and the program that have connected to the registry on the host's loopback.

use std::fs::read_link;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use host::process;
use nix::unistd::{Pid, getsid};

use crate::programs::process_ids;

#[derive(Clone, Copy)]
pub struct Connection {
    pub peer: SocketAddr,
    pub own: SocketAddr,
}

pub struct Socket {
    pub user: u32,
    inode: u64,
}

impl Connection {
    /// The client's end.
    pub fn socket(self) -> Option<Socket> {
        let tables = ["/proc/net/tcp", "/proc/net/tcp6"]
            .into_iter()
            .filter_map(|path| std::fs::read_to_string(path).ok());
        tables.into_iter().find_map(|table| find(&table, self.peer, self.own))
    }

    /// The processes above the client, if that is a command which somebody has started. `None` for a program that cannot
    /// be found, and for one that may act for anybody: a daemon, or a program in a container.
    pub fn ancestors_of_command(self) -> Option<Vec<i32>> {
        let name = PathBuf::from(format!("socket:[{}]", self.socket()?.inode));
        let has_socket = |pid: &i32| {
            let descriptors = mounts::entries(Path::new(&format!("/proc/{pid}/fd"))).unwrap_or_default();
            descriptors.iter().any(|descriptor| read_link(descriptor).is_ok_and(|target| target == name))
        };
        let client = process_ids().find(has_socket)?;

        let is_daemon = getsid(Some(Pid::from_raw(client))).ok()?.as_raw() == client;
        let is_contained =
            read_link(format!("/proc/{client}/ns/pid")).ok()? != read_link("/proc/self/ns/pid").ok()?;
        (!is_daemon && !is_contained).then(|| process::ancestors(client).collect())
    }
}

/// The socket in a table of proc_net(5) that is connected from `from` to `to`, which are IPv4 addresses.
fn find(table: &str, from: SocketAddr, to: SocketAddr) -> Option<Socket> {
    // A socket that its program has closed is listed as root's, but in another state.
    const ESTABLISHED: &str = "01";
    let is = |field: &str, address: SocketAddr| {
        let SocketAddr::V4(address) = address else { return false };
        let plain = format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port());
        let mapped = format!("0000000000000000{:08X}{plain}", u32::from_ne_bytes([0, 0, 0xff, 0xff]));
        field == plain || field == mapped
    };

    table.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, remote, ESTABLISHED, _, _, _, user, _, inode, ..] if is(local, from) && is(remote, to) => {
            Some(Socket { user: user.parse().ok()?, inode: inode.parse().ok()? })
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_known_by_its_callers_open_socket() {
        let table = "\
            0: 0100007F:1389 0100007F:9C40 01 00000000:00000000 00:00000000 00000000     0 0 1\n\
            1: 0100007F:9C40 0100007F:1389 01 00000000:00000000 00:00000000 00000000  1000 0 2\n\
            2: 0100007F:9C41 0100007F:1389 05 00000000:00000000 00:00000000 00000000     0 0 0\n\
            3: 0000000000000000FFFF00000100007F:9C42 0000000000000000FFFF00000100007F:1389 01 0:0 0:0 0  1001 0 3\n";
        let from = |port| {
            find(table, SocketAddr::from(([127, 0, 0, 1], port)), "127.0.0.1:5001".parse().unwrap())
                .map(|socket| socket.user)
        };

        assert_eq!([40000, 40001, 40002, 40003].map(from), [Some(1000), None, Some(1001), None]);
    }

    #[test]
    fn a_connection_leads_to_the_ancestors_of_its_program() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let own = listener.local_addr().unwrap();
        let script = format!("exec 3<>/dev/tcp/127.0.0.1/{}; read -u 3", own.port());

        let ancestors = ["env", "setsid"].map(|launcher| {
            let mut client =
                std::process::Command::new(launcher).args(["bash", "-c", &script]).spawn().unwrap();
            let (stream, peer) = listener.accept().unwrap();
            let ancestors = Connection { peer, own }.ancestors_of_command();
            drop(stream);
            client.wait().unwrap();
            ancestors.map(|ancestors| ancestors[0])
        });

        assert_eq!(ancestors, [Some(std::process::id() as i32), None]);
    }
}
