//! The scheduler's writes to the API, which run while it decides other pods.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use transport::stages::{self, BATCH_MAX, Request};

/// At the limit the scheduler waits until a whole batch fits, so 64 slow writes do not block it.
const PODS_IN_FLIGHT_MAX: usize = 64 + BATCH_MAX;
/// A write waits for its batch no longer than this and one more decision.
const DELAY_MAX: Duration = Duration::from_millis(2);

/// Starts writes in batches, which an API server in this process handles in [`stages`].
pub(super) struct Writes {
    batch: Vec<Request>,
    batch_began: Instant,
    tasks: JoinSet<()>,
    permits: Arc<Semaphore>,
}

impl Writes {
    pub(super) fn new() -> Writes {
        let permits = Arc::new(Semaphore::new(PODS_IN_FLIGHT_MAX));
        Writes { batch: Vec::new(), batch_began: Instant::now(), tasks: JoinSet::new(), permits }
    }

    /// Waits until another pod may have writes in flight.
    pub(super) async fn permit(&mut self) -> Option<OwnedSemaphorePermit> {
        if self.permits.available_permits() == 0 {
            self.flush();
            // Room for a whole batch: otherwise each write that ends would be followed by a batch of one.
            drop(self.permits.acquire_many(BATCH_MAX as u32).await);
        }
        self.permits.clone().acquire_owned().await.ok()
    }

    pub(super) fn spawn(&mut self, write: impl Future<Output = ()> + Send + 'static) {
        if self.batch.is_empty() {
            self.batch_began = Instant::now();
        }
        // A panic, which its hook reports, must not end the other writes of the batch's task.
        self.batch.push(Box::pin(AssertUnwindSafe(write).catch_unwind().map(drop)));
        self.flush_if_due();
    }

    pub(super) fn flush_if_due(&mut self) {
        if self.batch.len() >= BATCH_MAX || self.batch_began.elapsed() >= DELAY_MAX {
            self.flush();
        }
    }

    /// Starts the writes that wait for their batch. Must precede any wait of the scheduler.
    pub(super) fn flush(&mut self) {
        if !self.batch.is_empty() {
            self.tasks.spawn(stages::run(std::mem::take(&mut self.batch)));
        }
        while self.tasks.try_join_next().is_some() {}
    }

    /// Waits for a batch to end; `None` if none is in flight.
    pub(super) async fn join_next(&mut self) -> Option<()> {
        self.tasks.join_next().await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiting_for_a_permit_starts_the_writes_that_hold_them() {
        let mut writes = Writes::new();
        let mut permits = Vec::new();
        for _ in 0..PODS_IN_FLIGHT_MAX {
            permits.push(writes.permit().await);
        }
        writes.spawn(async move { drop(permits) });
        let permit = tokio::time::timeout(Duration::from_secs(30), writes.permit()).await;
        assert!(permit.unwrap().is_some());
    }

    #[tokio::test]
    async fn a_write_that_panics_ends_no_other_of_its_batch() {
        let mut writes = Writes::new();
        let (sender, written) = tokio::sync::oneshot::channel();
        writes.spawn(async { panic!("on purpose") });
        writes.spawn(async { sender.send(()).unwrap() });
        writes.flush();
        assert_eq!(written.await, Ok(()));
    }
}
