//! The hints that a node has yet to send to the others. Pure.
//!
//! The node that finds a change tells all others itself. Nobody passes a hint on, so a forged hint does not multiply,
//! and a dead node cannot lose it on the way.

use super::probes::{HINTS_PER_PING, Hint};

/// How many nodes are told in one round, in a cluster of up to eight times as many.
const TOLD_PER_ROUND_MIN: usize = 128;
/// The same at Kubernetes' limit of 5,000 nodes.
const TOLD_PER_ROUND_MAX: usize = 640;
/// Between these limits, it takes so many rounds to tell all nodes once.
const ROUNDS_PER_PASS: usize = 8;
/// How often each node is told, because a ping may be lost.
const PASSES: usize = 2;

#[derive(Clone, Default)]
pub struct News {
    /// Each hint with the number of pings that it has been in, oldest first.
    hints: Vec<(Hint, usize)>,
    /// Counts the recipients, around the ring.
    next_recipient: usize,
}

impl News {
    /// Nodes that tell the same news reach all others sooner if each has another `first_recipient`.
    pub fn new(first_recipient: u16) -> News {
        News { hints: Vec::new(), next_recipient: first_recipient.into() }
    }

    /// Replaces an earlier hint about the same node.
    pub fn add(&mut self, hint: Hint) {
        self.hints.retain(|(earlier, _)| earlier.node != hint.node);
        self.hints.push((hint, 0));
    }

    /// The hints to send in this round, and the indices of their recipients among `peers` peers.
    pub fn take_round(&mut self, peers: usize) -> (Vec<Hint>, Vec<usize>) {
        if self.hints.is_empty() {
            return Default::default();
        }

        let count = peers.div_ceil(ROUNDS_PER_PASS).clamp(TOLD_PER_ROUND_MIN, TOLD_PER_ROUND_MAX).min(peers);
        let recipients = (0..count).map(|offset| (self.next_recipient + offset) % peers).collect();
        self.next_recipient += count;

        let mut hints = Vec::new();
        for (hint, pings) in self.hints.iter_mut().take(HINTS_PER_PING) {
            hints.push(*hint);
            *pings += count;
        }
        self.hints.retain(|(_, pings)| *pings < PASSES * peers);
        (hints, recipients)
    }
}
