//! Runs the sequences of many seeds on a few clusters side by side.

use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::operator::{Operator, Situation};
use crate::sandbox::Sandbox;
use crate::steps;

const SEEDS: &str = "4-7";
const CLUSTERS: &str = "2";
/// A cluster that passed takes the next sequence too, which saves starting one. These bound its size.
const SEQUENCES_PER_CLUSTER: usize = 8;
const WRITES_PER_CLUSTER: u64 = 600;
const PAUSE_BETWEEN_WRITES: Duration = Duration::from_millis(200);

/// Whether all sequences passed.
pub fn run(sandbox: &Sandbox, program: &Path) -> bool {
    let setting = |name: &str, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
    let seeds = VecDeque::from(testkit::seeds::chosen(SEEDS));
    let clusters: usize = setting("ISOPOD_CLUSTERS", CLUSTERS).parse().expect("ISOPOD_CLUSTERS is a number");
    assert!(clusters > 0, "there is nothing to run");
    let (count, queue, failed) = (seeds.len(), Mutex::new(seeds), Mutex::new(Vec::new()));
    let next = || queue.lock().pop_front();
    std::thread::scope(|scope| {
        for _ in 0..clusters {
            scope.spawn(|| {
                while let Some(first) = next() {
                    let seeds = std::iter::once(first).chain(std::iter::from_fn(next));
                    let name = format!("{first}");
                    let cluster = Cluster::new(sandbox, &name, program, false, PAUSE_BETWEEN_WRITES);
                    let failure = first_failure(cluster, seeds.take(SEQUENCES_PER_CLUSTER));
                    failed.lock().extend(failure);
                }
            });
        }
    });
    let failed: Vec<u64> = failed.into_inner();
    println!("{} of {count} sequences passed; failed seeds: {failed:?}", count - failed.len());
    failed.is_empty()
}

fn first_failure(mut cluster: Cluster, seeds: impl Iterator<Item = u64>) -> Option<u64> {
    let (mut situation, mut history) = (Situation::default(), Vec::new());
    for seed in seeds {
        let (steps, began) = (steps::of(seed), Instant::now());
        history.push(seed.to_string());
        let outcome = cluster.attempt(&format!("seed {seed}"), |cluster| {
            let mut operator = Operator::new(cluster, &mut situation);
            if history.len() == 1 {
                operator.install();
            }
            steps.iter().for_each(|step| operator.take(*step));
            operator.conclude();
        });
        let title = format!("seed {seed} {steps:?}");
        match outcome {
            Ok(()) => println!("{title} passed ({:.0} s)", began.elapsed().as_secs_f64()),
            Err(report) => {
                let again = format!("ISOPOD_CLUSTERS=1 ISOPOD_SEEDS={}", history.join(","));
                println!("{title} FAILED: {report}\n--- to run it again: {again}\n");
                return Some(seed);
            }
        }
        if cluster.writer.acknowledged() > WRITES_PER_CLUSTER {
            break;
        }
    }
    None
}
