//! Sends probes and collects their answers, without ever waiting.
//!
//! Answers stay in the kernel until the next round reads them, so none is overlooked because this process was slow. No
//! packet counts against a node, and a ping counts for one only if its random nonce comes back.

use std::collections::{HashMap, HashSet};
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use metrics::{Families, Family};
use socket2::{Domain, Protocol, Socket, Type};

use crate::detector::{CHECKS_TO_SILENCE, Network, Path, Probe, Program, Reaction};
use crate::gateway::FORWARDING_PORT;
use crate::knocks::Knocks;

/// For how many rounds a probe can be answered.
const VALID_ROUNDS: u32 = CHECKS_TO_SILENCE;
/// Bounds the work under a flood. If that displaces answers, TCP still shows that the nodes are alive.
const READS_PER_ROUND: usize = 2048;
const BUFFER_BYTES: usize = 1 << 20;

const ECHO_REQUEST_V4: u8 = 8;
const ECHO_REPLY_V4: u8 = 0;
const ECHO_REQUEST_V6: u8 = 128;
const ECHO_REPLY_V6: u8 = 129;
const UNREACHABLE_V4: u8 = 3;
const UNREACHABLE_V6: u8 = 1;
const ICMP_HEADER_BYTES: usize = 8;
const IPV6_HEADER_BYTES: usize = 40;

type Nonce = [u8; 16];

/// A probe that awaits its answer.
struct Pending {
    node: String,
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
    icmp_v4: Option<Socket>,
    icmp_v6: Option<Socket>,
    /// The same in all pings, so that connection tracking needs one entry for each address.
    identifier: u16,
    pings: HashMap<Nonce, Pending>,
    handshakes: Vec<(Socket, Pending)>,
    knocks: Knocks,
    has_warned: bool,
    probes: Arc<Family>,
}

impl Sockets {
    pub fn new(metrics: &Families) -> Sockets {
        Sockets {
            icmp_v4: None,
            icmp_v6: None,
            identifier: rand::random(),
            pings: HashMap::new(),
            handshakes: Vec::new(),
            knocks: Knocks::default(),
            has_warned: false,
            probes: metrics.counter(
                "isopod_liveness_probes_total",
                "Probes of other nodes.",
                &["protocol", "result"],
            ),
        }
    }

    fn icmp(&mut self, ip: IpAddr) -> io::Result<&Socket> {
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

    fn ping(&mut self, ip: IpAddr, pending: Pending) -> io::Result<()> {
        let nonce = rand::random();
        let request = echo_request(ip, self.identifier, nonce);
        self.icmp(ip)?.send_to(&request, &SocketAddr::new(ip, 0).into())?;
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
    fn read_icmp(&mut self, answers: &mut Vec<(String, Path)>) -> HashSet<u16> {
        let mut rejected = HashSet::new();
        let mut packet = [0; 128];
        for (socket, is_v4) in [(&mut self.icmp_v4, true), (&mut self.icmp_v6, false)] {
            let Some(socket) = socket else { continue };
            for _ in 0..READS_PER_ROUND {
                let Ok(length) = socket.read(&mut packet) else { break };
                rejected.extend(port_of_rejected(&packet[..length], is_v4));
                let nonce = nonce_of_reply(&packet[..length], is_v4);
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

    fn read_handshakes(&mut self, rejected: &HashSet<u16>, answers: &mut Vec<(String, Path)>) {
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
    fn send(&mut self, node: &str, path: Path, probe: Probe) -> bool {
        let pending = Pending { node: node.to_owned(), path, age: 0 };
        let (protocol, outcome) = match probe {
            Probe::Ping(ip) => ("icmp", self.ping(ip, pending)),
            Probe::Connect(address) => ("tcp", self.connect(address, pending)),
        };

        if let Err(error) = &outcome {
            tracing::trace!(node, ?probe, %error, "failed to send a probe");
            self.probes.inc(&[protocol, "unsent"]);
        }
        outcome.is_ok()
    }

    fn take_answers(&mut self) -> Vec<(String, Path)> {
        let mut answers = Vec::new();
        let rejected = self.read_icmp(&mut answers);
        self.read_handshakes(&rejected, &mut answers);
        answers
    }

    fn knock(&mut self, node: &str, program: Program, address: SocketAddr) {
        match begin_handshake(address) {
            Ok(socket) => self.knocks.add(node, program, socket),
            Err(error) => tracing::trace!(node, %address, %error, "failed to knock"),
        }
    }

    fn take_reactions(&mut self) -> Vec<(String, Reaction)> {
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

fn open_icmp(ip: IpAddr) -> io::Result<Socket> {
    let (domain, protocol) =
        if ip.is_ipv4() { (Domain::IPV4, Protocol::ICMPV4) } else { (Domain::IPV6, Protocol::ICMPV6) };
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?;
    socket.set_recv_buffer_size(BUFFER_BYTES)?;
    // Pings to dead neighbours fill this buffer until ARP gives up.
    socket.set_send_buffer_size(BUFFER_BYTES)?;
    Ok(socket)
}

fn echo_request(ip: IpAddr, identifier: u16, nonce: Nonce) -> Vec<u8> {
    let mut packet = vec![0; ICMP_HEADER_BYTES];
    packet[0] = if ip.is_ipv4() { ECHO_REQUEST_V4 } else { ECHO_REQUEST_V6 };
    packet[4..6].copy_from_slice(&identifier.to_be_bytes());
    packet.extend(nonce);

    // For IPv6, the kernel computes the checksum.
    if ip.is_ipv4() {
        let sum = packet.chunks(2).fold(0u16, |sum, word| {
            let (sum, carry) = sum.overflowing_add(u16::from_be_bytes([word[0], word[1]]));
            sum + u16::from(carry)
        });
        packet[2..4].copy_from_slice(&(!sum).to_be_bytes());
    }
    packet
}

fn after_ipv4_header(packet: &[u8]) -> Option<&[u8]> {
    packet.get(usize::from(packet.first()? & 0x0f) * 4..)
}

/// The payload of an ICMP message, if it has the type `kind`.
fn icmp_payload(packet: &[u8], is_v4: bool, kind: u8) -> Option<&[u8]> {
    // Only IPv4 sockets deliver the IP header.
    let message = if is_v4 { after_ipv4_header(packet)? } else { packet };
    let (header, payload) = message.split_at_checked(ICMP_HEADER_BYTES)?;
    (header[0] == kind).then_some(payload)
}

/// `None` for every other packet, including the ICMP errors that quote a request.
fn nonce_of_reply(packet: &[u8], is_v4: bool) -> Option<Nonce> {
    icmp_payload(packet, is_v4, if is_v4 { ECHO_REPLY_V4 } else { ECHO_REPLY_V6 })?.try_into().ok()
}

/// The source port of the probe of forwarding that an ICMP error quotes. The probe's own socket reports such an error
/// just like the reset by which flannel answers.
fn port_of_rejected(packet: &[u8], is_v4: bool) -> Option<u16> {
    let quoted = icmp_payload(packet, is_v4, if is_v4 { UNREACHABLE_V4 } else { UNREACHABLE_V6 })?;
    let segment = if is_v4 { after_ipv4_header(quoted)? } else { quoted.get(IPV6_HEADER_BYTES..)? };
    let (source, rest) = segment.split_first_chunk()?;
    rest.starts_with(&FORWARDING_PORT.to_be_bytes()).then_some(u16::from_be_bytes(*source))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr, TcpListener};

    use fixtures::Wait;

    use super::*;

    fn await_answer(sockets: &mut Sockets, probe: Probe) -> (String, Path) {
        Wait::seconds(10).block_until(&format!("an answer to {probe:?}"), || {
            assert!(sockets.send("peer", Path::Machine, probe), "{probe:?}");
            sockets.take_answers().pop()
        })
    }

    #[test]
    fn a_kernel_answers_a_handshake_whether_its_kubelet_hangs_or_is_stopped() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let closed = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        closed.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).unwrap();

        for address in [listener.local_addr().unwrap(), closed.local_addr().unwrap().as_socket().unwrap()] {
            let mut sockets = Sockets::new(&Families::default());
            assert_eq!(await_answer(&mut sockets, Probe::Connect(address)).0, "peer");
        }
    }

    #[test]
    fn a_ping_counts_only_with_a_nonce_that_is_awaited() {
        if !prerequisites::root() {
            return;
        }
        for ip in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()] {
            if std::net::UdpSocket::bind((ip, 0)).is_err() {
                return prerequisites::missing(&format!("the loopback address {ip}"));
            }

            let mut sockets = Sockets::new(&Families::default());
            assert_eq!(await_answer(&mut sockets, Probe::Ping(ip)).0, "peer");

            assert!(sockets.send("peer", Path::Machine, Probe::Ping(ip)));
            sockets.pings = sockets.pings.drain().map(|(_, pending)| ([0; 16], pending)).collect();
            assert!(sockets.take_answers().is_empty());
        }
    }

    #[test]
    fn requests_errors_and_truncated_packets_are_no_answers() {
        let packet = |kind: u8| [&[0x45; 20][..], &[kind; ICMP_HEADER_BYTES], &[7; 16]].concat();
        let reply = packet(ECHO_REPLY_V4);
        assert_eq!(nonce_of_reply(&reply, true), Some([7; 16]));

        assert!((1..=255).all(|kind| nonce_of_reply(&packet(kind), true).is_none()));
        assert!((0..reply.len()).all(|length| nonce_of_reply(&reply[..length], true).is_none()));
    }

    #[test]
    fn only_a_program_that_listens_but_does_not_run_ignores_a_knock() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut sockets = Sockets::new(&Families::default());
        let mut await_reaction = |reaction| {
            Wait::seconds(10).pausing_millis(100, 100).block_until(&format!("{reaction:?}"), || {
                let has_reacted = sockets.take_reactions().contains(&("peer".to_owned(), reaction));
                if !has_reacted {
                    sockets.knock("peer", Program::Dns, address);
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
