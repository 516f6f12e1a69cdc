//! Decides whether a machine's programs hang while its kernel still answers. Pure.
//!
//! A _knock_ opens a TCP connection and ends it without data. The kernel completes the handshake, but only a running
//! program closes its side. So a hang rests on evidence, which neither a firewall nor a stopped program gives. Two
//! separate processes must ignore their knocks, so neither a slow Isopod nor a flood of DNS queries is enough.
//!
//! A knock takes six packets and wakes a process. A neighbour whose own pings arrive evidently runs, so it gets hardly
//! any knocks until its pings stop.

use super::agenda::PING_EVERY;

/// In how many rounds in a row both programs must ignore a knock.
const ROUNDS_TO_HANG: u32 = 8;
/// After so many of these rounds, the other nodes get a hint.
const ROUNDS_TO_HINT: u32 = 2;
const KNOCK_EVERY: u64 = 4;
/// After so many rounds without a ping from a neighbour, one is missing. The rounds of two nodes are not in step.
const PING_OVERDUE_AFTER: u64 = PING_EVERY + 2;
/// After a knock without any reaction, which a firewall may have dropped and logged. Also while the node's pings
/// arrive, because they can be forged.
const RETRY_EVERY: u64 = 120;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// Cluster DNS, which outlives Isopod and needs neither the API nor a disk.
    Dns,
    Kubelet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reaction {
    /// A program has closed the connection, or none listens.
    Closed,
    /// The connection is still open. This is repeated in each round.
    IgnoredBy(Program),
}

#[derive(Clone, Default)]
pub struct Hang {
    /// The last round in which a ping of the node's prober arrived.
    pub last_ping: Option<u64>,
    last_knock: Option<u64>,
    has_reacted: bool,
    /// The last rounds in which each program ignored a knock, unless one was closed since.
    dns_ignored: Option<u64>,
    kubelet_ignored: Option<u64>,
    ignored_rounds: u32,
    last_judged: u64,
}

impl Hang {
    pub fn note(&mut self, reaction: Reaction, round: u64) {
        match reaction {
            Reaction::Closed => {
                *self = Hang { last_ping: self.last_ping, last_knock: self.last_knock, ..Hang::default() }
            }
            Reaction::IgnoredBy(Program::Dns) => self.dns_ignored = Some(round),
            Reaction::IgnoredBy(Program::Kubelet) => self.kubelet_ignored = Some(round),
        }
        self.has_reacted = true;
    }

    pub fn note_ping(&mut self, round: u64) {
        self.last_ping = Some(round);
    }

    /// A hang lasts until a knock is closed, because handshakes stop once the programs' queues are full.
    ///
    /// Call it at most once in a round. A round without a call counts as one in which no knock was ignored.
    pub fn judge(&mut self, round: u64) {
        if !self.is_certain() {
            let both_ignore = self.dns_ignored == Some(round) && self.kubelet_ignored == Some(round);
            let earlier = if self.last_judged + 1 == round { self.ignored_rounds } else { 0 };
            self.ignored_rounds = if both_ignore { earlier + 1 } else { 0 };
        }
        self.last_judged = round;
    }

    pub fn is_certain(&self) -> bool {
        self.ignored_rounds >= ROUNDS_TO_HANG
    }

    /// Whether both programs have ignored knocks for long enough to send a hint.
    pub fn is_likely(&self) -> bool {
        self.ignored_rounds >= ROUNDS_TO_HINT
    }

    pub fn is_suspected(&self, round: u64) -> bool {
        self.dns_ignored == Some(round) && !self.is_certain()
    }

    fn is_pinging(&self, round: u64) -> bool {
        self.last_ping.is_some_and(|last| round - last < PING_OVERDUE_AFTER)
    }

    /// Whether the node's pings have stopped, and it has had no knock since.
    fn has_just_stopped(&self, round: u64) -> bool {
        let overdue = self.last_ping.map(|last| last + PING_OVERDUE_AFTER);
        !self.is_pinging(round) && self.last_knock < overdue
    }

    /// Whether it is time for a routine knock.
    pub fn is_due(&self, round: u64) -> bool {
        let is_frequent = self.is_certain() || (self.has_reacted && !self.is_pinging(round));
        let pause = if is_frequent { KNOCK_EVERY } else { RETRY_EVERY };
        self.has_just_stopped(round) || self.last_knock.is_none_or(|last| round - last >= pause)
    }

    /// Returns the programs to knock at. The kubelet is left alone unless there is a reason, such as a look.
    pub fn begin_knocks(&mut self, round: u64, is_look: bool) -> &'static [Program] {
        let has_reason = is_look || self.dns_ignored.is_some() || self.has_just_stopped(round);
        self.last_knock = Some(round);
        self.has_reacted = false;
        if has_reason { &[Program::Dns, Program::Kubelet] } else { &[Program::Dns] }
    }
}
