//! Remembers which stored objects their CRD's pruning and defaults leave unchanged. Those are served without decoding.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;

/// Verdicts that are kept in addition to two for each object. The rest are mostly of replaced revisions.
const SPARE: usize = 256;

#[derive(Default)]
pub(super) struct Unchanged {
    /// Its key is secret, so no client can make two bodies collide.
    hasher: RandomState,
    /// By the hash of the body. A resource version would not do: dry runs and deletions show other bodies under it.
    verdicts: Mutex<HashMap<u64, bool>>,
}

impl Unchanged {
    /// The earlier verdict on `body`, or else that of `check`. `objects` is the size of the collection.
    pub(super) fn get(&self, body: &[u8], objects: usize, check: impl FnOnce() -> bool) -> bool {
        let hash = self.hasher.hash_one(body);
        if let Some(verdict) = self.verdicts.lock().get(&hash) {
            return *verdict;
        }

        let verdict = check();
        let mut verdicts = self.verdicts.lock();
        if verdicts.len() >= 2 * objects + SPARE {
            *verdicts = HashMap::new();
        }
        verdicts.insert(hash, verdict);
        verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_body_is_checked_once_and_old_ones_are_forgotten() {
        let unchanged = Unchanged::default();
        assert!(unchanged.get(b"a", 0, || true));
        assert!(!unchanged.get(b"b", 0, || false));
        assert!(unchanged.get(b"a", 0, || unreachable!()));

        for revision in 0..1000_u32 {
            unchanged.get(&revision.to_le_bytes(), 0, || true);
        }
        assert!(unchanged.verdicts.lock().len() <= SPARE);
    }
}
