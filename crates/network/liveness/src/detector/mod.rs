//! Chooses the probes of each round, and decides which nodes are silent. Pure.
//!
//! A sweep pings the nodes in turn. One that misses a ping is checked in every round, at all its addresses and over TCP
//! too, until it answers or has failed [`CHECKS_TO_SILENCE`] checks. There is no clock: only probes that were sent
//! count, so a prober that is starved or paused accuses nobody. A node whose programs `hang` is silent too.

mod hang;
#[cfg(test)]
mod simulation;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::hang::Hang;
pub use self::hang::{Program, Reaction};
use crate::targets::Target;

/// The least time between two rounds.
pub const ROUND: Duration = Duration::from_millis(250);
pub const CHECKS_TO_SILENCE: u32 = 8;
/// In how many rounds a silent node must answer before it gets traffic again.
const ANSWERS_TO_RETURN: u32 = 3;
/// The same, if only its host answers. A new NetworkPolicy may hide its pods for good.
const ANSWERS_TO_RETURN_WITHOUT_PODS: u32 = 120;
/// The same, if it fell silent within [`RELAPSE_WITHIN`] rounds of its last return, as with a loose cable.
const ANSWERS_TO_RETURN_AFTER_RELAPSE: u32 = 40;
const RELAPSE_WITHIN: u64 = 240;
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

/// Which of a [`Target`]'s addresses a probe goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    Tunnel,
    Machine,
    Pod,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// An ICMP echo request.
    Ping(IpAddr),
    /// A TCP handshake. A refusal is an answer too.
    Connect(SocketAddr),
}

pub trait Network {
    /// Returns whether the probe has left this process.
    fn send(&mut self, node: &str, path: Path, probe: Probe) -> bool;

    /// The probes that were answered since the last call.
    fn take_answers(&mut self) -> Vec<(String, Path)>;

    fn knock(&mut self, node: &str, program: Program, address: SocketAddr);

    /// What has become of the knocks that got through. Call it once in each round.
    fn take_reactions(&mut self) -> Vec<(String, Reaction)>;
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Standing {
    /// The host has never answered, so its silence means nothing: a firewall may drop all probes.
    #[default]
    Unproven,
    Answering,
    Silent,
}

/// The pods of a silent node that used to answer. The next process cannot find this out by itself.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LostPods {
    addresses: Vec<IpAddr>,
    pod_network_worked: bool,
}

/// The nodes whose hosts have answered, each with the addresses that it had then.
pub type ProvenNodes = BTreeMap<String, Vec<IpAddr>>;

#[derive(Default)]
struct History {
    standing: Standing,
    awaits_answer: bool,
    /// Checks since the last answer.
    failed_checks: u32,
    /// Rounds with an answer since the node became silent.
    answers: u32,
    last_answer: u64,
    /// The last round with an answer that did not come from a pod.
    last_host_answer: u64,
    last_check: Option<u64>,
    tunnel_answers: bool,
    pod_answers: bool,
    /// Whether the tunnel and a pod both answered until the pod network was last heard. A host's firewall silences
    /// only the first, and a NetworkPolicy only the second. If both stop together, the pod network is broken, and an
    /// answer at the machine's own address is of no use to visitors.
    pod_network_worked: bool,
    /// Whether its pods fell silent with the node, and none has answered since. After a reboot, the host answers while
    /// the EndpointSlices still list pods that are gone.
    misses_pods: bool,
    /// Whether any of its present pods has ever answered.
    has_proven_pods: bool,
    last_return: Option<u64>,
    has_relapsed: bool,
    /// The round in which its Node was deleted.
    deleted: Option<u64>,
    hang: Hang,
}

impl History {
    fn note_answer(&mut self, path: Path, round: u64) {
        match path {
            Path::Machine if self.pod_network_worked => return,
            Path::Machine => {}
            Path::Tunnel => self.tunnel_answers = true,
            Path::Pod => {
                self.pod_answers = true;
                self.has_proven_pods = true;
                self.misses_pods = false;
            }
        }
        self.pod_network_worked = self.tunnel_answers && self.pod_answers;
        self.awaits_answer = false;
        self.failed_checks = 0;

        match self.standing {
            // A pod can go away at any time, so it proves nothing about later silence.
            Standing::Unproven if path != Path::Pod => self.standing = Standing::Answering,
            Standing::Silent if self.last_answer != round => {
                self.answers += 1;
                let needed = if self.misses_pods {
                    ANSWERS_TO_RETURN_WITHOUT_PODS
                } else if self.has_relapsed {
                    ANSWERS_TO_RETURN_AFTER_RELAPSE
                } else {
                    ANSWERS_TO_RETURN
                };
                if self.answers >= needed {
                    self.last_return = Some(round);
                    self.standing = Standing::Answering;
                }
            }
            _ => {}
        }

        self.last_answer = round;
        if path != Path::Pod {
            self.last_host_answer = round;
        }
    }

    fn judge(&mut self, round: u64) {
        self.hang.judge(round);
        if self.standing != Standing::Unproven && self.failed_checks >= CHECKS_TO_SILENCE {
            if self.standing == Standing::Answering {
                self.misses_pods = self.pod_network_worked;
                self.has_relapsed = self.last_return.is_some_and(|last| round - last < RELAPSE_WITHIN);
            }
            self.standing = Standing::Silent;
            self.answers = 0;
        }
    }

    /// The standing of the kernel and the programs together.
    fn verdict(&self) -> Standing {
        if self.hang.is_certain() { Standing::Silent } else { self.standing }
    }

    /// Whether the standing may be about to change.
    fn is_in_doubt(&self) -> bool {
        match self.standing {
            Standing::Unproven => false,
            Standing::Answering => self.awaits_answer,
            Standing::Silent => self.answers > 0,
        }
    }

    fn is_due(&self, round: u64) -> bool {
        self.is_in_doubt() || self.last_check.is_none_or(|last| round - last >= ROUTINE_CHECK_EVERY)
    }

    /// Checks that have begun come first, so that many suspects at once do not delay all verdicts.
    fn order_of_checks(&self) -> (Reverse<Option<u32>>, Option<u64>) {
        (Reverse(self.is_in_doubt().then_some(self.failed_checks)), self.last_check)
    }
}

struct Peer {
    name: String,
    target: Target,
    history: History,
}

impl Peer {
    fn host_addresses(&self) -> impl Iterator<Item = (Path, IpAddr)> + use<> {
        let addresses = [(Path::Tunnel, self.target.tunnel), (Path::Machine, self.target.machine)];
        addresses.into_iter().filter_map(|(path, ip)| Some((path, ip?)))
    }

    fn host_ips(&self) -> Vec<IpAddr> {
        self.host_addresses().map(|(_, ip)| ip).collect()
    }

    fn ping(&mut self, network: &mut impl Network) {
        if let Some((path, ip)) = self.host_addresses().next() {
            self.history.awaits_answer |= network.send(&self.name, path, Probe::Ping(ip));
        }
    }

    fn check(&mut self, round: u64, network: &mut impl Network) {
        let needs_tcp = self.history.awaits_answer || self.history.standing != Standing::Answering;
        let mut sent_both_kinds = false;
        for (path, ip) in self.host_addresses() {
            let kubelet = SocketAddr::new(ip, self.target.kubelet_port);
            let sent_ping = network.send(&self.name, path, Probe::Ping(ip));
            let sent_tcp = needs_tcp && network.send(&self.name, path, Probe::Connect(kubelet));
            sent_both_kinds |= sent_ping && sent_tcp;
        }

        // These get past rules that drop all ICMP and the kubelet's port. Pods get no ping, because one rule against
        // ICMP would silence them together with the tunnel, which looks like a broken pod network.
        let host = self.host_addresses().next().filter(|_| needs_tcp);
        for (path, ip) in self.target.pods.iter().map(|ip| (Path::Pod, *ip)).chain(host) {
            network.send(&self.name, path, Probe::Connect(SocketAddr::new(ip, CLOSED_PORT)));
        }

        let history = &mut self.history;
        history.failed_checks = history.failed_checks.saturating_add(sent_both_kinds.into());
        history.last_check = Some(round);
        history.awaits_answer = true;
        history.tunnel_answers = false;
        history.pod_answers = false;
    }

    fn knock(&mut self, round: u64, dns_port: u16, network: &mut impl Network) {
        let Some(ip) = self.target.machine else { return };
        for &program in self.history.hang.begin_knocks(round) {
            let port = if program == Program::Dns { dns_port } else { self.target.kubelet_port };
            network.knock(&self.name, program, SocketAddr::new(ip, port));
        }
    }

    /// What is still known of the node when its addresses become `target`.
    fn history_for(self, target: &Target) -> History {
        if (self.target.tunnel, self.target.machine) != (target.tunnel, target.machine) {
            return History::default();
        }
        if self.target.pods == target.pods || self.target.pods.iter().any(|ip| target.pods.contains(ip)) {
            return self.history;
        }

        // If only the former pods got past the host's firewall, nothing is left that must answer.
        if self.history.last_answer - self.history.last_host_answer > CHECKS_TO_SILENCE.into() {
            return History::default();
        }
        History {
            pod_answers: false,
            pod_network_worked: false,
            misses_pods: false,
            has_proven_pods: false,
            last_check: None,
            ..self.history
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
            let history = known.remove(&name).map(|peer| peer.history_for(&target)).unwrap_or_default();
            self.peers.push(Peer { name, target, history });
        }

        // A deleted node gets no probes, because its addresses may pass to another machine.
        for (name, peer) in known.into_iter().filter(|(_, peer)| peer.history.verdict() == Standing::Silent) {
            let deleted = peer.history.deleted.or(Some(self.round));
            let history = History { standing: Standing::Silent, deleted, ..History::default() };
            self.peers.push(Peer { name, target: Target::default(), history });
        }
        self.peers.sort_by(|a, b| a.name.cmp(&b.name));
    }

    /// Whether rounds have nothing to do.
    pub fn is_alone(&self) -> bool {
        self.peers.is_empty()
    }

    fn history(&mut self, node: &str) -> Option<&mut History> {
        let index = self.peers.binary_search_by(|peer| peer.name.as_str().cmp(node)).ok()?;
        Some(&mut self.peers[index].history)
    }

    /// What [`Detector::expect_answers`] needs after a reboot.
    pub fn proven_nodes(&self) -> ProvenNodes {
        let is_proven =
            |peer: &&Peer| peer.history.standing != Standing::Unproven && peer.history.deleted.is_none();
        self.peers.iter().filter(is_proven).map(|peer| (peer.name.clone(), peer.host_ips())).collect()
    }

    /// Lets nodes fall silent that answered an earlier process at their present addresses.
    pub fn expect_answers(&mut self, proven: &ProvenNodes) {
        for peer in &mut self.peers {
            if proven.get(&peer.name).is_some_and(|ips| *ips == peer.host_ips()) {
                peer.history.standing = Standing::Answering;
            }
        }
    }

    /// What [`Detector::resume_silence`] needs after a restart, by node.
    pub fn lost_pods(&self) -> BTreeMap<String, LostPods> {
        let mut lost = BTreeMap::new();
        for Peer { name, target, history } in &self.peers {
            if history.standing == Standing::Silent && history.has_proven_pods {
                let pod_network_worked = history.pod_network_worked;
                lost.insert(name.clone(), LostPods { addresses: target.pods.clone(), pod_network_worked });
            }
        }
        lost
    }

    /// Takes over the verdict of the previous process.
    pub fn resume_silence(&mut self, node: &str, lost: Option<&LostPods>) {
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.name == node) else { return };
        peer.history.standing = Standing::Silent;

        if let Some(lost) = lost.filter(|lost| lost.addresses.iter().any(|ip| peer.target.pods.contains(ip)))
        {
            peer.history.has_proven_pods = true;
            peer.history.pod_network_worked = lost.pod_network_worked;
        }
    }

    /// Takes note that a silent node's kubelet runs. The node stays silent only if its pods have become unreachable.
    pub fn note_heartbeats(&mut self, node: &str) {
        match self.history(node) {
            Some(history) if history.has_proven_pods => history.hang = Hang::default(),
            Some(history) => *history = History::default(),
            None => {}
        }
    }

    /// Reads the answers, judges the nodes, and sends the next probes.
    pub fn run_round(&mut self, network: &mut impl Network) {
        self.round += 1;
        let round = self.round;
        self.peers
            .retain(|peer| peer.history.deleted.is_none_or(|since| round - since < SILENT_AFTER_DELETION));

        for (name, path) in network.take_answers() {
            if let Some(history) = self.history(&name) {
                history.note_answer(path, round);
            }
        }
        for (name, reaction) in network.take_reactions() {
            if let Some(history) = self.history(&name) {
                history.hang.note(reaction, round);
            }
        }
        self.peers.iter_mut().for_each(|peer| peer.history.judge(round));

        let mut due = Vec::from_iter(self.peers.iter_mut().filter(|peer| peer.history.is_due(round)));
        due.sort_by_key(|peer| peer.history.order_of_checks());
        for peer in due.into_iter().take(CHECKED_PER_ROUND) {
            peer.check(round, network);
        }

        let is_due = |peer: &&mut Peer| {
            peer.target.machine.is_some()
                && peer.history.standing == Standing::Answering
                && peer.history.hang.is_due(round)
        };
        let mut due = Vec::from_iter(self.peers.iter_mut().filter(is_due));
        due.sort_by_key(|peer| peer.history.hang.order_of_knocks(round));
        for peer in due.into_iter().take(KNOCKED_PER_ROUND) {
            peer.knock(round, self.dns_port, network);
        }

        for _ in 0..self.peers.len().min(SWEPT_PER_ROUND) {
            self.next_in_sweep = (self.next_in_sweep + 1) % self.peers.len();
            let peer = &mut self.peers[self.next_in_sweep];
            if peer.history.last_check != Some(round) {
                peer.ping(network);
            }
        }
    }

    /// The names of the nodes with this standing, sorted.
    pub fn nodes(&self, standing: Standing) -> impl Iterator<Item = &String> {
        self.peers.iter().filter(move |peer| peer.history.verdict() == standing).map(|peer| &peer.name)
    }
}
