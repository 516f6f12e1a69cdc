//! The members of a simulated cluster, and what happens to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etcd::cluster::members::Record;
use etcd::cluster::{Begin, Change, Owner};
use etcd::{Engine, EventsMax, Options};
use parking_lot::Mutex;
use storage::{Error, Event, KeyRange};
use tokio::task::AbortHandle;

use super::history::plain;
use super::links::Link;
use super::network::{Dice, Life, Port, Wires};
use crate::support::{FakeDisk, put, small};

pub const TICK: Duration = Duration::from_millis(20);
const ELECTION_TICKS: usize = 10;
pub const FIRST: [u64; 3] = [1, 2, 3];
/// How long clients and changes of the members wait.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// One of the clients' keys.
pub const PATIENT_PREFIX: &str = "/k0";

/// An injected fault.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// Cuts a member off from all others.
    Isolate {
        both_ways: bool,
    },
    /// Cuts one connection in one direction.
    Cut,
    Lose,
    /// A member's links become steadily slow.
    Distance,
    Heal,
    Crash,
    /// The process stands still, and its clock with it.
    Pause,
    /// The clock runs ahead by so many ticks at once.
    Jump,
    /// The clock runs too fast or too slowly from now on.
    Skew,
    /// A client sends many large writes at once.
    Greed,
    SlowDisk,
    FullDisk,
    Members,
}

impl Fault {
    pub fn draw(dice: &Dice) -> Fault {
        let all = [
            Fault::Isolate { both_ways: true },
            Fault::Isolate { both_ways: false },
            Fault::Cut,
            Fault::Lose,
            Fault::Distance,
            Fault::Heal,
            Fault::Heal,
            Fault::Crash,
            Fault::Crash,
            Fault::Pause,
            Fault::Jump,
            Fault::Skew,
            Fault::Greed,
            Fault::SlowDisk,
            Fault::FullDisk,
            Fault::Members,
        ];
        dice.pick(&all).unwrap_or(Fault::Heal)
    }
}

struct Member {
    disk: FakeDisk,
    /// Gone while the member is down.
    engine: Option<Engine>,
    life: Life,
    tasks: Vec<AbortHandle>,
}

#[derive(Clone)]
pub struct Cluster {
    wires: Wires,
    dice: Dice,
    options: Options,
    members: Arc<Mutex<BTreeMap<u64, Member>>>,
    next: Arc<Mutex<u64>>,
    /// Members that had a first start, which is the only one with an empty disk.
    begun: Arc<Mutex<BTreeSet<u64>>>,
}

fn record(id: u64) -> Record {
    Record { id, name: format!("m{id}"), peer_urls: vec![format!("http://m{id}:2380")], ..Record::default() }
}

async fn succeeds(change: impl Future<Output = Result<(), Error>>) -> bool {
    matches!(tokio::time::timeout(CALL_TIMEOUT, change).await, Ok(Ok(())))
}

impl Cluster {
    pub async fn start(wires: Wires, dice: Dice) -> Cluster {
        let lease_checkpoint_interval = Duration::from_secs(4);
        let options = Options { read_timeout: CALL_TIMEOUT, lease_checkpoint_interval, ..small() };
        Cluster::start_with(wires, dice, options).await
    }

    pub async fn start_with(wires: Wires, dice: Dice, options: Options) -> Cluster {
        let cluster = Cluster {
            wires,
            dice,
            options: Options { tasks: true, patient_prefix: Some(PATIENT_PREFIX), ..options },
            members: Arc::default(),
            next: Arc::new(Mutex::new(4)),
            begun: Arc::new(Mutex::new(FIRST.into())),
        };
        for id in FIRST {
            cluster.begin(id, FakeDisk::default(), &FIRST).await;
        }
        cluster
    }

    /// Starts a member on a disk. A new member bootstraps with the members in `first`, or starts empty to be added later.
    async fn begin(&self, id: u64, disk: FakeDisk, first: &[u64]) {
        let engine =
            Engine::open(Arc::new(disk.clone()), self.options.clone()).expect("a disk opens after a crash");
        if engine.owner().is_none() && !first.is_empty() {
            let records = first.iter().map(|id| record(*id).change()).collect();
            engine.meta_write(None, records).await.unwrap().unwrap();
        }
        let alive = Arc::new(AtomicBool::new(true));
        let life = Life {
            engine: engine.downgrade(),
            alive: alive.clone(),
            gate: Arc::default(),
            slow: Arc::default(),
            // No two clocks are the same.
            tick: Arc::new(Mutex::new(TICK.mul_f64(0.9 + self.dice.below(20) as f64 / 100.0))),
        };
        let begin = Begin {
            owner: Owner { member: id, cluster: 7 },
            network: Arc::new(Port { wires: self.wires.clone(), from: id, alive }),
            tick: TICK,
            election_ticks: ELECTION_TICKS,
            seed: self.dice.below(u64::MAX >> 12),
            force_new: false,
            strict: false,
        };
        engine.replicate(begin).await.expect("a member begins");
        self.wires.connect(id, life.clone());
        let ticking = {
            let life = life.clone();
            tokio::spawn(async move {
                loop {
                    let tick = *life.tick.lock();
                    tokio::time::sleep(tick).await;
                    if life.wake().await.is_none() {
                        return;
                    }
                    let Some(engine) = life.engine.upgrade() else { return };
                    engine.tick();
                }
            })
        };
        let leases = {
            let life = life.clone();
            tokio::spawn(async move {
                while life.wake().await.is_some() {
                    let Some(engine) = life.engine.upgrade() else { return };
                    engine.run_leases(life.gate.until(true)).await;
                }
            })
        };
        let measuring = tokio::spawn(engine.downgrade().measure_round_trips());
        let tasks = vec![ticking.abort_handle(), leases.abort_handle(), measuring.abort_handle()];
        let member = Member { disk, engine: Some(engine), life, tasks };
        self.members.lock().insert(id, member);
    }

    /// Crashes a member and returns the surviving disk content.
    pub fn crash(&self, id: u64) -> Option<FakeDisk> {
        let mut members = self.members.lock();
        let member = members.get_mut(&id)?;
        member.engine.take()?;
        member.life.alive.store(false, Ordering::Relaxed);
        member.tasks.iter().for_each(AbortHandle::abort);
        // Unblock tasks that are waiting for this member.
        member.life.gate.set_shut(false);
        let dice = self.dice.clone();
        let left = member.disk.after_power_loss(|unsynced| dice.below(unsynced as u64 + 1) as usize);
        member.disk = left.clone();
        Some(left)
    }

    fn running(&self) -> Vec<u64> {
        let members = self.members.lock();
        members.iter().filter(|(_, member)| member.engine.is_some()).map(|(id, _)| *id).collect()
    }

    fn all(&self) -> Vec<u64> {
        self.members.lock().keys().copied().collect()
    }

    /// A member for a client to call, and its current incarnation.
    pub fn any(&self) -> Option<(Engine, Life)> {
        let id = self.dice.pick(&self.running())?;
        let members = self.members.lock();
        let member = members.get(&id)?;
        Some((member.engine.clone()?, member.life.clone()))
    }

    /// A member's engine, unless it is down.
    pub fn engine(&self, id: u64) -> Option<Engine> {
        self.members.lock().get(&id)?.engine.clone()
    }

    pub fn disk(&self, id: u64) -> FakeDisk {
        self.members.lock()[&id].disk.clone()
    }

    pub fn syncs(&self, id: u64) -> u64 {
        self.members.lock()[&id].disk.0.lock().syncs
    }

    pub fn dice(&self) -> &Dice {
        &self.dice
    }

    /// Lets a member's clock run up to a third too fast or too slowly.
    pub fn skew_clock(&self, id: u64) {
        if let Some(member) = self.members.lock().get(&id) {
            *member.life.tick.lock() = TICK * (75 + self.dice.below(76) as u32) / 100;
        }
    }

    pub async fn inflict(&self, fault: Fault) {
        let Some(id) = self.dice.pick(&self.running()) else { return self.restart().await };
        let others: Vec<u64> = self.all().into_iter().filter(|other| *other != id).collect();
        match fault {
            Fault::Isolate { both_ways } => {
                for other in others {
                    self.wires.cut(id, other);
                    if both_ways {
                        self.wires.cut(other, id);
                    }
                }
            }
            Fault::Cut => {
                if let Some(other) = self.dice.pick(&others) {
                    self.wires.cut(id, other);
                }
            }
            Fault::Lose => self.wires.lose(2 + self.dice.below(20)),
            Fault::Distance => {
                for other in others {
                    self.wires.slow_down(id, other, Link::draw(&self.dice));
                }
            }
            Fault::Skew => self.skew_clock(id),
            Fault::Greed => {
                let Some(engine) = self.engine(id) else { return };
                tokio::spawn(async move {
                    let value = "x".repeat(1000);
                    let writes = futures::future::join_all((0..20).map(|_| put(&engine, "/greedy", &value)));
                    let _ = tokio::time::timeout(CALL_TIMEOUT, writes).await;
                });
            }
            Fault::Heal => {
                self.wires.heal();
                self.restart().await;
            }
            Fault::Crash => {
                self.crash(id);
                if self.dice.one_in(2) {
                    self.restart().await;
                }
            }
            Fault::Pause => {
                let members = self.members.lock();
                if let Some(member) = members.get(&id) {
                    member.life.gate.set_shut(!member.life.gate.is_shut());
                }
            }
            Fault::Jump => {
                if let Some(engine) = self.engine(id) {
                    (0..self.dice.below(3 * ELECTION_TICKS as u64)).for_each(|_| engine.tick());
                }
            }
            Fault::SlowDisk => {
                let members = self.members.lock();
                if let Some(member) = members.get(&id) {
                    let millis = if self.dice.one_in(2) { 0 } else { self.dice.below(100) };
                    *member.life.slow.lock() = Duration::from_millis(millis);
                }
            }
            Fault::FullDisk => {
                let members = self.members.lock();
                if let Some(member) = members.get(&id) {
                    let mut files = member.disk.0.lock();
                    files.capacity = match files.capacity {
                        Some(_) => None,
                        None => Some(self.dice.below(2000) as usize),
                    };
                }
            }
            Fault::Members => {
                let cluster = self.clone();
                // Takes as long as the cluster needs, while other things go wrong.
                tokio::spawn(async move { cluster.change_members().await });
            }
        }
    }

    /// Starts a member that was added, unless that was done: an empty disk would lose its votes and acknowledged entries.
    async fn begin_first(&self, id: u64) {
        let first = self.begun.lock().insert(id);
        if first {
            self.begin(id, FakeDisk::default(), &[]).await;
        }
    }

    /// Adds a member, or removes one where there are more than three.
    async fn change_members(&self) {
        let Some((engine, life)) = self.any() else { return };
        let there: Vec<u64> = engine.members().iter().map(|record| record.id).collect();
        if life.wake().await.is_none() {
            return;
        }
        if there.len() > 3 {
            let Some(id) = self.dice.pick(&there) else { return };
            if succeeds(engine.reconfigure(Change::Remove, id, None)).await {
                self.crash(id);
                self.members.lock().remove(&id);
            }
            return;
        }
        let id = {
            let mut next = self.next.lock();
            *next += 1;
            *next
        };
        let learner = Record { learner: true, ..record(id) };
        if !succeeds(engine.reconfigure(Change::AddLearner, id, Some(learner))).await {
            return;
        }
        self.begin_first(id).await;
        for _ in 0..20 {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let Some((engine, _)) = self.any() else { continue };
            if succeeds(engine.reconfigure(Change::AddVoter, id, Some(record(id)))).await {
                return;
            }
        }
    }

    /// Restarts crashed members.
    pub async fn restart(&self) {
        let down: Vec<(u64, FakeDisk)> = {
            let members = self.members.lock();
            let down = members.iter().filter(|(_, member)| member.engine.is_none());
            down.map(|(id, member)| (*id, member.disk.clone())).collect()
        };
        for (id, disk) in down {
            self.begin(id, disk, &[]).await;
        }
    }

    /// Stops all injected faults.
    pub async fn heal(&self) {
        self.wires.heal();
        for member in self.members.lock().values() {
            member.life.gate.set_shut(false);
            *member.life.slow.lock() = Duration::ZERO;
            member.disk.0.lock().capacity = None;
        }
        self.restart().await;
    }

    /// The complete event history, once all members have it.
    pub async fn agreed(&self) -> Vec<Event> {
        let all = [KeyRange { start: Default::default(), end: None }];
        let max = EventsMax { events: usize::MAX, bytes: usize::MAX };
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let engines: Vec<(u64, Engine)> = {
                let members = self.members.lock();
                members.iter().filter_map(|(id, member)| Some((*id, member.engine.clone()?))).collect()
            };
            // A removed member cannot confirm the present revision.
            let mut current = None;
            for (_, engine) in &engines {
                if current.is_none() && engine.linearize().await.is_ok() {
                    current = Some(engine);
                }
            }
            let Some(first) = current else { continue };
            let (voting, revision) = (first.members(), first.current_revision());
            let missing = voting.iter().find(|record| !engines.iter().any(|(id, _)| *id == record.id));
            if let Some(record) = missing {
                // The member that requested it never got the answer.
                self.begin_first(record.id).await;
                continue;
            }
            let mut histories = Vec::new();
            for (id, engine) in &engines {
                if !voting.iter().any(|record| record.id == *id) {
                    // The member was removed but never learned of it.
                    continue;
                }
                if engine.linearize().await.is_err() || engine.current_revision() != revision {
                    break;
                }
                let mut events = Vec::new();
                let mut from = 2;
                while from <= revision {
                    let batch = engine.events(&all, from, max, false).await.expect("nothing was compacted");
                    from = batch.revision + 1;
                    events.extend(batch.events);
                }
                histories.push((*id, events));
            }
            if histories.len() < voting.len() {
                continue;
            }
            let (first, expected) = histories.swap_remove(0);
            for (id, events) in histories {
                let same = events.iter().map(plain).eq(expected.iter().map(plain));
                assert!(same, "members {id} and {first} disagree:\n{events:?}\n{expected:?}");
            }
            return expected;
        }
    }

    /// Describes each member's state, for debugging a failure.
    pub fn describe(&self) -> String {
        let members = self.members.lock();
        let lines = members.iter().map(|(id, member)| match &member.engine {
            None => format!("member {id} is down\n"),
            Some(engine) => {
                let known: Vec<u64> = engine.members().iter().map(|record| record.id).collect();
                let (lead, index) = (engine.lead(), engine.applied_index());
                format!(
                    "member {id}: {lead:?}, applied {index}, members {known:?}, lost {:?}, trouble {:?}\n",
                    engine.lost(),
                    engine.trouble()
                )
            }
        });
        lines.collect()
    }

    pub fn stop(&self) {
        for id in self.running() {
            self.crash(id);
        }
    }
}
