//! The queues in which peers wait for their probes. Pure.

use std::collections::BTreeSet;

use super::ring::NodeId;

/// The rounds between two pings of a neighbour. These pings are most of an idle node's packets, and each further round
/// can delay a verdict by that round.
pub const PING_EVERY: u64 = 3;
/// How many peers get probes in one round. More would find mass deaths sooner, but hold more sockets open.
pub const VISITS_PER_ROUND: usize = 40;
/// Each lane gets so many visits even if the lanes before it have used up the round, so that no lane starves.
pub const VISITS_PER_LANE_MIN: usize = 4;

/// Why a peer waits, with the most urgent reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// It is a neighbour on the ring.
    Neighbour,
    /// It has missed a probe. Checks that have begun come early, so that many suspects do not delay all verdicts.
    Suspect,
    /// It has an errand, such as a look after a hint.
    Errand,
    /// It is new, is returning, or gets another try after a pause.
    Routine,
}

/// A peer's place in the [`Agenda`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot {
    pub lane: Lane,
    /// The first round in which the peer may be visited.
    pub due: u64,
}

/// Within a lane, the peer that has waited longest comes first. Among equals, the nearest on the ring does, so that
/// nodes that start together do not all probe the same peer at once.
#[derive(Clone, Default)]
pub struct Agenda {
    own: NodeId,
    /// For each lane, the due rounds and the distances from `own`.
    lanes: [BTreeSet<(u64, u64)>; 4],
}

impl Agenda {
    pub fn new(own: NodeId) -> Agenda {
        Agenda { own, ..Agenda::default() }
    }

    /// Moves `node` from the slot `old` to the slot `new`.
    pub fn reschedule(&mut self, node: NodeId, old: Option<Slot>, new: Option<Slot>) {
        let distance = self.own.distance_to(node);
        if let Some(Slot { lane, due }) = old {
            self.lanes[lane as usize].remove(&(due, distance));
        }
        if let Some(Slot { lane, due }) = new {
            self.lanes[lane as usize].insert((due, distance));
        }
    }

    /// Removes the peers to visit in `round`, and returns them.
    pub fn take_due(&mut self, round: u64) -> Vec<NodeId> {
        let mut taken = Vec::new();
        for lane in &mut self.lanes {
            let limit = VISITS_PER_ROUND.max(taken.len() + VISITS_PER_LANE_MIN);
            while taken.len() < limit
                && let Some(&(due, distance)) = lane.first()
                && due <= round
            {
                lane.pop_first();
                taken.push(NodeId(self.own.0.wrapping_add(distance)));
            }
        }
        taken
    }
}
