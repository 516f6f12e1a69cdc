//! The moment at which nobody waits for a request any more. A runtime that still runs then is killed.

use std::cell::Cell;
use std::time::{Duration, Instant};

use crate::error::{Code, Result};
use crate::executor;

const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);

pub struct Deadline(Cell<Option<Instant>>);

impl Deadline {
    /// A request without a timeout has 0.
    pub fn of_request(timeout_nanos: i64) -> Self {
        let timeout = u64::try_from(timeout_nanos).ok().filter(|nanos| *nanos > 0);
        Self(Cell::new(timeout.map(|nanos| Instant::now() + Duration::from_nanos(nanos))))
    }

    /// Cleaning up goes on after containerd has stopped waiting.
    pub fn for_cleanup() -> Self {
        Self(Cell::new(Some(Instant::now() + CLEANUP_TIMEOUT)))
    }

    /// Leaves at most `left`, also to work that is under way.
    pub fn shorten(&self, left: Duration) {
        let latest = Instant::now() + left;
        self.0.update(|end| Some(end.map_or(latest, |end| end.min(latest))));
    }

    /// Drops `work` at the deadline. The error then begins with `failure`.
    pub async fn limit<T>(&self, failure: &str, work: impl Future<Output = T>) -> Result<T> {
        let passed = executor::until(|| self.0.get().is_some_and(executor::is_due));
        let output = executor::unless(passed, work).await;
        output.ok_or_else(|| Code::DeadlineExceeded.error(format!("{failure}: it did not finish in time")))
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn work_under_way_ends_at_the_earlier_of_two_limits() {
        let soon = Duration::from_millis(1);
        for (timeout_nanos, left) in [(0, soon), (i64::MAX, soon), (1_000_000, Duration::from_secs(3600))] {
            let deadline = Rc::new(Deadline::of_request(timeout_nanos));
            let shared = deadline.clone();
            executor::spawn(async move { shared.shorten(left) });

            let result = executor::block_on(deadline.limit("", executor::sleep(Duration::from_secs(30))));
            assert_eq!(result.unwrap_err().code, Code::DeadlineExceeded);
        }
    }
}
