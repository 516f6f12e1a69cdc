//! Owns long-running tasks, components or controllers: starts them, restarts them on failure, and stops them.

use std::time::Duration;

use anyhow::Result;
use backoff::Backoff;
use futures::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

const RESTART: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// A task that ran this long is considered to have been healthy.
const HEALTHY_AFTER: Duration = Duration::from_secs(60);
const STOP_WITHIN: Duration = Duration::from_secs(20);

/// Tasks that stop together. Dropping the supervisor aborts them.
#[derive(Default)]
pub struct Supervisor {
    tasks: JoinSet<&'static str>,
    shutdown: CancellationToken,
}

#[derive(Clone, Copy, PartialEq)]
enum Restart {
    Always,
    OnFailure,
}

type Start = Box<dyn Fn(CancellationToken) -> BoxFuture<'static, Result<()>> + Send>;

impl Supervisor {
    /// A supervisor whose tasks also stop on `shutdown`.
    pub fn within(shutdown: &CancellationToken) -> Supervisor {
        Supervisor { tasks: JoinSet::new(), shutdown: shutdown.child_token() }
    }

    /// Runs a task until the supervisor stops, restarting it after a delay whenever it ends. The token of each run is
    /// cancelled when the run is to end or has ended.
    pub fn keep_running<F>(
        &mut self,
        name: &'static str,
        start: impl Fn(CancellationToken) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        self.supervise(name, Restart::Always, Box::new(move |shutdown| Box::pin(start(shutdown))));
    }

    /// As [`Supervisor::keep_running`], for a task that may find nothing to do: only an error or a panic restarts it.
    pub fn restart_on_failure<F>(
        &mut self,
        name: &'static str,
        start: impl Fn(CancellationToken) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        self.supervise(name, Restart::OnFailure, Box::new(move |shutdown| Box::pin(start(shutdown))));
    }

    /// Not generic, so that all tasks share its code.
    fn supervise(&mut self, name: &'static str, restart: Restart, start: Start) {
        let shutdown = self.shutdown.clone();
        self.tasks.spawn(async move {
            let mut delays = RESTART.delays();
            while !shutdown.is_cancelled() {
                let (started, run) = (Instant::now(), shutdown.child_token());
                let ended = run.clone().drop_guard();
                // A task of its own, so that a panic is an error here and not the end of the supervisor.
                let task = AbortOnDropHandle::new(erased::spawn(start(run)));
                let outcome = task.await;
                drop(ended);
                match outcome {
                    _ if shutdown.is_cancelled() => break,
                    Ok(Ok(())) if restart == Restart::OnFailure => break,
                    Ok(Ok(())) => {
                        tracing::error!(component = name, "the component exited unexpectedly; restarting it")
                    }
                    Ok(Err(error)) => {
                        tracing::error!(component = name, "the component failed: {error:#}; restarting it")
                    }
                    Err(panic) => {
                        tracing::error!(component = name, "the component crashed: {panic}; restarting it")
                    }
                }
                if started.elapsed() > HEALTHY_AFTER {
                    delays.reset();
                }
                shutdown.run_until_cancelled(tokio::time::sleep(delays.next_delay())).await;
            }
            name
        });
    }

    /// Stops all tasks and waits for them, for a bounded time.
    pub async fn stop(mut self) {
        self.shutdown.cancel();
        let stopped = async {
            while let Some(ended) = self.tasks.join_next().await {
                if let Ok(name) = ended {
                    tracing::debug!(component = name, "stopped");
                }
            }
        };
        if tokio::time::timeout(STOP_WITHIN, stopped).await.is_err() {
            let still_running = self.tasks.len();
            tracing::warn!(
                still_running,
                "some components did not stop within {STOP_WITHIN:?}; continuing the shutdown"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::sync::mpsc::unbounded_channel;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_is_restarted_after_errors_and_panics_until_it_succeeds() {
        let (runs, mut seen) = unbounded_channel();
        let (mut supervisor, count) = (Supervisor::default(), AtomicU32::new(0));
        supervisor.restart_on_failure("task", move |token| {
            runs.send((Instant::now(), token)).unwrap();
            let run = count.fetch_add(1, Ordering::Relaxed);
            async move {
                assert_ne!(run, 1, "a panic");
                anyhow::ensure!(run == 3, "an error");
                Ok(())
            }
        });
        let mut starts = vec![];
        while let Some(start) = seen.recv().await {
            starts.push(start);
        }
        assert_eq!(starts.len(), 4);
        assert!(starts.iter().all(|(_, token)| token.is_cancelled()));
        assert!(starts[3].0 - starts[2].0 >= 4 * RESTART.first);
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_is_to_keep_running_is_restarted_when_it_returns() {
        let (runs, mut seen) = unbounded_channel();
        let mut supervisor = Supervisor::default();
        supervisor.keep_running("task", move |_| {
            runs.send(()).unwrap();
            async { Ok(()) }
        });
        assert_eq!((seen.recv().await, seen.recv().await), (Some(()), Some(())));
        supervisor.stop().await;
        assert_eq!(seen.recv().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_does_not_stop_is_aborted() {
        let (runs, mut seen) = unbounded_channel();
        let mut supervisor = Supervisor::default();
        supervisor.keep_running("task", move |_| {
            let runs = runs.clone();
            async move {
                runs.send(()).unwrap();
                std::future::pending().await
            }
        });
        seen.recv().await.unwrap();
        supervisor.stop().await;
        assert_eq!(tokio::time::timeout(STOP_WITHIN, seen.recv()).await, Ok(None));
    }
}
