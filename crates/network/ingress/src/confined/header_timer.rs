//! The timer for the headers of an HTTP/1 connection's requests.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use parking_lot::Mutex;

use crate::confined::limits::HEADERS_WITHIN;

/// A connection is quiet once it has waited so long for a request's headers.
pub const QUIET_AFTER: Duration = Duration::from_secs(1);

/// hyper starts a timeout for each request and drops it before the next. Here they all share one timer of the runtime:
/// moving its deadline forward is one atomic write, whereas a new timer locks the timer wheel to be inserted and removed.
#[derive(Clone)]
pub struct HeaderTimer(Arc<Mutex<State>>);

struct State {
    sleep: Pin<Box<tokio::time::Sleep>>,
    /// The timeout's deadline, while `sleep` only lasts until the connection is quiet.
    later: Option<Instant>,
    is_quiet: bool,
    is_carried_over: bool,
}

impl Default for HeaderTimer {
    fn default() -> HeaderTimer {
        let sleep = Box::pin(tokio::time::sleep(Duration::ZERO));
        HeaderTimer(Arc::new(Mutex::new(State {
            sleep,
            later: None,
            is_quiet: false,
            is_carried_over: false,
        })))
    }
}

impl HeaderTimer {
    /// Whether hyper is waiting for headers, and has been for [`QUIET_AFTER`].
    pub fn is_quiet(&self) -> bool {
        self.0.lock().is_quiet
    }

    /// Makes the next timeout continue the last one.
    pub fn carry_over(&self) {
        self.0.lock().is_carried_over = true;
    }

    /// Waits for the deadline of the last timeout.
    pub fn poll_expired(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.0.lock();
        loop {
            ready!(state.sleep.as_mut().poll(context));
            let Some(deadline) = state.later.take() else { return Poll::Ready(()) };
            state.is_quiet = true;
            state.sleep.as_mut().reset(deadline.into());
        }
    }
}

impl Timer for HeaderTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        let mut state = self.0.lock();
        if !std::mem::take(&mut state.is_carried_over) {
            state.later = Some(deadline);
            state.sleep.as_mut().reset((deadline - (HEADERS_WITHIN - QUIET_AFTER)).into());
        }
        Box::pin(Timeout(self.clone()))
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into()
    }
}

struct Timeout(HeaderTimer);

impl Future for Timeout {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.0.poll_expired(context)
    }
}

impl Sleep for Timeout {}

impl Drop for Timeout {
    fn drop(&mut self) {
        self.0.0.lock().is_quiet = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_timeout_counts_from_its_own_start() {
        let (timer, limit) = (HeaderTimer::default(), Duration::from_secs(30));
        assert!(tokio::time::timeout(limit / 2, timer.sleep(limit)).await.is_err());
        // After a timeout that was dropped, and after one that expired.
        for _ in 0..2 {
            let start = timer.now();
            timer.sleep(limit).await;
            assert_eq!((timer.now() - start).as_secs(), 30);
        }
    }
}
