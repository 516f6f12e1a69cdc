//! Machines on one link, which delays and loses frames according to a seed.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use liveness::Failover;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::{Action, Claim, View};
use crate::backends::Backend;
use crate::frames::Mac;
use crate::message::Message;
use crate::plan::{Mode, Serving};
use crate::survey::Survey;

const TICK: Duration = Duration::from_millis(20);
/// The seconds until the liveness probes find a node silent.
const NOTICED: f64 = 2.3;
const STRANGER: usize = 9999;

#[derive(Clone, Copy)]
enum Frame {
    Message(Message),
    Probe(usize),
    Answer(usize),
}

#[derive(Default)]
struct Machine {
    /// The node's claim to the address. `None` while Isopod does not run there, or sends no messages.
    claim: Option<Claim>,
    answers_blindly: bool,
    hangs: bool,
    is_unplugged: bool,
    inbox: Vec<Frame>,
    /// Its cache of the Ready nodes.
    nodes: Vec<Serving>,
    silent: BTreeSet<String>,
}

struct World {
    random: StdRng,
    now: Duration,
    address: IpAddr,
    failover: Failover,
    service: Service,
    slices: Vec<EndpointSlice>,
    machines: Vec<Machine>,
    loss: f64,
    drops_messages: bool,
    has_stranger: bool,
    /// The machine that a visitor's cache points to.
    visited: Option<usize>,
    moves: usize,
    frames: usize,
}

fn mac(machine: usize) -> Mac {
    Mac([2, 0, 0, 0, (machine >> 8) as u8, machine as u8])
}

impl World {
    fn new(seed: u64, size: usize) -> World {
        let node = |n: usize| Serving {
            name: n.to_string(),
            addresses: vec![],
            all_addresses: vec![],
            is_cordoned: false,
            is_proxy_unresponsive: false,
        };
        let machine = |_| Machine { nodes: (0..size).map(node).collect(), ..Machine::default() };
        World {
            random: StdRng::seed_from_u64(seed),
            now: Duration::ZERO,
            address: [192, 0, 2, seed as u8].into(),
            failover: Failover::Fast,
            service: Service::default(),
            slices: vec![],
            machines: (0..size).map(machine).collect(),
            loss: 0.0,
            drops_messages: false,
            has_stranger: false,
            visited: None,
            moves: 0,
            frames: 0,
        }
    }

    fn all(&self) -> std::ops::Range<usize> {
        0..self.machines.len()
    }

    fn view(&self, n: usize) -> View {
        let Machine { nodes, silent, .. } = &self.machines[n];
        let survey = Survey {
            node_name: &n.to_string(),
            nodes,
            ready: Survey::ready(nodes),
            silent,
            mode: Mode::Single,
            failover: self.failover,
            is_alone: self.machines.len() == 1,
        };
        survey.view(self.address, &[Backend { service: &self.service, slices: &self.slices }])
    }

    fn start(&mut self, n: usize) {
        self.machines[n].claim = Some(Claim::new(self.view(n), self.now));
    }

    fn start_all(&mut self) {
        self.all().for_each(|n| self.start(n));
        let seconds = self.random.random_range(5.0..6.0);
        self.run(seconds);
        self.moves = 0;
        self.frames = 0;
    }

    fn stop(&mut self, n: usize) {
        if let Some(farewell) = self.machines[n].claim.take().and_then(|claim| claim.farewell(self.now)) {
            (0..3).for_each(|_| self.broadcast(n, Frame::Message(farewell)));
        }
    }

    /// Changes what the machines know, one after another.
    fn learn(&mut self, change: impl Fn(usize, &mut Machine)) {
        for n in self.all() {
            change(n, &mut self.machines[n]);
            let view = self.view(n);
            if let Some(claim) = &mut self.machines[n].claim {
                claim.update(view, self.now);
            }
            self.tick();
        }
    }

    fn notice_silence(&mut self, lost: usize) {
        self.run(NOTICED);
        let all = self.all();
        self.learn(|n, machine| {
            machine.silent =
                all.clone().filter(|other| (n == lost) != (*other == lost)).map(|n| n.to_string()).collect();
        });
    }

    fn deliver(&mut self, from: usize, to: usize, frame: Frame) {
        let is_filtered = self.drops_messages && matches!(frame, Frame::Message(_));
        let is_cut =
            [from, to].iter().any(|n| self.machines.get(*n).is_some_and(|machine| machine.is_unplugged));
        if from != to && !is_filtered && !is_cut && !self.random.random_bool(self.loss) {
            self.machines[to].inbox.push(frame);
        }
    }

    fn broadcast(&mut self, from: usize, frame: Frame) {
        self.frames += 1;
        self.all().for_each(|to| self.deliver(from, to, frame));
        match frame {
            Frame::Probe(_) if self.has_stranger => self.deliver(STRANGER, from, Frame::Answer(STRANGER)),
            Frame::Answer(_) if !self.machines[from].is_unplugged => {
                self.moves += usize::from(self.visited.replace(from) != Some(from));
            }
            _ => {}
        }
    }

    fn answers(&self, n: usize) -> bool {
        self.machines[n].answers_blindly || self.machines[n].claim.as_ref().is_some_and(Claim::holds)
    }

    fn tick(&mut self) {
        self.now += TICK;
        for n in self.all() {
            if !self.machines[n].hangs && self.random.random_bool(0.8) {
                self.wake(n);
            }
        }
    }

    fn wake(&mut self, n: usize) {
        let now = self.now;
        let mut inbox = std::mem::take(&mut self.machines[n].inbox);
        inbox.sort_by_key(|frame| !matches!(frame, Frame::Message(_)));

        let mut actions = vec![];
        for frame in inbox {
            let answers = self.answers(n);
            match (frame, &mut self.machines[n].claim) {
                (Frame::Message(message), Some(claim)) => {
                    actions.extend(claim.hear(message, now).map(Action::Send))
                }
                (Frame::Answer(from), Some(claim)) => claim.hear_answer(mac(from), now),
                (Frame::Probe(from), _) if answers => self.deliver(n, from, Frame::Answer(n)),
                _ => {}
            }
        }

        let Some(claim) = &mut self.machines[n].claim else { return };
        actions.extend(claim.step(now));
        assert!(claim.due().is_none_or(|due| due > now), "the thread would spin");
        for action in actions {
            let frame = match action {
                Action::Send(message) => Frame::Message(message),
                Action::Probe => Frame::Probe(n),
                Action::Announce => Frame::Answer(n),
            };
            self.broadcast(n, frame);
        }
    }

    fn run(&mut self, seconds: f64) {
        let end = self.now + Duration::from_secs_f64(seconds);
        while self.now < end {
            self.tick();
        }
    }

    fn answering(&self) -> Vec<usize> {
        self.all()
            .filter(|n| self.answers(*n) && !self.machines[*n].hangs && !self.machines[*n].is_unplugged)
            .collect()
    }

    /// Checks that exactly one machine answers after so long, and that visitors go there.
    #[track_caller]
    fn holder_after(&mut self, seconds: f64) -> usize {
        self.run(seconds);
        let visited = self.visited.unwrap();
        assert_eq!(self.answering(), [visited]);
        visited
    }

    fn conflicts(&self) -> Vec<Mac> {
        self.machines.iter().filter_map(|machine| machine.claim.as_ref()?.conflict()).collect()
    }
}

/// Runs `case` on settled clusters of three to five nodes, and passes it the holder.
fn for_all_seeds(case: impl Fn(&mut World, usize)) {
    for seed in 0..40 {
        println!("seed {seed}");
        let mut world = World::new(seed, 3 + seed as usize % 3);
        world.start_all();
        let holder = world.holder_after(0.0);
        case(&mut world, holder);
    }
}

#[test]
fn the_last_machine_takes_the_address_within_five_seconds_and_keeps_it() {
    for_all_seeds(|world, holder| {
        let last = (holder + 1) % 3;
        world.all().filter(|n| *n != last).for_each(|n| world.machines[n].claim = None);
        assert_eq!(world.holder_after(4.0), last);

        world.start(holder);
        assert_eq!((world.holder_after(5.0), world.moves), (last, 1));
    });
}

#[test]
fn a_holder_that_hangs_is_replaced_and_gives_way_when_it_resumes() {
    for_all_seeds(|world, holder| {
        world.machines[holder].hangs = true;
        let next = world.holder_after(4.0);

        world.machines[holder].hangs = false;
        assert_eq!((world.holder_after(0.2), world.moves), (next, 1));
    });
}

#[test]
fn an_unresponsive_proxy_costs_its_node_an_address_only_if_another_would_serve_it_better() {
    for (label, policy, are_all_unresponsive, moves) in [
        ("isopod.local/ingress-proxy", "Local", false, 1),
        ("gateway.networking.k8s.io/gateway-name", "Local", false, 1),
        ("isopod.local/ingress-proxy", "Local", true, 0),
        ("isopod.local/ingress-proxy", "Cluster", false, 0),
        ("unrelated", "Local", false, 0),
    ] {
        for_all_seeds(|world, holder| {
            let endpoints =
                Vec::from_iter(world.all().map(|n| json!({"addresses": [], "nodeName": n.to_string()})));
            let slice = json!({"addressType": "IPv4", "endpoints": endpoints,
                "metadata": {"labels": {label: "true", "endpointslice.kubernetes.io/managed-by": "isopod"}}});
            world.slices = vec![serde_json::from_value(slice).unwrap()];
            world.service.spec.get_or_insert_default().external_traffic_policy = Some(policy.into());

            world.learn(|n, machine| {
                machine.nodes[n].is_proxy_unresponsive = are_all_unresponsive || n == holder
            });
            let next = world.holder_after(3.0);
            assert_eq!(world.moves, moves, "{label} {policy}");

            world.learn(|n, machine| machine.nodes[n].is_proxy_unresponsive = false);
            assert_eq!((world.holder_after(3.0), world.moves), (next, moves));
        });
    }
}

#[test]
fn a_partition_leaves_one_holder_among_the_majority() {
    for (is_unplugged, is_holder) in [(false, true), (true, true), (false, false), (true, false)] {
        for_all_seeds(|world, holder| {
            let lost = if is_holder { holder } else { (holder + 1) % 3 };
            world.machines[lost].is_unplugged = is_unplugged;
            world.notice_silence(lost);
            let next = world.holder_after(4.5 - NOTICED);
            assert_ne!(next, lost);
            world.run(10.0);

            world.machines[lost].is_unplugged = false;
            world.run(1.0);
            world.learn(|_, machine| machine.silent.clear());
            assert_eq!((world.holder_after(5.0), world.moves), (next, usize::from(is_holder)));
        });
    }
}

#[test]
fn a_holder_with_a_stale_cache_learns_from_the_others_that_it_is_not_ready() {
    for failover in [Failover::Fast, Failover::Upstream] {
        for_all_seeds(|world, holder| {
            world.failover = failover;
            world.learn(|n, machine| {
                machine.nodes.retain(|node| n == holder || node.name != holder.to_string())
            });
            assert_ne!(world.holder_after(4.0), holder);

            world.holder_after(30.0);
            assert_eq!(world.moves, 1);
        });
    }
}

#[test]
fn with_upstream_timing_the_address_waits_for_the_nodes_condition() {
    for_all_seeds(|world, holder| {
        world.failover = Failover::Upstream;
        world.learn(|_, _| {});
        world.machines[holder].claim = None;
        world.run(10.0);
        assert!(world.answering().is_empty());

        world.learn(|_, machine| drop(machine.nodes.remove(holder)));
        world.holder_after(1.0);
    });
}

#[test]
fn restarts_stalls_and_packet_loss_move_nothing() {
    for_all_seeds(|world, holder| {
        world.loss = 0.05;
        for n in world.all() {
            world.stop(n);
            world.run(15.0);
            let has_stand_in = world.machines.iter().flat_map(|machine| &machine.claim).any(Claim::stands_in);
            assert_eq!(has_stand_in, n == holder);
            world.start(n);
            world.run(5.0);

            world.machines[n].hangs = true;
            world.run(1.0);
            world.machines[n].hangs = false;
            world.run(5.0);
        }
        assert_eq!((world.holder_after(0.0), world.moves, world.conflicts()), (holder, 0, vec![]));
    });
}

#[test]
fn a_restart_is_not_awaited_for_ever_or_from_a_silent_machine() {
    for_all_seeds(|world, holder| {
        world.stop(holder);
        let next = world.holder_after(52.0);

        world.stop(next);
        world.notice_silence(next);
        world.holder_after(4.0 - NOTICED);
    });
}

#[test]
fn cordons_move_the_address_without_a_gap_until_all_nodes_are_cordoned() {
    for_all_seeds(|world, mut holder| {
        for _ in world.all() {
            world.learn(|_, machine| machine.nodes[holder].is_cordoned = true);
            for _ in 0..100 {
                world.tick();
                assert!(!world.answering().is_empty());
            }
            holder = world.holder_after(0.0);
        }
        assert_eq!(world.moves, world.machines.len() - 1);
    });
}

#[test]
fn a_leaving_holder_is_relieved_at_once_without_the_api() {
    for_all_seeds(|world, holder| {
        world.learn(|n, machine| machine.nodes.retain(|node| n != holder || node.name != holder.to_string()));
        assert_ne!(world.holder_after(0.5), holder);
    });
}

#[test]
fn a_node_of_an_earlier_release_is_replaced_and_gets_its_address_back() {
    for_all_seeds(|world, first| {
        world.machines[first].claim = None;
        world.machines[first].answers_blindly = true;
        assert_eq!((world.holder_after(10.0), world.conflicts()), (first, vec![]));

        world.machines[first].is_unplugged = true;
        world.holder_after(4.0);

        world.machines[first].is_unplugged = false;
        world.run(3.0);
        assert_eq!(world.answering(), [first]);
    });
}

#[test]
fn a_link_that_drops_the_messages_still_has_one_holder() {
    for_all_seeds(|world, holder| {
        world.drops_messages = true;
        assert_eq!((world.holder_after(10.0), world.moves), (holder, 0));

        world.machines[holder].claim = None;
        world.holder_after(5.0);
    });
}

#[test]
fn a_strangers_address_is_reported_once_and_taken_only_when_it_is_free() {
    for size in 1..5 {
        let mut world = World::new(size as u64, size);
        world.has_stranger = true;
        world.start_all();
        assert_eq!((world.visited, world.conflicts()), (None, vec![mac(STRANGER)]));

        world.has_stranger = false;
        world.holder_after(3.0);
        assert_eq!(world.conflicts(), []);
    }
}

#[test]
fn two_clusters_that_seek_an_address_at_the_same_moment_do_not_both_take_it() {
    let mut claims = [0, 7].map(|service| {
        let view = View {
            address: [192, 0, 2, 100].into(),
            service,
            node: service,
            rank: 0,
            standing: crate::message::Standing::BEST,
            candidates: vec![service],
            ready: Default::default(),
            is_first: true,
            is_alone: false,
            is_prepared: true,
        };
        Claim::new(view, Duration::ZERO)
    });

    for now in (0..500).map(|tick| TICK * tick) {
        let actions = claims.each_mut().map(|claim| claim.step(now));
        assert!(!claims.iter().all(Claim::holds), "at {now:?}");

        for (sender, actions) in actions.into_iter().enumerate() {
            let other = 1 - sender;
            for action in actions {
                match action {
                    Action::Send(message) => assert_eq!(claims[other].hear(message, now), None),
                    Action::Announce => claims[other].hear_answer(mac(sender), now),
                    Action::Probe if claims[other].holds() => claims[sender].hear_answer(mac(other), now),
                    Action::Probe => {}
                }
            }
        }
    }
    assert!(claims[0].holds());
}

#[test]
fn any_sequence_of_faults_ends_with_one_holder() {
    for_all_seeds(|world, _| {
        world.loss = 0.2;
        for _ in 0..40 {
            let n = world.random.random_range(world.all());
            match world.random.random_range(0..7) {
                0 => world.machines[n].claim = None,
                1 => world.machines[n].hangs ^= true,
                2 => world.machines[n].is_unplugged ^= true,
                3 => world.stop(n),
                4 => world.notice_silence(n),
                5 => world.learn(|_, machine| machine.nodes[n].is_cordoned ^= true),
                _ => world.start(n),
            }
            let seconds = world.random.random_range(0.0..3.0);
            world.run(seconds);
        }

        world.loss = 0.0;
        for n in world.all() {
            if world.machines[n].claim.is_none() {
                world.start(n);
            }
        }
        world.learn(|_, machine| {
            machine.hangs = false;
            machine.is_unplugged = false;
            machine.silent.clear();
        });
        let holder = world.holder_after(12.0);
        assert_eq!(world.holder_after(10.0), holder);
    });
}

#[test]
fn a_single_machine_sends_nothing_and_a_large_cluster_little() {
    let mut single = World::new(0, 1);
    single.start_all();
    single.holder_after(10.0);
    assert_eq!((single.frames, single.machines[0].claim.as_ref().unwrap().due()), (0, None));

    let mut large = World::new(0, 300);
    large.start_all();
    let holder = large.holder_after(5.0);
    large.machines[holder].claim = None;
    large.holder_after(4.0);
    assert!(large.frames < 50, "{}", large.frames);
}
