//! One node's detector among peers that only answer, so it gets neither pings nor hints.

use std::net::SocketAddr;

use ip_family::IpFamily;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::detector::peer::CLOSED_PORT;
use crate::detector::*;
use crate::targets::Backend;

/// Which probes get through.
type Filter = fn(Path, Probe) -> bool;

const ALL: Filter = |_, _| true;
const NOTHING: Filter = |_, _| false;
const ONLY_TCP: Filter = |_, probe| matches!(probe, Probe::Connect(_));
const NO_INPUT: Filter = |path, _| matches!(path, Path::Arrival(_) | Path::Forwarding(_));
const NO_FORWARDING: Filter = |path, _| !matches!(path, Path::Forwarding(_));
const NO_IPV4: Filter = |path, _| path.family() != Some(IpFamily::V4);
const NO_IPV6: Filter = |path, _| path.family() != Some(IpFamily::V6);
const ONLY_MACHINE: Filter = |path, _| path == Path::Machine;

struct Wire {
    random: StdRng,
    /// The share of packets that is lost in each direction.
    loss: f64,
    delay_rounds: u64,
    can_send: Filter,
    answers: BTreeMap<NodeId, Filter>,
    in_flight: Vec<(u64, NodeId, Path)>,
    /// The programs of node 1 that hang.
    hung: &'static [Program],
    /// Each with the round in which it was sent.
    knocks: Vec<(u64, NodeId, Program)>,
    pings: Vec<Heard>,
    round: u64,
    sent_in_round: usize,
}

impl Network for Wire {
    fn send(&mut self, node: NodeId, path: Path, probe: Probe) -> bool {
        if !(self.can_send)(path, probe) {
            return false;
        }
        self.sent_in_round += 1;
        assert!(self.sent_in_round <= PROBES_PER_ROUND_MAX);

        let is_lost = self.random.random_bool(self.loss) || self.random.random_bool(self.loss);
        if !is_lost && self.answers.get(&node).is_none_or(|answers| answers(path, probe)) {
            self.in_flight.push((self.round + self.delay_rounds, node, path));
        }
        true
    }

    fn take_answers(&mut self) -> Vec<(NodeId, Path)> {
        self.round += 1;
        self.sent_in_round = 0;
        let arrived = self.in_flight.extract_if(.., |(due, ..)| *due < self.round);
        arrived.map(|(_, node, path)| (node, path)).collect()
    }

    fn tell(&mut self, _: NodeId, _: IpAddr, _: &[Hint]) {}

    fn take_pings(&mut self) -> Vec<Heard> {
        std::mem::take(&mut self.pings)
    }

    fn knock(&mut self, node: NodeId, program: Program, address: SocketAddr) {
        self.sent_in_round += 1;
        if self.answers.get(&node).is_none_or(|answers| answers(Path::Machine, Probe::Connect(address))) {
            self.knocks.push((self.round, node, program));
        }
    }

    fn take_reactions(&mut self) -> Vec<(NodeId, Reaction)> {
        let mut reactions = Vec::new();
        self.knocks.retain(|(sent, node, program)| {
            let age = self.round - sent;
            if age < 2 + self.delay_rounds {
                return true;
            }

            let is_late = age < 2 + 2 * self.delay_rounds || self.random.random_bool(self.loss);
            let is_ignored = is_late || (*node == NodeId::of("1") && self.hung.contains(program));
            reactions
                .push((*node, if is_ignored { Reaction::IgnoredBy(*program) } else { Reaction::Closed }));
            is_ignored && age < 12
        });
        reactions
    }
}

/// The nodes to probe, by name, each with `families` pod ranges. That is 0 for a node with another network plugin,
/// which does not announce that it answers probes.
fn targets(nodes: usize, families: usize) -> BTreeMap<String, Target> {
    let ranges = ["10.244.1.1/24", "fd00:1::1/64"].map(|gateway| {
        let gateway: ipnet::IpNet = gateway.parse().unwrap();
        PodRange { network: gateway.trunc(), gateway: gateway.addr(), backend: Backend::Vxlan }
    });
    let ip = Some(IpAddr::from([192, 0, 2, 1]));
    let target = Target {
        tunnel: ip,
        machine: ip,
        kubelet_port: KUBELET_PORT,
        ranges: ranges[..families].to_vec(),
        is_ready: true,
    };
    (1..nodes).map(|number| (number.to_string(), target.clone())).collect()
}

struct Cluster {
    detector: Detector,
    wire: Wire,
}

impl Cluster {
    fn new(nodes: usize, loss: f64, seed: u64) -> Cluster {
        let random = StdRng::seed_from_u64(seed);
        let mut detector = Detector::new("0", DNS_PORT);
        detector.set_targets(targets(nodes, 2));

        let wire = Wire {
            random,
            loss,
            delay_rounds: 0,
            can_send: ALL,
            answers: BTreeMap::new(),
            in_flight: vec![],
            hung: &[],
            knocks: vec![],
            pings: vec![],
            round: 0,
            sent_in_round: 0,
        };
        Cluster { detector, wire }
    }

    fn set(&mut self, node: usize, answers: Filter) {
        self.wire.answers.insert(NodeId::of(&node.to_string()), answers);
    }

    fn reboot(&mut self, targets: BTreeMap<String, Target>) {
        let proven = self.detector.proven_nodes();
        self.wire.in_flight.clear();
        self.wire.knocks.clear();

        self.detector = Detector::new("0", DNS_PORT);
        self.detector.set_targets(targets);
        self.detector.expect_answers(&proven);
    }

    fn silent_after(&mut self, seconds: f64) -> Vec<usize> {
        for _ in 0..(seconds / ROUND.as_secs_f64()) as u32 {
            self.detector.run_round(&mut self.wire);
        }
        self.detector.nodes(Standing::Silent).map(|name| name.parse().unwrap()).collect()
    }

    fn faults(&self) -> Vec<Fault> {
        self.detector.faults().map(|(.., fault)| fault).collect()
    }

    #[track_caller]
    fn accuses_nobody_for(&mut self, seconds: u32) {
        for _ in 0..seconds * 4 {
            self.detector.run_round(&mut self.wire);
            assert_eq!(self.detector.avoided().first(), None, "in round {}", self.wire.round);
        }
    }
}

#[test]
fn a_dead_node_is_silent_within_three_seconds_and_returns_within_two() {
    let mut cluster = Cluster::new(3, 0.0, 0);
    cluster.accuses_nobody_for(1);

    cluster.set(1, NOTHING);
    cluster.accuses_nobody_for(2);
    assert_eq!(cluster.silent_after(0.75), [1]);
    assert_eq!(cluster.silent_after(600.0), [1]);

    cluster.set(1, ALL);
    assert_eq!(cluster.silent_after(0.5), [1]);
    assert!(cluster.silent_after(1.0).is_empty());
}

#[test]
fn a_deleted_node_stays_silent_until_its_pods_are_collected_or_its_name_returns() {
    for (nodes, seconds) in [(1, 31.0), (3, 0.0)] {
        let mut cluster = Cluster::new(3, 0.0, 0);
        cluster.accuses_nobody_for(1);
        cluster.set(1, NOTHING);
        assert_eq!(cluster.silent_after(3.0), [1]);

        cluster.detector.set_targets(BTreeMap::new());
        assert_eq!(cluster.silent_after(60.0), [1]);
        assert_eq!(cluster.wire.sent_in_round, 0);

        cluster.detector.set_targets(targets(nodes, 0));
        assert!(cluster.silent_after(seconds).is_empty());
        assert_eq!(cluster.detector.is_alone(), nodes == 1);
    }
}

#[test]
fn a_rebooted_node_gets_no_traffic_until_its_kubelet_has_had_time_to_report() {
    for seconds_to_start in [1.0, 60.0] {
        let mut cluster = Cluster::new(3, 0.0, 0);
        cluster.accuses_nobody_for(10);
        for (answers, seconds) in [(NOTHING, 10.0), (ONLY_MACHINE, seconds_to_start), (ALL, 9.0)] {
            cluster.set(1, answers);
            assert_eq!(cluster.silent_after(seconds), [1]);
        }
        assert!(cluster.faults().is_empty());
        assert!(cluster.silent_after(2.0).is_empty());
    }
}

#[test]
fn among_a_thousand_nodes_with_packet_loss_and_without_hints_a_dead_one_is_found_in_one_sweep() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(1000, 0.05, seed);
        cluster.accuses_nobody_for(30);

        let victim = cluster.wire.random.random_range(1..1000);
        cluster.set(victim, NOTHING);
        assert_eq!(cluster.silent_after(65.0), [victim], "seed {seed}");
    }
}

#[test]
fn probes_of_a_node_that_is_down_become_rare_until_its_node_or_any_ping_from_it_shows_life() {
    let with_readiness = |is_ready| {
        let mut targets = targets(2, 2);
        targets.values_mut().for_each(|target| target.is_ready = is_ready);
        targets
    };

    for sends_ping in [false, true] {
        let mut cluster = Cluster::new(2, 0.0, 0);
        cluster.accuses_nobody_for(1);
        cluster.set(1, NOTHING);
        cluster.silent_after(20.0);
        cluster.detector.set_targets(with_readiness(false));
        cluster.silent_after(20.0);

        let mut rounds_with_probes = 0;
        for _ in 0..2400 {
            assert_eq!(cluster.silent_after(0.25), [1]);
            rounds_with_probes += usize::from(cluster.wire.sent_in_round > 0);
        }
        assert!((10..=20).contains(&rounds_with_probes), "{rounds_with_probes} in ten minutes");

        cluster.set(1, ALL);
        if sends_ping {
            cluster.wire.pings.push(Heard::Other { source: IpAddr::from([192, 0, 2, 1]) });
        } else {
            cluster.detector.set_targets(with_readiness(true));
        }
        assert!(cluster.silent_after(1.0).is_empty());
    }
}

#[test]
fn probes_stay_bounded_when_half_of_a_thousand_nodes_die() {
    let mut cluster = Cluster::new(1000, 0.05, 0);
    cluster.accuses_nobody_for(30);

    (1..=500).for_each(|node| cluster.set(node, NOTHING));
    let mut silent = cluster.silent_after(90.0);
    silent.sort();
    assert_eq!(silent, Vec::from_iter(1..=500));
}

#[test]
fn an_hour_of_packet_loss_and_sudden_delays_accuses_nobody() {
    let mut cluster = Cluster::new(10, 0.05, 0);
    for _ in 0..360 {
        cluster.wire.delay_rounds = cluster.wire.random.random_range(0..=4);
        cluster.accuses_nobody_for(10);
    }
}

#[test]
fn a_pod_network_that_never_worked_is_reported_but_not_avoided() {
    for (answers, fault) in [
        (NOTHING, Fault::Unreachable),
        (ONLY_MACHINE, Fault::Unreachable),
        (NO_FORWARDING, Fault::NotForwarded),
    ] {
        let mut cluster = Cluster::new(3, 0.0, 0);
        cluster.set(1, answers);
        for seconds in [4, 120] {
            cluster.accuses_nobody_for(seconds);
            assert_eq!(cluster.faults(), [fault; 2]);
        }

        cluster.set(1, ALL);
        cluster.accuses_nobody_for(6);
        assert!(cluster.faults().is_empty());
    }
}

#[test]
fn a_firewall_that_is_turned_on_later_neither_fakes_nor_hides_a_death() {
    for (firewall, families) in [(ONLY_TCP, 2), (NO_INPUT, 2), (ONLY_MACHINE, 0)] {
        let mut cluster = Cluster::new(3, 0.05, 0);
        cluster.accuses_nobody_for(10);
        cluster.detector.set_targets(targets(3, families));

        cluster.set(1, firewall);
        cluster.accuses_nobody_for(600);
        cluster.set(1, NOTHING);
        assert_eq!(cluster.silent_after(2.75), [1]);
    }
}

#[test]
fn later_rules_against_all_icmp_and_the_kubelets_port_neither_fake_nor_hide_a_death() {
    const OTHER_PORTS: Filter = |_, probe| matches!(probe, Probe::Connect(to) if to.port() != KUBELET_PORT);

    for (firewall, families) in [(OTHER_PORTS, 0), (OTHER_PORTS, 2)] {
        let mut cluster = Cluster::new(3, 0.05, 0);
        cluster.detector.set_targets(targets(3, families));
        cluster.accuses_nobody_for(10);

        cluster.set(1, firewall);
        cluster.accuses_nobody_for(600);
        cluster.set(1, NOTHING);
        assert_eq!(cluster.silent_after(2.75), [1]);
    }
}

#[test]
fn the_loss_of_pings_alone_is_no_broken_pod_network() {
    let mut cluster = Cluster::new(3, 0.0, 0);
    cluster.set(1, |path, probe| path == Path::Machine || matches!(probe, Probe::Ping(_)));
    cluster.accuses_nobody_for(10);

    cluster.set(1, ONLY_MACHINE);
    cluster.accuses_nobody_for(60);
}

#[test]
fn a_node_whose_rules_for_probes_were_flushed_has_no_fault() {
    let mut cluster = Cluster::new(3, 0.0, 0);
    cluster.accuses_nobody_for(10);
    cluster.set(1, |path, probe| !NO_INPUT(path, probe));
    cluster.accuses_nobody_for(600);
    assert!(cluster.faults().is_empty());
}

#[test]
fn a_firewall_that_stops_forwarding_probes_is_reported_but_diverts_no_traffic() {
    let mut cluster = Cluster::new(3, 0.0, 0);
    cluster.accuses_nobody_for(10);
    cluster.set(1, NO_FORWARDING);
    for seconds in [9, 600] {
        cluster.accuses_nobody_for(seconds);
        assert_eq!(cluster.faults(), [Fault::NotForwarded; 2]);
    }
}

#[test]
fn a_fault_of_one_family_diverts_only_the_traffic_of_that_family() {
    for (answers, expected) in [(NO_IPV4, [true, false]), (NO_IPV6, [false, true])] {
        let mut cluster = Cluster::new(3, 0.0, 0);
        cluster.accuses_nobody_for(10);
        cluster.set(1, answers);
        assert!(cluster.silent_after(8.0).is_empty());
        assert_eq!(cluster.faults(), [Fault::Unreachable]);

        let avoided = cluster.detector.avoided();
        let is_avoided = |pod: &str| crate::verdicts::is_avoided(&avoided, "1", pod.parse().unwrap());
        assert_eq!(["10.244.1.5", "fd00:1::5"].map(is_avoided), expected);

        cluster.set(1, ALL);
        cluster.silent_after(6.0);
        cluster.accuses_nobody_for(10);
    }
}

#[test]
fn a_node_that_loses_its_pod_network_is_silent_and_has_a_diagnosis_unless_it_is_dead() {
    for (answers, faults) in [(ONLY_MACHINE, &[Fault::Unreachable; 2][..]), (NOTHING, &[])] {
        let mut cluster = Cluster::new(3, 0.0, 0);
        cluster.accuses_nobody_for(12);

        cluster.set(1, answers);
        for seconds in [2.75, 600.0] {
            assert_eq!(cluster.silent_after(seconds), [1]);
            assert_eq!(cluster.faults(), faults);
        }
    }
}

#[test]
fn probes_that_could_not_be_sent_do_not_count() {
    for can_send in [NOTHING, |_, probe| matches!(probe, Probe::Ping(_))] {
        let mut cluster = Cluster::new(3, 0.0, 0);
        cluster.set(1, ONLY_TCP);
        cluster.accuses_nobody_for(10);
        cluster.wire.can_send = can_send;
        cluster.accuses_nobody_for(60);
    }
}

#[test]
fn a_machine_whose_programs_hang_is_silent_until_they_run_again() {
    for (nodes, seconds) in [(3, 4.0), (100, 70.0)] {
        let mut cluster = Cluster::new(nodes, 0.0, 0);
        cluster.accuses_nobody_for(10);
        cluster.wire.hung = &[Program::Dns, Program::Kubelet];
        assert_eq!(cluster.silent_after(seconds), [1]);

        // The programs' queues are full.
        cluster.set(1, |_, probe| !matches!(probe, Probe::Connect(to) if to.port() != CLOSED_PORT));
        assert_eq!(cluster.silent_after(60.0), [1]);

        cluster.set(1, ALL);
        cluster.wire.hung = &[];
        assert!(cluster.silent_after(seconds).is_empty());
    }
}

#[test]
fn one_program_that_hangs_does_not_make_its_node_silent() {
    for hung in [&[Program::Dns], &[Program::Kubelet]] {
        let mut cluster = Cluster::new(3, 0.05, 0);
        cluster.wire.hung = hung;
        cluster.accuses_nobody_for(600);
    }
}

#[test]
fn a_node_with_a_loose_cable_stays_silent_between_its_outages() {
    let mut cluster = Cluster::new(3, 0.0, 0);
    cluster.accuses_nobody_for(10);
    for outage in 0..5 {
        cluster.set(1, NOTHING);
        assert_eq!(cluster.silent_after(4.0), [1]);
        assert!(cluster.detector.returning().is_empty());

        cluster.set(1, ALL);
        assert_eq!(cluster.silent_after(4.0).is_empty(), outage == 0);
        assert_eq!(cluster.detector.returning().is_empty(), outage == 0);
    }
    assert!(cluster.silent_after(7.0).is_empty());
}

#[test]
fn a_node_that_was_silent_before_a_restart_stays_so_until_it_answers() {
    let mut cluster = Cluster::new(3, 0.0, 0);
    cluster.set(1, NOTHING);
    cluster.detector.resume_silence(&["1", "2", "removed"].map(String::from).into());
    assert_eq!(cluster.silent_after(1.0), [1]);
    assert_eq!(cluster.silent_after(60.0), [1]);
}

#[test]
fn heartbeats_end_the_silence_of_a_node_unless_its_pods_have_become_unreachable() {
    for families in [0, 2] {
        let mut cluster = Cluster::new(3, 0.0, 0);
        cluster.detector.set_targets(targets(3, families));
        cluster.accuses_nobody_for(10);
        cluster.set(1, NOTHING);
        assert_eq!(cluster.silent_after(90.0), [1]);

        cluster.detector.note_heartbeats("1");
        assert_eq!(cluster.silent_after(60.0).is_empty(), families == 0);
    }
}

#[test]
fn a_lost_pod_range_stays_avoided_through_a_restart_and_heartbeats() {
    for answers in [NOTHING, ONLY_MACHINE, NO_IPV6] {
        let mut cluster = Cluster::new(3, 0.0, 0);
        cluster.accuses_nobody_for(10);
        cluster.set(1, answers);
        cluster.silent_after(10.0);
        let avoided = cluster.detector.avoided();
        assert!(avoided.contains("1/IPv6"));

        cluster.reboot(targets(3, 2));
        cluster.detector.resume_silence(&avoided);
        for _ in 0..100 {
            cluster.silent_after(1.0);
            cluster.detector.note_heartbeats("1");
            assert_eq!(cluster.detector.avoided(), avoided);
        }

        cluster.set(1, ALL);
        cluster.silent_after(16.0);
        cluster.accuses_nobody_for(10);
    }
}

#[test]
fn a_node_that_does_not_return_from_a_blackout_is_silent_within_three_seconds() {
    let mut cluster = Cluster::new(3, 0.0, 0);
    cluster.accuses_nobody_for(1);
    cluster.set(1, NOTHING);

    for _ in 0..2 {
        cluster.reboot(targets(3, 2));
        cluster.accuses_nobody_for(2);
        assert_eq!(cluster.silent_after(0.5), [1]);
    }

    cluster.set(1, ALL);
    assert!(cluster.silent_after(1.0).is_empty());
}

#[test]
fn a_reboot_accuses_no_node_that_never_answered_or_has_moved_or_lacks_only_its_tunnel() {
    let mut cluster = Cluster::new(4, 0.0, 0);
    cluster.set(1, NOTHING);
    cluster.accuses_nobody_for(10);

    let mut targets = targets(4, 2);
    targets.get_mut("2").unwrap().machine = Some(IpAddr::from([192, 0, 2, 2]));
    cluster.set(2, NOTHING);
    cluster.set(3, ONLY_MACHINE);
    cluster.reboot(targets);
    cluster.accuses_nobody_for(60);
}
