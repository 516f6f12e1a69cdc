//! Progress: while a quorum can talk, it keeps its leader, and every read and write ends within a bound that follows
//! from the links.
//!
//! Each seed draws links with delay, jitter, loss and little bandwidth, clocks that run at different speeds, and
//! perhaps a greedy client. The cluster is checked whole, then without one member, and then with that member back.
//! Other runs have a dead link between two members that both reach the third.

use std::time::Duration;

use etcd::{Engine, Options};
use futures::future::{join, join_all};
use storage::{Error, Store};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{Cluster, FIRST, TICK};
use super::links::Link;
use super::network::{Dice, Wires};
use super::{run_seeds, simulate};
use crate::support::put;

/// How long each state of the cluster is checked.
const CHECKED_FOR: Duration = Duration::from_secs(3);
/// The greedy client always has so many writes of this size under way.
const GREEDY_WRITES: usize = 4;
const GREEDY_BYTES: usize = 8000;

/// What a seed has drawn.
#[derive(Debug)]
struct Conditions {
    /// The link between the other two members, for each member.
    links: [Link; 3],
    has_greedy_client: bool,
}

impl Conditions {
    fn draw(dice: &Dice) -> Conditions {
        let first = Link::draw(dice);
        // A member with less bandwidth than the quorum would fall behind a greedy client without bound.
        let another = || Link { bytes_per_second: first.bytes_per_second, ..Link::draw(dice) };
        let links = match dice.below(3) {
            0 => [first; 3],
            1 => [first, first, Link { delay: Duration::ZERO, jitter: Duration::ZERO, ..first }],
            _ => [first, another(), another()],
        };
        Conditions { links, has_greedy_client: dice.one_in(2) }
    }

    fn impose(&self, wires: &Wires) {
        for ((a, b), link) in [(2, 3), (1, 3), (1, 2)].into_iter().zip(self.links) {
            wires.slow_down(a, b, link);
        }
    }

    fn round_trip(&self) -> Duration {
        self.links.iter().map(Link::round_trip).max().unwrap()
    }

    /// A call takes at most five messages in a row. Each of them can wait a round trip for a lost packet, and three can
    /// wait for the greedy client's writes.
    fn call_bound(&self) -> Duration {
        let queued = if self.has_greedy_client { GREEDY_WRITES * GREEDY_BYTES } else { 0 };
        self.round_trip() * 15 / 2 + 3 * self.links[0].time_to_send(queued) + 15 * TICK
    }

    /// How long the members may take to adapt to the links and to elect a leader.
    fn election_bound(&self) -> Duration {
        Duration::from_secs(2) + 40 * self.round_trip()
    }
}

async fn assert_ends_in_time<T>(
    what: &str,
    conditions: &Conditions,
    call: impl Future<Output = Result<T, Error>>,
) {
    let bound = conditions.call_bound();
    match timeout(bound, call).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => panic!("{what} failed: {error}; {conditions:?}"),
        Err(_) => panic!("{what} took longer than {bound:?}; {conditions:?}"),
    }
}

/// Writes as fast as the cluster answers. Returns the bytes written.
async fn write_greedily(engine: &Engine, end: Instant) -> usize {
    let writers = (0..GREEDY_WRITES).map(|_| async {
        let mut bytes = 0;
        while Instant::now() < end {
            put(engine, "/greedy", &"x".repeat(GREEDY_BYTES)).await.expect("a greedy write");
            bytes += GREEDY_BYTES;
            // Time stands still while a task has work.
            sleep(TICK).await;
        }
        bytes
    });
    join_all(writers).await.into_iter().sum()
}

/// Calls those of `members` that run, for a while. Returns the bytes that the greedy client wrote meanwhile.
async fn check_progress(cluster: &Cluster, members: &[u64], conditions: &Conditions) -> usize {
    let engines: Vec<Engine> = members.iter().filter_map(|id| cluster.engine(*id)).collect();
    let terms_before: Vec<u64> = engines.iter().map(|engine| engine.lead().term).collect();
    let end = Instant::now() + CHECKED_FOR;

    let clients = engines.iter().map(|engine| async move {
        while Instant::now() < end {
            assert_ends_in_time("a write", conditions, put(engine, "/key", "value")).await;
            assert_ends_in_time("a read", conditions, engine.revision()).await;
            sleep(Duration::from_millis(cluster.dice().below(200))).await;
        }
    });
    let greedy = async {
        let engine = &engines[cluster.dice().below(engines.len() as u64) as usize];
        if conditions.has_greedy_client { write_greedily(engine, end).await } else { 0 }
    };
    let (_, greedy_bytes) = join(join_all(clients), greedy).await;

    let terms: Vec<u64> = engines.iter().map(|engine| engine.lead().term).collect();
    assert_eq!(terms, terms_before, "the leader was lost; {conditions:?}");
    greedy_bytes
}

/// Waits until those of `members` that run have each answered a read and a write.
async fn await_service(cluster: &Cluster, members: &[u64], conditions: &Conditions, bound: Duration) {
    let served = members.iter().filter_map(|id| cluster.engine(*id)).map(|engine| async move {
        while put(&engine, "/key", "value").await.is_err() || engine.revision().await.is_err() {
            sleep(TICK).await;
        }
    });
    if timeout(bound, join_all(served)).await.is_err() {
        panic!(
            "a member serves no read or no write within {bound:?}; {conditions:?}\n{}",
            cluster.describe()
        );
    }
}

async fn run(seed: u64) {
    let dice = Dice::new(seed);
    let conditions = Conditions::draw(&dice);
    let wires = Wires::new(dice.clone()).without_long_delays();
    let cluster = Cluster::start_with(wires.clone(), dice.clone(), Options::default()).await;
    FIRST.into_iter().for_each(|id| cluster.skew_clock(id));
    // A write that a lost leader took along fails only after the request timeout.
    let bound = conditions.election_bound() + Options::default().read_timeout;

    if dice.one_in(2) {
        // The links become slow under a working cluster.
        sleep(50 * TICK).await;
    }
    conditions.impose(&wires);
    sleep(Duration::from_secs(1) + 8 * conditions.round_trip()).await;
    await_service(&cluster, &FIRST, &conditions, bound).await;
    check_progress(&cluster, &FIRST, &conditions).await;

    cluster.crash(dice.pick(&FIRST).unwrap());
    await_service(&cluster, &FIRST, &conditions, bound).await;
    let missed_bytes = check_progress(&cluster, &FIRST, &conditions).await;

    cluster.restart().await;
    await_service(&cluster, &FIRST, &conditions, bound + conditions.links[0].time_to_send(missed_bytes))
        .await;
    check_progress(&cluster, &FIRST, &conditions).await;
    cluster.stop();
}

#[test]
fn every_call_ends_in_time_on_slow_links() {
    run_seeds(16, |seed| simulate(run(seed)));
}

/// A link between two members that is dead in one direction or in both. Both members reach the third.
#[derive(Debug)]
struct DeadLink {
    from: u64,
    to: u64,
    both_ways: bool,
}

impl DeadLink {
    fn draw(dice: &Dice) -> DeadLink {
        let (from, to) = dice.pick(&[(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)]).unwrap();
        DeadLink { from, to, both_ways: dice.one_in(2) }
    }

    fn impose(&self, wires: &Wires) {
        wires.cut(self.from, self.to);
        if self.both_ways {
            wires.cut(self.to, self.from);
        }
    }

    fn third(&self) -> u64 {
        FIRST.into_iter().find(|id| ![self.from, self.to].contains(id)).unwrap()
    }

    /// The members that can talk to `leader`, and the leader itself. Nobody relays messages for the others.
    fn served_by(&self, leader: u64) -> Vec<u64> {
        if leader == self.third() { FIRST.to_vec() } else { vec![leader, self.third()] }
    }
}

async fn run_with_dead_link(seed: u64) {
    let dice = Dice::new(seed);
    let (conditions, dead) = (Conditions::draw(&dice), DeadLink::draw(&dice));
    let wires = Wires::new(dice.clone()).without_long_delays();
    let cluster = Cluster::start_with(wires.clone(), dice.clone(), Options::default()).await;
    FIRST.into_iter().for_each(|id| cluster.skew_clock(id));
    let bound = conditions.election_bound() + Options::default().read_timeout;
    let leader = || cluster.engine(dead.third()).unwrap().lead().leader;

    conditions.impose(&wires);
    sleep(Duration::from_secs(1) + 8 * conditions.round_trip()).await;
    await_service(&cluster, &FIRST, &conditions, bound).await;

    // A member that no longer hears the leader does not depose it.
    dead.impose(&wires);
    let mut missed_bytes = check_progress(&cluster, &dead.served_by(leader()), &conditions).await;

    // A member that has fallen behind may have to catch up, before the next leader has a quorum.
    cluster.crash(leader());
    cluster.restart().await;
    let catching_up = |bytes| bound + conditions.links[0].time_to_send(bytes);
    await_service(&cluster, &[dead.third()], &conditions, catching_up(missed_bytes)).await;
    let served = dead.served_by(leader());
    await_service(&cluster, &served, &conditions, catching_up(missed_bytes)).await;
    missed_bytes += check_progress(&cluster, &served, &conditions).await;

    wires.heal();
    conditions.impose(&wires);
    await_service(&cluster, &FIRST, &conditions, catching_up(missed_bytes)).await;
    cluster.stop();
}

#[test]
fn every_call_ends_in_time_beside_a_dead_link() {
    run_seeds(16, |seed| simulate(run_with_dead_link(seed)));
}
