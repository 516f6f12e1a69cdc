//! How long writes pause when the leader crashes, in simulated time.

use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, TICK};
use super::network::{Dice, Wires};
use super::{RECOVERY, number, simulate};
use crate::support::put;

/// 2.5 s at etcd's default timeouts. One election timeout takes up to 19 heartbeats, so this leaves no time for a second one.
const HEARTBEATS_MAX: f64 = 25.0;

/// Writes through any running member until that succeeds, and returns the leader.
async fn write(cluster: &Cluster) -> u64 {
    let written = async {
        loop {
            let (engine, _) = cluster.any().unwrap();
            if put(&engine, "/key", "value").await.is_ok() {
                return engine.lead().leader;
            }
            sleep(TICK / 10).await;
        }
    };
    tokio::time::timeout(RECOVERY, written).await.expect("no write succeeds")
}

/// The heartbeat intervals from the leader's crash to the next successful write.
async fn failover(seed: u64) -> f64 {
    let dice = Dice::new(seed);
    let wires = Wires::new(dice.clone()).without_long_delays();
    let cluster = Cluster::start(wires.clone(), dice.clone()).await;
    let leader = write(&cluster).await;
    sleep(TICK * (1 + dice.below(10) as u32)).await;
    if dice.one_in(2) {
        // One follower misses the last write, so that only the other can be elected.
        wires.cut(leader, leader % 3 + 1);
        put(&cluster.engine(leader).unwrap(), "/last", "value").await.unwrap();
    }
    cluster.crash(leader).unwrap();
    let crashed = Instant::now();
    write(&cluster).await;
    cluster.stop();
    crashed.elapsed().div_duration_f64(TICK)
}

#[test]
fn writes_resume_soon_after_the_leader_is_gone() {
    let (first, count) = (number("ISOPOD_SIMULATION_FIRST", 1), number("ISOPOD_SIMULATION_SEEDS", 300));
    let mut pauses: Vec<_> = (first..first + count).map(|seed| (simulate(failover(seed)), seed)).collect();
    pauses.sort_by(|a, b| a.0.total_cmp(&b.0));
    let (median, longest) = (pauses[pauses.len() / 2].0, pauses[pauses.len() - 1].0);
    eprintln!("heartbeats without a write in {count} failovers: median {median:.1}, at most {longest:.1}");
    pauses.retain(|(heartbeats, _)| *heartbeats > HEARTBEATS_MAX);
    assert!(pauses.is_empty(), "{} failovers were slow; (heartbeats, seed): {pauses:?}", pauses.len());
}
