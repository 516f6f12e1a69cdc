//! Lease expiry timers, kept only by the member that serves leases. The state holds just the granted TTL and the last
//! checkpointed remaining TTL, so that a restart does not reset every lease to its full TTL. All leases share one
//! checkpoint in each interval, which leaves out those that were granted or renewed in its second half. So short leases
//! and those that are kept alive cause no writes.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use storage::LeaseId;
use tokio::time::Instant;

struct Timer {
    deadline: Instant,
    /// When to checkpoint the remaining TTL.
    note: Instant,
    /// Whether the log has a checkpoint of less than the full TTL.
    noted: bool,
}

impl Timer {
    fn wake(&self) -> Instant {
        self.note.min(self.deadline)
    }
}

pub struct Timers {
    /// Checkpoints are at whole multiples of `interval` after this.
    start: Instant,
    interval: Duration,
    timers: HashMap<LeaseId, Timer>,
    wakes: BTreeSet<(Instant, LeaseId)>,
    /// In a cluster, the term in which this member became leader. Proposals from these timers are valid only in that term.
    term: Option<u64>,
}

/// The lease expirations and TTL checkpoints that are due.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Due {
    pub expired: Vec<LeaseId>,
    /// Leases to checkpoint, with their remaining seconds.
    pub notes: Vec<(LeaseId, i64)>,
}

/// Whole seconds, bounded so that adding them to the present is safe.
pub fn seconds(n: i64) -> Duration {
    Duration::from_secs(n.clamp(1, 9_000_000_000) as u64)
}

impl Timers {
    pub fn new(interval: Duration, start: Instant) -> Timers {
        let interval = interval.max(Duration::from_secs(1));
        Timers { start, interval, timers: HashMap::new(), wakes: BTreeSet::new(), term: None }
    }

    /// The first checkpoint that is at least half an interval away.
    fn next_note(&self, now: Instant) -> Instant {
        let earliest = now - self.start + self.interval / 2;
        self.start + self.interval * earliest.as_nanos().div_ceil(self.interval.as_nanos()) as u32
    }

    /// Starts or restarts a lease with a remaining TTL of `left`.
    pub fn set(&mut self, lease: LeaseId, left: Duration, noted: bool, now: Instant) {
        self.remove(lease);
        let timer = Timer { deadline: now + left, note: self.next_note(now), noted };
        self.wakes.insert((timer.wake(), lease));
        self.timers.insert(lease, timer);
    }

    /// Resets a lease to its full TTL. Returns whether a TTL checkpoint in the log must be cleared; `None` if the lease
    /// has no timer.
    pub fn renew(&mut self, lease: LeaseId, whole: Duration, now: Instant) -> Option<bool> {
        let noted = self.timers.get(&lease)?.noted;
        self.set(lease, whole, noted, now);
        Some(noted)
    }

    /// Records that the lease's TTL checkpoint was cleared in the log.
    pub fn cleared(&mut self, lease: LeaseId) {
        if let Some(timer) = self.timers.get_mut(&lease) {
            timer.noted = false;
        }
    }

    pub fn remove(&mut self, lease: LeaseId) {
        if let Some(timer) = self.timers.remove(&lease) {
            self.wakes.remove(&(timer.wake(), lease));
        }
    }

    /// Retries a lease's revocation later, unless the term has changed, as another leader may have extended it.
    pub fn retry(&mut self, lease: LeaseId, at: Instant, term: Option<u64>) {
        if term != self.term {
            return;
        }
        self.remove(lease);
        self.wakes.insert((at, lease));
        self.timers.insert(lease, Timer { deadline: at, note: at, noted: true });
    }

    pub fn clear(&mut self) {
        *self = Timers::new(self.interval, self.start);
    }

    /// Resets the state for a member that became leader.
    pub fn lead(&mut self, term: u64) {
        self.clear();
        self.term = Some(term);
    }

    pub fn term(&self) -> Option<u64> {
        self.term
    }

    pub fn left(&self, lease: LeaseId, now: Instant) -> Option<Duration> {
        self.timers.get(&lease).map(|timer| timer.deadline.saturating_duration_since(now))
    }

    pub fn next(&self) -> Option<Instant> {
        self.wakes.first().map(|(at, _)| *at)
    }

    /// Returns the due expirations and checkpoints. Expired leases lose their timers.
    pub fn due(&mut self, now: Instant) -> Due {
        let mut due = Due::default();
        let next_note = self.next_note(now);
        while let Some((at, lease)) = self.wakes.first().copied()
            && at <= now
        {
            self.wakes.pop_first();
            let Some(timer) = self.timers.get_mut(&lease) else { continue };
            if timer.deadline <= now {
                self.timers.remove(&lease);
                due.expired.push(lease);
                continue;
            }
            let left = timer.deadline - now;
            due.notes.push((lease, (left.as_secs_f64().ceil() as i64).max(1)));
            timer.noted = true;
            timer.note = next_note;
            self.wakes.insert((timer.wake(), lease));
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(300);

    #[test]
    fn long_leases_share_one_checkpoint_in_each_interval() {
        let start = Instant::now();
        let mut timers = Timers::new(INTERVAL, start);
        let at = |s: u64| start + Duration::from_secs(s);
        for (lease, granted) in [(1, 0), (2, 100), (3, 200)] {
            timers.set(lease, seconds(700), false, at(granted));
        }

        assert_eq!(timers.next(), Some(at(300)));
        assert_eq!(timers.due(at(300)), Due { expired: vec![], notes: vec![(1, 400), (2, 500)] });
        assert_eq!(timers.next(), Some(at(600)));
        assert_eq!(timers.due(at(600)).notes, [(1, 100), (2, 200), (3, 300)]);

        assert_eq!(timers.renew(2, seconds(700), at(610)), Some(true), "the log must hear of it");
        assert_eq!(timers.renew(2, seconds(700), at(620)), Some(true), "it has not yet");
        timers.cleared(2);
        assert_eq!(timers.renew(2, seconds(700), at(630)), Some(false));

        assert_eq!(timers.left(1, at(690)), Some(Duration::from_secs(10)));
        assert_eq!(timers.due(at(900)), Due { expired: vec![1, 3], notes: vec![(2, 430)] });
        assert_eq!(timers.renew(1, seconds(700), at(901)), None);
    }

    #[test]
    fn a_short_lease_is_never_checkpointed() {
        let start = Instant::now();
        let mut timers = Timers::new(INTERVAL, start);
        let at = |s: u64| start + Duration::from_secs(s);
        timers.set(7, seconds(15), false, start);

        for second in (10..=1000).step_by(10) {
            assert_eq!(timers.due(at(second)), Due::default());
            assert_eq!(timers.renew(7, seconds(15), at(second)), Some(false));
        }

        assert_eq!(timers.next(), Some(at(1015)));
        assert_eq!(timers.due(at(1015)), Due { expired: vec![7], notes: vec![] });
        assert_eq!(timers.next(), None);
    }
}
