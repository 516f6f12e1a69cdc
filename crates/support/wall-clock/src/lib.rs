//! Waits for dates.
//!
//! Tokio's timers measure durations. They know nothing of a clock that is set, as NTP does on a machine without a
//! battery, and they stand still while the machine is suspended. A [`Timer`] also wakes in both cases.

mod announcements;
pub mod schedule;
mod steps;

use std::time::Duration;

use jiff::Timestamp;
use tokio::sync::watch;

/// A timer that wakes early when the clock is set, in either direction, or the machine resumes.
///
/// Create it before the loop that reads the clock, and read the clock again after each wait. A step between two waits
/// ends the second at once, so none is missed. All waits are cancel-safe, and follow tokio's paused time.
pub struct Timer {
    steps: watch::Receiver<()>,
}

impl Default for Timer {
    fn default() -> Timer {
        Timer::new()
    }
}

impl Timer {
    /// A timer that notices all steps from now on.
    pub fn new() -> Timer {
        Timer { steps: steps::subscribe() }
    }

    /// Waits until the clock is set.
    pub async fn clock_set(&mut self) {
        if self.steps.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Waits for a delay that was computed from the date, or until the clock is set.
    pub async fn sleep(&mut self, delay: Duration) {
        let _ = tokio::time::timeout(delay, self.clock_set()).await;
    }

    /// Waits until `date`, or until the clock is set. Without a date, it waits only for the latter.
    pub async fn sleep_until(&mut self, date: Option<Timestamp>) {
        let Some(date) = date else { return self.clock_set().await };
        let delay = Duration::try_from(date.duration_since(Timestamp::now())).unwrap_or_default();
        self.sleep(delay).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[tokio::test(start_paused = true)]
    async fn a_wait_ends_at_its_date() {
        let (mut timer, start) = (Timer::new(), Instant::now());
        timer.sleep_until(Some(Timestamp::UNIX_EPOCH)).await;
        assert_eq!(start.elapsed(), Duration::ZERO);

        timer.sleep_until(Some(Timestamp::now() + HOUR)).await;
        assert!(start.elapsed().abs_diff(HOUR) < Duration::from_secs(60));
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_ends_one_wait_even_if_it_came_before_the_wait() {
        let (clock, steps) = watch::channel(());
        let (mut timer, start) = (Timer { steps }, Instant::now());

        clock.send_replace(());
        timer.sleep(HOUR).await;
        assert_eq!(start.elapsed(), Duration::ZERO);

        timer.sleep(HOUR).await;
        assert_eq!(start.elapsed(), HOUR);

        let step_later = async {
            tokio::time::sleep(HOUR).await;
            clock.send_replace(());
        };
        tokio::join!(timer.sleep_until(Some(Timestamp::MAX)), step_later);
        assert_eq!(start.elapsed(), 2 * HOUR);
    }
}
