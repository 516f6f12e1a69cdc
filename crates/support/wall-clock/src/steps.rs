//! The process's one thread that notices steps of the clock. It starts with the first timer.
//!
//! It is a thread, and not a task, so that it needs no particular runtime and adds no timer to a paused one.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use tokio::sync::watch;

use crate::announcements::Announcements;

/// For steps that are not announced, as in a sandbox or under libfaketime.
const COMPARE_INTERVAL: Duration = Duration::from_secs(15);
/// Smaller steps are noticed once they add up to this.
const STEP_MIN: SignedDuration = SignedDuration::from_secs(1);
/// A reading of both clocks that takes longer was interrupted, and could look like a step.
const READING_MAX: Duration = Duration::from_millis(100);

/// A channel that changes at each step from now on.
pub(crate) fn subscribe() -> watch::Receiver<()> {
    static STEPS: LazyLock<watch::Sender<()>> = LazyLock::new(start);
    STEPS.subscribe()
}

fn start() -> watch::Sender<()> {
    let (steps, first) = (watch::Sender::new(()), Reading::now());
    let sender = steps.clone();

    let thread = std::thread::Builder::new().name("wall-clock".into());
    if let Err(error) = thread.spawn(move || watch_clock(first, &sender)) {
        tracing::warn!(%error, "failed to start a thread; if the clock is set, renewals and schedules will be late");
    }
    steps
}

fn watch_clock(mut known: Reading, steps: &watch::Sender<()>) {
    let announcements = Announcements::open().ok();
    loop {
        // This comes first, since the clock may have been set before the kernel was asked to announce it.
        if let Some(step) = known.advance(Reading::now()) {
            tracing::info!(seconds = step.as_secs(), "the clock was set, or the machine has resumed");
            steps.send_replace(());
        }

        match &announcements {
            Some(announcements) => announcements.wait(COMPARE_INTERVAL),
            None => std::thread::sleep(COMPARE_INTERVAL),
        }
    }
}

/// Both clocks at one moment. They differ only by steps and suspensions, because NTP slews them alike.
#[derive(Clone, Copy)]
struct Reading {
    date: Timestamp,
    instant: Instant,
}

impl Reading {
    fn now() -> Reading {
        loop {
            let instant = Instant::now();
            let date = Timestamp::now();
            if instant.elapsed() < READING_MAX {
                return Reading { date, instant };
            }
        }
    }

    /// If the clock has stepped since this reading, returns by how much, and becomes the `later` one.
    fn advance(&mut self, later: Reading) -> Option<SignedDuration> {
        // In the simulation, this thread's clocks stand still at their start, which is before the first reading.
        let elapsed = later.instant.checked_duration_since(self.instant)?;
        let elapsed = SignedDuration::try_from(elapsed).ok()?;
        let step = later.date.duration_since(self.date) - elapsed;
        if step.abs() < STEP_MIN {
            return None;
        }

        *self = later;
        Some(step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_that_lag_together_have_not_stepped() {
        let (start, lag) = (Reading::now(), Duration::from_secs(60));
        let mut known = Reading { date: start.date + lag, instant: start.instant + lag };
        assert_eq!(known.advance(start), None);
    }

    #[test]
    fn each_step_is_noticed_once_and_small_ones_add_up() {
        let first = Reading::now();
        let mut known = first;
        // The milliseconds that have passed, the clock's error, and the step that is noticed.
        for (passed, error, step) in [
            (15_000, 0, None),
            (30_000, 5_000, Some(5_000)),
            (45_000, 5_000, None),
            (60_000, -90_000, Some(-95_000)),
            (75_000, -89_400, None),
            (90_000, -88_800, Some(1_200)),
        ] {
            let passed = Duration::from_millis(passed);
            let date = first.date + passed + SignedDuration::from_millis(error);
            let noticed = known.advance(Reading { date, instant: first.instant + passed });
            assert_eq!(noticed, step.map(SignedDuration::from_millis), "after {passed:?}");
        }
    }
}
