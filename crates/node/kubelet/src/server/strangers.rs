//! Limits the connections that have not made an authorized request. Anybody can open these, so the oldest gives way:
//! if new ones had to wait, a pod could lock the API server out.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use tokio_util::sync::CancellationToken;

const STRANGERS_MAX: usize = 1024;

/// Held by a connection while it is open.
#[derive(Default)]
pub struct Ticket {
    is_authorized: AtomicBool,
    /// Cancelled when the connection has to close.
    pub evicted: CancellationToken,
}

impl Ticket {
    /// Exempts the connection from the limit.
    pub fn mark_authorized(&self) {
        self.is_authorized.store(true, Ordering::Relaxed);
    }
}

/// Oldest first.
#[derive(Default)]
pub struct Strangers(VecDeque<Weak<Ticket>>);

impl Strangers {
    pub fn admit(&mut self) -> Arc<Ticket> {
        self.0.retain(|ticket| ticket.upgrade().is_some_and(|t| !t.is_authorized.load(Ordering::Relaxed)));
        if self.0.len() >= STRANGERS_MAX
            && let Some(oldest) = self.0.pop_front().and_then(|ticket| ticket.upgrade())
        {
            oldest.evicted.cancel();
        }
        let ticket = Arc::new(Ticket::default());
        self.0.push_back(Arc::downgrade(&ticket));
        ticket
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_unauthorized_connection_gives_way_to_a_new_one() {
        let mut strangers = Strangers::default();
        let mut open = vec![strangers.admit()];
        open[0].mark_authorized();
        let evicted = |open: &[Arc<Ticket>]| -> Vec<usize> {
            (0..open.len()).filter(|n| open[*n].evicted.is_cancelled()).collect()
        };
        for _ in 0..STRANGERS_MAX {
            // One that has closed takes no room.
            drop(strangers.admit());
            open.push(strangers.admit());
        }
        assert!(evicted(&open).is_empty());
        open.push(strangers.admit());
        assert_eq!(evicted(&open), [1]);
    }
}
