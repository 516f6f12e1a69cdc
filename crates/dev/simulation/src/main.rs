//! A deterministic simulation of the control plane under faults. Each run follows from one seed. The real API servers,
//! controllers and scheduler run in one thread, with simulated time, randomness, store, network, kubelets and users.
//!
//! `scenario` is the course of a run. `users`, `kubelet`, `operator` and `provisioner` act through `network`.
//! `network`, `informers` and `store` inject the `faults`. The store shows every write to the `world`, which checks the
//! `invariants`; `desired` says what must hold in the end. `os` replaces the process's clock and randomness, so that
//! everything follows from the seed.
//!
//! The simulation does not cover leader election, autoscaling, quotas or preemption. It counts Events, but does not
//! store them.
//!
//! # Invariants
//!
//! - What the simulated components do depends on no other thread. Nor does it depend on the order of a `hashbrown` map,
//!   which is seeded by addresses.

mod api_servers;
mod chance;
mod control_plane;
mod desired;
mod faults;
mod informers;
mod invariants;
mod kubelet;
mod network;
mod object;
mod operator;
mod os;
mod provisioner;
mod scenario;
mod state;
mod store;
mod trace;
mod users;
mod world;

use clap::Parser;

/// Simulates a cluster's control plane under faults. Exits with 1 if an invariant breaks.
#[derive(Parser)]
struct Arguments {
    seed: u64,
    /// Print every action, fault, write and log message.
    #[arg(long)]
    trace: bool,
    /// Leave out this controller, to see the simulation fail.
    #[arg(long, value_name = "CONTROLLER")]
    without: Option<String>,
}

fn main() -> anyhow::Result<()> {
    let Arguments { seed, trace, without } = Arguments::parse();
    os::seed(seed);
    os::limit_cpu()?;
    // Components survive their own panics, so without this hook a panic would go unnoticed.
    std::panic::set_hook(Box::new(|panic| trace::fail(panic)));
    if trace {
        trace::enable()?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build()?;
    runtime.block_on(async {
        os::follow_runtime();
        match scenario::run(seed, without).await {
            Ok(summary) => trace::pass(summary),
            Err(error) => trace::fail(format_args!("{error:#}")),
        }
    })
}
