//! The scheduler's writes to the API, which run while it decides other pods.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

/// The scheduler waits at this limit, which leaves room beside 64 slow writes.
const PODS_IN_FLIGHT_MAX: usize = 72;

pub(super) struct Writes {
    tasks: JoinSet<()>,
    permits: Arc<Semaphore>,
}

impl Writes {
    pub(super) fn new() -> Writes {
        Writes { tasks: JoinSet::new(), permits: Arc::new(Semaphore::new(PODS_IN_FLIGHT_MAX)) }
    }

    /// Waits until another pod may have writes in flight.
    pub(super) async fn permit(&mut self) -> Option<OwnedSemaphorePermit> {
        self.permits.clone().acquire_owned().await.ok()
    }

    pub(super) fn spawn(&mut self, write: impl Future<Output = ()> + Send + 'static) {
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn(write);
    }

    /// Waits for a write to end; `None` if none is in flight.
    pub(super) async fn join_next(&mut self) -> Option<()> {
        self.tasks.join_next().await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_write_that_panics_frees_its_permit() {
        let mut writes = Writes::new();
        let mut permits = Vec::new();
        for _ in 0..PODS_IN_FLIGHT_MAX {
            permits.push(writes.permit().await);
        }
        assert_eq!(writes.permits.available_permits(), 0);
        writes.spawn(async move {
            let _permits = permits;
            panic!("on purpose");
        });
        let permit = tokio::time::timeout(Duration::from_secs(30), writes.permit()).await;
        assert!(permit.unwrap().is_some());
    }
}
