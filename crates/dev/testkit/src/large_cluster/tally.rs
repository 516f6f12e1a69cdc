//! What the simulated nodes and the administrator count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;

use crate::load::report::quantile;

#[derive(Default)]
pub struct Tally {
    /// Pods that their node has reported as ready.
    pub started_pods: AtomicUsize,
    /// Watches that a node wants, but does not have now.
    pub missing_watches: AtomicUsize,
    /// What the watches and their lists have received since the last report.
    pub received_bytes: AtomicUsize,
    /// The lists since then, and the attempts at a list or a watch that failed.
    pub lists: AtomicUsize,
    pub retries: AtomicUsize,
    /// The nodes that were marked as not ready since the last report.
    pub not_ready: Mutex<BTreeSet<u16>>,
    requests: Mutex<BTreeMap<&'static str, Requests>>,
}

#[derive(Default)]
struct Requests {
    latencies: Vec<Duration>,
    failures: usize,
}

impl Tally {
    /// Records how long a request of this kind takes, or that it fails.
    pub async fn timed<T>(&self, kind: &'static str, request: impl Future<Output = Result<T>>) -> Result<T> {
        let began = Instant::now();
        let result = request.await;

        let mut requests = self.requests.lock();
        let of_kind = requests.entry(kind).or_default();
        match &result {
            Ok(_) => of_kind.latencies.push(began.elapsed()),
            Err(_) => of_kind.failures += 1,
        }
        result
    }

    pub fn forget_requests(&self) {
        self.requests.lock().clear();
    }

    /// Prints the latencies and the nodes that were not ready, and starts again.
    pub fn report(&self) {
        for (kind, mut requests) in std::mem::take(&mut *self.requests.lock()) {
            requests.latencies.sort_unstable();
            let [median, slow] = [0.5, 0.99].map(|q| quantile(&requests.latencies, q).as_millis());
            let (count, failures) = (requests.latencies.len(), requests.failures);
            println!(
                "  {kind}: median {median} ms, 99th percentile {slow} ms; {count} answered, {failures} failed"
            );
        }

        let [bytes, lists, retries] =
            [&self.received_bytes, &self.lists, &self.retries].map(|count| count.swap(0, Ordering::Relaxed));
        println!("  watches: {} MB, {lists} lists, {retries} retries", bytes / 1_000_000);
        println!("  nodes that became NotReady: {}", std::mem::take(&mut *self.not_ready.lock()).len());
    }
}
