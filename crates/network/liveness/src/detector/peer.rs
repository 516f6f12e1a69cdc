//! What a node knows of one other node, and which probes that node gets next. Pure.

use std::net::{IpAddr, SocketAddr};

use ip_family::IpFamily;

use super::agenda::{Lane, PING_EVERY, Slot};
use super::hang::{Hang, Program};
use super::probes::{Hint, Network, Path, Probe, Trend};
use super::range::Range;
use super::ring::{NodeId, scramble};
use super::tally::{Standing, Tally};
use crate::fault::Fault;
use crate::targets::Target;

/// The rounds between two checks of a neighbour that is not under suspicion.
const ROUTINE_CHECK_EVERY: u64 = 20;
/// The least rounds between two looks at one peer, however many hints name it.
pub const LOOK_EVERY: u64 = 4;
/// For so many rounds, a neighbour that does not answer is still probed at the full rate, as a reboot may be that short.
const BACK_OFF_AFTER: u64 = 120;
const PAUSE_MIN: u64 = 8;
/// The port of the obsolete discard service. The kernel refuses the handshake, so no application sees it.
pub const CLOSED_PORT: u16 = 9;

/// Probes that a peer gets once, out of turn. Each errand includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Errand {
    Ping,
    /// A routine check and a routine knock.
    Check,
    /// Every kind of probe, as for a suspect.
    Look,
}

/// Why a peer is probed. A node tells the others only what it has found on its own initiative.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cause {
    /// Something that the other nodes learn too: a hint, a change of its Node, or its own probes.
    #[default]
    Prompted,
    OwnInitiative,
}

/// The parts of a peer that have worked, and now seem to fail. They show well before a verdict does.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Symptoms {
    host: bool,
    programs: bool,
    ranges: usize,
}

/// All that the detector's results say about a peer. While no summary changes, the results stay the same.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    pub is_troubled: bool,
    verdict: Standing,
    host: Standing,
    is_returning: bool,
    /// For each IP family, whether the range is lost, and its fault.
    ranges: [(bool, Option<Fault>); 2],
}

#[derive(Clone, Default)]
pub struct Peer {
    pub id: NodeId,
    pub name: String,
    pub target: Target,
    /// Every answer counts here, because it shows that the kernel runs.
    pub host: Tally,
    pub ranges: Vec<Range>,
    pub hang: Hang,

    /// Whether it is one of the nearest nodes on the ring, whatever its state.
    pub is_adjacent: bool,
    /// The round since which it is one of the nearest nodes that answer.
    pub watched_since: Option<u64>,
    /// Whether it was a [suspect](Peer::is_suspect) when it was last judged.
    pub was_suspect: bool,
    pub cause: Cause,
    pub slot: Option<Slot>,
    pub summary: Summary,

    errand: Option<Errand>,
    last_check: Option<u64>,
    last_look: Option<u64>,
    last_ping: u64,
    has_pinged_machine: bool,
    /// The round since which something is wrong with it, even if it has only never answered.
    troubled_since: Option<u64>,
    /// The round of its next check while it is troubled, and not attended.
    retry_at: u64,
    /// The symptoms that are no news any more.
    told: Symptoms,
}

impl Peer {
    pub fn new(id: NodeId, name: String) -> Peer {
        Peer { id, name, ..Peer::default() }
    }

    /// Keeps what is known of the addresses that stay.
    pub fn set_target(&mut self, target: Target) {
        if (self.target.tunnel, self.target.machine) != (target.tunnel, target.machine) {
            let name = std::mem::take(&mut self.name);
            *self = Peer { slot: self.slot, summary: self.summary, ..Peer::new(self.id, name) };
        } else if self.target.is_ready != target.is_ready {
            self.note_trend(if target.is_ready { Trend::Recovering } else { Trend::Failing });
        }

        self.ranges.retain(|range| target.ranges.contains(&range.target));
        for new in target.ranges.iter().filter(|range| !self.target.ranges.contains(range)) {
            self.ranges.push(Range::new(*new));
            self.last_check = None;
        }
        self.target = target;
    }

    pub fn host_addresses(&self) -> impl Iterator<Item = (Path, IpAddr)> + use<> {
        let tunnel = self.target.tunnel.map(|ip| (Path::Input(IpFamily::of(ip)), ip));
        tunnel.into_iter().chain(self.target.machine.map(|ip| (Path::Machine, ip)))
    }

    pub fn host_ips(&self) -> Vec<IpAddr> {
        self.host_addresses().map(|(_, ip)| ip).collect()
    }

    pub fn note_answer(&mut self, path: Path, round: u64) {
        self.host.note_answer(round);
        for range in &mut self.ranges {
            if Some(range.target.family()) == path.family() {
                range.note_answer(path, round);
            }
        }
    }

    /// Asks for a look if the claim that the peer is failing or recovering could change what is known of it.
    pub fn note_trend(&mut self, trend: Trend) {
        let is_news = match trend {
            Trend::Failing => self.host.standing == Standing::Answering && self.doubt().is_none(),
            Trend::Recovering => self.is_troubled(),
        };
        if is_news {
            self.request(Errand::Look, Cause::Prompted);
        }
    }

    /// Takes note of a ping that seems to come from the peer. Returns whether that calls for a look.
    pub fn note_sign_of_life(&mut self) -> bool {
        let is_news = self.host.standing != Standing::Answering || self.hang.is_certain();
        if is_news {
            self.request(Errand::Look, Cause::Prompted);
        }
        is_news
    }

    pub fn request(&mut self, errand: Errand, cause: Cause) {
        if cause == Cause::OwnInitiative || (self.errand.is_none() && self.doubt().is_none()) {
            self.cause = cause;
        }
        self.errand = self.errand.max(Some(errand));
    }

    pub fn judge(&mut self, round: u64) {
        self.hang.judge(round);
        self.host.judge(round);

        // A machine that boots answers before its pod network does. At another site, that cannot be seen.
        let may_be_booting = self.host.standing == Standing::Silent
            && (self.host.answers > 1 || self.target.machine.is_none());
        for range in &mut self.ranges {
            range.judge(round, may_be_booting);
        }

        if !self.is_troubled() {
            self.troubled_since = None;
        } else if self.troubled_since.is_none() {
            self.troubled_since = Some(round);
            self.retry_at = round + PAUSE_MIN;
        }
    }

    pub fn has_lost_pod_network(&self) -> bool {
        self.ranges.iter().any(Range::is_lost)
            && self.ranges.iter().all(|range| range.is_lost() || range.fault() == Some(Fault::Unreachable))
    }

    /// The standing of the kernel, the programs and the pod network together.
    pub fn verdict(&self) -> Standing {
        if self.hang.is_certain() || self.has_lost_pod_network() {
            Standing::Silent
        } else {
            self.host.standing
        }
    }

    /// Whether it is silent, but answers again, and only has to keep that up to get traffic.
    pub fn is_returning(&self) -> bool {
        self.verdict() == Standing::Silent
            && !self.hang.is_certain()
            && (self.host.standing != Standing::Silent || self.host.answers > 0)
            && self.ranges.iter().all(|range| range.fault().is_none())
    }

    /// How many of its host and its pod ranges are found unreachable, and have not begun to return.
    pub fn unreachable_parts(&self) -> usize {
        let ranges = self.ranges.iter().filter(|range| range.fault() == Some(Fault::Unreachable));
        ranges.count() + usize::from(self.host.is_mute())
    }

    /// Whether any part of it is not known to work.
    fn is_troubled(&self) -> bool {
        self.host.standing != Standing::Answering
            || self.hang.is_certain()
            || self.ranges.iter().any(|range| range.is_lost() || range.fault().is_some())
    }

    /// Whether it counts as answering, but has failed a whole check or ignores a knock.
    pub fn is_suspect(&self, round: u64) -> bool {
        (self.host.is_suspect() || self.ranges.iter().any(Range::is_suspect) || self.hang.is_suspected(round))
            && self.verdict() == Standing::Answering
    }

    /// The number of failed checks, if a verdict may be about to change.
    fn doubt(&self) -> Option<u32> {
        self.ranges.iter().filter_map(Range::doubt).chain(self.host.doubt()).max()
    }

    pub fn summarize(&self) -> Summary {
        let mut ranges = [(false, None); 2];
        for range in &self.ranges {
            ranges[range.target.family() as usize] = (range.is_lost(), range.fault());
        }

        Summary {
            is_troubled: self.is_troubled(),
            verdict: self.verdict(),
            host: self.host.standing,
            is_returning: self.is_returning(),
            ranges,
        }
    }

    /// The hint for the other nodes, if the peer's symptoms have changed.
    ///
    /// `hears_others` tells whether anything has arrived in this round. If not, the fault may be this node's own, and
    /// hints would make all others look at healthy nodes.
    pub fn take_news(&mut self, round: u64, hears_others: bool) -> Option<Hint> {
        let now = Symptoms {
            host: self.host.is_failing(),
            programs: self.hang.is_likely(),
            ranges: self.ranges.iter().filter(|range| range.is_failing()).count(),
        };
        let told = self.told;
        if now == told {
            return None;
        }

        let tells = hears_others && self.cause == Cause::OwnInitiative;
        if tells || (self.doubt().is_none() && !self.hang.is_suspected(round)) {
            self.told = now;
        }

        let is_better =
            (told.host && !now.host) || (told.programs && !now.programs) || now.ranges < told.ranges;
        let has_just_died = now.host && !told.host;
        let trend = if is_better && !has_just_died { Trend::Recovering } else { Trend::Failing };
        tells.then_some(Hint { node: self.id, trend })
    }

    /// Whether it is probed all the time, as a neighbour on the ring.
    ///
    /// Each probe of a machine that is off causes ARP broadcasts, so an adjacent node that stays silent is left alone,
    /// unless its Node is Ready. The Node stays Ready if only this node cannot reach it, or if this node has lost the
    /// API. In both cases no change of the Node would announce its return.
    fn is_attended(&self, round: u64) -> bool {
        let may_be_back_soon = self.host.standing == Standing::Answering
            || self.target.is_ready
            || self.troubled_since.is_none_or(|since| round - since < BACK_OFF_AFTER);
        self.watched_since.is_some() || (self.is_adjacent && may_be_back_soon)
    }

    pub fn was_checked_since(&self, round: u64) -> bool {
        self.last_check.is_some_and(|last| last >= round)
    }

    /// The first round in which the peer's errand may be run.
    fn errand_due(&self) -> Option<u64> {
        let last_look = self.last_look.filter(|_| self.errand == Some(Errand::Look));
        self.errand.map(|_| last_look.map_or(0, |last| last + LOOK_EVERY))
    }

    /// When the peer needs its next [visit](Peer::visit). A healthy peer that is no neighbour needs none.
    pub fn next_slot(&self, round: u64) -> Option<Slot> {
        let (lane, due) = if self.is_attended(round) {
            (Lane::Neighbour, round)
        } else if self.doubt().is_some() || self.hang.is_suspected(round) {
            (if self.verdict() == Standing::Silent { Lane::Routine } else { Lane::Suspect }, round)
        } else if let Some(due) = self.errand_due() {
            (Lane::Errand, due.max(round))
        } else if self.last_check.is_none() {
            (Lane::Routine, round)
        } else {
            (Lane::Routine, self.troubled_since.map(|_| self.retry_at.max(round))?)
        };

        // A peer that already waits keeps its place in the queue.
        self.slot
            .filter(|slot| slot.lane == lane && slot.due <= round && due == round)
            .or(Some(Slot { lane, due }))
    }

    /// Sends the probes that are due.
    pub fn visit(&mut self, visit: &Visit, network: &mut impl Network) {
        let round = visit.round;
        let is_attended = self.is_attended(round);
        let errand =
            if self.errand_due().is_some_and(|due| due <= round) { self.errand.take() } else { None };
        let is_look = errand == Some(Errand::Look);
        let is_in_doubt = self.doubt().is_some();

        let is_routine = match self.last_check {
            None => false,
            Some(last) if is_attended => round - last >= ROUTINE_CHECK_EVERY,
            Some(_) => self.troubled_since.is_some() && round >= self.retry_at,
        };
        if is_attended || (is_routine && !is_in_doubt && errand.is_none()) {
            self.cause = Cause::OwnInitiative;
        }

        let ping_every = if self.verdict() == Standing::Silent { 1 } else { PING_EVERY };
        if is_in_doubt || is_routine || self.last_check.is_none() || errand >= Some(Errand::Check) {
            self.check(round, is_look, network);
            self.back_off(visit);
        } else if errand.is_some() || (is_attended && round - self.last_ping >= ping_every) {
            self.ping(round, network);
        }

        let is_knock_due = errand >= Some(Errand::Check)
            || self.hang.is_suspected(round)
            || ((is_attended || self.hang.is_certain()) && self.hang.is_due(round));
        if is_knock_due && (self.host.standing == Standing::Answering || (is_look && self.hang.is_certain()))
        {
            self.knock(visit, is_look, network);
        }
        if is_look {
            self.last_look = Some(round);
        }
    }

    /// Sets the next try of a troubled peer, after a pause of once to twice the age of its trouble.
    fn back_off(&mut self, &Visit { round, pause_max, noise, .. }: &Visit) {
        let Some(since) = self.troubled_since else { return };
        let longest = (2 * (round - since)).clamp(PAUSE_MIN, pause_max);
        self.retry_at = round + longest - scramble(noise ^ self.id.0) % (longest / 2);
    }

    /// The addresses of a silent host take turns, to show which of them returns first.
    fn ping(&mut self, round: u64, network: &mut impl Network) {
        let prefers_machine = self.host.standing == Standing::Silent && !self.has_pinged_machine;
        let address =
            if prefers_machine { self.host_addresses().last() } else { self.host_addresses().next() };
        if let Some((path, ip)) = address {
            self.has_pinged_machine = path == Path::Machine;
            self.host.awaits_answer |= network.send(self.id, path, Probe::Ping(ip));
        }
        self.last_ping = round;
    }

    /// While all is well, this sends one ping, and one probe for each pod range.
    fn check(&mut self, round: u64, is_look: bool, network: &mut impl Network) {
        let is_thorough = is_look || self.host.awaits_answer || self.host.standing != Standing::Answering;
        let mut sent_both_kinds = false;
        for (index, (path, ip)) in self.host_addresses().enumerate() {
            let sent_ping = network.send(self.id, path, Probe::Ping(ip));
            if !is_thorough {
                break;
            }

            let kubelet = SocketAddr::new(ip, self.target.kubelet_port);
            sent_both_kinds |= network.send(self.id, path, Probe::Connect(kubelet)) && sent_ping;
            if index == 0 {
                // This gets past rules that drop all ICMP and the kubelet's port.
                network.send(self.id, path, Probe::Connect(SocketAddr::new(ip, CLOSED_PORT)));
            }
        }

        for range in &mut self.ranges {
            range.check(self.id, is_thorough, network);
        }
        self.host.note_check(sent_both_kinds);
        self.last_check = Some(round);
        self.last_ping = round;
    }

    fn knock(&mut self, visit: &Visit, is_look: bool, network: &mut impl Network) {
        let Some(ip) = self.target.machine else { return };
        for &program in self.hang.begin_knocks(visit.round, is_look) {
            let port = if program == Program::Dns { visit.dns_port } else { self.target.kubelet_port };
            network.knock(self.id, program, SocketAddr::new(ip, port));
        }
    }
}

/// What all visits of one round share.
pub struct Visit {
    pub round: u64,
    pub dns_port: u16,
    /// The most rounds between two tries of a troubled peer.
    pub pause_max: u64,
    /// Differs between nodes and between rounds, so that tries do not come in waves.
    pub noise: u64,
}
