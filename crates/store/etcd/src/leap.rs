//! The revision at which a store continues after it has lost history, by a restore or a reset.
//!
//! Clients may have seen revisions that the store no longer knows of, also from an earlier restore of the same
//! snapshot. A fixed step would repeat those. No store sustains a million revisions a second, so the microseconds of the
//! clock are above all of them, and stay below 2^53, the limit of clients that read revisions as floating-point numbers.

use std::time::{SystemTime, UNIX_EPOCH};

use storage::Revision;

/// A clock that shows an earlier time, 2026 in microseconds, was never set.
const CLOCK_MIN: Revision = 1_767_225_600_000_000;
/// Revisions that other members may be ahead by, if the clock is just above the known revision.
const MARGIN: Revision = 1_000_000;
/// Without a usable clock the step is drawn from this range, so that two restores do not meet.
const STEPS: std::ops::Range<Revision> = 1_000_000_000..1_000_000_000_000;

/// A revision above `known` and above all that the lost history has used.
pub fn revision_after(known: Revision) -> Revision {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_micros() as Revision);
    at(now, known)
}

fn at(clock: Revision, known: Revision) -> Revision {
    if clock > CLOCK_MIN.max(known + MARGIN) { clock } else { known + rand::random_range(STEPS) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_restore_begins_above_what_the_first_has_written() {
        let (noon, minute) = (CLOCK_MIN + 1_000_000_000_000, 60_000_000);
        let first = at(noon, 500);
        // The same snapshot again, and one that was saved after the first restore.
        for known in [500, first + 100] {
            assert!(at(noon + minute, known) > first + 1_000_000);
        }
    }

    #[test]
    fn a_clock_that_is_behind_does_not_lower_the_revision() {
        for (clock, known) in [(0, 500), (60_000_000, 500), (CLOCK_MIN + 5, 2 * CLOCK_MIN)] {
            assert!(at(clock, known) >= known + STEPS.start);
        }
    }
}
