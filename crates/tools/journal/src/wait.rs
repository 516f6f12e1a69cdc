//! Blocks on futures and conditions, in threads that belong to a Tokio runtime.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::runtime::Handle;

/// How long a command waits for a controller to act, for example to bind a claim or to remove an object.
pub const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a command that has got a signal waits for its other threads' requests in flight, before it cleans up
/// regardless.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(2);

static IS_FROZEN: AtomicBool = AtomicBool::new(false);
static CALLS_IN_PROGRESS: AtomicUsize = AtomicUsize::new(0);
thread_local! {
    static HAS_FROZEN_OTHERS: Cell<bool> = const { Cell::new(false) };
}

/// Lets blocking code wait for a future.
pub trait Wait: Future + Sized {
    /// Blocks until the future has its output. If another thread has begun to clean up after a signal, this never
    /// returns.
    fn wait(self) -> Self::Output {
        unless_frozen(|| Handle::current().block_on(self))
    }
}

impl<F: Future> Wait for F {}

/// Calls `call` and returns its result, unless another thread has called [`freeze_other_threads`]. In that case, this
/// thread blocks for ever, before or after the call.
pub fn unless_frozen<T>(call: impl FnOnce() -> T) -> T {
    let must_stop = || IS_FROZEN.load(Ordering::SeqCst) && !HAS_FROZEN_OTHERS.get();

    CALLS_IN_PROGRESS.fetch_add(1, Ordering::SeqCst);
    let outcome = (!must_stop()).then(call);
    CALLS_IN_PROGRESS.fetch_sub(1, Ordering::SeqCst);

    match outcome {
        Some(outcome) if !must_stop() => outcome,
        _ => loop {
            std::thread::park();
        },
    }
}

/// Stops all other threads for good at their next API or node request, so that the caller can end their work
/// undisturbed after a signal.
pub fn freeze_other_threads() {
    HAS_FROZEN_OTHERS.set(true);
    IS_FROZEN.store(true, Ordering::SeqCst);

    let began = Instant::now();
    while CALLS_IN_PROGRESS.load(Ordering::SeqCst) > 0 && began.elapsed() < FREEZE_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL / 10);
    }
}

/// Blocks until `work` has its output, and fails if that takes longer than `limit`.
pub fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T> {
    let outcome = tokio::time::timeout(limit, work).wait();
    outcome.ok().with_context(|| format!("no answer within {} s", limit.as_secs()))
}

/// Polls `is_done` until it returns true. Fails after `limit`, with `what` as the awaited condition in the message.
pub fn wait_until(what: &str, limit: Duration, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    let began = Instant::now();
    while !is_done()? {
        ensure!(began.elapsed() < limit, "gave up waiting until {what}, after {} s", limit.as_secs());
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
