//! Times how long an endpoint's change takes to reach the kernel, by the annotation that its EndpointSlice has.

use std::collections::HashMap;
use std::time::Duration;

use ip_family::IpFamily;
use jiff::Timestamp;

use crate::model::Slice;

/// The changes that wait for their rules.
pub struct Programming {
    /// An earlier change was not waiting for this proxy.
    started: Timestamp,
    /// The revision up to which slices were noted. A Service's other slices are read again whenever one changes.
    noted_up_to: u64,
    /// The time of each slice's last change, by the slice's key.
    waiting: HashMap<String, Change>,
}

struct Change {
    family: IpFamily,
    at: Timestamp,
}

impl Programming {
    pub fn new(started: Timestamp) -> Programming {
        Programming { started, noted_up_to: 0, waiting: HashMap::new() }
    }

    /// Notes a slice that was read at `revision`, for a sync that ends with [`Programming::noted_up_to`].
    pub fn note(&mut self, key: impl FnOnce() -> String, revision: u64, slice: &Slice) {
        if let Some(at) = slice.triggered.filter(|at| *at > self.started && revision > self.noted_up_to) {
            self.waiting.insert(key(), Change { family: slice.family, at });
        }
    }

    pub fn noted_up_to(&mut self, revision: u64) {
        self.noted_up_to = revision;
    }

    /// How long the changes of a family have taken, whose rules are in the kernel `now`.
    pub fn applied(&mut self, family: IpFamily, now: Timestamp) -> impl Iterator<Item = Duration> {
        let done = self.waiting.extract_if(move |_, change| change.family == family);
        // Another machine's clock may be ahead.
        done.map(move |(_, change)| now.duration_since(change.at).try_into().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_since_the_start_is_timed_once_when_its_rules_are_applied() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut programming = Programming::new(at(100));
        let mut sync = |revision, triggered: Option<i64>| {
            let slice = Slice {
                family: IpFamily::V4,
                ports: vec![],
                endpoints: vec![],
                triggered: triggered.map(at),
            };
            programming.note(|| "slice".into(), revision, &slice);
            programming.noted_up_to(revision);
            assert_eq!(programming.applied(IpFamily::V6, at(110)).count(), 0);
            programming.applied(IpFamily::V4, at(110)).map(|took| took.as_secs()).next()
        };

        let times =
            [sync(1, Some(90)), sync(2, Some(107)), sync(2, Some(107)), sync(3, None), sync(4, Some(111))];

        assert_eq!(times, [None, Some(3), None, None, Some(0)]);
    }
}
