//! Whole clusters of detectors, which ping and tell each other.

use std::cell::Cell;
use std::net::SocketAddr;
use std::ops::Range as Numbers;

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;

use super::*;
use crate::detector::peer::LOOK_EVERY;
use crate::detector::*;
use crate::targets::Backend;

/// A handshake, and an orderly end.
const PACKETS_PER_KNOCK: u64 = 6;

#[derive(Clone, Copy, PartialEq)]
enum State {
    Running,
    Dead,
    Hung,
    /// Only its own address answers.
    NoPodNetwork,
    /// It sends, but receives nothing.
    Deaf,
    /// Its kernel and DNS answer, but it has no prober that knows hints.
    WithoutHints,
}

#[derive(Clone)]
struct Machine {
    id: NodeId,
    state: State,
    /// Only machines of one partition reach each other.
    partition: u8,
    answers: Vec<(NodeId, Path)>,
    /// Each with the round in which it was sent, and the machine that it went to.
    knocks: Vec<(u64, usize, Program)>,
    /// The pings that are read in the next round, and those that are read in this one.
    pings: [Vec<Heard>; 2],
    /// In and out.
    packets: u64,
}

/// The network, as the machine `sender` uses it.
#[derive(Clone)]
struct Wire {
    /// In the order of the ring.
    machines: Vec<Machine>,
    sender: usize,
    round: u64,
    /// The share of packets that is lost in each direction, in percent.
    loss: u64,
    /// Cheaper than a generator of `rand` in a debug build.
    noise: Cell<u64>,
    sent_in_round: usize,
    /// For each pair of a prober and a dead machine, the last round in which the prober asked for it by ARP.
    resolutions: HashMap<(usize, usize), u64>,
    counts_broadcasts: bool,
    broadcasts: u64,
}

fn address(number: usize) -> IpAddr {
    IpAddr::from((0x0a00_0000 + number as u32).to_be_bytes())
}

fn number_of(ip: IpAddr) -> usize {
    let IpAddr::V4(ip) = ip else { unreachable!() };
    (ip.to_bits() & 0xffff) as usize
}

impl Wire {
    fn is_lost(&self) -> bool {
        self.noise.set(scramble(self.noise.get()));
        self.noise.get() % 100 < self.loss
    }

    /// Sends a packet to the machine `to`, and returns whether it arrives.
    fn carry(&mut self, to: usize, path: Path) -> bool {
        let from = self.sender;
        let machines = self.machines.as_mut_slice();
        machines[from].packets += 1;
        let states = (machines[from].state, machines[to].state);
        let is_blocked = match states {
            (_, State::Dead | State::Deaf) => true,
            (State::NoPodNetwork, _) | (_, State::NoPodNetwork) => path != Path::Machine,
            _ => false,
        };

        if self.counts_broadcasts && states.1 == State::Dead {
            // Linux asks three times, a second apart.
            let last = self.resolutions.entry((from, to)).or_default();
            if self.round - *last >= 12 {
                *last = self.round;
                self.broadcasts += 3;
            }
        }
        if is_blocked || machines[from].partition != machines[to].partition || self.is_lost() {
            return false;
        }

        // The kernel answers.
        self.machines[to].packets += 2;
        self.machines[from].packets += 1;
        true
    }

    fn deliver_ping(&mut self, to: usize, hints: &[Hint]) {
        let ping = Heard::Prober { sender: self.machines[self.sender].id, hints: hints.to_vec() };
        self.machines[to].pings[0].push(ping);
    }

    fn gets_answer(&self) -> bool {
        self.machines[self.sender].state != State::Deaf && !self.is_lost()
    }
}

impl Network for Wire {
    fn send(&mut self, node: NodeId, path: Path, probe: Probe) -> bool {
        self.sent_in_round += 1;
        let (to, is_ping) = match probe {
            Probe::Ping(ip) => (number_of(ip), true),
            Probe::Connect(address) => (number_of(address.ip()), false),
        };

        if self.carry(to, path) {
            if is_ping {
                self.deliver_ping(to, &[]);
            }
            if self.gets_answer() {
                self.machines[self.sender].answers.push((node, path));
            }
        }
        true
    }

    fn take_answers(&mut self) -> Vec<(NodeId, Path)> {
        std::mem::take(&mut self.machines[self.sender].answers)
    }

    fn tell(&mut self, _: NodeId, ip: IpAddr, hints: &[Hint]) {
        assert!(hints.len() <= HINTS_PER_PING);
        if self.carry(number_of(ip), Path::Input(ip_family::IpFamily::V4)) {
            self.deliver_ping(number_of(ip), hints);
        }
    }

    fn take_pings(&mut self) -> Vec<Heard> {
        std::mem::take(&mut self.machines[self.sender].pings[1])
    }

    fn knock(&mut self, _: NodeId, program: Program, address: SocketAddr) {
        self.sent_in_round += 1;
        let to = number_of(address.ip());
        // The kernel repeats a handshake that was lost after a second.
        let start = [0, 4].into_iter().find(|_| self.carry(to, Path::Machine) && self.gets_answer());
        if let Some(delay) = start {
            self.machines[to].packets += PACKETS_PER_KNOCK - 2;
            self.machines[self.sender].packets += PACKETS_PER_KNOCK - 2;
            self.machines[self.sender].knocks.push((self.round + delay, to, program));
        }
    }

    fn take_reactions(&mut self) -> Vec<(NodeId, Reaction)> {
        let mut reactions = Vec::new();
        let mut knocks = std::mem::take(&mut self.machines[self.sender].knocks);
        knocks.retain(|&(sent, to, program)| {
            let is_ignored = self.machines[to].state == State::Hung;
            if self.round >= sent + 2 {
                let reaction = if is_ignored { Reaction::IgnoredBy(program) } else { Reaction::Closed };
                reactions.push((self.machines[to].id, reaction));
            }
            self.round < sent + if is_ignored { 12 } else { 2 }
        });
        self.machines[self.sender].knocks = knocks;
        reactions
    }
}

/// Its nodes are numbered along the ring, so a range of numbers contains its own watchers.
#[derive(Clone)]
struct Cluster {
    names: Vec<String>,
    detectors: Vec<Detector>,
    wire: Wire,
    random: Xoshiro256PlusPlus,
    /// The nodes that may be avoided even by nodes that can reach them.
    excused: Vec<bool>,
    /// For each node, the numbers of the nodes that are silent for it.
    silent: Vec<Vec<usize>>,
}

impl Cluster {
    /// A cluster whose nodes all know each other.
    fn new(nodes: usize, loss: u64, seed: u64) -> Cluster {
        let mut names: Vec<String> = (0..nodes).map(|number| format!("{seed}-{number}")).collect();
        names.order_by_key(|name| NodeId::of(name));
        let machines = names.iter().map(|name| Machine {
            id: NodeId::of(name),
            state: State::Running,
            partition: 0,
            answers: vec![],
            knocks: vec![],
            pings: Default::default(),
            packets: 0,
        });

        let wire = Wire {
            machines: machines.collect(),
            sender: 0,
            round: 0,
            loss,
            noise: Cell::new(seed),
            sent_in_round: 0,
            resolutions: HashMap::new(),
            counts_broadcasts: false,
            broadcasts: 0,
        };
        let mut cluster = Cluster {
            detectors: names.iter().map(|name| Detector::new(name, DNS_PORT)).collect(),
            names,
            wire,
            random: Xoshiro256PlusPlus::seed_from_u64(seed),
            excused: vec![false; nodes],
            silent: vec![vec![]; nodes],
        };

        cluster.publish_nodes();
        cluster.run(4.0 + nodes as f64 / 100.0);
        cluster
    }

    /// Shows every node the present Nodes. Those of dead machines are not Ready.
    fn publish_nodes(&mut self) {
        let mut targets = BTreeMap::new();
        for (number, name) in self.names.iter().enumerate() {
            let ip = address(number);
            let ranges = vec![PodRange { network: ip.into(), gateway: ip, backend: Backend::Vxlan }];
            let is_ready = self.wire.machines[number].state != State::Dead;
            let target =
                Target { tunnel: Some(ip), machine: Some(ip), kubelet_port: KUBELET_PORT, ranges, is_ready };
            targets.insert(name.clone(), target);
        }

        for (name, detector) in self.names.iter().zip(&mut self.detectors) {
            let mut others = targets.clone();
            others.remove(name);
            detector.set_targets(others);
        }
    }

    fn set(&mut self, nodes: impl IntoIterator<Item = usize>, state: State) {
        for node in nodes {
            self.wire.machines[node].state = state;
            self.excused[node] |= !matches!(state, State::Running | State::WithoutHints);
        }
    }

    fn cut_off(&mut self, nodes: Numbers<usize>) {
        nodes.for_each(|node| self.wire.machines[node].partition = 1);
    }

    fn pick(&mut self, count: usize) -> Vec<usize> {
        let mut nodes: Vec<usize> = (0..self.names.len()).collect();
        nodes.shuffle(&mut self.random);
        nodes.truncate(count);
        nodes
    }

    fn probes(&self, node: usize) -> bool {
        matches!(self.wire.machines[node].state, State::Running | State::NoPodNetwork | State::Deaf)
    }

    /// Whether `node` has a reason to avoid `other` at present.
    fn should_avoid(&self, node: usize, other: usize) -> bool {
        let machines = self.wire.machines.as_slice();
        let works = |state| matches!(state, State::Running | State::WithoutHints);
        node != other
            && (machines[node].partition != machines[other].partition
                || !works(machines[node].state)
                || !works(machines[other].state))
    }

    /// Runs one round everywhere, and fails if a node falls silent without a reason.
    fn run_round(&mut self) {
        self.wire.round += 1;
        for machine in &mut self.wire.machines {
            machine.pings[1] = std::mem::take(&mut machine.pings[0]);
        }

        for node in 0..self.names.len() {
            if !self.probes(node) {
                continue;
            }
            self.wire.sender = node;
            self.wire.sent_in_round = 0;
            self.detectors[node].run_round(&mut self.wire);
            assert!(self.wire.sent_in_round <= PROBES_PER_ROUND_MAX);

            if self.detectors[node].take_change() {
                self.read_verdicts(node);
            }
        }
    }

    fn read_verdicts(&mut self, node: usize) {
        let mut silent = Vec::new();
        for peer in &self.detectors[node].peers {
            if peer.summary.is_troubled && peer.verdict() == Standing::Silent {
                let other = number_of(peer.target.machine.unwrap());
                let has_reason = self.should_avoid(node, other) || self.excused[other];
                assert!(has_reason || self.silent[node].contains(&other), "{node} avoids {other}");
                silent.push(other);
            }
        }
        self.silent[node] = silent;
    }

    fn run(&mut self, seconds: f64) {
        (0..(seconds / ROUND.as_secs_f64()) as u32).for_each(|_| self.run_round());
    }

    /// Runs until each node avoids exactly the nodes that it should, which must take at most `seconds`.
    #[track_caller]
    fn settles_within(&mut self, seconds: f64, case: &str) {
        let nodes = 0..self.names.len();
        let mut expected = Vec::new();
        for node in nodes.clone().filter(|node| self.probes(*node)) {
            expected.push((node, nodes.clone().filter(|other| self.should_avoid(node, *other)).count()));
        }

        let mut elapsed = 0.0;
        while let Some((node, count)) =
            expected.iter().find(|(node, count)| self.silent[*node].len() != *count)
        {
            let found = self.silent[*node].len();
            assert!(elapsed < seconds, "{case}: node {node} avoids {found} nodes instead of {count}");
            self.run_round();
            elapsed += ROUND.as_secs_f64();
        }
        println!("{} nodes, {case}: {elapsed} s", nodes.len());

        for (node, _) in expected {
            assert!(self.silent[node].iter().all(|other| self.should_avoid(node, *other)), "{case}");
        }
        self.excused = nodes.map(|node| self.wire.machines[node].state != State::Running).collect();
    }

    /// The packets a second of the busiest node, in and out.
    fn packet_rate(&mut self, seconds: f64) -> f64 {
        self.wire.machines.iter_mut().for_each(|machine| machine.packets = 0);
        self.run(seconds);
        self.wire.machines.iter().map(|machine| machine.packets).max().unwrap() as f64 / seconds
    }
}

#[test]
fn five_hundred_nodes_cost_what_five_do_and_follow_deaths_hangs_and_partitions_despite_losses() {
    let small = Cluster::new(5, 0, 0).packet_rate(30.0);
    let mut cluster = Cluster::new(500, 0, 0);
    let large = cluster.packet_rate(10.0);
    println!("packets a second: {small} with 5 nodes, {large} with 500");
    assert!(small <= 30.0 && large <= 35.0, "{small} and {large} packets a second");
    for detector in &cluster.detectors {
        assert_eq!(detector.nodes(Standing::Answering).count(), 499);
        assert!(detector.touched.len() <= 2 * WATCHED_PER_SIDE + 1, "an idle round judges few peers");
    }

    cluster.wire.loss = 5;
    cluster.run(5.0);
    let victims = cluster.pick(2);
    cluster.set([victims[0]], State::Dead);
    cluster.settles_within(5.0, "one dies");
    cluster.set([victims[1]], State::Hung);
    cluster.settles_within(7.0, "one hangs");
    cluster.set(victims, State::Running);
    cluster.settles_within(4.0, "both return");

    cluster.cut_off(100..120);
    cluster.settles_within(30.0, "20 are cut off");
    cluster.wire.machines.iter_mut().for_each(|machine| machine.partition = 0);
    // The node that has died before returns slowly.
    cluster.settles_within(25.0, "the partition ends");

    let victims = cluster.pick(40);
    cluster.set(victims.into_iter().chain(300..360), State::Dead);
    cluster.settles_within(10.0, "a fifth dies");
}

#[test]
fn faults_among_fifty_nodes_are_avoided_everywhere_within_seconds() {
    for seed in 0..3 {
        let mut healthy = Cluster::new(50, 2, seed);
        healthy.run(seed as f64 * 0.25);
        for (case, victims, state, seconds) in [
            ("one dies", healthy.pick(1), State::Dead, 4.0),
            ("one dies with its watchers", (10..15).collect(), State::Dead, 5.0),
            ("half die", healthy.pick(25), State::Dead, 5.0),
            ("half of the ring dies", (10..35).collect(), State::Dead, 5.0),
            ("one hangs", healthy.pick(1), State::Hung, 6.0),
            ("half of the ring hangs", (10..35).collect(), State::Hung, 8.0),
            ("one loses its pod network", healthy.pick(1), State::NoPodNetwork, 6.0),
            ("one is deaf", healthy.pick(1), State::Deaf, 6.0),
        ] {
            let mut cluster = healthy.clone();
            cluster.set(victims.clone(), state);
            cluster.settles_within(seconds, case);

            cluster.run(5.0);
            cluster.set(victims, State::Running);
            cluster.settles_within(4.0, &format!("the end of: {case}"));
        }
    }
}

#[test]
fn five_nodes_need_no_hints() {
    for (state, seconds) in [(State::Dead, 2.75), (State::Hung, 4.0)] {
        for (others, rounds) in [State::Running, State::WithoutHints]
            .into_iter()
            .flat_map(|state| (0..4).map(move |n| (state, n)))
        {
            let mut cluster = Cluster::new(5, 0, 0);
            cluster.set(1..5, others);
            cluster.run(5.0 + f64::from(rounds) * 0.25);

            cluster.set([2], state);
            cluster.settles_within(seconds, "one of five fails");
        }
    }
}

#[test]
fn a_death_among_nodes_that_send_no_hints_is_found_by_the_sweep() {
    let mut cluster = Cluster::new(50, 0, 0);
    cluster.set(5..45, State::WithoutHints);
    cluster.run(12.0);

    cluster.set([25], State::Dead);
    cluster.settles_within(6.5, "a death among nodes without hints");
}

#[test]
fn a_long_partition_ends_at_once_although_no_node_changes() {
    for (nodes, cut_off) in [(2, 0..1), (5, 0..2), (50, 0..1), (50, 0..25)] {
        let mut cluster = Cluster::new(nodes, 0, 0);
        cluster.cut_off(cut_off);
        cluster.settles_within(6.0, "a partition");
        cluster.run(90.0);

        cluster.wire.machines.iter_mut().for_each(|machine| machine.partition = 0);
        cluster.settles_within(if nodes <= 5 { 1.25 } else { 3.0 }, "the end of a partition");
    }
}

#[test]
fn broadcasts_for_dead_machines_become_rare_and_a_machine_that_boots_is_noticed_at_once() {
    let mut cluster = Cluster::new(30, 0, 0);
    cluster.set(0..10, State::Dead);
    cluster.run(20.0);
    cluster.publish_nodes();
    cluster.run(160.0);

    cluster.wire.counts_broadcasts = true;
    cluster.run(60.0);
    let rate = cluster.wire.broadcasts / 60;
    assert!((1..=16).contains(&rate), "{rate} broadcasts a second for 200 pairs");

    cluster.set([5], State::Running);
    cluster.detectors[5] = Detector::new(&cluster.names[5], DNS_PORT);
    let targets = cluster.detectors[20].peers.iter().map(|peer| (peer.name.clone(), peer.target.clone()));
    let others = targets.filter(|(name, _)| *name != cluster.names[5]).collect();
    cluster.detectors[5].set_targets(others);
    cluster.run(2.0);
    assert!((10..30).filter(|node| *node != 20).all(|node| !cluster.silent[node].contains(&5)));
}

#[test]
fn forged_hints_accuse_nobody_cause_bounded_probes_and_hide_no_death() {
    let mut cluster = Cluster::new(50, 0, 0);
    let ids: Vec<NodeId> = cluster.wire.machines.iter().map(|machine| machine.id).collect();
    let hints = |trend| ids.iter().map(|node| Hint { node: *node, trend }).collect();
    let forged = [Trend::Failing, Trend::Recovering]
        .map(|trend| Heard::Prober { sender: ids[1], hints: hints(trend) });

    cluster.wire.machines.iter_mut().for_each(|machine| machine.packets = 0);
    for round in 0..60 {
        if round == 40 {
            // Each look sends eight probes and two knocks. No other node looks, so none has passed a hint on.
            let looks = 40 / LOOK_EVERY;
            assert!(cluster.wire.machines[25].packets <= looks * (8 * 2 + 2 * PACKETS_PER_KNOCK) + 350);
            cluster.set([25], State::Dead);
        }
        (0..10).for_each(|_| cluster.wire.machines[0].pings[0].extend(forged.clone()));
        cluster.run_round();
    }
    assert_eq!(cluster.silent[0], [25]);
}
