//! Access to the scheduler's state. A search for devices may hold it for seconds, which must not stop the runtime's
//! threads: they also serve the API and renew leases.

use std::sync::Arc;
use std::time::{Duration, Instant};

use client::blocking::{self, is_multi_threaded};
use parking_lot::{Mutex, MutexGuard};

use super::{Shared, State};
use crate::pod::Pod;

/// A step that has held the state for this long hands it to a waiting informer. After a plain unlock, the next step
/// would take the state again before the informer wakes: among steps of 1 ms, it would wait until the last has ended.
const HAND_OVER_AFTER: Duration = Duration::from_micros(500);
/// Longer than an ordinary decision.
const LONG_HOLD: Duration = Duration::from_millis(50);
/// After a long hold, the informers get this fraction of its time to deliver what has piled up.
const REST_DIVISOR: u32 = 10;

#[derive(Default)]
pub(crate) struct StateLock(Mutex<State>);

impl StateLock {
    /// During a long wait, another thread takes over the tasks of this one.
    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        blocking::lock(&self.0)
    }
}

impl Shared {
    /// Runs a step of a pod's attempt, on a thread of its own if the pod claims devices. Returns `None` if the pod has
    /// left the queue or the runtime stops.
    pub(super) async fn run_step<T: Send + 'static>(
        self: &Arc<Self>,
        pod: &Arc<Pod>,
        step: impl FnOnce(&mut State, &Arc<Pod>) -> T + Send + 'static,
    ) -> Option<T> {
        let locked_step = move |shared: &Shared, pod: &Arc<Pod>| {
            let mut state = shared.state.lock();
            let began = Instant::now();
            let outcome = state.is_waiting(&pod.uid).then(|| step(&mut state, pod));

            if began.elapsed() > HAND_OVER_AFTER {
                MutexGuard::unlock_fair(state);
            }
            outcome
        };
        if pod.device_claims.is_empty() && pod.offered_by_classes.is_empty() || !is_multi_threaded() {
            return locked_step(self, pod);
        }

        let shared = self.clone();
        let pod = pod.clone();
        let began = Instant::now();
        let span = tracing::Span::current();
        let traced_step = move || span.in_scope(|| locked_step(&shared, &pod));
        let outcome = match tokio::task::spawn_blocking(traced_step).await {
            Ok(outcome) => outcome,
            Err(error) => std::panic::resume_unwind(error.try_into_panic().ok()?),
        };

        let took = began.elapsed();
        if took > LONG_HOLD {
            tokio::time::sleep(took / REST_DIVISOR).await;
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn other_tasks_run_while_an_informer_waits_for_a_search_for_devices() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
        let shared = Arc::new(Shared::default());
        let device_claims = apimachinery::object::typed(&serde_json::json!([{"name": "c"}])).unwrap();
        let pod = Arc::new(Pod { uid: "p".into(), device_claims, ..Pod::default() });
        shared.state.lock().queue.put(pod.clone(), true);

        let (started, starts) = channel();
        let (finish, finished) = channel();
        let search = runtime.spawn({
            let shared = shared.clone();
            let started = started.clone();
            let step = move |_: &mut State, _: &Arc<Pod>| {
                started.send(()).unwrap();
                finished.recv_timeout(Duration::from_secs(60))
            };
            async move { shared.run_step(&pod, step).await }
        });
        starts.recv().unwrap();

        runtime.spawn(async move {
            started.send(()).unwrap();
            drop(shared.state.lock());
        });
        starts.recv().unwrap();

        runtime.spawn(async move { finish.send(()) });
        assert_eq!(runtime.block_on(search).unwrap(), Some(Ok(())));
    }
}
