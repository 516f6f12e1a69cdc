//! Blocking, for threads that belong to a Tokio runtime.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::runtime::Handle;

pub const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub trait Wait: Future + Sized {
    /// Blocks until the future has its output.
    fn wait(self) -> Self::Output {
        Handle::current().block_on(self)
    }
}

impl<F: Future> Wait for F {}

pub fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T> {
    let outcome = tokio::time::timeout(limit, work).wait();
    outcome.ok().with_context(|| format!("no answer within {} s", limit.as_secs()))
}

pub fn wait_until(what: &str, limit: Duration, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    let began = Instant::now();
    while !is_done()? {
        ensure!(began.elapsed() < limit, "gave up waiting until {what}, after {} s", limit.as_secs());
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
