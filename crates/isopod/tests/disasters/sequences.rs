//! Runs the sequence of a seed on a new cluster.

use std::path::Path;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::operator::{Operator, Situation};
use crate::sandbox::Sandbox;
use crate::steps;

const PAUSE_BETWEEN_WRITES: Duration = Duration::from_millis(200);

/// Whether the sequence passed.
pub fn run(sandbox: &Sandbox, program: &Path, seed: u64) -> bool {
    let steps = steps::of(seed);
    println!("seed {seed}: {steps:?}");

    let mut cluster = Cluster::new(sandbox, &seed.to_string(), program, false, PAUSE_BETWEEN_WRITES);
    let mut situation = Situation::default();
    let outcome = cluster.attempt(&format!("seed {seed}"), |cluster| {
        let mut operator = Operator::new(cluster, &mut situation);
        operator.install();
        steps.iter().for_each(|step| operator.take(*step));
        operator.conclude();
    });

    outcome.inspect_err(|report| println!("{report}\n--- to run it again: ISOPOD_SEEDS={seed}")).is_ok()
}
