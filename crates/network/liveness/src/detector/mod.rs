//! Chooses the probes of each round, and decides which nodes are silent. Pure.
//!
//! A node _watches_ four peers: the two nearest that answer on each side of the `ring`. A peer that misses a ping is
//! _checked_ in every round, at all its addresses and over TCP too, until it answers or has failed
//! [`CHECKS_TO_SILENCE`] checks. There is no clock: only probes that were sent count, so a prober that is starved or
//! paused accuses nobody. A node whose programs `hang` is silent too, and so is one that has lost its last working pod
//! `range`.
//!
//! Early in these checks, the watcher sends all nodes a _hint_ (`news`). A hint makes its recipient _look_, that is,
//! check that peer once. So each verdict rests on the node's own probes, unlike in SWIM, where a suspicion that is not
//! refuted becomes everybody's verdict. A watcher also looks at the nodes behind a suspect, whose watchers may have died
//! with it.
//!
//! The other peers are checked once when they are new, and then by a slow _sweep_, which finds faults between only two
//! nodes. Checks of a peer that stays silent become rare, until a hint, its Node or its own pings show life.
//!
//! # Cost
//!
//! An idle round touches only the watched peers. Any round probes a bounded number (`agenda`). The sweep and the tries
//! of silent peers slow down as the cluster grows, because each may cause an ARP broadcast that all nodes receive.

mod agenda;
mod hang;
mod news;
mod peer;
mod probes;
mod range;
mod ring;
#[cfg(test)]
mod simulation;
mod tally;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use erased::Sort;

use self::agenda::Agenda;
pub use self::hang::{Program, Reaction};
use self::news::News;
use self::peer::{Cause, Errand, Peer, Visit};
pub use self::probes::{HINTS_PER_PING, Heard, Hint, Network, Path, Probe, Trend};
use self::range::Range;
pub use self::ring::NodeId;
use self::ring::scramble;
pub use self::tally::{CHECKS_TO_SILENCE, Standing};
use crate::fault::Fault;
use crate::targets::{PodRange, Target};
use crate::verdicts::range_entry;

/// The least time between two rounds.
pub const ROUND: Duration = Duration::from_millis(250);
/// For how many rounds a node stays silent after its Node was deleted. Its pods remain endpoints until they are
/// collected, which takes 40 seconds and perhaps a change of the controllers' leader.
const SILENT_AFTER_DELETION: u64 = 360;
/// With two, a cluster of up to five nodes needs no hints, and no single fault hides another.
const WATCHED_PER_SIDE: usize = 2;
/// How many further nodes are looked at for each suspect on one side. A run of dead nodes is thus found in few rounds.
const LOOKS_PER_SUSPECT: usize = 4;
/// A peer that was checked so few rounds ago is not looked at for standing behind a suspect.
const FRESH_FOR: u64 = 4;
/// A watched peer that has not pinged this node for so many rounds sends no hints either.
const UNHEARD_AFTER: u64 = 40;
/// How many peers the sweep pings in each round while hints cannot be relied on.
const SWEPT_WITHOUT_HINTS: usize = 4;
/// The most rounds between two tries of a troubled peer, in a small cluster.
const PAUSE_MAX: u64 = 240;
/// The least rounds between two looks at all unreachable peers.
const RECALL_EVERY: u64 = 40;

/// The nodes whose hosts have answered, each with the addresses that it had then.
pub type ProvenNodes = BTreeMap<String, Vec<IpAddr>>;

#[derive(Clone, Default)]
pub struct Detector {
    own: NodeId,
    dns_port: u16,
    round: u64,
    /// In the order of the ring, beginning after this node.
    peers: Vec<Peer>,
    by_address: HashMap<IpAddr, NodeId>,
    /// The silent nodes whose Nodes were deleted, each with the round of the deletion.
    deleted: BTreeMap<String, u64>,

    agenda: Agenda,
    news: News,
    /// The indices of the watched peers.
    watched: Vec<usize>,
    /// The indices of the peers to judge in this round, or else in the next.
    touched: Vec<usize>,
    troubled_peers: usize,
    /// These count the peers of the sweep, around the ring.
    sweep_checks: usize,
    sweep_pings: usize,
    last_recall: Option<u64>,
    /// Whether other peers may have to be watched.
    is_watch_outdated: bool,
    has_changed: bool,
}

impl Detector {
    /// The detector of the node named `own`.
    pub fn new(own: &str, dns_port: u16) -> Detector {
        let own = NodeId::of(own);
        Detector {
            own,
            dns_port,
            agenda: Agenda::new(own),
            news: News::new(own.0 as u16),
            ..Detector::default()
        }
    }

    pub fn set_targets(&mut self, targets: BTreeMap<String, Target>) {
        let mut known: HashMap<NodeId, Peer> = self.peers.drain(..).map(|peer| (peer.id, peer)).collect();
        self.deleted.retain(|name, _| !targets.contains_key(name));
        for (name, target) in targets {
            let id = NodeId::of(&name);
            let mut peer = known.remove(&id).unwrap_or_else(|| Peer::new(id, name));
            peer.set_target(target);
            self.peers.push(peer);
        }

        // A deleted node gets no probes, because its addresses may pass to another machine.
        for peer in known.into_values() {
            self.agenda.reschedule(peer.id, peer.slot, None);
            if peer.verdict() == Standing::Silent {
                self.deleted.insert(peer.name, self.round);
            }
        }

        // Of two names with one hash, one is not probed, so that neither gets the other's answers.
        let own = self.own;
        self.peers.order_by_key(|peer| own.distance_to(peer.id));
        self.peers.dedup_by_key(|peer| peer.id);

        let count = self.peers.len();
        self.by_address.clear();
        for (index, peer) in self.peers.iter_mut().enumerate() {
            peer.is_adjacent = index.min(count - 1 - index) < WATCHED_PER_SIDE;
            self.by_address.extend(peer.host_addresses().map(|(_, ip)| (ip, peer.id)));
        }
        self.watched = (0..count).filter(|index| self.peers[*index].watched_since.is_some()).collect();
        self.troubled_peers = self.peers.iter().filter(|peer| peer.summary.is_troubled).count();
        self.touched = (0..count).collect();
        self.is_watch_outdated = true;
        self.has_changed = true;
    }

    /// Whether rounds have nothing to do.
    pub fn is_alone(&self) -> bool {
        self.peers.is_empty() && self.deleted.is_empty()
    }

    fn index_of(&self, node: NodeId) -> Option<usize> {
        let own = self.own;
        self.peers.binary_search_by_key(&own.distance_to(node), |peer| own.distance_to(peer.id)).ok()
    }

    /// Returns the peer, and has it judged.
    fn touch(&mut self, node: NodeId) -> Option<&mut Peer> {
        let index = self.index_of(node)?;
        self.touched.push(index);
        Some(&mut self.peers[index])
    }

    /// What [`Detector::expect_answers`] needs after a reboot.
    pub fn proven_nodes(&self) -> ProvenNodes {
        let proven = self.peers.iter().filter(|peer| peer.host.standing != Standing::Unproven);
        proven.map(|peer| (peer.name.clone(), peer.host_ips())).collect()
    }

    /// Lets nodes fall silent that answered an earlier process at their present addresses.
    pub fn expect_answers(&mut self, proven: &ProvenNodes) {
        for (name, ips) in proven {
            if let Some(peer) = self.touch(NodeId::of(name)).filter(|peer| *ips == peer.host_ips()) {
                peer.host.standing = Standing::Answering;
            }
        }
    }

    /// Takes over what the previous process has [avoided](Detector::avoided).
    pub fn resume_silence(&mut self, avoided: &BTreeSet<String>) {
        for (index, peer) in self.peers.iter_mut().enumerate() {
            for range in &mut peer.ranges {
                if avoided.contains(&range_entry(&peer.name, range.target.family())) {
                    range.resume_loss();
                }
            }
            if avoided.contains(&peer.name) {
                peer.host.standing = Standing::Silent;
            }
            self.touched.push(index);
        }
    }

    /// Takes note that a silent node's kubelet runs. The node stays silent only if it has lost its pod network.
    pub fn note_heartbeats(&mut self, node: &str) {
        let Some(peer) = self.touch(NodeId::of(node)) else { return };
        peer.hang = Default::default();
        if !peer.has_lost_pod_network() {
            peer.host = Default::default();
        }
        peer.note_trend(Trend::Recovering);
    }

    /// Reads the answers, judges the nodes, and sends the next probes.
    pub fn run_round(&mut self, network: &mut impl Network) {
        self.round += 1;
        let round = self.round;
        let expired = self.deleted.extract_if(.., |_, since| round - *since >= SILENT_AFTER_DELETION);
        self.has_changed |= expired.count() > 0;

        let has_answers = self.read_answers(network);
        let has_pings = self.read_pings(network);
        self.judge_touched(has_answers || has_pings);

        if std::mem::take(&mut self.is_watch_outdated) {
            self.choose_watched();
        }
        self.sweep();
        self.visit_due(network);
        self.send_hints(network);
    }

    /// Returns whether anything has arrived.
    fn read_answers(&mut self, network: &mut impl Network) -> bool {
        let round = self.round;
        let answers = network.take_answers();
        let mut has_found_return = false;
        for &(node, path) in &answers {
            let Some(peer) = self.touch(node) else { continue };
            let is_retried = peer.summary.is_troubled && peer.cause == Cause::OwnInitiative;
            let unreachable = if is_retried { peer.unreachable_parts() } else { 0 };
            peer.note_answer(path, round);
            has_found_return |= unreachable > 0 && peer.unreachable_parts() < unreachable;
        }
        if has_found_return {
            self.recall_unreachable();
        }

        let reactions = network.take_reactions();
        for &(node, reaction) in &reactions {
            if let Some(peer) = self.touch(node) {
                peer.hang.note(reaction, round);
            }
        }
        !answers.is_empty() || !reactions.is_empty()
    }

    /// Looks at all unreachable peers. One has returned unannounced, so a partition may have ended.
    fn recall_unreachable(&mut self) {
        if self.last_recall.is_some_and(|last| self.round - last < RECALL_EVERY) {
            return;
        }

        self.last_recall = Some(self.round);
        for (index, peer) in
            self.peers.iter_mut().enumerate().filter(|(_, peer)| peer.unreachable_parts() > 0)
        {
            peer.request(Errand::Look, Cause::OwnInitiative);
            self.touched.push(index);
        }
    }

    /// Reads the pings of other nodes, and returns whether there were any. Anybody can forge them, so they only change
    /// when probes are sent.
    fn read_pings(&mut self, network: &mut impl Network) -> bool {
        let pings = network.take_pings();
        for ping in &pings {
            let sender = match ping {
                Heard::Prober { sender, .. } => Some(*sender),
                Heard::Other { source } => self.by_address.get(source).copied(),
            };
            let Some(index) = sender.and_then(|sender| self.index_of(sender)) else { continue };
            if self.peers[index].note_sign_of_life() {
                self.touched.push(index);
            }

            let Heard::Prober { hints, .. } = ping else { continue };
            self.peers[index].hang.note_ping(self.round);
            for hint in hints {
                if let Some(peer) = self.touch(hint.node) {
                    peer.note_trend(hint.trend);
                }
            }
        }
        !pings.is_empty()
    }

    fn judge_touched(&mut self, hears_others: bool) {
        let mut touched = std::mem::take(&mut self.touched);
        touched.sort_unstable();
        touched.dedup();

        for index in touched {
            let peer = &mut self.peers[index];
            peer.judge(self.round);
            let is_suspect = peer.is_suspect(self.round);
            self.is_watch_outdated |= std::mem::replace(&mut peer.was_suspect, is_suspect) || is_suspect;
            if let Some(hint) = peer.take_news(self.round, hears_others) {
                self.news.add(hint);
            }

            self.update_summary(index);
            self.schedule(index);
        }
    }

    fn update_summary(&mut self, index: usize) {
        let peer = &mut self.peers[index];
        let summary = peer.summarize();
        if summary != peer.summary {
            self.troubled_peers += usize::from(summary.is_troubled);
            self.troubled_peers -= usize::from(peer.summary.is_troubled);
            peer.summary = summary;
            self.is_watch_outdated = true;
            self.has_changed = true;
        }
    }

    fn schedule(&mut self, index: usize) {
        let peer = &mut self.peers[index];
        let slot = peer.next_slot(self.round);
        if slot != peer.slot {
            self.agenda.reschedule(peer.id, peer.slot, slot);
            peer.slot = slot;
        }
    }

    fn request(&mut self, index: usize, errand: Errand) {
        self.peers[index].request(errand, Cause::OwnInitiative);
        self.schedule(index);
    }

    fn choose_watched(&mut self) {
        let count = self.peers.len();
        let mut watched = self.walk_side(0..count);
        watched.extend(self.walk_side((0..count).rev()));

        let before = std::mem::replace(&mut self.watched, watched.clone());
        for index in before.into_iter().chain(watched) {
            let since = self.peers[index].watched_since.unwrap_or(self.round);
            self.peers[index].watched_since = self.watched.contains(&index).then_some(since);
            self.schedule(index);
        }
    }

    /// Returns the peers to watch on one `side`, which begins with the nearest. If suspects come before them, it also
    /// asks for looks at the peers behind the suspects.
    fn walk_side(&mut self, side: impl Iterator<Item = usize>) -> Vec<usize> {
        let round = self.round;
        let mut suspects = 0;
        let mut answering = Vec::new();
        for index in side {
            let peer = &mut self.peers[index];
            if peer.is_suspect(round) {
                if answering.len() < WATCHED_PER_SIDE {
                    peer.cause = Cause::OwnInitiative;
                    suspects += 1;
                }
            } else if peer.verdict() == Standing::Answering {
                answering.push(index);
                if answering.len() >= WATCHED_PER_SIDE.max(suspects * LOOKS_PER_SUSPECT) {
                    break;
                }
            }
        }

        for &index in answering.iter().take(suspects * LOOKS_PER_SUSPECT) {
            if !self.peers[index].was_checked_since(round.saturating_sub(FRESH_FOR)) {
                self.request(index, Errand::Look);
            }
        }
        answering.truncate(WATCHED_PER_SIDE);
        answering
    }

    /// Whether a watched peer fails to watch this node in return. Its Isopod may be stopped, or a firewall may drop
    /// pings. Deaths elsewhere may then cause no hint.
    fn lacks_hints(&self) -> bool {
        self.watched.iter().any(|index| {
            let peer = &self.peers[*index];
            peer.watched_since.max(peer.hang.last_ping).is_some_and(|last| self.round - last >= UNHEARD_AFTER)
        })
    }

    /// Probes the healthy peers in turn. Where hints work, the whole cluster makes one such check in each round.
    fn sweep(&mut self) {
        let count = self.peers.len();
        if count <= 2 * WATCHED_PER_SIDE {
            return;
        }

        let lacks_hints = self.lacks_hints();
        if lacks_hints || self.own.0.wrapping_add(self.round).is_multiple_of(count as u64) {
            self.sweep_checks += 1;
            self.sweep_peer(self.sweep_checks % count, Errand::Check);
        }
        for _ in 0..if lacks_hints { SWEPT_WITHOUT_HINTS } else { 0 } {
            self.sweep_pings += 1;
            self.sweep_peer(self.sweep_pings % count, Errand::Ping);
        }
    }

    fn sweep_peer(&mut self, index: usize, errand: Errand) {
        if self.peers[index].slot.is_none() {
            self.request(index, errand);
        }
    }

    fn visit_due(&mut self, network: &mut impl Network) {
        // The whole cluster then makes about one try in each round.
        let pause_max = PAUSE_MAX.max(self.peers.len() as u64 * self.troubled_peers as u64);
        let noise = scramble(self.own.0 ^ self.round);
        let visit = Visit { round: self.round, dns_port: self.dns_port, pause_max, noise };

        for node in self.agenda.take_due(self.round) {
            let Some(index) = self.index_of(node) else { continue };
            self.peers[index].slot = None;
            self.peers[index].visit(&visit, network);
            self.update_summary(index);
            self.touched.push(index);
        }
    }

    fn send_hints(&mut self, network: &mut impl Network) {
        let (hints, recipients) = self.news.take_round(self.peers.len());
        for peer in recipients.into_iter().map(|index| &self.peers[index]) {
            if peer.host.standing == Standing::Answering
                && let Some((_, ip)) = peer.host_addresses().next()
            {
                network.tell(peer.id, ip, &hints);
            }
        }
    }

    /// Whether the results below may have changed since the last call. Computing them visits all peers.
    pub fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// The names of the nodes with this standing.
    pub fn nodes(&self, standing: Standing) -> impl Iterator<Item = &String> {
        let peers = self.peers.iter().filter(move |peer| peer.verdict() == standing);
        peers.map(|peer| &peer.name).chain(self.deleted.keys().filter(move |_| standing == Standing::Silent))
    }

    /// The silent nodes that answer again, and only have to keep that up to get traffic.
    pub fn returning(&self) -> BTreeSet<String> {
        self.peers.iter().filter(|peer| peer.is_returning()).map(|peer| peer.name.clone()).collect()
    }

    /// The pod ranges of all nodes, each with the name of its node.
    pub fn ranges(&self) -> impl Iterator<Item = (&String, &Range)> {
        self.peers.iter().flat_map(|peer| peer.ranges.iter().map(|range| (&peer.name, range)))
    }

    /// The silent nodes and the lost pod ranges, in the form of [`crate::Names`].
    pub fn avoided(&self) -> BTreeSet<String> {
        let lost = self.ranges().filter(|(_, range)| range.is_lost());
        let lost = lost.map(|(node, range)| range_entry(node, range.target.family()));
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
