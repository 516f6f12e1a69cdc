//! The loop every controller runs.

pub(crate) mod activity;

use std::fmt::Debug;
use std::future::Future;
use std::hash::Hash;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::WorkQueue;

const FAILED: &str = "failed to reconcile the object; will be retried with back-off";

/// Processes keys, at most `n` at a time, until `shutdown`. `work` returns an optional requeue delay; on failure the
/// key is retried with back-off. No task or future exists while idle.
///
/// Each call of `work` runs in a span that names the key, inside the caller's span, which names the controller.
pub async fn run_workers<K, F, Fut, E>(queue: WorkQueue<K>, n: usize, shutdown: CancellationToken, work: F)
where
    K: Clone + Eq + Hash + Debug + Send + Sync + 'static,
    F: Fn(K) -> Fut,
    Fut: Future<Output = Result<Option<Duration>, E>> + Send + 'static,
    E: Into<anyhow::Error> + 'static,
{
    let mut running = JoinSet::new();
    loop {
        let key = tokio::select! {
            _ = shutdown.cancelled() => break,
            Some(_) = running.join_next() => continue,
            key = queue.next(), if running.len() < n => key,
        };
        let Some(key) = key else { break };

        // At error level, so that every warning names its object.
        let span = tracing::error_span!("reconcile", object = ?key);
        // Many controllers plan before they return their future; a panic there is one key's failure, too.
        let sync = std::panic::catch_unwind(AssertUnwindSafe(|| span.in_scope(|| work(key.clone()))));
        let sync: BoxFuture<'static, anyhow::Result<_>> = match sync {
            Ok(sync) => sync.map_err(Into::into).boxed(),
            Err(panic) => async move { std::panic::resume_unwind(panic) }.boxed(),
        };
        running.spawn(activity::logged(process(queue.clone(), key, sync)).instrument(span));
    }
    queue.close();
    running.shutdown().await;
}

/// Runs one sync and requeues its key as the result demands. The sync is boxed, so that controllers share the code of this task.
async fn process<K>(queue: WorkQueue<K>, key: K, sync: BoxFuture<'static, anyhow::Result<Option<Duration>>>)
where
    K: Clone + Eq + Hash + Debug + Send + Sync + 'static,
{
    match AssertUnwindSafe(sync).catch_unwind().await {
        Ok(Ok(again)) => {
            queue.forget(&key);
            if let Some(delay) = again {
                activity::log_requeue(delay);
                queue.add_after(key.clone(), delay);
            }
        }
        Ok(Err(error)) => {
            let failures = queue.failures(&key).saturating_add(1);
            // A race with another writer or with our own cache: the next sync resolves it.
            if is_conflict(&error) || failures <= 2 {
                tracing::debug!(failures, error = describe(&error), "{FAILED}");
            } else {
                tracing::warn!(failures, error = describe(&error), "{FAILED}");
            }
            queue.add_rate_limited(key.clone());
        }
        Err(_) => {
            tracing::error!("the controller panicked, which is a bug; the object will be retried");
            queue.add_rate_limited(key.clone());
        }
    }
    queue.done(&key);
}

fn is_conflict(error: &anyhow::Error) -> bool {
    error.chain().any(|e| match e.downcast_ref::<kube::Error>() {
        Some(kube::Error::Api(status)) => status.code == 409,
        _ => false,
    })
}

/// An API error by its message alone; others with their causes.
fn describe(error: &anyhow::Error) -> String {
    match error.downcast_ref::<kube::Error>() {
        Some(kube::Error::Api(status)) => status.message.clone(),
        _ => format!("{error:#}"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn retries_failures_and_panics() {
        let queue = WorkQueue::new();
        queue.add("a");
        let (calls, stop) = (Arc::new(AtomicUsize::new(0)), CancellationToken::new());
        let (seen, end) = (calls.clone(), stop.clone());
        run_workers(queue, 2, stop, move |_| {
            let (seen, end) = (seen.clone(), end.clone());
            async move {
                match seen.fetch_add(1, Ordering::SeqCst) {
                    0 => anyhow::bail!("first"),
                    1 => panic!("second"),
                    2 => Ok(Some(Duration::from_millis(20))),
                    _ => {
                        end.cancel();
                        Ok(None)
                    }
                }
            }
        })
        .await;
        assert_eq!(calls.load(Ordering::SeqCst), 4);
    }

    #[tokio::test]
    async fn a_panic_while_planning_one_key_leaves_the_others_their_turn() {
        let (queue, stop) = (WorkQueue::new(), CancellationToken::new());
        queue.add("bad");
        queue.add("good");
        run_workers(queue, 1, stop.clone(), |key| {
            assert_eq!(key, "good");
            stop.cancel();
            async { anyhow::Ok(None) }
        })
        .await;
        assert!(stop.is_cancelled());
    }
}
