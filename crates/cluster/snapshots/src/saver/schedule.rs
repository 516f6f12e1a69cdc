//! When scheduled snapshots are due.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use apimachinery::cron::Schedule;
use data_dir::Marker;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use wall_clock::schedule::Recurring;

use super::{Saver, records};
use crate::retention::{SCHEDULED, Series};

/// This server's scheduled snapshots.
pub(super) struct ScheduledSnapshots {
    saver: Arc<Saver>,
    schedule: Schedule,
    last_run: LastRun,
}

impl ScheduledSnapshots {
    /// Continues the schedule where the data directory says that it stopped, or begins it.
    pub(super) fn resume(saver: Arc<Saver>) -> Result<ScheduledSnapshots> {
        let schedule = saver.config.flags.schedule()?;
        let marker = Marker::read(&saver.config.data_dir)?.unwrap_or_default();
        let recorded =
            marker.snapshots.scheduled_until.and_then(|seconds| Timestamp::from_second(seconds).ok());

        let at = recorded.unwrap_or_else(|| {
            // Without a record, the newest snapshot shows when the schedule last ran.
            let at = time_of_newest(&saver).unwrap_or_else(Timestamp::now);
            record(&saver, at);
            at
        });
        Ok(ScheduledSnapshots { saver, schedule, last_run: LastRun::at(at) })
    }
}

impl Recurring for ScheduledSnapshots {
    const START_DELAY: Duration = Duration::from_secs(5);

    async fn due(&mut self, now: Timestamp) -> Result<Option<Timestamp>> {
        Ok(self.schedule.next(self.last_run.as_of(now), &TimeZone::system()))
    }

    async fn run(&mut self) -> Result<()> {
        // This comes first: a snapshot that the machine has no memory for must not end the server at each start.
        record(&self.saver, Timestamp::now());
        self.saver.save_scheduled().await;
        self.last_run = LastRun::at(Timestamp::now());
        Ok(())
    }
}

fn time_of_newest(saver: &Saver) -> Option<Timestamp> {
    Series::of(&saver.config, SCHEDULED).ok()?.time_of(&saver.newest_scheduled()?, true)
}

fn record(saver: &Saver, at: Timestamp) {
    records::update(&saver.config, |marker| marker.snapshots.scheduled_until = Some(at.as_second()));
}

/// The time from which the schedule counts.
struct LastRun {
    at: Timestamp,
    /// Since when the clock has shown a time before `at`.
    behind_since: Option<Timestamp>,
}

impl LastRun {
    fn at(at: Timestamp) -> LastRun {
        LastRun { at, behind_since: None }
    }

    /// A run in the future means that the clock was wrong then, or is wrong now. The schedule goes on from the present
    /// meanwhile, and the run counts again once the clock has passed it.
    fn as_of(&mut self, now: Timestamp) -> Timestamp {
        self.behind_since = (now < self.at).then(|| self.behind_since.map_or(now, |since| since.min(now)));
        self.behind_since.unwrap_or(self.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_in_the_future_neither_suspends_the_schedule_nor_is_forgotten() {
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        let mut last_run = LastRun::at(at(1000));
        for (now, counts_from) in [(2000, 1000), (100, 100), (150, 100), (50, 50), (1500, 1000), (900, 900)] {
            assert_eq!(last_run.as_of(at(now)), at(counts_from), "at {now}");
        }
    }
}
