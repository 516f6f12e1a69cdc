//! Background tasks that end with the kubelet.

use std::time::Duration;

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Cheap to clone. Each task must end by itself once `shutdown` is cancelled.
#[derive(Clone, Default)]
pub struct Tasks {
    pub shutdown: CancellationToken,
    tracker: TaskTracker,
}

impl Tasks {
    pub fn new(shutdown: CancellationToken) -> Tasks {
        Tasks { shutdown, tracker: TaskTracker::new() }
    }

    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        erased::spawn(self.tracker.track_future(task))
    }

    /// Sleeps; returns false if shutdown interrupts it.
    pub async fn pause(&self, time: Duration) -> bool {
        tokio::select! {
            _ = self.shutdown.cancelled() => false,
            _ = tokio::time::sleep(time) => true,
        }
    }

    /// Returns when all tasks have ended.
    pub async fn ended(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }
}
