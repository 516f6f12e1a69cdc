//! Where the open watches are in the history, so that a low disk does not make the store compact what they read next.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use storage::Revision;

/// The revision that each open watch reads next.
#[derive(Default)]
pub(crate) struct WatchPositions(Mutex<Vec<Weak<AtomicI64>>>);

impl WatchPositions {
    /// Adds a watch, which keeps the result current. It counts until it drops the result.
    pub fn add(&self, next: Revision) -> Arc<AtomicI64> {
        let position = Arc::new(AtomicI64::new(next));
        let mut positions = self.0.lock();
        if positions.len() == positions.capacity() {
            positions.retain(|position| position.strong_count() > 0);
        }
        positions.push(Arc::downgrade(&position));
        position
    }

    /// The oldest revision after `revision` that a watch reads next.
    pub fn oldest_after(&self, revision: Revision) -> Option<Revision> {
        let positions = self.0.lock();
        let open = positions.iter().filter_map(Weak::upgrade);
        open.map(|next| next.load(Ordering::Relaxed)).filter(|next| *next > revision).min()
    }
}
