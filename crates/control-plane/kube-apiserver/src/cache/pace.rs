//! Limits how often a resource's events go out to many watchers, as when every node watches the EndpointSlices.
//!
//! Waking a watcher and writing to its connection costs about the same for one event as for several. So the events of a
//! steady stream are gathered, while a few after a pause go out at once.

use std::time::{Duration, Instant};

/// About ten times the CPU time of one write to a watcher. A stream of events takes a tenth of a core that way.
const PAUSE_PER_WATCHER: Duration = Duration::from_micros(250);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The events of fewer watchers are never gathered.
const WATCHERS_MIN: usize = 128;
/// So many batches may follow each other without a pause, since one change of a workload is often several events.
const BURST: u32 = 4;

#[derive(Default)]
pub(super) struct Pace {
    /// When the pauses of all batches so far will have passed.
    rested_at: Option<Instant>,
    /// The pause after the last batch.
    pause: Duration,
}

impl Pace {
    /// The time before which no batch should be sent, if that is in the future.
    pub fn held_until(&self, now: Instant) -> Option<Instant> {
        self.rested_at?.checked_sub(self.pause * (BURST - 1)).filter(|until| *until > now)
    }

    /// Records a batch whose events had so many `watchers` on average. Gathering events that each concern another
    /// watcher, such as those of each node's pods, would save nothing.
    pub fn sent(&mut self, watchers: usize, now: Instant) {
        if watchers < WATCHERS_MIN {
            *self = Pace::default();
            return;
        }

        self.pause =
            PAUSE_PER_WATCHER.saturating_mul(u32::try_from(watchers).unwrap_or(u32::MAX)).min(PAUSE_MAX);
        let rested_at = self.rested_at.map_or(now, |at| at.max(now)) + self.pause;
        self.rested_at = Some(rested_at.min(now + self.pause * BURST));
    }

    #[cfg(test)]
    pub fn holding(until: Instant) -> Pace {
        Pace { rested_at: Some(until), pause: Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The milliseconds at which events go out that arrive at these.
    fn batches(watchers: usize, arrivals: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let (began, mut pace) = (Instant::now(), Pace::default());
        let mut sent = Vec::new();
        for arrival in arrivals {
            let now = began + Duration::from_millis(arrival);
            if pace.held_until(now).is_none() {
                pace.sent(watchers, now);
                sent.push(arrival);
            }
        }
        sent
    }

    #[test]
    fn a_steady_stream_to_a_thousand_watchers_goes_out_four_times_a_second() {
        assert_eq!(batches(1000, 0..=1000), [0, 1, 2, 3, 250, 500, 750, 1000]);
    }

    #[test]
    fn a_few_events_after_a_pause_and_all_events_of_few_watchers_go_out_at_once() {
        let occasional = [0, 1, 2, 3, 2000, 2001, 2002, 2003];

        assert_eq!(batches(1000, occasional), occasional);
        assert_eq!(batches(100, 0..1000).len(), 1000);
    }
}
