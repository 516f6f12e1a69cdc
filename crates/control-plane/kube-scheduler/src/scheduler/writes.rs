//! The scheduler's writes to the API, which run while it decides other pods.

use std::sync::Arc;

use hashbrown::HashMap;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tracing::Instrument;

use super::status_patch::StatusPatch;

/// The scheduler waits at this limit, which leaves room beside 64 slow writes.
const PODS_IN_FLIGHT_MAX: usize = 72;

pub(super) struct Writes {
    /// A task returns the UID of its pod, if it has one.
    tasks: JoinSet<Option<String>>,
    /// Closes when the latest write for a pod has ended, by the pod's UID.
    latest: HashMap<String, oneshot::Receiver<()>>,
    permits: Arc<Semaphore>,
}

impl Writes {
    pub(super) fn new() -> Writes {
        Writes {
            tasks: JoinSet::new(),
            latest: HashMap::new(),
            permits: Arc::new(Semaphore::new(PODS_IN_FLIGHT_MAX)),
        }
    }

    /// Waits until another pod may have writes in flight.
    pub(super) async fn permit(&mut self) -> Option<OwnedSemaphorePermit> {
        self.permits.clone().acquire_owned().await.ok()
    }

    pub(super) fn spawn(&mut self, write: impl Future<Output = ()> + Send + 'static) {
        self.reap();
        self.tasks.spawn(async move {
            write.await;
            None
        });
    }

    /// Runs `write` after the earlier writes for a pod, so that no report of a failure overtakes the pod's binding.
    pub(super) fn spawn_for(&mut self, uid: &str, write: impl Future<Output = ()> + Send + 'static) {
        self.reap();
        let (running, ended) = oneshot::channel();
        let earlier = self.latest.insert(uid.to_owned(), ended);
        let uid = uid.to_owned();
        let write = write.in_current_span();
        self.tasks.spawn(async move {
            if let Some(earlier) = earlier {
                let _closed = earlier.await;
            }
            write.await;
            drop(running);
            Some(uid)
        });
    }

    pub(super) fn report(&mut self, uid: &str, patch: StatusPatch, permit: OwnedSemaphorePermit) {
        if !patch.is_empty() {
            self.spawn_for(uid, async move {
                patch.send().await;
                drop(permit);
            });
        }
    }

    /// Waits for a write to end; `None` if none is in flight.
    pub(super) async fn join_next(&mut self) -> Option<()> {
        let ended = self.tasks.join_next().await?;
        self.forget(ended.ok().flatten());
        Some(())
    }

    fn reap(&mut self) {
        while let Some(ended) = self.tasks.try_join_next() {
            self.forget(ended.ok().flatten());
        }
    }

    fn forget(&mut self, uid: Option<String>) {
        if let Some(uid) = uid
            && self.latest.get_mut(&uid).is_some_and(|latest| latest.try_recv() == Err(TryRecvError::Closed))
        {
            self.latest.remove(&uid);
        }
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
