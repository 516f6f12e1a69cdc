//! One node's detector in a simulated cluster, from a seed. Detectors share nothing, so one stands for all.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::targets::PODS_PER_NODE;

const KUBELET_PORT: u16 = 10250;
const DNS_PORT: u16 = 10053;
const PROBES_PER_ROUND_MAX: usize =
    SWEPT_PER_ROUND + CHECKED_PER_ROUND * (5 + PODS_PER_NODE) + KNOCKED_PER_ROUND * 2;

/// Which probes get through.
type Filter = fn(Path, Probe) -> bool;

const ALL: Filter = |_, _| true;
const NOTHING: Filter = |_, _| false;
const ONLY_TCP: Filter = |_, probe| matches!(probe, Probe::Connect(_));
const ONLY_PODS: Filter = |path, _| path == Path::Pod;
const ONLY_MACHINE: Filter = |path, _| path == Path::Machine;

struct Wire {
    random: StdRng,
    /// The share of packets that is lost in each direction.
    loss: f64,
    delay_rounds: u64,
    can_send: Filter,
    answers: BTreeMap<String, Filter>,
    in_flight: Vec<(u64, String, Path)>,
    /// The programs of node 1 that hang.
    hung: &'static [Program],
    /// Each with the round in which it was sent.
    knocks: Vec<(u64, String, Program)>,
    round: u64,
    sent_in_round: usize,
}

impl Network for Wire {
    fn send(&mut self, node: &str, path: Path, probe: Probe) -> bool {
        if !(self.can_send)(path, probe) {
            return false;
        }
        self.sent_in_round += 1;
        assert!(self.sent_in_round <= PROBES_PER_ROUND_MAX);

        let is_lost = self.random.random_bool(self.loss) || self.random.random_bool(self.loss);
        if !is_lost && self.answers.get(node).is_none_or(|answers| answers(path, probe)) {
            self.in_flight.push((self.round + self.delay_rounds, node.to_owned(), path));
        }
        true
    }

    fn take_answers(&mut self) -> Vec<(String, Path)> {
        self.round += 1;
        self.sent_in_round = 0;
        let arrived = self.in_flight.extract_if(.., |(due, ..)| *due < self.round);
        arrived.map(|(_, node, path)| (node, path)).collect()
    }

    fn knock(&mut self, node: &str, program: Program, address: SocketAddr) {
        self.sent_in_round += 1;
        if self.answers.get(node).is_none_or(|answers| answers(Path::Machine, Probe::Connect(address))) {
            self.knocks.push((self.round, node.to_owned(), program));
        }
    }

    fn take_reactions(&mut self) -> Vec<(String, Reaction)> {
        let mut reactions = Vec::new();
        self.knocks.retain(|(sent, node, program)| {
            let age = self.round - sent;
            if age < 2 + self.delay_rounds {
                return true;
            }

            let is_late = age < 2 + 2 * self.delay_rounds || self.random.random_bool(self.loss);
            let is_ignored = is_late || (node == "1" && self.hung.contains(program));
            reactions.push((
                node.clone(),
                if is_ignored { Reaction::IgnoredBy(*program) } else { Reaction::Closed },
            ));
            is_ignored && age < 12
        });
        reactions
    }
}

fn targets(nodes: usize, pods: usize) -> BTreeMap<String, Target> {
    let ip = IpAddr::from([192, 0, 2, 1]);
    let target =
        Target { tunnel: Some(ip), machine: Some(ip), kubelet_port: KUBELET_PORT, pods: vec![ip; pods] };
    (1..nodes).map(|number| (number.to_string(), target.clone())).collect()
}

struct Cluster {
    detector: Detector,
    wire: Wire,
}

impl Cluster {
    fn new(nodes: usize, loss: f64, seed: u64) -> Cluster {
        let mut random = StdRng::seed_from_u64(seed);
        let mut detector = Detector::new(random.random(), DNS_PORT);
        detector.set_targets(targets(nodes, PODS_PER_NODE));

        let wire = Wire {
            random,
            loss,
            delay_rounds: 0,
            can_send: ALL,
            answers: BTreeMap::new(),
            in_flight: vec![],
            hung: &[],
            knocks: vec![],
            round: 0,
            sent_in_round: 0,
        };
        Cluster { detector, wire }
    }

    fn set(&mut self, node: usize, answers: Filter) {
        self.wire.answers.insert(node.to_string(), answers);
    }

    fn reboot(&mut self, targets: BTreeMap<String, Target>) {
        let proven = self.detector.proven_nodes();
        self.wire.in_flight.clear();
        self.wire.knocks.clear();

        self.detector = Detector::new(0, DNS_PORT);
        self.detector.set_targets(targets);
        self.detector.expect_answers(&proven);
    }

    fn silent_after(&mut self, seconds: f64) -> Vec<usize> {
        for _ in 0..(seconds / ROUND.as_secs_f64()) as u32 {
            self.detector.run_round(&mut self.wire);
        }
        self.detector.nodes(Standing::Silent).map(|name| name.parse().unwrap()).collect()
    }

    #[track_caller]
    fn accuses_nobody_for(&mut self, seconds: u32) {
        for _ in 0..seconds * 4 {
            assert_eq!(self.silent_after(0.25).first(), None, "in round {}", self.wire.round);
        }
    }
}

#[test]
fn a_dead_node_is_silent_within_three_seconds_and_returns_within_one() {
    let mut cluster = Cluster::new(3, 0.0, 0);
    cluster.accuses_nobody_for(1);

    cluster.set(1, NOTHING);
    cluster.accuses_nobody_for(2);
    assert_eq!(cluster.silent_after(0.5), [1]);
    assert_eq!(cluster.silent_after(600.0), [1]);

    cluster.set(1, ALL);
    assert_eq!(cluster.silent_after(0.5), [1]);
    assert!(cluster.silent_after(0.5).is_empty());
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
fn a_rebooted_node_gets_no_traffic_for_the_pods_that_it_has_lost() {
    const ONLY_HOST: Filter = |path, _| path != Path::Pod;

    // The wait ends when a pod answers, when the lost pods are no longer listed, or after half a minute.
    for (answers, pods, seconds) in [(ALL, 2, 1.0), (ONLY_HOST, 0, 1.0), (ONLY_HOST, 2, 16.0)] {
        let mut cluster = Cluster::new(3, 0.0, 0);
        cluster.accuses_nobody_for(10);
        cluster.set(1, NOTHING);
        assert_eq!(cluster.silent_after(10.0), [1]);

        cluster.set(1, ONLY_HOST);
        assert_eq!(cluster.silent_after(15.0), [1]);

        cluster.set(1, answers);
        cluster.detector.set_targets(targets(3, pods));
        assert!(cluster.silent_after(seconds).is_empty());
    }
}

#[test]
fn among_a_thousand_nodes_with_packet_loss_a_dead_one_is_found_within_five_seconds() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(1000, 0.05, seed);
        cluster.accuses_nobody_for(30);

        let victim = cluster.wire.random.random_range(1..1000);
        cluster.set(victim, NOTHING);
        assert_eq!(cluster.silent_after(5.0), [victim], "seed {seed}");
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
fn a_node_that_never_answered_is_never_silent() {
    for at_first in [NOTHING, ONLY_PODS] {
        let mut cluster = Cluster::new(3, 0.0, 0);
        cluster.set(1, at_first);
        cluster.accuses_nobody_for(60);
        cluster.set(1, NOTHING);
        cluster.accuses_nobody_for(60);
    }
}

#[test]
fn a_firewall_that_is_turned_on_later_neither_fakes_nor_hides_a_death() {
    for (firewall, pods) in [(ONLY_TCP, 2), (ONLY_PODS, 2), (ONLY_MACHINE, 0)] {
        let mut cluster = Cluster::new(3, 0.05, 0);
        cluster.accuses_nobody_for(10);
        cluster.detector.set_targets(targets(3, pods));

        cluster.set(1, firewall);
        cluster.accuses_nobody_for(600);
        cluster.set(1, NOTHING);
        assert_eq!(cluster.silent_after(2.5), [1]);
    }
}

#[test]
fn later_rules_against_all_icmp_and_the_kubelets_port_neither_fake_nor_hide_a_death() {
    const OTHER_PORTS: Filter = |_, probe| matches!(probe, Probe::Connect(to) if to.port() != KUBELET_PORT);
    const OTHER_PORTS_OF_PODS: Filter = |path, probe| path == Path::Pod && OTHER_PORTS(path, probe);

    for (firewall, pods) in [(OTHER_PORTS, 0), (OTHER_PORTS, 2), (OTHER_PORTS_OF_PODS, 2)] {
        let mut cluster = Cluster::new(3, 0.05, 0);
        cluster.detector.set_targets(targets(3, pods));
        cluster.accuses_nobody_for(10);

        cluster.set(1, firewall);
        cluster.accuses_nobody_for(600);
        cluster.set(1, NOTHING);
        assert_eq!(cluster.silent_after(2.5), [1]);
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
fn a_node_behind_a_firewall_does_not_fall_silent_with_its_last_pod() {
    let mut cluster = Cluster::new(3, 0.0, 0);
    cluster.accuses_nobody_for(10);
    cluster.set(1, ONLY_PODS);
    cluster.accuses_nobody_for(10);

    cluster.detector.set_targets(targets(3, 0));
    cluster.accuses_nobody_for(60);
}

#[test]
fn a_firewall_and_a_network_policy_together_are_no_broken_pod_network() {
    let first_steps: [Filter; 2] = [|path, _| path != Path::Pod, |path, _| path != Path::Tunnel];
    for first_step in first_steps {
        let mut cluster = Cluster::new(3, 0.0, 0);
        for answers in [ALL, first_step, ONLY_MACHINE] {
            cluster.set(1, answers);
            cluster.accuses_nobody_for(10);
        }
    }
}

#[test]
fn a_node_that_loses_only_its_pod_network_is_silent() {
    let mut cluster = Cluster::new(3, 0.0, 0);
    cluster.accuses_nobody_for(10);

    cluster.set(1, ONLY_MACHINE);
    assert_eq!(cluster.silent_after(2.5), [1]);
    assert_eq!(cluster.silent_after(600.0), [1]);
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
    for (nodes, seconds) in [(3, 4.0), (1000, 70.0)] {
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
        cluster.set(1, ALL);
        assert_eq!(cluster.silent_after(4.0).is_empty(), outage == 0);
    }
    assert!(cluster.silent_after(7.0).is_empty());
}

#[test]
fn a_node_that_was_silent_before_a_restart_stays_so_until_it_answers() {
    let mut cluster = Cluster::new(3, 0.0, 0);
    cluster.set(1, NOTHING);
    for node in ["1", "2", "removed"] {
        cluster.detector.resume_silence(node, None);
    }
    assert_eq!(cluster.silent_after(1.0), [1]);
    assert_eq!(cluster.silent_after(60.0), [1]);
}

#[test]
fn heartbeats_end_the_silence_of_a_node_unless_its_pods_have_become_unreachable() {
    for pods in [0, 2] {
        let mut cluster = Cluster::new(3, 0.0, 0);
        cluster.detector.set_targets(targets(3, pods));
        cluster.accuses_nobody_for(10);
        cluster.set(1, NOTHING);
        assert_eq!(cluster.silent_after(90.0), [1]);

        cluster.detector.note_heartbeats("1");
        assert_eq!(cluster.silent_after(60.0).is_empty(), pods == 0);
    }
}

#[test]
fn a_ready_node_stays_silent_through_a_restart_while_it_has_its_unreachable_pods() {
    for (answers, pods) in [(NOTHING, 2), (ONLY_MACHINE, 2), (NOTHING, 0), (ONLY_MACHINE, 0)] {
        let mut cluster = Cluster::new(3, 0.0, 0);
        cluster.accuses_nobody_for(10);
        cluster.set(1, answers);
        assert_eq!(cluster.silent_after(10.0), [1]);

        let lost = cluster.detector.lost_pods();
        cluster.detector = Detector::new(0, DNS_PORT);
        cluster.detector.set_targets(targets(3, pods));
        cluster.detector.resume_silence("1", lost.get("1"));
        cluster.silent_after(90.0);
        cluster.detector.note_heartbeats("1");
        assert_eq!(cluster.silent_after(60.0).is_empty(), pods == 0);

        cluster.set(1, ALL);
        assert!(cluster.silent_after(7.0).is_empty());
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
