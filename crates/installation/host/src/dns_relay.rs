//! Lets simulated machines use the resolvers on their host's loopback, such as systemd-resolved, dnsmasq or Docker's.
//!
//! The machines share the host's `/etc/resolv.conf`, but each has its own loopback. One process on the host listens at
//! those resolvers' addresses inside each machine, and passes the bytes, unread, to the same address on the host.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use nix::sched::{CloneFlags, setns};
use resolver_config::ResolverConfig;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const ANSWER_WITHIN: Duration = Duration::from_secs(5);
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// For each resolver of each machine. Further queries wait in the socket.
const EXCHANGES_MAX: usize = 512;
const DATAGRAM_BYTES_MAX: usize = 65_535;

/// Relays for the machines whose network namespaces are the files `networks`, until it is dropped.
pub struct Relay {
    networks: Vec<PathBuf>,
    resolvers: BTreeSet<SocketAddr>,
    tasks: JoinSet<()>,
}

impl Relay {
    pub fn start(networks: Vec<PathBuf>) -> Relay {
        let resolvers = loopback_resolvers(&ResolverConfig::of_system());
        let tasks = relay_all(&networks, &resolvers);
        Relay { networks, resolvers, tasks }
    }

    /// Reads the host's resolvers again, and relays to the new ones if they have changed.
    pub async fn reload(&mut self) {
        let current = loopback_resolvers(&ResolverConfig::of_system());
        if current == self.resolvers {
            return;
        }

        tracing::debug!(resolvers = ?current, "the resolvers on the host's loopback have changed");
        self.tasks.shutdown().await;
        self.tasks = relay_all(&self.networks, &current);
        self.resolvers = current;
    }
}

fn loopback_resolvers(config: &ResolverConfig) -> BTreeSet<SocketAddr> {
    // This is the C library's default.
    let default = config.servers.is_empty().then_some(IpAddr::from(Ipv4Addr::LOCALHOST));

    let addresses = config.addresses().chain(default);
    addresses.filter(IpAddr::is_loopback).map(|address| SocketAddr::new(address, 53)).collect()
}

fn relay_all(networks: &[PathBuf], resolvers: &BTreeSet<SocketAddr>) -> JoinSet<()> {
    let mut relays = JoinSet::new();
    for network in networks {
        for &resolver in resolvers {
            match listen_in(network, resolver) {
                Ok((socket, listener)) => drop(relays.spawn(relay(socket, listener, resolver))),
                Err(error) => {
                    tracing::warn!(network = %network.display(), %resolver, %error, "a node cannot use this resolver of its host");
                }
            }
        }
    }
    relays
}

/// A socket stays in the network namespace in which it was created, so only a short-lived thread enters that.
fn listen_in(network: &Path, address: SocketAddr) -> Result<(UdpSocket, TcpListener)> {
    let namespace = File::open(network)?;
    let binding = std::thread::spawn(move || {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        anyhow::Ok((std::net::UdpSocket::bind(address)?, transport::socket::listen(address)?))
    });
    let (socket, listener) = binding.join().map_err(|_| anyhow!("the thread that binds has panicked"))??;

    socket.set_nonblocking(true)?;
    Ok((UdpSocket::from_std(socket)?, TcpListener::from_std(listener)?))
}

async fn relay(socket: UdpSocket, listener: TcpListener, resolver: SocketAddr) {
    let socket = Arc::new(socket);
    let mut exchanges = JoinSet::<io::Result<()>>::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];

    loop {
        let has_room = exchanges.len() < EXCHANGES_MAX;
        let outcome = tokio::select! {
            received = socket.recv_from(&mut buffer), if has_room => received.map(|(length, client)| {
                // An exchange must not keep the address taken once the relay has been stopped.
                let socket = Arc::downgrade(&socket);
                let query = buffer[..length].to_vec();
                exchanges.spawn(async move {
                    let answer = timeout(ANSWER_WITHIN, ask(resolver, &query)).await??;
                    socket.upgrade().map_or(Ok(()), |socket| socket.try_send_to(&answer, client).map(drop))
                });
            }),
            accepted = listener.accept(), if has_room => accepted.map(|(client, _)| {
                exchanges.spawn(pass_connection(client, resolver));
            }),
            Some(ended) = exchanges.join_next() => {
                if let Ok(Err(error)) = ended {
                    tracing::debug!(%resolver, %error, "failed to relay a query");
                }
                Ok(())
            }
        };

        if let Err(error) = outcome {
            tracing::debug!(%resolver, %error, "failed to receive a query");
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn ask(resolver: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let own: IpAddr =
        if resolver.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    let socket = UdpSocket::bind((own, 0)).await?;
    socket.connect(resolver).await?;
    socket.send(query).await?;

    let mut answer = Vec::with_capacity(DATAGRAM_BYTES_MAX);
    socket.recv_buf(&mut answer).await?;
    Ok(answer)
}

async fn pass_connection(client: TcpStream, resolver: SocketAddr) -> io::Result<()> {
    let server = timeout(ANSWER_WITHIN, TcpStream::connect(resolver)).await??;
    timeout(CONNECTION_LIFETIME, transport::relay::relay_tcp(client, server)).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use tokio::io::AsyncWriteExt;

    use super::*;

    #[test]
    fn only_resolvers_on_loopback_are_relayed() {
        for (text, want) in [
            ("nameserver 192.0.2.1\n# nameserver 127.0.0.1\n", ""),
            ("nameserver 127.0.0.11\nnameserver 192.0.2.1\nnameserver\t::1\r\n", "127.0.0.11:53 [::1]:53"),
            ("search home.test\n", "127.0.0.1:53"),
        ] {
            let resolvers = loopback_resolvers(&ResolverConfig::parse(text));
            let found = Vec::from_iter(resolvers.iter().map(SocketAddr::to_string));
            assert_eq!(found.join(" "), want, "{text}");
        }
    }

    #[tokio::test]
    async fn a_machine_reaches_the_hosts_loopback_resolver_by_udp_and_tcp() {
        if !prerequisites::root() {
            return;
        }
        // This thread is the host.
        crate::isolation::isolate(0).unwrap();
        let resolver = SocketAddr::from(([127, 0, 0, 11], 53));
        let socket = UdpSocket::bind(resolver).await.unwrap();
        let listener = TcpListener::bind(resolver).await.unwrap();
        tokio::spawn(async move {
            let (_, client) = socket.recv_from(&mut [0; 16]).await.unwrap();
            socket.send_to(b"udp", client).await.unwrap();
            listener.accept().await.unwrap().0.write_all(b"tcp").await.unwrap();
        });

        let machine = tokio::task::spawn_blocking(move || {
            crate::isolation::isolate(0).unwrap();
            let network = format!("/proc/self/task/{}/ns/net", nix::unistd::gettid());
            let _relays = relay_all(&[network.into()], &[resolver].into());
            let mut answers = [0; 6];

            let client = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            client.set_read_timeout(Some(CONNECTION_LIFETIME)).unwrap();
            client.send_to(b"query", resolver).unwrap();
            client.recv(&mut answers[..3]).unwrap();

            std::net::TcpStream::connect(resolver).unwrap().read_exact(&mut answers[3..]).unwrap();
            answers
        });
        assert_eq!(&machine.await.unwrap(), b"udptcp");
    }
}
