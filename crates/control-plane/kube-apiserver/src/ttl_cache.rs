//! A TTL cache for authentication and authorization results.

use std::collections::HashMap;
use std::hash::Hash;
use std::ops::Range;
use std::time::Duration;

use apimachinery::clock::Clock;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;

const SWEEP_INTERVAL: SignedDuration = SignedDuration::from_mins(1);

/// A bounded cache of expiring entries. Expired entries are dropped as new ones arrive, so its size follows the keys
/// that are in use. If it is full all the same, all entries are dropped.
pub struct TtlCache<K, V> {
    max: usize,
    clock: Clock,
    state: Mutex<State<K, V>>,
}

struct State<K, V> {
    /// With the times at which each is valid. A clock that is set back thus cannot prolong an entry by much.
    entries: HashMap<K, (V, Range<Timestamp>)>,
    swept_at: Timestamp,
}

impl<K: Eq + Hash, V: Clone> TtlCache<K, V> {
    pub fn new(max: usize, clock: Clock) -> TtlCache<K, V> {
        let state = State { entries: HashMap::new(), swept_at: Timestamp::UNIX_EPOCH };
        TtlCache { max, clock, state: Mutex::new(state) }
    }

    pub fn get(&self, key: &K) -> Option<V> {
        let state = self.state.lock();
        let (value, valid) = state.entries.get(key)?;
        valid.contains(&self.clock.now()).then(|| value.clone())
    }

    /// A TTL of zero caches nothing.
    pub fn keep(&self, key: K, value: V, time: Duration) {
        if time.is_zero() {
            return;
        }
        let mut state = self.state.lock();
        let now = self.clock.now();

        if state.entries.len() >= self.max || now.duration_since(state.swept_at).abs() >= SWEEP_INTERVAL {
            state.entries.retain(|_, (_, valid)| valid.contains(&now));
            state.entries.shrink_to_fit();
            state.swept_at = now;
        }
        if state.entries.len() >= self.max {
            state.entries.clear();
        }

        let until = now.checked_add(time).unwrap_or(Timestamp::MAX);
        state.entries.insert(key, (value, now..until));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// A cache with room to spare, and its clock in seconds.
    fn roomy() -> (TtlCache<i64, ()>, Arc<Mutex<i64>>) {
        let seconds = Arc::new(Mutex::new(0));
        let shown = seconds.clone();
        let clock = Clock::from_fn(move || Timestamp::from_second(*shown.lock()).unwrap());
        (TtlCache::new(10_000, clock), seconds)
    }

    #[test]
    fn the_keys_of_past_clients_do_not_pile_up() {
        let (cache, seconds) = roomy();
        for minute in 0..1000 {
            *seconds.lock() = minute * 60;
            cache.keep(minute, (), Duration::from_secs(120));
        }
        assert_eq!(cache.state.lock().entries.len(), 2);
    }

    #[test]
    fn an_entry_ends_when_the_clock_is_set_back() {
        let (cache, seconds) = roomy();
        *seconds.lock() = 86_400;
        cache.keep(1, (), Duration::from_secs(10));
        assert!(cache.get(&1).is_some());

        *seconds.lock() = 0;
        assert!(cache.get(&1).is_none());
    }

    #[test]
    fn entries_expire_and_are_evicted_in_order() {
        let time = Arc::new(Mutex::new(Timestamp::UNIX_EPOCH));
        let clock = Clock::from_fn({
            let time = time.clone();
            move || *time.lock()
        });
        let known = TtlCache::new(2, clock);
        let second = Duration::from_secs(1);
        known.keep("never", 0, Duration::ZERO);
        known.keep("short", 1, second);
        known.keep("long", 2, 3 * second);
        assert_eq!(["never", "short", "long"].map(|key| known.get(&key)), [None, Some(1), Some(2)]);
        *time.lock() += second;
        assert_eq!(["short", "long"].map(|key| known.get(&key)), [None, Some(2)]);
        known.keep("third", 3, second);
        assert_eq!(["long", "third"].map(|key| known.get(&key)), [Some(2), Some(3)]);
        known.keep("fourth", 4, second);
        assert_eq!(["long", "third", "fourth"].map(|key| known.get(&key)), [None, None, Some(4)]);
    }
}
