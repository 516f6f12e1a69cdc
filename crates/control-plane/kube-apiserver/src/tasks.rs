//! Background tasks and their shutdown.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Spawns background tasks, which the server awaits at shutdown.
#[derive(Clone, Default)]
pub struct Tasks {
    tracker: TaskTracker,
    ending: CancellationToken,
}

impl Tasks {
    pub fn new(tracker: TaskTracker, ending: CancellationToken) -> Tasks {
        Tasks { tracker, ending }
    }

    /// A child set, whose tasks can be stopped before the server shuts down.
    pub fn child(&self) -> Tasks {
        Tasks { tracker: self.tracker.clone(), ending: self.ending.child_token() }
    }

    /// Cancels the tasks of this set.
    pub fn end(&self) {
        self.ending.cancel();
    }

    pub fn ending(&self) -> &CancellationToken {
        &self.ending
    }

    /// Spawns a task that is dropped on cancellation.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let ending = self.ending.clone();
        erased::spawn(self.tracker.track_future(async move {
            ending.run_until_cancelled(work).await;
        }));
    }
}
