//! A whole cluster in one thread, from a seed: members, clients, disks, network and clocks.
//!
//! Everything runs as tasks of one runtime whose clock advances only when all tasks are idle, and every choice is drawn
//! from the seed, so that a seed always gives the same run. Meanwhile connections are cut (also in one direction only),
//! links become slow, members pause, crash and lose what their disks had not synced, disks run full, clocks go wrong,
//! a client is greedy, and members come and go. At the end everything that clients saw is checked against the history
//! that the cluster agreed on ([`history`]). [`progress`] checks how soon a cluster on slow links answers.
//!
//! `cargo test` runs a few seeds. More of them, from FIRST on:
//!
//!     ISOPOD_SIMULATION_SEEDS=1000 ISOPOD_SIMULATION_FIRST=1 cargo test -p etcd --test integration simulation::
//!
//! A failing seed is named, and runs again with `ISOPOD_SIMULATION_SEEDS=1 ISOPOD_SIMULATION_FIRST=SEED`.

mod clients;
mod cluster;
mod failover;
mod gathering;
mod history;
mod links;
mod low_disk;
mod network;
mod progress;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster::{Cluster, Fault};
use history::History;
use network::{Dice, Wires};

/// The simulated duration of client load and fault injection.
const FAULT_PERIOD: Duration = Duration::from_secs(20);
/// Within this a cluster without faults must answer again.
const RECOVERY: Duration = Duration::from_secs(60);
const CLIENTS: u64 = 4;
/// Calls that clients of all runs got an answer to.
static ANSWERED: AtomicU64 = AtomicU64::new(0);

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Runs `future` on a clock that advances only when all tasks are idle.
fn simulate<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(future)
}

/// Runs a seed and returns a digest of the clients' observations.
fn run(seed: u64) -> u64 {
    simulate(async {
        let dice = Dice::new(seed);
        let wires = Wires::new(dice.clone());
        let history = Arc::new(History::default());
        let cluster = Cluster::start(wires, dice.clone()).await;
        let mut working: Vec<_> = (0..CLIENTS)
            .map(|id| tokio::spawn(clients::work(id, cluster.clone(), history.clone())))
            .collect();
        working.push(tokio::spawn(clients::watch(cluster.clone(), history.clone())));
        working.push(tokio::spawn(clients::hold_leases(cluster.clone(), history.clone())));
        let end = tokio::time::Instant::now() + FAULT_PERIOD;
        while tokio::time::Instant::now() < end {
            tokio::time::sleep(Duration::from_millis(20 + dice.below(1500))).await;
            cluster.inflict(Fault::draw(&dice)).await;
        }
        cluster.heal().await;
        history.end();
        for client in working {
            tokio::time::timeout(RECOVERY, client).await.expect("a client waits forever").unwrap();
        }
        let agreed = tokio::time::timeout(RECOVERY, cluster.agreed()).await;
        let agreed =
            agreed.unwrap_or_else(|_| panic!("the cluster does not recover:\n{}", cluster.describe()));
        history.check(&agreed);
        ANSWERED.fetch_add(history.answered(), Ordering::Relaxed);
        cluster.stop();
        history.digest()
    })
}

/// Runs the seeds that the environment asks for, or else the first `usual_count`, and fails if one of them panics.
fn run_seeds(usual_count: u64, run: impl Fn(u64) + Sync) {
    let first = number("ISOPOD_SIMULATION_FIRST", 1);
    let count = number("ISOPOD_SIMULATION_SEEDS", usual_count);
    let begun = std::time::Instant::now();
    let next = AtomicU64::new(first);
    let failed = std::sync::Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + count {
                        return;
                    }
                    if std::panic::catch_unwind(AssertUnwindSafe(|| run(seed))).is_err() {
                        eprintln!("SEED {seed} FAILED");
                        failed.lock().unwrap().push(seed);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    eprintln!("{} of {count} seeds passed in {:?}", count - failed.len() as u64, begun.elapsed());
    assert!(
        failed.is_empty(),
        "seeds {failed:?} failed; run one with ISOPOD_SIMULATION_SEEDS=1 ISOPOD_SIMULATION_FIRST=SEED"
    );
}

#[test]
fn every_history_is_linearizable() {
    run_seeds(8, |seed| {
        run(seed);
    });
    eprintln!("{} calls were answered", ANSWERED.load(Ordering::Relaxed));
}

#[test]
fn a_seed_gives_the_same_run_again() {
    let seed = number("ISOPOD_SIMULATION_FIRST", 3);
    assert_eq!(run(seed), run(seed));
}
