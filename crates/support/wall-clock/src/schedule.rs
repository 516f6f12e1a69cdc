//! The loop for work that recurs on a schedule, such as snapshots and backups.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use jiff::Timestamp;

use crate::Timer;

/// Work that remembers its last run across restarts.
pub trait Recurring {
    /// Nothing runs for so long after the start, while what the work needs comes up.
    const START_DELAY: Duration;

    /// The first time of the schedule after the last run, which is in the past if it was missed. `None` is never.
    fn due(&mut self, now: Timestamp) -> impl Future<Output = Result<Option<Timestamp>>> + Send;

    /// Does the work and records the attempt, so that [`Recurring::due`] moves on even after a failure.
    fn run(&mut self) -> impl Future<Output = Result<()>> + Send;
}

/// Runs `work` whenever it is due, until it returns an error. One run makes up for all that were missed while the
/// machine was off or suspended, or that a step of the clock has skipped.
pub async fn follow<W: Recurring>(mut work: W) -> Result<Infallible> {
    tokio::time::sleep(W::START_DELAY).await;

    let mut timer = Timer::new();
    loop {
        let now = Timestamp::now();
        match work.due(now).await? {
            Some(due) if due <= now => work.run().await?,
            due => timer.sleep_until(due).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    struct Daily {
        last: Timestamp,
        runs: Vec<Instant>,
        checks: usize,
    }

    impl Recurring for &mut Daily {
        const START_DELAY: Duration = Duration::from_secs(60);

        async fn due(&mut self, _: Timestamp) -> Result<Option<Timestamp>> {
            self.checks += 1;
            Ok(Some(self.last + DAY))
        }

        async fn run(&mut self) -> Result<()> {
            self.last = Timestamp::now();
            self.runs.push(Instant::now());
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_run_makes_up_for_a_year_and_nothing_is_polled_until_the_next() {
        let mut daily = Daily { last: Timestamp::now() - 365 * DAY, runs: Vec::new(), checks: 0 };
        let start = Instant::now();
        tokio::time::timeout(DAY / 2, follow(&mut daily)).await.unwrap_err();

        assert_eq!(daily.runs, [start + Duration::from_secs(60)]);
        assert_eq!(daily.checks, 2);
    }
}
