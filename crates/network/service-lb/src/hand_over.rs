//! Lets TCP connections finish on an address's previous holder.
//!
//! After an announcement, clients send all packets to the new holder, which would reset the connections that it does not
//! know. It passes their packets on instead. The previous holder still tracks them, and replies straight to the client.

use std::io;
use std::net::IpAddr;

use ip_family::IpFamily;

use crate::rules::Peer;

pub const TABLE: &str = "isopod-hand-over";

/// The tables exist only during a hand-over.
#[derive(Default)]
pub struct HandOvers {
    /// Each address with its previous holder.
    applied: Vec<(IpAddr, Peer)>,
}

impl HandOvers {
    /// A failure changes nothing, so the next call tries again.
    pub async fn sync(&mut self, wanted: Vec<(IpAddr, Peer)>) -> io::Result<()> {
        if wanted == self.applied {
            return Ok(());
        }

        nftables::apply(&script(&self.applied, &wanted)).await?;
        self.applied = wanted;
        Ok(())
    }
}

/// The chain runs between kube-proxy's check of source ranges and its DNAT. conntrack does not record a packet that is
/// dropped there, so the connection's later packets count as new too.
fn script(before: &[(IpAddr, Peer)], wanted: &[(IpAddr, Peer)]) -> String {
    let mut lines = vec![];
    for family in IpFamily::ALL {
        let ip = family.nft_name();
        let is_of_family = |(address, _): &&(IpAddr, Peer)| IpFamily::of(*address) == family;
        if before.iter().any(|entry| is_of_family(&entry)) {
            lines.push(format!("add table {ip} {TABLE}; delete table {ip} {TABLE}\n"));
        }

        let rules = Vec::from_iter(wanted.iter().filter(is_of_family).map(|(address, peer)| {
            format!(
                "iif {} {ip} daddr {address} tcp flags & syn == 0 ct state new,invalid {} drop\n",
                peer.interface,
                peer.send_copy()
            )
        }));
        if !rules.is_empty() {
            let hook = "type filter hook prerouting priority -105; policy accept;";
            lines.push(format!(
                "table {ip} {TABLE} {{\nchain prerouting {{\n{hook}\n{}}}\n}}\n",
                rules.concat()
            ));
        }
    }
    lines.concat()
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsRawFd;
    use std::process::Command;
    use std::time::Duration;

    use nix::sched::{CloneFlags, setns, unshare};

    use super::*;
    use crate::interfaces::{interfaces, peer};

    fn run(script: &str) {
        assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
    }

    fn new_namespace() -> File {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        File::open("/proc/thread-self/ns/net").unwrap()
    }

    fn enter(namespace: &File) {
        setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
    }

    /// A node on the client's bridge that serves 192.0.2.200 through DNAT, as kube-proxy does.
    fn node(number: u8, client: &File) -> (File, TcpListener) {
        let namespace = new_namespace();
        let path = format!("/proc/{}/fd/{}", std::process::id(), client.as_raw_fd());
        run(&format!(
            "ip link add eth0 address 02:00:00:00:00:0{number} type veth peer name to{number}
            ip link set to{number} netns {path}; ip link set eth0 up; ip address add 192.0.2.{number}/24 dev eth0
            nft 'add table ip nat; add chain ip nat in {{ type nat hook prerouting priority -100; }}'
            nft add rule ip nat in ip daddr 192.0.2.200 dnat to 192.0.2.{number}"
        ));
        let listener = TcpListener::bind("0.0.0.0:80").unwrap();

        enter(client);
        run(&format!("ip link set to{number} master lan up"));
        (namespace, listener)
    }

    /// Moves the address to a node, and returns both ends of a new connection.
    fn connect_through(number: u8, listener: &TcpListener) -> [TcpStream; 2] {
        run(&format!("ip neighbour replace 192.0.2.200 lladdr 02:00:00:00:00:0{number} dev lan"));
        let patience = Duration::from_secs(20);
        let client = TcpStream::connect_timeout(&"192.0.2.200:80".parse().unwrap(), patience).unwrap();
        socket2::SockRef::from(listener).set_read_timeout(Some(patience)).unwrap();
        let ends = [client, listener.accept().unwrap().0];
        ends.iter().for_each(|end| end.set_read_timeout(Some(patience)).unwrap());
        ends
    }

    fn exchange([client, server]: &mut [TcpStream; 2]) {
        client.write_all(b"?").unwrap();
        server.read_exact(&mut [0]).unwrap();
        server.write_all(b"!").unwrap();
        client.read_exact(&mut [0]).unwrap();
    }

    #[tokio::test]
    async fn open_connections_stay_with_the_previous_holder_until_the_hand_over_ends() {
        if !prerequisites::root() || !prerequisites::program("ip") || !prerequisites::program("nft") {
            return;
        }
        let client = new_namespace();
        run("ip link add lan up address 02:00:00:00:00:09 type bridge; ip address add 192.0.2.9/24 dev lan");
        let (_first, first_listener) = node(1, &client);
        let (second, second_listener) = node(2, &client);
        let mut old = connect_through(1, &first_listener);

        enter(&second);
        let address = IpAddr::from([192, 0, 2, 200]);
        let previous = peer(address, &[[192, 0, 2, 1].into()], &interfaces().unwrap()).unwrap();
        let mut hand_overs = HandOvers::default();
        hand_overs.sync(vec![(address, previous)]).await.unwrap();

        enter(&client);
        let mut new = connect_through(2, &second_listener);
        for _ in 0..3 {
            exchange(&mut old);
            exchange(&mut new);
        }

        enter(&second);
        hand_overs.sync(vec![]).await.unwrap();
        assert!(!nftables::exists("ip", TABLE).await);
        exchange(&mut new);
        let outcome = old[0].write_all(b"?").and_then(|()| old[0].read_exact(&mut [0]));
        assert_eq!(outcome.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }
}
