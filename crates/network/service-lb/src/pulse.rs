//! Lets the thread that announces addresses notice that the rest of Isopod gets no time to run.
//!
//! On a starved machine, the checks of the Ingress proxy starve with the proxy, and so never report it.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_secs(1);
/// How far one beat advances the pulse. So the delays of beats that are all late add up.
const ADVANCE_MAX: Duration = Duration::from_millis(1250);
const STARVED_AFTER: Duration = Duration::from_secs(5);
/// A starved runtime still runs now and then.
const RECOVERS_AFTER: Duration = Duration::from_secs(10);

/// The time up to which the runtime has kept pace, or `None` while nobody needs to know. Clones share it.
#[derive(Clone, Default)]
pub struct Pulse(watch::Sender<Option<Instant>>);

impl Pulse {
    pub fn set_needed(&self, is_needed: bool) {
        self.0.send_replace(is_needed.then(Instant::now));
    }

    /// Must run on the runtime that the proxy's checks use. It has no timer while it is not needed.
    pub async fn beat(&self) -> Infallible {
        let mut last = self.0.subscribe();
        loop {
            // The channel stays open, because this holds its sender.
            let _ = last.wait_for(Option::is_some).await;
            tokio::time::sleep(INTERVAL).await;
            self.0.send_modify(|last| *last = last.map(|last| advance(last, Instant::now())));
        }
    }

    pub fn last(&self) -> Option<Instant> {
        *self.0.borrow()
    }
}

/// The pulse after a beat. Its lag is limited, so that a long pause is forgotten as soon as a short one.
fn advance(last: Instant, now: Instant) -> Instant {
    let lag = now.duration_since(last + ADVANCE_MAX);
    now - lag.min(STARVED_AFTER - INTERVAL)
}

/// Judges a [`Pulse`]. Pure.
#[derive(Default)]
pub struct Starvation {
    last_seen: Option<Instant>,
}

impl Starvation {
    /// Whether the runtime is starved, or was so a moment ago.
    pub fn observe(&mut self, last_beat: Option<Instant>, now: Instant) -> bool {
        if last_beat.is_some_and(|beat| now.duration_since(beat) > STARVED_AFTER) {
            self.last_seen = Some(now);
        }
        self.last_seen.is_some_and(|seen| now.duration_since(seen) < RECOVERS_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beats_that_are_all_late_are_starvation_too() {
        // The times between beats in milliseconds, and whether the runtime counts as starved at the last beat.
        for (gaps, expected) in [
            (vec![1200; 100], false),
            (vec![4900], false),
            ([vec![4900], vec![1000; 20], vec![4900]].concat(), false),
            ([vec![60_000], vec![1000; 12]].concat(), false),
            (vec![2000; 6], true),
            (vec![3000; 3], true),
        ] {
            let mut now = Instant::now();
            let mut last = now;
            let mut starvation = Starvation::default();
            let mut is_starved = false;

            for gap in &gaps {
                now += Duration::from_millis(*gap);
                is_starved = starvation.observe(Some(last), now);
                last = advance(last, now);
            }
            assert_eq!(is_starved, expected, "{gaps:?}");
        }
    }

    #[test]
    fn a_long_gap_is_starvation_and_a_single_beat_does_not_end_it() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);

        let mut starvation = Starvation::default();
        for (beat, now, is_starved) in [
            (None, 60, false),
            (Some(60), 64, false),
            (Some(60), 66, true),
            (Some(70), 71, true),
            (Some(76), 77, false),
        ] {
            assert_eq!(starvation.observe(beat.map(at), at(now)), is_starved, "at {now} s");
        }
    }
}
