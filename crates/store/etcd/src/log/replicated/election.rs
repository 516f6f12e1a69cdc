//! When a member campaigns.
//!
//! Raft retries a failed election after a whole new timeout, which doubles the pause of writes. Two kinds of failure are
//! common after a leader's crash, and are retried sooner here:
//!
//! - Members ignore pre-votes until their own lease of the old leader has expired. A pre-candidate therefore repeats its request at
//!   every tick; pre-votes change no state.
//! - Members whose timeouts expire together vote for themselves. The best of these candidates campaigns again.
//!
//! Between distant members, the election timeout grows with the round trip. Raft's timeout is a fixed number of ticks,
//! so Raft then gets fewer of them. Heartbeats keep their pace.
//!
//! Raft's safety does not depend on when members campaign.

use std::cmp::Reverse;
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use raft::{RawNode, StateRole};

use crate::log::entries::Entries;

/// How long a candidate with rivals waits for one of them to win, beyond a round trip. The first tick may come at once.
const SPLIT_VOTE_TICKS: u64 = 2;
/// The election timeout is at least so many round trips. TCP takes more than one to replace a lost packet, and about
/// three if that is lost too. A larger number makes failover slower.
const TIMEOUT_ROUND_TRIPS: u32 = 5;

pub(super) struct Election {
    heartbeat: Duration,
    timeout_ticks: u64,
    round_trip: Duration,
    /// Grows by the configured timeout with each heartbeat. Raft gets a tick whenever it reaches the actual timeout.
    tick_credit: Duration,
    /// The members that have granted their pre-vote in this phase.
    pre_votes: Vec<u64>,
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
    pub fn new(heartbeat: Duration, timeout_ticks: u64, random: u64) -> Election {
        Election {
            heartbeat: heartbeat.max(Duration::from_millis(1)),
            timeout_ticks,
            round_trip: Duration::ZERO,
            tick_credit: Duration::ZERO,
            pre_votes: Vec::new(),
            random,
            phase: (u64::MAX, StateRole::Follower),
            ticks_in_phase: 0,
            split_vote: None,
        }
    }

    fn configured_timeout(&self) -> Duration {
        self.heartbeat * self.timeout_ticks as u32
    }

    /// The election timeout at the members' present distance.
    pub fn timeout(&self) -> Duration {
        self.configured_timeout().max(self.round_trip * TIMEOUT_ROUND_TRIPS)
    }

    pub fn timeout_in_heartbeats(&self) -> u64 {
        (self.timeout().as_micros() / self.heartbeat.as_micros()) as u64
    }

    /// Raft draws election timeouts from the process's own randomness; members that run from a seed must not depend on that.
    ///
    /// Returns whether this member became leader.
    pub fn draw_timeout(&mut self, node: &mut RawNode<Entries>) -> bool {
        if phase(node) == self.phase {
            return false;
        }
        (self.phase, self.ticks_in_phase) = (phase(node), 0);
        self.pre_votes.clear();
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
        if message.get_msg_type() == MessageType::MsgRequestPreVoteResponse
            && !message.reject
            && !self.pre_votes.contains(&message.from)
        {
            self.pre_votes.push(message.from);
        }
        let _ = node.step(message);
    }

    /// A heartbeat interval has passed. `round_trip` is the present distance of the other voters.
    pub fn tick(&mut self, node: &mut RawNode<Entries>, round_trip: Duration) {
        self.round_trip = round_trip;
        self.tick_credit += self.configured_timeout();
        let Some(rest) = self.tick_credit.checked_sub(self.timeout()) else {
            // Only a leader sends anything.
            return node.ping();
        };
        self.tick_credit = rest.min(self.configured_timeout());

        self.ticks_in_phase += 1;
        let retry = match self.phase {
            // Not for ever: a member that is cut off or was removed stays a pre-candidate.
            (_, StateRole::PreCandidate) => self.ticks_in_phase < self.timeout_ticks,
            (term, StateRole::Candidate) => {
                // A new campaign discards the votes that are still on their way.
                let answer_ticks =
                    (round_trip.div_duration_f64(self.timeout()) * self.timeout_ticks as f64) as u64;
                self.split_vote == Some((term, true))
                    && self.ticks_in_phase >= SPLIT_VOTE_TICKS + answer_ticks
            }
            _ => false,
        };
        if retry && self.phase == phase(node) {
            let _ = node.campaign();
            if self.phase == phase(node) {
                // Raft forgets the answers to the earlier requests.
                self.pre_votes.iter().for_each(|member| node.raft.mut_prs().record_vote(*member, true));
            }
        }
        node.tick();
    }
}
