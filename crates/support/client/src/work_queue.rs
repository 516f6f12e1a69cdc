//! A work queue: keys are deduplicated, never processed by two workers at once, and retried with back-off on failure.
//!
//! Bounded by the number of distinct keys, that is, of objects. Needs no task of its own: callers of
//! [`WorkQueue::next`] also wait for the earliest delayed key.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use backoff::Backoff;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::queue_metrics::{Instruments, QueueMetrics};

/// The first retry of a failed key waits this long, each further one twice as long.
const BACKOFF_BASE: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_secs(1000);
/// Retries over all keys: this many at once, then one per [`RETRY_INTERVAL`].
const RETRY_BURST: u32 = 100;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A queue of keys. Cheap to clone.
pub struct WorkQueue<K> {
    inner: Arc<Inner<K>>,
}

impl<K> Clone for WorkQueue<K> {
    fn clone(&self) -> Self {
        WorkQueue { inner: self.inner.clone() }
    }
}

struct Inner<K> {
    state: Mutex<State<K>>,
    wake: Notify,
    backoff: Backoff,
    instruments: OnceLock<Instruments>,
}

struct State<K> {
    /// With the time at which each key was queued.
    ready: VecDeque<(K, Instant)>,
    /// Keys that wait in `ready`, or for their worker to be done.
    dirty: HashSet<K>,
    /// When processing of each key started.
    processing: HashMap<K, Instant>,
    failures: HashMap<K, u32>,
    delayed: BTreeMap<(Instant, u64), K>,
    due: HashMap<K, (Instant, u64)>,
    sequence: u64,
    /// Keys that are not handed out before this time.
    throttled: HashMap<K, Instant>,
    /// When the overall retry bucket will be full again.
    bucket_full_at: Option<Instant>,
    closed: bool,
}

impl<K: Clone + Eq + Hash> Default for WorkQueue<K> {
    fn default() -> Self {
        WorkQueue::new()
    }
}

impl<K: Clone + Eq + Hash> WorkQueue<K> {
    pub fn new() -> WorkQueue<K> {
        WorkQueue::with_backoff(BACKOFF_BASE, BACKOFF_MAX)
    }

    /// A queue whose retries wait `base`, doubled per failure up to `max`.
    pub fn with_backoff(base: Duration, max: Duration) -> WorkQueue<K> {
        WorkQueue {
            inner: Arc::new(Inner {
                state: Mutex::new(State {
                    ready: VecDeque::new(),
                    dirty: HashSet::new(),
                    processing: HashMap::new(),
                    failures: HashMap::new(),
                    delayed: BTreeMap::new(),
                    due: HashMap::new(),
                    sequence: 0,
                    throttled: HashMap::new(),
                    bucket_full_at: None,
                    closed: false,
                }),
                wake: Notify::new(),
                backoff: Backoff::exact(base, max),
                instruments: OnceLock::new(),
            }),
        }
    }

    /// A queue that reports metrics as `name`.
    pub fn measured(name: &'static str, metrics: &QueueMetrics) -> WorkQueue<K>
    where
        K: Send + Sync + 'static,
    {
        let queue = WorkQueue::new();
        let inner = Arc::downgrade(&queue.inner);
        let unfinished = move || {
            let inner = inner.upgrade()?;
            let state = inner.state.lock();
            Some(state.processing.values().map(Instant::elapsed).collect())
        };
        let _ = queue.inner.instruments.set(metrics.of(name, Box::new(unfinished)));
        queue
    }

    /// Queues `key` unless it is already queued. A key that is being processed is requeued afterwards.
    pub fn add(&self, key: K) {
        let mut state = self.inner.state.lock();
        if state.closed {
            return;
        }
        if state.make_ready(key, self.inner.instruments.get()) {
            drop(state);
            self.inner.wake.notify_one();
        }
    }

    /// Queues `key` after `delay`; of several delays the earliest counts.
    pub fn add_after(&self, key: K, delay: Duration) {
        if delay.is_zero() {
            return self.add(key);
        }
        let mut state = self.inner.state.lock();
        if state.closed {
            return;
        }
        // Clamp delays that exceed the timer's range.
        let at = Instant::now() + delay.min(Duration::from_secs(365 * 24 * 3600));
        let first = state.delay(key, at);
        drop(state);
        if first {
            self.inner.wake.notify_one();
        }
    }

    /// Keeps `key` from being handed out again for `pause`, so that the changes of that time are handled together.
    pub fn throttle(&self, key: K, pause: Duration) {
        if !pause.is_zero() {
            let (mut state, now) = (self.inner.state.lock(), Instant::now());
            state.throttled.retain(|_, until| *until > now);
            state.throttled.insert(key, now + pause);
        }
    }

    /// Queues `key` after its back-off, which grows until [`forget`](Self::forget).
    pub fn add_rate_limited(&self, key: K) {
        if let Some(instruments) = self.inner.instruments.get() {
            instruments.retried();
        }
        let delay = {
            let mut state = self.inner.state.lock();
            let failures = state.failures.entry(key.clone()).or_default();
            *failures = failures.saturating_add(1);
            let own = self.inner.backoff.after(*failures);
            own.max(state.take_retry(Instant::now()))
        };
        self.add_after(key, delay);
    }

    /// Resets the back-off of `key`.
    pub fn forget(&self, key: &K) {
        self.inner.state.lock().failures.remove(key);
    }

    /// How often `key` failed since it was last forgotten.
    pub fn failures(&self, key: &K) -> u32 {
        self.inner.state.lock().failures.get(key).copied().unwrap_or(0)
    }

    /// The next key, or `None` once the queue is closed. Follow with [`done`](Self::done). Cancel-safe.
    pub async fn next(&self) -> Option<K> {
        loop {
            let deadline = {
                let mut state = self.inner.state.lock();
                if state.closed {
                    return None;
                }
                let now = Instant::now();
                let instruments = self.inner.instruments.get();
                state.move_due(now, instruments);
                if let Some((key, since)) = state.ready.pop_front() {
                    state.dirty.remove(&key);
                    if let Some(until) = state.throttled.get(&key).copied().filter(|until| *until > now) {
                        state.delay(key, until);
                        continue;
                    }
                    state.throttled.remove(&key);
                    state.processing.insert(key.clone(), now);
                    if let Some(instruments) = instruments {
                        instruments.taken(now - since, state.ready.len());
                    }
                    if !state.ready.is_empty() {
                        self.inner.wake.notify_one();
                    }
                    return Some(key);
                }
                state.delayed.keys().next().map(|(at, _)| *at)
            };
            let woken = self.inner.wake.notified();
            match deadline {
                Some(at) => {
                    let _ = tokio::time::timeout_at(at, woken).await;
                }
                None => woken.await,
            }
        }
    }

    /// Marks `key` as processed, and requeues it if it was added meanwhile.
    pub fn done(&self, key: &K) {
        let mut state = self.inner.state.lock();
        let since = state.processing.remove(key);
        let instruments = self.inner.instruments.get();
        if let (Some(instruments), Some(since)) = (instruments, since) {
            instruments.done(since.elapsed());
        }
        // A backlog of all objects, as at startup, is rare.
        if state.ready.is_empty() && state.ready.capacity() > 256 {
            state.ready.shrink_to_fit();
            state.dirty.shrink_to_fit();
        }
        if state.dirty.contains(key) {
            state.push_ready(key.clone(), instruments);
            drop(state);
            self.inner.wake.notify_one();
        }
    }

    /// Keys ready for a worker.
    pub fn len(&self) -> usize {
        self.inner.state.lock().ready.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Closes the queue: waiters get `None`, nothing can be added.
    pub fn close(&self) {
        let mut state = self.inner.state.lock();
        state.closed = true;
        state.ready.clear();
        state.delayed.clear();
        state.due.clear();
        drop(state);
        self.inner.wake.notify_waiters();
        self.inner.wake.notify_one();
    }
}

impl<K: Clone + Eq + Hash> State<K> {
    /// Returns whether no other key is due earlier, so that a waiting worker must set its timer again.
    fn delay(&mut self, key: K, at: Instant) -> bool {
        if let Some(known) = self.due.get(&key).copied() {
            if known.0 <= at {
                return false;
            }
            self.delayed.remove(&known);
        }
        self.sequence += 1;
        let slot = (at, self.sequence);
        let first = self.delayed.keys().next().is_none_or(|k| slot < *k);
        self.delayed.insert(slot, key.clone());
        self.due.insert(key, slot);
        first
    }

    /// Returns whether a worker can take it now.
    fn make_ready(&mut self, key: K, instruments: Option<&Instruments>) -> bool {
        if !self.dirty.insert(key.clone()) || self.processing.contains_key(&key) {
            return false;
        }
        self.push_ready(key, instruments);
        true
    }

    fn push_ready(&mut self, key: K, instruments: Option<&Instruments>) {
        if let Some(instruments) = instruments {
            instruments.added(self.ready.len() + 1);
        }
        self.ready.push_back((key, Instant::now()));
    }

    fn move_due(&mut self, now: Instant, instruments: Option<&Instruments>) {
        while let Some(first) = self.delayed.first_entry() {
            if first.key().0 > now {
                return;
            }
            let key = first.remove();
            self.due.remove(&key);
            self.make_ready(key, instruments);
        }
    }

    /// Takes a token from the shared retry bucket and returns the required delay.
    fn take_retry(&mut self, now: Instant) -> Duration {
        let full_at = self.bucket_full_at.unwrap_or(now).max(now) + RETRY_INTERVAL;
        self.bucket_full_at = Some(full_at);
        (full_at - now).saturating_sub(RETRY_INTERVAL * RETRY_BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hands_out_each_key_once_and_again_when_dirty() {
        let queue = WorkQueue::new();
        for key in ["a", "b", "a"] {
            queue.add(key);
        }
        assert_eq!(queue.next().await, Some("a"));
        queue.add("a");
        assert_eq!(queue.next().await, Some("b"));
        assert!(queue.is_empty(), "a is being worked on");
        queue.done(&"a");
        assert_eq!(queue.next().await, Some("a"));
        queue.close();
        assert_eq!(queue.next().await, None);
    }

    #[tokio::test]
    async fn delays_come_in_order_and_the_earliest_counts() {
        let queue = WorkQueue::new();
        queue.add_after("late", Duration::from_millis(100));
        queue.add_after("soon", Duration::from_millis(50));
        queue.add_after("late", Duration::from_secs(20));
        let start = Instant::now();
        assert_eq!(queue.next().await, Some("soon"));
        assert!(start.elapsed() >= Duration::from_millis(49));
        assert_eq!(queue.next().await, Some("late"));
        assert!(start.elapsed() >= Duration::from_millis(99) && start.elapsed() < Duration::from_secs(20));
    }

    #[tokio::test]
    async fn an_earlier_deadline_wakes_a_waiter() {
        let queue = WorkQueue::new();
        queue.add_after(1, Duration::from_secs(100));
        let other = queue.clone();
        let waiter = tokio::spawn(async move { other.next().await });
        tokio::task::yield_now().await;
        queue.add_after(2, Duration::from_millis(50));
        let start = Instant::now();
        assert_eq!(waiter.await.unwrap(), Some(2));
        assert!(start.elapsed() < Duration::from_secs(50));
    }

    #[tokio::test]
    async fn back_off_doubles_until_forgotten() {
        let queue = WorkQueue::new();
        let start = Instant::now();
        let mut waits = vec![];
        for _ in 0..4 {
            let before = start.elapsed();
            queue.add_rate_limited("a");
            queue.next().await;
            queue.done(&"a");
            waits.push((start.elapsed() - before).as_millis());
        }
        assert!(waits.iter().zip([5, 10, 20, 40]).all(|(waited, want)| *waited >= want), "{waits:?}");
        queue.forget(&"a");
        assert_eq!(queue.failures(&"a"), 0);
    }

    #[tokio::test]
    async fn a_resting_key_comes_once_after_its_pause_and_holds_up_no_other() {
        let queue = WorkQueue::new();
        let (start, pause) = (Instant::now(), Duration::from_millis(30));
        queue.throttle("long", Duration::from_secs(3600));
        queue.throttle("short", pause);
        for key in ["long", "other", "short", "short"] {
            queue.add(key);
        }
        assert_eq!(queue.next().await, Some("other"));
        assert_eq!(queue.next().await, Some("short"));
        assert!(start.elapsed() >= pause && queue.is_empty());
    }
}
