//! A timer that waits for a wall-clock time, and notices when the system clock jumps.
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
/// Create the timer before the loop that reads the clock, and read the clock again after each wait. If the clock jumps
/// between two waits, the second wait ends at once, so no jump is missed. All waits are cancel-safe, and follow tokio's
/// paused time.
pub struct Timer {
    steps: watch::Receiver<()>,
}

impl Default for Timer {
    fn default() -> Timer {
        Timer::new()
    }
}

impl Timer {
    /// Creates a timer that notices every jump of the clock from now on.
    pub fn new() -> Timer {
        Timer { steps: steps::subscribe() }
    }

    /// Waits until the system clock is set, or the machine resumes from suspend.
    pub async fn clock_set(&mut self) {
        if self.steps.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Waits for `delay`, but returns early if the clock is set. Use it for a delay that was computed from the wall
    /// clock.
    pub async fn sleep(&mut self, delay: Duration) {
        let _ = tokio::time::timeout(delay, self.clock_set()).await;
    }

    /// Waits until `date`, but returns early if the clock is set. With `None`, waits only for the clock to be set.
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
