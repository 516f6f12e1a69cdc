//! Event correlation: per-object spam filtering, aggregation of similar events, and counting of identical ones. Pure.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use jiff::Timestamp;

/// Events about one object from one source: this many at once, then one per [`SPAM_INTERVAL`].
const SPAM_BURST: f64 = 25.0;
const SPAM_INTERVAL: Duration = Duration::from_secs(300);
/// More than this many similar events within [`AGGREGATE_WINDOW`] become one.
const AGGREGATE_AFTER: usize = 10;
const AGGREGATE_WINDOW: Duration = Duration::from_secs(600);
const AGGREGATE_PREFIX: &str = "(combined from similar events): ";
/// The API server's default time to live of an Event, after which there is none to count on.
const EVENT_TTL: Duration = Duration::from_secs(3600);
const CACHE_SIZE: usize = 4096;

/// An event to record, without its timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Occurrence {
    /// Identity of the object the event is about.
    pub object: String,
    pub event_type: String,
    pub reason: String,
    pub message: String,
}

/// What to do about an occurrence.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    Drop,
    /// A new event; report it with [`Correlator::created`].
    Create {
        message: String,
    },
    /// Increment the count of the existing event.
    Count {
        /// The time of the first occurrence, after which the event is named.
        first: Timestamp,
        count: i32,
        message: String,
    },
}

struct Tokens {
    left: f64,
    at: Timestamp,
}

impl Tokens {
    fn left_at(&self, now: Timestamp) -> f64 {
        let refill = since(self.at, now).as_secs_f64() / SPAM_INTERVAL.as_secs_f64();
        (self.left + refill).min(SPAM_BURST)
    }
}

struct Similar {
    messages: Vec<Digest>,
    since: Timestamp,
}

struct Recorded {
    first: Timestamp,
    count: i32,
    at: Timestamp,
}

/// Stands for texts, which would take ten times the memory long after their objects are gone.
type Digest = u64;

fn digest(value: impl Hash) -> Digest {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

impl Occurrence {
    /// What similar occurrences have in common.
    fn group(&self) -> Digest {
        digest((&self.object, &self.event_type, &self.reason))
    }

    /// Identifies the event that is written with `message`. All aggregated occurrences of a group count as one event.
    fn event(&self, message: &str) -> Digest {
        digest((self.group(), (message == self.message).then_some(message)))
    }
}

/// Keeps the recent history needed to correlate the next occurrence.
#[derive(Default)]
pub struct Correlator {
    /// By object.
    tokens: HashMap<Digest, Tokens>,
    /// By [`Occurrence::group`].
    similar: HashMap<Digest, Similar>,
    /// By [`Occurrence::event`].
    recorded: HashMap<Digest, Recorded>,
}

fn since(then: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(now.duration_since(then)).unwrap_or_default()
}

/// Drops the older half of a full map.
fn make_room<T>(entries: &mut HashMap<Digest, T>, time: fn(&T) -> Timestamp) {
    if entries.len() > CACHE_SIZE {
        let mut times: Vec<Timestamp> = entries.values().map(time).collect();
        let median = *times.select_nth_unstable(CACHE_SIZE / 2).1;
        entries.retain(|_, entry| time(entry) > median);
    }
}

impl Correlator {
    pub fn correlate(&mut self, occurrence: &Occurrence, now: Timestamp) -> Verdict {
        make_room(&mut self.tokens, |tokens| tokens.at);
        make_room(&mut self.similar, |similar| similar.since);
        make_room(&mut self.recorded, |recorded| recorded.at);

        let tokens =
            self.tokens.entry(digest(&occurrence.object)).or_insert(Tokens { left: SPAM_BURST, at: now });
        *tokens = Tokens { left: tokens.left_at(now), at: now };
        if tokens.left < 1.0 {
            return Verdict::Drop;
        }
        tokens.left -= 1.0;

        let message = self.message(occurrence, now);
        match self.recorded.get_mut(&occurrence.event(&message)) {
            Some(recorded) => {
                recorded.count += 1;
                recorded.at = now;
                Verdict::Count { first: recorded.first, count: recorded.count, message }
            }
            None => Verdict::Create { message },
        }
    }

    /// An event was written for the `occurrence` at `now`.
    pub fn created(&mut self, occurrence: &Occurrence, message: &str, now: Timestamp) {
        self.recorded.insert(occurrence.event(message), Recorded { first: now, count: 1, at: now });
    }

    /// The event of `occurrence` no longer exists.
    pub fn lost(&mut self, occurrence: &Occurrence, message: &str) {
        self.recorded.remove(&occurrence.event(message));
    }

    /// The message of the occurrence itself, or of the aggregate of similar ones.
    fn message(&mut self, occurrence: &Occurrence, now: Timestamp) -> String {
        let similar =
            self.similar.entry(occurrence.group()).or_insert(Similar { messages: vec![], since: now });
        if since(similar.since, now) > AGGREGATE_WINDOW {
            *similar = Similar { messages: vec![], since: now };
        }

        let message = digest(&occurrence.message);
        if !similar.messages.contains(&message) {
            if similar.messages.len() >= AGGREGATE_AFTER {
                return format!("{AGGREGATE_PREFIX}{}", occurrence.message);
            }
            similar.messages.push(message);
        }
        occurrence.message.clone()
    }

    /// Frees what is too old to affect an occurrence. Returns whether anything is left.
    pub fn expire(&mut self, now: Timestamp) -> bool {
        self.tokens.retain(|_, tokens| tokens.left_at(now) < SPAM_BURST);
        self.tokens.shrink_to_fit();
        self.similar.retain(|_, similar| since(similar.since, now) <= AGGREGATE_WINDOW);
        self.similar.shrink_to_fit();
        self.recorded.retain(|_, recorded| since(recorded.at, now) <= EVENT_TTL);
        self.recorded.shrink_to_fit();

        !(self.tokens.is_empty() && self.similar.is_empty() && self.recorded.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn occurrence(object: &str, message: &str) -> Occurrence {
        Occurrence {
            object: object.into(),
            event_type: "Normal".into(),
            reason: "R".into(),
            message: message.into(),
        }
    }

    #[test]
    fn counts_equal_events() {
        let (mut c, now) = (Correlator::default(), Timestamp::UNIX_EPOCH);
        let o = occurrence("a", "m");
        assert_eq!(c.correlate(&o, now), Verdict::Create { message: "m".into() });
        c.created(&o, "m", now);
        assert_eq!(c.correlate(&o, now), Verdict::Count { first: now, count: 2, message: "m".into() });
        c.lost(&o, "m");
        assert_eq!(c.correlate(&o, now), Verdict::Create { message: "m".into() });
    }

    #[test]
    fn combines_similar_events() {
        let (mut c, now) = (Correlator::default(), Timestamp::UNIX_EPOCH);
        for i in 0..AGGREGATE_AFTER {
            let o = occurrence("a", &i.to_string());
            std::assert_matches!(c.correlate(&o, now), Verdict::Create { .. });
        }
        let o = occurrence("a", "x");
        let message = "(combined from similar events): x".to_owned();
        assert_eq!(c.correlate(&o, now), Verdict::Create { message: message.clone() });
        c.created(&o, &message, now);
        let Verdict::Count { count: 2, message, .. } = c.correlate(&occurrence("a", "y"), now) else {
            panic!("not counted")
        };
        assert_eq!(message, "(combined from similar events): y");
    }

    #[test]
    fn drops_spam_until_tokens_return() {
        let (mut c, now) = (Correlator::default(), Timestamp::UNIX_EPOCH);
        let o = occurrence("a", "m");
        let kept = (0..100).filter(|_| c.correlate(&o, now) != Verdict::Drop).count();
        assert_eq!(kept, 25);
        assert_ne!(c.correlate(&occurrence("b", "m"), now), Verdict::Drop);
        let later = now + SPAM_INTERVAL;
        assert_ne!(c.correlate(&o, later), Verdict::Drop);
        assert_eq!(c.correlate(&o, later), Verdict::Drop);
    }

    #[test]
    fn an_event_is_counted_on_as_long_as_it_lives_and_then_forgotten() {
        let mut correlator = Correlator::default();
        let repeated = occurrence("a", "m");
        correlator.created(&repeated, "m", Timestamp::UNIX_EPOCH);

        let later = Timestamp::UNIX_EPOCH + EVENT_TTL;
        assert!(correlator.expire(later));
        std::assert_matches!(correlator.correlate(&repeated, later), Verdict::Count { count: 2, .. });
        assert!(!correlator.expire(later + 2 * EVENT_TTL));
    }
}
