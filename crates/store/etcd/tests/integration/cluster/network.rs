//! Engines that reach each other through memory, where connections can be cut, in one direction too.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use etcd::cluster::members::Record;
use etcd::cluster::transfer::Sending;
use etcd::cluster::{Begin, Network, Owner, RaftMessage, WeakEngine};
use etcd::{Engine, Options, Snapshot};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::Value;
use storage::Error;

use crate::support::FakeDisk;

const TICK: Duration = Duration::from_millis(10);

#[derive(Default)]
struct Wires {
    engines: HashMap<u64, WeakEngine>,
    /// The (sender, receiver) pairs that are partitioned.
    cut: HashSet<(u64, u64)>,
}

#[derive(Clone, Default)]
pub struct Hub(Arc<Mutex<Wires>>);

struct Port {
    hub: Hub,
    from: u64,
    runtime: tokio::runtime::Handle,
}

impl Hub {
    fn reach(&self, from: u64, to: u64) -> Option<Engine> {
        let wires = self.0.lock();
        if wires.cut.contains(&(from, to)) {
            return None;
        }
        wires.engines.get(&to)?.upgrade()
    }

    /// Cuts a member off, or only what it sends.
    pub fn isolate(&self, member: u64, others: &[u64], both_ways: bool) {
        let mut wires = self.0.lock();
        for other in others.iter().filter(|other| **other != member) {
            wires.cut.insert((member, *other));
            if both_ways {
                wires.cut.insert((*other, member));
            }
        }
    }

    pub fn heal(&self) {
        self.0.lock().cut.clear();
    }
}

impl Network for Port {
    fn send(&self, messages: Vec<RaftMessage>) {
        let mut sorted: HashMap<u64, Vec<RaftMessage>> = HashMap::new();
        for message in messages {
            sorted.entry(message.to).or_default().push(message);
        }
        for (to, messages) in sorted {
            if let Some(engine) = self.hub.reach(self.from, to) {
                // Their order may change on the way, as that of messages on several connections.
                self.runtime.spawn(async move { engine.step(messages).await });
            }
        }
    }

    fn send_snapshot(&self, message: RaftMessage, snapshot: Snapshot) {
        let (hub, from) = (self.hub.clone(), self.from);
        self.runtime.spawn(async move {
            let to = message.to;
            let arrived = match hub.reach(from, to) {
                Some(engine) => {
                    let mut frames = Sending::new(snapshot);
                    engine.take_state(message, move || frames.next()?.ok()).await.is_ok()
                }
                None => false,
            };
            if let Some(sender) = hub.reach(from, from) {
                sender.snapshot_sent(to, arrived).await;
            }
        });
    }

    fn call(&self, member: u64, request: Value) -> BoxFuture<'_, Result<Value, Error>> {
        Box::pin(async move {
            let engine = self.hub.reach(self.from, member);
            engine.ok_or_else(|| Error::Unavailable("cut off".into()))?.answer(request).await
        })
    }
}

/// One member with its disk.
pub struct Node {
    pub id: u64,
    pub disk: FakeDisk,
    pub engine: Engine,
    ticking: tokio::task::JoinHandle<()>,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.ticking.abort();
    }
}

pub fn record(id: u64) -> Record {
    Record { id, name: format!("m{id}"), peer_urls: vec![format!("http://m{id}:2380")], ..Record::default() }
}

pub fn begin(hub: &Hub, owner: Owner, force_new: bool) -> Begin {
    let port = Port { hub: hub.clone(), from: owner.member, runtime: tokio::runtime::Handle::current() };
    Begin {
        owner,
        network: Arc::new(port),
        tick: TICK,
        election_ticks: 10,
        seed: rand::random(),
        force_new,
        strict: true,
    }
}

impl Node {
    /// Opens a disk as a member; a new one begins with `first` as all members, or with nothing to be added later.
    pub async fn start(hub: &Hub, id: u64, disk: FakeDisk, first: &[u64], options: &Options) -> Node {
        Node::try_start(hub, id, disk, first, options, false).await.unwrap()
    }

    /// Opens a member's disk as the only member.
    pub async fn reset(hub: &Hub, id: u64, disk: FakeDisk, options: &Options) -> Node {
        Node::try_start(hub, id, disk, &[], options, true).await.unwrap()
    }

    pub async fn try_start(
        hub: &Hub,
        id: u64,
        disk: FakeDisk,
        first: &[u64],
        options: &Options,
        force_new: bool,
    ) -> Result<Node, Error> {
        let engine = Engine::open(Arc::new(disk.clone()), options.clone())?;
        if engine.owner().is_none() && !first.is_empty() {
            let records = first.iter().map(|id| record(*id).change()).collect();
            engine.meta_write(None, records).await.unwrap().unwrap();
        }
        let owner = engine.owner().unwrap_or(Owner { member: id, cluster: 7 });
        engine.replicate(begin(hub, owner, force_new)).await?;
        hub.0.lock().engines.insert(id, engine.downgrade());
        let weak = engine.downgrade();
        let ticking = tokio::spawn(async move {
            let mut interval = tokio::time::interval(TICK);
            interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            loop {
                interval.tick().await;
                let Some(engine) = weak.upgrade() else { return };
                engine.tick();
            }
        });
        Ok(Node { id, disk, engine, ticking })
    }

    /// Stops the member as a process crash would, keeping written data.
    pub async fn stop(self) -> FakeDisk {
        let (disk, mut applied) = (self.disk.clone(), self.engine.subscribe());
        drop(self);
        while applied.changed().await.is_ok() {}
        disk
    }
}
