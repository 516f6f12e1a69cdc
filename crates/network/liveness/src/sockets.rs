//! Sends probes and collects their answers, without ever waiting.
//!
//! Answers stay in the kernel until the next round reads them, so none is overlooked because this process was slow. No
//! packet counts against a node, and a ping counts for one only if its random nonce comes back.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use metrics::{Families, Family};
use socket2::{Domain, Protocol, Socket, Type};

use crate::detector::{CHECKS_TO_SILENCE, Heard, Hint, Network, NodeId, Path, Probe, Program, Reaction};
use crate::echo::{self, Nonce};
use crate::knocks::Knocks;

/// For how many rounds a probe can be answered.
const VALID_ROUNDS: u32 = CHECKS_TO_SILENCE + 1;
/// Bounds the work under a flood. If that displaces answers, TCP still shows that the nodes are alive.
const READS_PER_ROUND: usize = 2048;
const BUFFER_BYTES: usize = 1 << 20;

/// A probe that awaits its answer.
struct Pending {
    node: NodeId,
    path: Path,
    age: u32,
}

impl Pending {
    /// Returns whether the probe can still be answered in the next round.
    fn grow_older(&mut self) -> bool {
        self.age += 1;
        self.age < VALID_ROUNDS
    }
}

/// Opens each socket when it is first needed.
pub struct Sockets {
    /// The sender that pings name.
    own: Option<NodeId>,
    /// These are raw sockets. The type of UDP has a safe way to read a packet with its source.
    icmp_v4: Option<UdpSocket>,
    icmp_v6: Option<UdpSocket>,
    /// The same in all pings, so that connection tracking needs one entry for each address.
    identifier: u16,
    pings: HashMap<Nonce, Pending>,
    handshakes: Vec<(Socket, Pending)>,
    knocks: Knocks,
    heard: Vec<Heard>,
    has_warned: bool,
    probes: Arc<Family>,
}

impl Sockets {
    /// `own` is the node whose prober this is. Without it, no hints are sent.
    pub fn new(metrics: &Families, own: Option<NodeId>) -> Sockets {
        Sockets {
            own,
            icmp_v4: None,
            icmp_v6: None,
            identifier: rand::random(),
            pings: HashMap::new(),
            handshakes: Vec::new(),
            knocks: Knocks::default(),
            heard: Vec::new(),
            has_warned: false,
            probes: metrics.counter(
                "isopod_liveness_probes_total",
                "Probes of other nodes.",
                &["protocol", "result"],
            ),
        }
    }

    fn icmp(&mut self, ip: IpAddr) -> io::Result<&UdpSocket> {
        let slot = if ip.is_ipv4() { &mut self.icmp_v4 } else { &mut self.icmp_v6 };
        let socket = match slot {
            Some(socket) => socket,
            None => slot.insert(open_icmp(ip).inspect_err(|error| {
                if !std::mem::replace(&mut self.has_warned, true) {
                    tracing::warn!(%error, "failed to open an ICMP socket, so dead nodes are noticed late; will retry");
                }
            })?),
        };
        Ok(socket)
    }

    fn send_echo(&mut self, ip: IpAddr, hints: &[Hint]) -> io::Result<Nonce> {
        let nonce = rand::random();
        let request = echo::request(ip, self.identifier, nonce, self.own, hints);
        self.icmp(ip)?.send_to(&request, SocketAddr::new(ip, 0))?;
        Ok(nonce)
    }

    fn ping(&mut self, ip: IpAddr, pending: Pending) -> io::Result<()> {
        let nonce = self.send_echo(ip, &[])?;
        self.pings.insert(nonce, pending);
        Ok(())
    }

    fn connect(&mut self, address: SocketAddr, pending: Pending) -> io::Result<()> {
        // Without that socket, a firewall's rejection counts as an answer, which accuses nobody.
        let _ = self.icmp(address.ip());
        self.handshakes.push((begin_handshake(address)?, pending));
        Ok(())
    }

    /// Returns the source ports of the probes of forwarding that a firewall has rejected.
    fn read_icmp(&mut self, answers: &mut Vec<(NodeId, Path)>) -> HashSet<u16> {
        let mut rejected = HashSet::new();
        let mut packet = [0; echo::PACKET_BYTES_MAX];
        for (socket, is_v4) in [(&mut self.icmp_v4, true), (&mut self.icmp_v6, false)] {
            let Some(socket) = socket else { continue };
            for _ in 0..READS_PER_ROUND {
                let Ok((length, source)) = socket.recv_from(&mut packet) else { break };
                let packet = &packet[..length];
                rejected.extend(echo::port_of_rejected(packet, is_v4));
                self.heard.extend(echo::read_request(packet, source.ip()));

                let nonce = echo::nonce_of_reply(packet, is_v4);
                if let Some(pending) = nonce.and_then(|nonce| self.pings.remove(&nonce)) {
                    self.probes.inc(&["icmp", "answered"]);
                    answers.push((pending.node, pending.path));
                }
            }
        }

        let expired = self.pings.extract_if(|_, pending| !pending.grow_older()).count();
        self.probes.add(&["icmp", "unanswered"], expired as f64);
        rejected
    }

    fn read_handshakes(&mut self, rejected: &HashSet<u16>, answers: &mut Vec<(NodeId, Path)>) {
        for (socket, mut pending) in std::mem::take(&mut self.handshakes) {
            let error = socket.take_error().ok().flatten().and_then(|error| error.raw_os_error());
            let source = || socket.local_addr().ok()?.as_socket();
            let is_rejected = matches!(pending.path, Path::Forwarding(_))
                && source().is_some_and(|source| rejected.contains(&source.port()));

            if is_rejected {
                self.probes.inc(&["tcp", "unanswered"]);
            } else if socket.peer_addr().is_ok()
                || matches!(error, Some(libc::ECONNREFUSED | libc::ECONNRESET))
            {
                self.probes.inc(&["tcp", "answered"]);
                answers.push((pending.node, pending.path));
            } else if pending.grow_older() {
                self.handshakes.push((socket, pending));
            } else {
                self.probes.inc(&["tcp", "unanswered"]);
            }
        }
    }
}

impl Network for Sockets {
    fn send(&mut self, node: NodeId, path: Path, probe: Probe) -> bool {
        let pending = Pending { node, path, age: 0 };
        let (protocol, outcome) = match probe {
            Probe::Ping(ip) => ("icmp", self.ping(ip, pending)),
            Probe::Connect(address) => ("tcp", self.connect(address, pending)),
        };

        if let Err(error) = &outcome {
            tracing::trace!(?node, ?probe, %error, "failed to send a probe");
            self.probes.inc(&[protocol, "unsent"]);
        }
        outcome.is_ok()
    }

    fn take_answers(&mut self) -> Vec<(NodeId, Path)> {
        let mut answers = Vec::new();
        let rejected = self.read_icmp(&mut answers);
        self.read_handshakes(&rejected, &mut answers);
        answers
    }

    fn tell(&mut self, node: NodeId, ip: IpAddr, hints: &[Hint]) {
        if self.own.is_some()
            && let Err(error) = self.send_echo(ip, hints)
        {
            tracing::trace!(?node, %ip, %error, "failed to send hints");
        }
    }

    fn take_pings(&mut self) -> Vec<Heard> {
        std::mem::take(&mut self.heard)
    }

    fn knock(&mut self, node: NodeId, program: Program, address: SocketAddr) {
        match begin_handshake(address) {
            Ok(socket) => self.knocks.add(node, program, socket),
            Err(error) => tracing::trace!(?node, %address, %error, "failed to knock"),
        }
    }

    fn take_reactions(&mut self) -> Vec<(NodeId, Reaction)> {
        self.knocks.take_reactions()
    }
}

fn begin_handshake(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    // A reset leaves no state behind on either machine.
    socket.set_linger(Some(Duration::ZERO))?;
    if let Err(error) = socket.connect(&address.into())
        && error.raw_os_error() != Some(libc::EINPROGRESS)
    {
        return Err(error);
    }

    Ok(socket)
}

fn open_icmp(ip: IpAddr) -> io::Result<UdpSocket> {
    let (domain, protocol) =
        if ip.is_ipv4() { (Domain::IPV4, Protocol::ICMPV4) } else { (Domain::IPV6, Protocol::ICMPV6) };
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?;
    socket.set_recv_buffer_size(BUFFER_BYTES)?;
    // Pings to dead neighbours fill this buffer until ARP gives up.
    socket.set_send_buffer_size(BUFFER_BYTES)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{Ipv4Addr, Ipv6Addr, TcpListener};

    use fixtures::Wait;

    use super::*;
    use crate::detector::{HINTS_PER_PING, Trend};

    const PEER: NodeId = NodeId(1);

    fn await_answer(sockets: &mut Sockets, probe: Probe) -> (NodeId, Path) {
        Wait::seconds(10).block_until(&format!("an answer to {probe:?}"), || {
            assert!(sockets.send(PEER, Path::Machine, probe), "{probe:?}");
            sockets.take_answers().pop()
        })
    }

    #[test]
    fn a_kernel_answers_a_handshake_whether_its_kubelet_hangs_or_is_stopped() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let closed = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        closed.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).unwrap();

        for address in [listener.local_addr().unwrap(), closed.local_addr().unwrap().as_socket().unwrap()] {
            let mut sockets = Sockets::new(&Families::default(), None);
            assert_eq!(await_answer(&mut sockets, Probe::Connect(address)).0, PEER);
        }
    }

    #[test]
    fn a_ping_counts_only_with_a_nonce_that_is_awaited() {
        if !prerequisites::root() {
            return;
        }
        for ip in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()] {
            if UdpSocket::bind((ip, 0)).is_err() {
                return prerequisites::missing(&format!("the loopback address {ip}"));
            }

            let mut sockets = Sockets::new(&Families::default(), None);
            assert_eq!(await_answer(&mut sockets, Probe::Ping(ip)).0, PEER);

            assert!(sockets.send(PEER, Path::Machine, Probe::Ping(ip)));
            sockets.pings = sockets.pings.drain().map(|(_, pending)| ([0; 16], pending)).collect();
            assert!(sockets.take_answers().is_empty());
        }
    }

    #[test]
    fn hints_arrive_in_both_ip_families() {
        if !prerequisites::root() {
            return;
        }
        for ip in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()] {
            if UdpSocket::bind((ip, 0)).is_err() {
                return prerequisites::missing(&format!("the loopback address {ip}"));
            }

            let sender = NodeId(rand::random());
            let hints = vec![Hint { node: PEER, trend: Trend::Failing }; HINTS_PER_PING];
            let mut sockets = Sockets::new(&Families::default(), Some(sender));
            Wait::seconds(10).block_until("the hints", || {
                sockets.tell(PEER, ip, &hints);
                assert!(sockets.take_answers().is_empty());
                sockets.take_pings().contains(&Heard::Prober { sender, hints: hints.clone() })
            });
        }
    }

    #[test]
    fn only_a_program_that_listens_but_does_not_run_ignores_a_knock() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut sockets = Sockets::new(&Families::default(), None);
        let mut await_reaction = |reaction| {
            Wait::seconds(10).pausing_millis(100, 100).block_until(&format!("{reaction:?}"), || {
                let has_reacted = sockets.take_reactions().contains(&(PEER, reaction));
                if !has_reacted {
                    sockets.knock(PEER, Program::Dns, address);
                }
                has_reacted
            });
        };
        await_reaction(Reaction::IgnoredBy(Program::Dns));

        assert_eq!(listener.accept().unwrap().0.read(&mut [0]).unwrap(), 0);
        await_reaction(Reaction::Closed);

        drop(listener);
        await_reaction(Reaction::Closed);
    }
}
