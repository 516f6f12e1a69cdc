//! Chooses the probes of each round, and decides which nodes are silent. Pure.
//!
//! A sweep pings the nodes in turn. One that misses a ping is checked in every round, at all its addresses and over TCP
//! too, until it answers or has failed [`CHECKS_TO_SILENCE`] checks. There is no clock: only probes that were sent
//! count, so a prober that is starved or paused accuses nobody. A node whose programs `hang` is silent too, and so
//! is one that has lost its last working pod `range`.

mod hang;
mod probes;
mod range;
#[cfg(test)]
mod simulation;
mod tally;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use erased::Sort;

use self::hang::Hang;
pub use self::hang::{Program, Reaction};
pub use self::probes::{Network, Path, Probe};
use self::range::Range;
use self::tally::Tally;
pub use self::tally::{CHECKS_TO_SILENCE, Standing};
use crate::fault::Fault;
use crate::targets::{PodRange, Target};
use crate::verdicts::IpFamily;

/// The least time between two rounds.
pub const ROUND: Duration = Duration::from_millis(250);
/// For how many rounds a node stays silent after its Node was deleted. Its pods remain endpoints until they are
/// collected, which takes 40 seconds and perhaps a change of the controllers' leader.
const SILENT_AFTER_DELETION: u64 = 360;
const KNOCKED_PER_ROUND: usize = 4;
const SWEPT_PER_ROUND: usize = 100;
const CHECKED_PER_ROUND: usize = 16;
/// The rounds between two checks of a node that is not under suspicion.
const ROUTINE_CHECK_EVERY: u64 = 20;
/// The port of the obsolete discard service. The kernel refuses the handshake, so no application sees it.
const CLOSED_PORT: u16 = 9;

/// The nodes whose hosts have answered, each with the addresses that it had then.
pub type ProvenNodes = BTreeMap<String, Vec<IpAddr>>;

#[derive(Default)]
struct Peer {
    name: String,
    target: Target,
    /// Every answer counts here, because it shows that the kernel runs.
    host: Tally,
    ranges: Vec<Range>,
    hang: Hang,
    last_check: Option<u64>,
    has_pinged_machine: bool,
    /// The round in which its Node was deleted.
    deleted: Option<u64>,
}

impl Peer {
    /// Keeps what is known of the addresses that stay.
    fn set_target(&mut self, target: Target) {
        if (self.target.tunnel, self.target.machine) != (target.tunnel, target.machine)
            || self.deleted.is_some()
        {
            *self = Peer { name: std::mem::take(&mut self.name), ..Peer::default() };
        }

        self.ranges.retain(|range| target.ranges.contains(&range.target));
        for new in target.ranges.iter().filter(|range| !self.target.ranges.contains(range)) {
            self.ranges.push(Range::new(*new));
            self.last_check = None;
        }
        self.target = target;
    }

    fn host_addresses(&self) -> impl Iterator<Item = (Path, IpAddr)> + use<> {
        let tunnel = self.target.tunnel.map(|ip| (Path::Input(IpFamily::of(ip)), ip));
        tunnel.into_iter().chain(self.target.machine.map(|ip| (Path::Machine, ip)))
    }

    fn host_ips(&self) -> Vec<IpAddr> {
        self.host_addresses().map(|(_, ip)| ip).collect()
    }

    fn note_answer(&mut self, path: Path, round: u64) {
        self.host.note_answer(round);
        for range in self.ranges.iter_mut().filter(|range| Some(range.target.family()) == path.family()) {
            range.note_answer(path, round);
        }
    }

    fn judge(&mut self, round: u64) {
        self.hang.judge(round);
        self.host.judge(round);

        // A machine that boots answers before its pod network does. At another site, that cannot be seen.
        let may_be_booting = self.host.standing == Standing::Silent
            && (self.host.answers > 1 || self.target.machine.is_none());
        self.ranges.iter_mut().for_each(|range| range.judge(round, may_be_booting));
    }

    fn has_lost_pod_network(&self) -> bool {
        self.ranges.iter().any(Range::is_lost)
            && self.ranges.iter().all(|range| range.is_lost() || range.fault() == Some(Fault::Unreachable))
    }

    /// The standing of the kernel, the programs and the pod network together.
    fn verdict(&self) -> Standing {
        if self.hang.is_certain() || self.has_lost_pod_network() {
            Standing::Silent
        } else {
            self.host.standing
        }
    }

    /// The number of failed checks, if a verdict may be about to change.
    fn doubt(&self) -> Option<u32> {
        self.ranges.iter().filter_map(Range::doubt).chain(self.host.doubt()).max()
    }

    fn is_due(&self, round: u64) -> bool {
        self.doubt().is_some() || self.last_check.is_none_or(|last| round - last >= ROUTINE_CHECK_EVERY)
    }

    /// Checks that have begun come first, so that many suspects at once do not delay all verdicts.
    fn order_of_checks(&self) -> (Reverse<Option<u32>>, Option<u64>) {
        (Reverse(self.doubt()), self.last_check)
    }

    /// The addresses of a silent host take turns, to show which of them returns first.
    fn ping(&mut self, network: &mut impl Network) {
        let prefers_machine = self.host.standing == Standing::Silent && !self.has_pinged_machine;
        let address =
            if prefers_machine { self.host_addresses().last() } else { self.host_addresses().next() };
        if let Some((path, ip)) = address {
            self.has_pinged_machine = path == Path::Machine;
            self.host.awaits_answer |= network.send(&self.name, path, Probe::Ping(ip));
        }
    }

    fn check(&mut self, round: u64, network: &mut impl Network) {
        let needs_tcp = self.host.awaits_answer || self.host.standing != Standing::Answering;
        let mut sent_both_kinds = false;
        for (path, ip) in self.host_addresses() {
            let kubelet = SocketAddr::new(ip, self.target.kubelet_port);
            let sent_ping = network.send(&self.name, path, Probe::Ping(ip));
            let sent_tcp = needs_tcp && network.send(&self.name, path, Probe::Connect(kubelet));
            sent_both_kinds |= sent_ping && sent_tcp;
        }

        // This gets past rules that drop all ICMP and the kubelet's port.
        if let Some((path, ip)) = self.host_addresses().next().filter(|_| needs_tcp) {
            network.send(&self.name, path, Probe::Connect(SocketAddr::new(ip, CLOSED_PORT)));
        }

        for range in &mut self.ranges {
            range.check(&self.name, needs_tcp, network);
        }
        self.host.note_check(sent_both_kinds);
        self.last_check = Some(round);
    }

    fn knock(&mut self, round: u64, dns_port: u16, network: &mut impl Network) {
        let Some(ip) = self.target.machine else { return };
        for &program in self.hang.begin_knocks(round) {
            let port = if program == Program::Dns { dns_port } else { self.target.kubelet_port };
            network.knock(&self.name, program, SocketAddr::new(ip, port));
        }
    }
}

#[derive(Default)]
pub struct Detector {
    /// Sorted by name.
    peers: Vec<Peer>,
    round: u64,
    next_in_sweep: usize,
    dns_port: u16,
}

impl Detector {
    /// With a random `offset`, nodes that start together do not all ping the same peers at once.
    pub fn new(offset: u16, dns_port: u16) -> Detector {
        Detector { next_in_sweep: offset.into(), dns_port, ..Detector::default() }
    }

    pub fn set_targets(&mut self, targets: BTreeMap<String, Target>) {
        let mut known = BTreeMap::from_iter(self.peers.drain(..).map(|peer| (peer.name.clone(), peer)));
        for (name, target) in targets {
            let mut peer = known.remove(&name).unwrap_or_else(|| Peer { name, ..Peer::default() });
            peer.set_target(target);
            self.peers.push(peer);
        }

        // A deleted node gets no probes, because its addresses may pass to another machine.
        for (name, peer) in known.into_iter().filter(|(_, peer)| peer.verdict() == Standing::Silent) {
            let mut deleted = Peer { name, deleted: peer.deleted.or(Some(self.round)), ..Peer::default() };
            deleted.host.standing = Standing::Silent;
            self.peers.push(deleted);
        }
        self.peers.order_by(|a, b| a.name.cmp(&b.name));
    }

    /// Whether rounds have nothing to do.
    pub fn is_alone(&self) -> bool {
        self.peers.is_empty()
    }

    fn peer(&mut self, node: &str) -> Option<&mut Peer> {
        let index = self.peers.binary_search_by(|peer| peer.name.as_str().cmp(node)).ok()?;
        Some(&mut self.peers[index])
    }

    /// What [`Detector::expect_answers`] needs after a reboot.
    pub fn proven_nodes(&self) -> ProvenNodes {
        let is_proven = |peer: &&Peer| peer.host.standing != Standing::Unproven && peer.deleted.is_none();
        self.peers.iter().filter(is_proven).map(|peer| (peer.name.clone(), peer.host_ips())).collect()
    }

    /// Lets nodes fall silent that answered an earlier process at their present addresses.
    pub fn expect_answers(&mut self, proven: &ProvenNodes) {
        for peer in &mut self.peers {
            if proven.get(&peer.name).is_some_and(|ips| *ips == peer.host_ips()) {
                peer.host.standing = Standing::Answering;
            }
        }
    }

    /// Takes over what the previous process has [avoided](Detector::avoided).
    pub fn resume_silence(&mut self, avoided: &BTreeSet<String>) {
        for peer in &mut self.peers {
            for range in &mut peer.ranges {
                if avoided.contains(&range.target.family().of_node(&peer.name)) {
                    range.resume_loss();
                }
            }
            if avoided.contains(&peer.name) {
                peer.host.standing = Standing::Silent;
            }
        }
    }

    /// Takes note that a silent node's kubelet runs. The node stays silent only if it has lost its pod network.
    pub fn note_heartbeats(&mut self, node: &str) {
        let Some(peer) = self.peer(node) else { return };
        peer.hang = Hang::default();
        if !peer.has_lost_pod_network() {
            peer.host = Tally::default();
        }
    }

    /// Reads the answers, judges the nodes, and sends the next probes.
    pub fn run_round(&mut self, network: &mut impl Network) {
        self.round += 1;
        let round = self.round;
        self.peers.retain(|peer| peer.deleted.is_none_or(|since| round - since < SILENT_AFTER_DELETION));

        for (name, path) in network.take_answers() {
            if let Some(peer) = self.peer(&name) {
                peer.note_answer(path, round);
            }
        }
        for (name, reaction) in network.take_reactions() {
            if let Some(peer) = self.peer(&name) {
                peer.hang.note(reaction, round);
            }
        }
        self.peers.iter_mut().for_each(|peer| peer.judge(round));

        let mut due = Vec::from_iter(self.peers.iter_mut().filter(|peer| peer.is_due(round)));
        due.order_by_key(|peer| peer.order_of_checks());
        for peer in due.into_iter().take(CHECKED_PER_ROUND) {
            peer.check(round, network);
        }

        let is_due = |peer: &&mut Peer| {
            peer.target.machine.is_some()
                && peer.host.standing == Standing::Answering
                && peer.hang.is_due(round)
        };
        let mut due = Vec::from_iter(self.peers.iter_mut().filter(is_due));
        due.order_by_key(|peer| peer.hang.order_of_knocks(round));
        for peer in due.into_iter().take(KNOCKED_PER_ROUND) {
            peer.knock(round, self.dns_port, network);
        }

        for _ in 0..self.peers.len().min(SWEPT_PER_ROUND) {
            self.next_in_sweep = (self.next_in_sweep + 1) % self.peers.len();
            let peer = &mut self.peers[self.next_in_sweep];
            if peer.last_check != Some(round) {
                peer.ping(network);
            }
        }
    }

    /// The names of the nodes with this standing, sorted.
    pub fn nodes(&self, standing: Standing) -> impl Iterator<Item = &String> {
        self.peers.iter().filter(move |peer| peer.verdict() == standing).map(|peer| &peer.name)
    }

    /// The silent nodes that answer again, and only have to keep that up to get traffic.
    pub fn returning(&self) -> BTreeSet<String> {
        let is_returning = |peer: &&Peer| {
            peer.verdict() == Standing::Silent
                && !peer.hang.is_certain()
                && (peer.host.standing != Standing::Silent || peer.host.answers > 0)
                && peer.ranges.iter().all(|range| range.fault().is_none())
        };
        self.peers.iter().filter(is_returning).map(|peer| peer.name.clone()).collect()
    }

    /// The pod ranges of all nodes, each with the name of its node.
    pub fn ranges(&self) -> impl Iterator<Item = (&String, &Range)> {
        self.peers.iter().flat_map(|peer| peer.ranges.iter().map(|range| (&peer.name, range)))
    }

    /// The silent nodes and the lost pod ranges, in the form of [`crate::Names`].
    pub fn avoided(&self) -> BTreeSet<String> {
        let lost = self.ranges().filter(|(_, range)| range.is_lost());
        let lost = lost.map(|(node, range)| range.target.family().of_node(node));
        lost.chain(self.nodes(Standing::Silent).cloned()).collect()
    }

    /// The faults of the pod network, except where the whole machine has stopped answering.
    pub fn faults(&self) -> impl Iterator<Item = (&String, &PodRange, Fault)> {
        let running = self.peers.iter().filter(|peer| peer.host.standing != Standing::Silent);
        running.flat_map(|peer| {
            peer.ranges.iter().filter_map(|range| Some((&peer.name, &range.target, range.fault()?)))
        })
    }
}
