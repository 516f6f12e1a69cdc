//! How far away the other members are. Timeouts between members follow these measurements.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

/// The longest round trip between members that is supported.
pub const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);

/// The latest round trip to each member that answers.
#[derive(Default)]
pub(crate) struct RoundTrips(Mutex<BTreeMap<u64, Duration>>);

impl RoundTrips {
    pub fn get(&self, member: u64) -> Option<Duration> {
        self.0.lock().get(&member).copied()
    }

    /// Records a measurement; `None` if the member did not answer.
    pub fn set(&self, member: u64, round_trip: Option<Duration>) {
        match round_trip {
            Some(round_trip) => self.0.lock().insert(member, round_trip),
            None => self.0.lock().remove(&member),
        };
    }

    /// The round trip that an election among `voters` must allow for: the longest one that is supported. A member that
    /// is slower counts only if all are, so that an overloaded leader does not delay its own replacement.
    pub fn for_election(&self, voters: &[u64]) -> Duration {
        let known = || voters.iter().filter_map(|voter| self.get(*voter));
        let supported = known().filter(|round_trip| *round_trip <= ROUND_TRIP_MAX).max();
        supported.or_else(|| known().min()).unwrap_or_default().min(2 * ROUND_TRIP_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elections_allow_for_the_farthest_voter_that_is_not_too_far() {
        for (what, millis, want) in [
            ("nobody answers", [None, None], 0),
            ("one is far", [Some(1), Some(300)], 300),
            ("one is too far", [Some(1), Some(800)], 1),
            ("only a member that is too far answers", [None, Some(800)], 800),
            ("all are overloaded", [Some(4000), Some(6000)], 1000),
        ] {
            let round_trips = RoundTrips::default();
            round_trips.set(2, millis[0].map(Duration::from_millis));
            round_trips.set(3, millis[1].map(Duration::from_millis));
            let learner = 4;
            round_trips.set(learner, Some(Duration::from_millis(400)));

            assert_eq!(round_trips.for_election(&[1, 2, 3]), Duration::from_millis(want), "{what}");
        }
    }
}
