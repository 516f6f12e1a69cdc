//! Owns every component: starts them, restarts them on failure, and stops them in order.

use std::future::Future;
use std::time::Duration;

use anyhow::Result;
use futures::future::BoxFuture;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const BACKOFF_FIRST: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// A component that ran this long is considered to have been healthy.
const HEALTHY_AFTER: Duration = Duration::from_secs(60);
const STOP_WITHIN: Duration = Duration::from_secs(20);
/// As for a panic of the main thread.
const PANIC_EXIT_CODE: i32 = 101;

/// Makes a panic outside of a task end the process, so that a service manager restarts it. A task has an owner that
/// notices its end; a thread would be missing while everything else looks well.
pub fn end_on_thread_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        if tokio::task::try_id().is_none() {
            std::process::exit(PANIC_EXIT_CODE);
        }
    }));
}

/// Components that stop together.
#[derive(Default)]
pub struct Supervisor {
    tasks: JoinSet<&'static str>,
    shutdown: CancellationToken,
}

impl Supervisor {
    /// A supervisor whose components also stop on `shutdown`.
    pub fn within(shutdown: &CancellationToken) -> Supervisor {
        Supervisor { tasks: JoinSet::new(), shutdown: shutdown.child_token() }
    }

    /// Runs `component` until the supervisor stops, restarting it after a delay when it fails.
    pub fn keep_running<F>(
        &mut self,
        name: &'static str,
        start: impl Fn(CancellationToken) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        self.supervise(name, Box::new(move |shutdown| Box::pin(start(shutdown))));
    }

    /// Not generic, so that all components share its code.
    fn supervise(
        &mut self,
        name: &'static str,
        start: Box<dyn Fn(CancellationToken) -> BoxFuture<'static, Result<()>> + Send>,
    ) {
        let shutdown = self.shutdown.clone();
        self.tasks.spawn(async move {
            let mut backoff = BACKOFF_FIRST;
            while !shutdown.is_cancelled() {
                let started = tokio::time::Instant::now();
                // A task of its own, so that a panic is an error here and not the end of the supervisor.
                let child = shutdown.child_token();
                let outcome = tokio::spawn(start(child.clone())).await;
                child.cancel();
                if shutdown.is_cancelled() {
                    break;
                }
                match outcome {
                    Ok(Ok(())) => tracing::error!(component = name, "exited unexpectedly; restarting"),
                    Ok(Err(error)) => {
                        tracing::error!(component = name, "failed: {error:#}; restarting");
                    }
                    Err(panic) => tracing::error!(component = name, "crashed: {panic}; restarting"),
                }
                if started.elapsed() > HEALTHY_AFTER {
                    backoff = BACKOFF_FIRST;
                }
                tokio::select! {
                    () = shutdown.cancelled() => break,
                    () = tokio::time::sleep(backoff) => {}
                }
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }
            name
        });
    }

    /// Stops all components and waits for them, for a bounded time.
    pub async fn stop(mut self) {
        self.shutdown.cancel();
        let deadline = tokio::time::sleep(STOP_WITHIN);
        tokio::pin!(deadline);
        loop {
            tokio::select! {
                () = &mut deadline => {
                    tracing::warn!(left = self.tasks.len(), "components did not stop in time; no longer waiting for them");
                    self.tasks.abort_all();
                    return;
                }
                ended = self.tasks.join_next() => match ended {
                    Some(Ok(name)) => tracing::debug!(component = name, "stopped"),
                    Some(Err(_)) => {}
                    None => return,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_ends_the_process_unless_it_is_a_tasks() {
        const CHILD: &str = "ISOPOD_PANIC_CHILD";
        if std::env::var_os(CHILD).is_some() {
            end_on_thread_panic();
            assert!(tokio::spawn(async { panic!("a task") }).await.is_err());
            assert!(tokio::task::spawn_blocking(|| panic!("a blocking task")).await.is_err());
            let _ = std::thread::spawn(|| panic!("a thread")).join();
            return;
        }
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let child = child.args(["a_panic_ends_the_process", "--nocapture"]).env(CHILD, "1").output().unwrap();
        assert_eq!(child.status.code(), Some(PANIC_EXIT_CODE));
        assert!(String::from_utf8_lossy(&child.stderr).contains("a thread"));
    }
}
