//! The network of a simulated cluster: messages are delayed, reordered and dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etcd::cluster::transfer::Sending;
use etcd::cluster::{Network, RaftMessage, WeakEngine, is_bulk};
use etcd::{Engine, Snapshot};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::Value;
use storage::Error;
use tokio::sync::Notify;

use super::links::{Connection, Link};
use crate::support::Random;

/// The size of a message without entries.
const HEADER_BYTES: usize = 20;

/// The run's source of randomness.
#[derive(Clone)]
pub struct Dice(Arc<Mutex<Random>>);

impl Dice {
    pub fn new(seed: u64) -> Dice {
        // Seeds that follow each other must not begin alike.
        let mixed = (seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let dice = Dice(Arc::new(Mutex::new(Random(mixed | 1))));
        for _ in 0..8 {
            dice.below(2);
        }
        dice
    }

    pub fn below(&self, n: u64) -> u64 {
        self.0.lock().below(n)
    }

    pub fn one_in(&self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub fn pick<T: Copy>(&self, among: &[T]) -> Option<T> {
        among.get(self.below(among.len() as u64) as usize).copied()
    }
}

/// Blocks tasks while a member is paused. They resume in arrival order, which a tokio channel would
/// randomize.
#[derive(Default)]
pub struct Gate {
    is_shut: AtomicBool,
    changed: Notify,
}

impl Gate {
    pub fn is_shut(&self) -> bool {
        self.is_shut.load(Ordering::Relaxed)
    }

    pub fn set_shut(&self, shut: bool) {
        self.is_shut.store(shut, Ordering::Relaxed);
        self.changed.notify_waiters();
    }

    /// Waits until the gate is shut, or open.
    pub async fn until(&self, shut: bool) {
        while self.is_shut() != shut {
            self.changed.notified().await;
        }
    }
}

/// One start of a member.
#[derive(Clone)]
pub struct Life {
    pub engine: WeakEngine,
    /// Cleared by a crash, after which the member's output is discarded.
    pub alive: Arc<AtomicBool>,
    /// Blocks deliveries while the member is paused.
    pub gate: Arc<Gate>,
    /// The added disk latency.
    pub slow: Arc<Mutex<Duration>>,
    /// The true time between two ticks of the member's clock.
    pub tick: Arc<Mutex<Duration>>,
}

#[derive(Default)]
struct State {
    lives: BTreeMap<u64, Life>,
    cut: BTreeSet<(u64, u64)>,
    /// One in this many messages is dropped; 0 drops none.
    losing: u64,
    /// No message is delayed for longer than a few milliseconds.
    fast: bool,
    /// The slow links, by sender and receiver.
    links: BTreeMap<(u64, u64), Link>,
    /// The connections that carry Raft's messages over slow links, by sender, receiver and [`is_bulk`].
    connections: BTreeMap<(u64, u64, bool), Connection>,
}

#[derive(Clone)]
pub struct Wires {
    state: Arc<Mutex<State>>,
    dice: Dice,
}

impl Wires {
    pub fn new(dice: Dice) -> Wires {
        Wires { state: Arc::default(), dice }
    }

    pub fn connect(&self, member: u64, life: Life) {
        self.state.lock().lives.insert(member, life);
    }

    pub fn cut(&self, from: u64, to: u64) {
        self.state.lock().cut.insert((from, to));
    }

    pub fn lose(&self, one_in: u64) {
        self.state.lock().losing = one_in;
    }

    pub fn slow_down(&self, a: u64, b: u64, link: Link) {
        self.state.lock().links.extend([((a, b), link), ((b, a), link)]);
    }

    pub fn without_long_delays(self) -> Wires {
        self.state.lock().fast = true;
        self
    }

    pub fn heal(&self) {
        let mut state = self.state.lock();
        state.cut.clear();
        state.losing = 0;
        state.links.clear();
    }

    /// Sends a message that has a connection of its own, and waits for its arrival; `None` if it is lost.
    async fn travel(&self, from: u64, to: u64) -> Option<Engine> {
        let link = self.state.lock().links.get(&(from, to)).copied();
        match link {
            Some(link) => Connection::default().send(link, HEADER_BYTES, &self.dice).await,
            None => self.usual_delay().await,
        }
        self.arrive(from, to).await
    }

    /// Sends a Raft message. The future completes when it has reached the receiver's machine.
    fn send(&self, from: u64, message: &RaftMessage) -> BoxFuture<'static, ()> {
        let link = self.state.lock().links.get(&(from, message.to)).copied();
        let Some(link) = link else { return self.usual_delay().boxed() };

        let bytes = HEADER_BYTES + message.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        let mut state = self.state.lock();
        state
            .connections
            .entry((from, message.to, is_bulk(message)))
            .or_default()
            .send(link, bytes, &self.dice)
            .boxed()
    }

    fn usual_delay(&self) -> tokio::time::Sleep {
        let late = self.dice.one_in(50) && !self.state.lock().fast;
        let millis = if late { self.dice.below(300) } else { self.dice.below(5) };
        tokio::time::sleep(Duration::from_micros(millis * 1000 + 50))
    }

    /// The receiver of a message that has travelled; `None` if the message is lost.
    async fn arrive(&self, from: u64, to: u64) -> Option<Engine> {
        let life = {
            let state = self.state.lock();
            let is_lost =
                state.cut.contains(&(from, to)) || state.losing > 0 && self.dice.one_in(state.losing);
            state.lives.get(&to).filter(|_| !is_lost)?.clone()
        };
        life.wake().await?;
        life.alive.load(Ordering::Relaxed).then(|| life.engine.upgrade()).flatten()
    }
}

impl Life {
    /// Waits while the member pauses or its disk is slow; `None` when it crashed meanwhile.
    pub async fn wake(&self) -> Option<()> {
        self.gate.until(false).await;
        let slow = *self.slow.lock();
        if !slow.is_zero() {
            tokio::time::sleep(slow).await;
        }
        self.alive.load(Ordering::Relaxed).then_some(())
    }
}

/// A member's network endpoint.
pub struct Port {
    pub wires: Wires,
    pub from: u64,
    pub alive: Arc<AtomicBool>,
}

impl Port {
    fn is_alive(&self) -> bool {
        self.alive.load(Ordering::Relaxed)
    }
}

impl Network for Port {
    fn send(&self, messages: Vec<RaftMessage>) {
        if !self.is_alive() {
            return;
        }
        for message in messages {
            let (wires, from) = (self.wires.clone(), self.from);
            let travelled = wires.send(from, &message);
            tokio::spawn(async move {
                travelled.await;
                if let Some(engine) = wires.arrive(from, message.to).await {
                    let _ = engine.step(vec![message]).await;
                }
            });
        }
    }

    fn send_snapshot(&self, message: RaftMessage, snapshot: Snapshot) {
        let (wires, from, alive) = (self.wires.clone(), self.from, self.alive.clone());
        tokio::spawn(async move {
            let to = message.to;
            let arrived = match wires.travel(from, to).await {
                Some(engine) if alive.load(Ordering::Relaxed) => {
                    let mut frames = Sending::new(snapshot);
                    engine.take_state(message, move || frames.next()?.ok()).await.is_ok()
                }
                _ => false,
            };
            // The report does not leave the machine: it may be late, but is not lost.
            while alive.load(Ordering::Relaxed) {
                if let Some(sender) = wires.travel(from, from).await {
                    return sender.snapshot_sent(to, arrived).await;
                }
            }
        });
    }

    fn call(&self, member: u64, request: Value) -> BoxFuture<'_, Result<Value, Error>> {
        Box::pin(async move {
            let cut = || Error::Unavailable("cut off".into());
            let engine = self.wires.travel(self.from, member).await.ok_or_else(cut)?;
            let answer = engine.answer(request).await;
            drop(engine);
            // The answer has to get back, too.
            self.wires.travel(member, self.from).await.ok_or_else(cut)?;
            answer
        })
    }
}
