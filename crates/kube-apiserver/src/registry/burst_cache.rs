//! A cache for bursts of equal requests, such as those for the replicas of a workload.

use parking_lot::Mutex;

/// Enough for a few interleaved workloads.
const ENTRIES_MAX: usize = 8;
/// Larger results are not cached: entries stay until the next request, decoded, at ten times the size of their JSON.
pub(super) const ENTRY_BYTES_MAX: usize = 32 << 10;

/// The most recently used results of the current second. Results contain timestamps, so none outlives its second.
///
/// A request takes an entry out and puts it back afterwards, because admission needs exclusive access to its objects.
pub(super) struct BurstCache<T>(Mutex<State<T>>);

struct State<T> {
    second: String,
    /// The most recently used entry is last.
    entries: Vec<Box<T>>,
}

impl<T> Default for BurstCache<T> {
    fn default() -> BurstCache<T> {
        BurstCache(Mutex::new(State { second: String::new(), entries: Vec::new() }))
    }
}

impl<T> BurstCache<T> {
    /// `now` is a timestamp in whole seconds.
    pub(super) fn take(&self, now: &str, mut matches: impl FnMut(&T) -> bool) -> Option<Box<T>> {
        let mut state = self.0.lock();
        if state.second != now {
            *state = State { second: now.to_owned(), entries: Vec::new() };
        }
        let index = state.entries.iter().rposition(|entry| matches(entry))?;
        Some(state.entries.remove(index))
    }

    /// `now` is the time that was passed to [`BurstCache::take`].
    pub(super) fn put(&self, now: &str, entry: Box<T>) {
        let mut state = self.0.lock();
        if state.second == now {
            let evicted = (state.entries.len() == ENTRIES_MAX).then(|| state.entries.remove(0));
            state.entries.push(entry);
            // Freeing takes longer than the rest.
            drop((state, evicted));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_the_least_recently_used_entry() {
        let cache = BurstCache::default();
        let take = |n| cache.take("t", |entry| *entry == n);
        assert_eq!(take(0), None);
        (0..ENTRIES_MAX).for_each(|n| cache.put("t", Box::new(n)));
        cache.put("t", take(0).unwrap());
        cache.put("t", Box::new(ENTRIES_MAX));
        assert_eq!([0, 1, 2, 2].map(|n| take(n).is_some()), [true, false, true, false]);
    }

    #[test]
    fn no_entry_outlives_its_second() {
        let cache = BurstCache::default();
        assert_eq!(cache.take("1", |_| true), None);
        cache.put("1", Box::new("early"));
        assert_eq!(cache.take("2", |_| true), None);
        cache.put("1", Box::new("late"));
        assert_eq!(cache.take("2", |_| true), None);
    }
}
