//! When a member campaigns.
//!
//! Raft retries a failed election after a whole new timeout, which doubles the pause of writes. Two kinds of failure are
//! common after a leader's crash, and are retried sooner here:
//!
//! - Members ignore pre-votes until their own lease of the old leader has expired. A pre-candidate therefore repeats its request at
//!   every tick; pre-votes change no state.
//! - Members whose timeouts expire together vote for themselves. The best of these candidates campaigns again.
//!
//! Raft's safety does not depend on when members campaign.

use std::cmp::Reverse;

use raft::eraftpb::{Message, MessageType};
use raft::{RawNode, StateRole};

use crate::log::entries::Entries;

/// How long a candidate with rivals waits for one of them to win. The first tick may come at once.
const SPLIT_VOTE_TICKS: u64 = 2;

pub(super) struct Election {
    timeout_ticks: u64,
    random: u64,
    /// The term and role that the current timeout was drawn for.
    phase: (u64, StateRole),
    ticks_in_phase: u64,
    /// The last term with other candidates, and whether this member ranks above them all.
    split_vote: Option<(u64, bool)>,
}

/// One step of a pseudo-random generator, good enough for election jitter.
pub(super) fn draw(seed: &mut u64) -> u64 {
    *seed ^= *seed << 13;
    *seed ^= *seed >> 7;
    *seed ^= *seed << 17;
    seed.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33
}

fn phase(node: &RawNode<Entries>) -> (u64, StateRole) {
    (node.raft.term, node.raft.state)
}

impl Election {
    pub fn new(timeout_ticks: u64, random: u64) -> Election {
        let phase = (u64::MAX, StateRole::Follower);
        Election { timeout_ticks, random, phase, ticks_in_phase: 0, split_vote: None }
    }

    /// Raft draws election timeouts from the process's own randomness; members that run from a seed must not depend on that.
    ///
    /// Returns whether this member became leader.
    pub fn draw_timeout(&mut self, node: &mut RawNode<Entries>) -> bool {
        if phase(node) == self.phase {
            return false;
        }
        (self.phase, self.ticks_in_phase) = (phase(node), 0);
        let timeout = self.timeout_ticks + draw(&mut self.random) % self.timeout_ticks;
        node.raft.set_randomized_election_timeout(timeout as usize);
        node.raft.state == StateRole::Leader
    }

    /// Passes another member's message to Raft.
    pub fn step(&mut self, node: &mut RawNode<Entries>, message: Message) {
        if message.get_msg_type() == MessageType::MsgRequestVote
            && phase(node) == (message.term, StateRole::Candidate)
        {
            let log = &node.raft.raft_log;
            let above = (log.last_term(), log.last_index(), Reverse(node.raft.id))
                > (message.log_term, message.index, Reverse(message.from));
            let above_others = self.split_vote != Some((message.term, false));
            self.split_vote = Some((message.term, above && above_others));
        }
        let _ = node.step(message);
    }

    pub fn tick(&mut self, node: &mut RawNode<Entries>) {
        self.ticks_in_phase += 1;
        let retry = match self.phase {
            // Not for ever: a member that is cut off or was removed stays a pre-candidate.
            (_, StateRole::PreCandidate) => self.ticks_in_phase < self.timeout_ticks,
            (term, StateRole::Candidate) => {
                self.split_vote == Some((term, true)) && self.ticks_in_phase >= SPLIT_VOTE_TICKS
            }
            _ => false,
        };
        if retry && self.phase == phase(node) {
            let _ = node.campaign();
        }
        node.tick();
    }
}
