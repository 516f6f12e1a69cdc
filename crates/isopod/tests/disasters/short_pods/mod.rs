//! A single server runs short pods while their shims, containerd and Isopod are killed at random.
//!
//! For every 30 pods, it kills up to six shims, containerd twice, and Isopod once. The test fails in these cases:
//!
//! - A container ran twice, or is reported as successful although it failed or did not finish.
//! - A container that started has a wrong exit code, although its shim was not killed.
//! - A pod that no kill affected has an incomplete log.
//! - A process, mount or cgroup remains after the pods are deleted.

mod node;
mod pod;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::api;
use crate::cluster::Cluster;
use crate::sandbox::Sandbox;
use crate::setting;
use crate::waiting::until;
use crate::workloads::{self, PODS};
use node::Node;
use pod::Pod;

const PODS_AT_ONCE: usize = 6;
const UP: &str = "up --container-shim isopod";

#[derive(Debug, Clone, Copy)]
enum Victim {
    Shim,
    Containerd,
    Isopod,
}

/// What is killed after the creation of each of 30 pods.
fn draw_victims(random: &mut StdRng) -> Vec<Option<Victim>> {
    let mut victims = vec![Some(Victim::Shim); 6];
    for _ in 0..setting("ISOPOD_RESTARTS", 1) {
        victims.extend([Victim::Containerd, Victim::Containerd, Victim::Isopod].map(Some));
    }
    assert!(victims.len() <= 30, "ISOPOD_RESTARTS is at most 8");
    victims.resize(30, None);
    victims.shuffle(random);
    victims
}

pub fn run(sandbox: &Sandbox, program: &Path, seed: u64) -> bool {
    let count = setting("ISOPOD_PODS", 30);
    let name = format!("short-pods-{seed}");
    let mut cluster = Cluster::new(sandbox, &name, program, true, Duration::from_secs(1));
    let outcome = cluster.attempt(&name, |cluster| scenario(cluster, seed, count));

    let again = format!("ISOPOD_SEEDS={seed} ISOPOD_PODS={count}");
    outcome.inspect_err(|report| println!("{report}\n--- to run it again: {again}")).is_ok()
}

fn scenario(cluster: &mut Cluster, seed: u64, count: usize) {
    cluster.run(0, UP);
    cluster.members.push(0);
    cluster.import_image(0);
    let mut run = Run {
        cluster,
        node: Node::new(&cluster.machines[0]),
        random: StdRng::seed_from_u64(seed),
        active: Vec::new(),
        has_seen_own_pause: false,
        tally: BTreeMap::new(),
    };

    let mut victims = Vec::new();
    for number in 1..=count {
        run.await_at_most(PODS_AT_ONCE - 1);
        run.create(format!("short-{number}"));
        if victims.is_empty() {
            victims = draw_victims(&mut run.random);
        }
        if let Some(victim) = victims.pop().flatten() {
            run.kill(victim);
        }
        if number % 100 == 0 {
            println!("{number} of {count} pods are created");
        }
    }
    run.await_at_most(0);
    println!("seed {seed}: {:#?}", run.tally);

    until("the node to be clean", || {
        let mut left = run.node.leftovers();
        left.extend(
            api::items(&run.cluster.api.get(0, PODS)?).iter().map(|pod| format!("pod {}", api::name(pod))),
        );
        if left.is_empty() { Ok(()) } else { Err(format!("{left:#?}")) }
    });
    assert!(run.has_seen_own_pause, "Isopod's shim started no pause process");
}

struct Run<'a> {
    cluster: &'a Cluster,
    node: Node<'a>,
    random: StdRng,
    active: Vec<Pod>,
    has_seen_own_pause: bool,
    /// How often each kind of kill and of result occurred.
    tally: BTreeMap<String, usize>,
}

impl Run<'_> {
    fn create(&mut self, name: String) {
        let pod = Pod::draw(name, &self.cluster.directory.join("finished"), &mut self.random);
        workloads::create(self.cluster, PODS, &pod.manifest());
        self.active.push(pod);
    }

    /// Checks and deletes the pods that end, until no more than `limit` remain.
    fn await_at_most(&mut self, limit: usize) {
        let api = &self.cluster.api;
        until("the end of a pod", || {
            self.has_seen_own_pause = self.has_seen_own_pause || self.node.has_own_pause();

            let mut waiting = Vec::new();
            for index in (0..self.active.len()).rev() {
                let pod = &self.active[index];
                let path = format!("{PODS}/{}", pod.name);
                let status = api.get(0, &path)?["status"].take();
                if status["phase"] != "Succeeded" && status["phase"] != "Failed" {
                    waiting.push(format!("{}: {status}", pod.name));
                    continue;
                }

                let result = pod.check(&status, || api.get(0, &format!("{path}/log")))?;
                api.call(0, "DELETE", &path, None)?;
                self.cluster.note(format!("{}: {result}", pod.name));
                *self.tally.entry(result).or_default() += 1;
                self.active.remove(index);
            }
            if waiting.len() <= limit { Ok(()) } else { Err(waiting.join("\n")) }
        });
    }

    fn kill(&mut self, victim: Victim) {
        // The number of shims depends on timing, and must not change what the seed draws next.
        let mut random = StdRng::from_rng(&mut self.random);
        std::thread::sleep(Duration::from_millis(random.random_range(0..700)));

        match victim {
            Victim::Shim => {
                let shims = self.node.shims();
                let Some((pid, name)) = shims.choose(&mut random) else { return };
                self.cluster.note(format!("the shim of {name} is killed"));
                node::kill(*pid);
                self.active
                    .iter_mut()
                    .filter(|pod| pod.name == *name)
                    .for_each(|pod| pod.has_lost_shim = true);
            }
            Victim::Containerd => {
                self.cluster.note("containerd is killed");
                node::kill(self.node.containerd());
                self.node.await_containerd();
            }
            Victim::Isopod => {
                self.cluster.note("Isopod is killed");
                node::kill(self.cluster.machines[0].pid());
                self.cluster.run(0, UP);
            }
        }

        if !matches!(victim, Victim::Shim) {
            self.active.iter_mut().for_each(|pod| pod.has_seen_restart = true);
        }
        *self.tally.entry(format!("kills: {victim:?}")).or_default() += 1;
    }
}
