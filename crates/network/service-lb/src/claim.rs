//! Decides whether this node answers for one address. Pure: times are durations since any fixed moment.
//!
//! The nodes settle this on the address's link, so they need no quorum. The holder sends heartbeats. When these stop, or
//! show a worse [`Standing`], the others seek the address in turn. A seeker takes it unless a better node objects, or
//! another machine answers its ARP or NDP probes. A move breaks open connections, so an equal standing moves nothing.
//!
//! Nodes of releases up to 0.3 send no messages, and answer exactly while they rank first. So a holder gives way to a
//! machine that only answers, unless it ranks first itself. In that case the machine is a stranger, and is reported.

#[cfg(test)]
mod simulation;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::frames::Mac;
use crate::message::{Kind, Message, Standing};

const HEARTBEAT: Duration = Duration::from_millis(500);
pub const LOST_AFTER: Duration = Duration::from_secs(2);
/// Nodes learn of a change at slightly different times, so a better standing has to last.
const CHALLENGE_AFTER: Duration = Duration::from_millis(700);
/// The time between two probes, and between the turns of two candidates.
pub const STEP: Duration = Duration::from_millis(200);
pub const PROBES: u32 = 3;
const SEEK_AGAIN: Duration = Duration::from_secs(1);
const PREPARE_WITHIN: Duration = Duration::from_millis(500);
/// Some switches and hosts miss the first announcement.
const ANNOUNCEMENTS: u32 = 5;
/// While a holder was unplugged, a successor may have come and gone unseen.
const ANNOUNCE_AGAIN: Duration = Duration::from_secs(10);
/// How often a holder looks for a second one that sends no messages.
const PROBE_AGAIN: Duration = Duration::from_secs(2);
/// How long a holder that is no longer eligible waits for a successor.
pub const HAND_OVER_WITHIN: Duration = Duration::from_secs(3);
/// The node controller's grace period, so that a slow restart breaks connections no sooner than with upstream's timing.
const RESTART_WITHIN: Duration = Duration::from_secs(50);
/// How long open connections stay with a cordoned holder: the default grace period of the pods that a drain evicts.
const FINISH_WITHIN: Duration = Duration::from_secs(30);
/// The same for any other holder. It may be about to stop, and then a reset serves clients better than no answer.
const FINISH_QUICKLY_WITHIN: Duration = Duration::from_secs(3);
const DOUBTED_FOR: Duration = Duration::from_secs(10);
/// Only so many candidates react to a message, however large the cluster is.
const DEPUTIES: u32 = 3;
/// The previous holder may answer for a moment longer.
const CONFLICT_AFTER: Duration = Duration::from_secs(3);
const STRANGER_GONE_AFTER: Duration = Duration::from_secs(5);

/// What this node knows of an address from the API and the liveness probes. Nodes are hashes of their names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    pub address: IpAddr,
    pub service: u64,
    pub node: u64,
    pub rank: u64,
    pub standing: Standing,
    /// The eligible nodes that are not silent, in the order of their turns.
    pub candidates: Vec<u64>,
    /// The Ready nodes. Empty if that is unknown, and then no node is doubted.
    pub ready: Arc<BTreeSet<u64>>,
    /// Whether this node ranks first among the eligible ones, silent and cordoned ones included.
    pub is_first: bool,
    /// A cluster's only node sends no heartbeats.
    pub is_alone: bool,
    /// Whether the kernel is set up for the traffic that an announcement draws.
    pub is_prepared: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Send(Message),
    /// Asks by ARP or NDP who has the address.
    Probe,
    /// Points the neighbours' caches at this node.
    Announce,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Undecided,
    /// This node holds the address, or does once it is prepared.
    Here,
    NotHere,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The first candidate seeks at `until`, and each other one a step later.
    Waiting {
        until: Duration,
    },
    Seeking {
        probes_left: u32,
        next: Duration,
    },
    Preparing {
        until: Duration,
    },
    Holding(Hold),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hold {
    term: u64,
    next_heartbeat: Duration,
    next_probe: Duration,
    next_announcement: Duration,
    announcements_left: u32,
    release_at: Option<Duration>,
}

/// A machine that answers for the address, but sends no messages.
#[derive(Clone, Copy)]
struct Stranger {
    mac: Mac,
    since: Duration,
    last: Duration,
}

pub struct Claim {
    view: View,
    state: State,
    is_decided: bool,
    highest_term: u64,
    /// The latest heartbeat of another node.
    heard: Option<(Duration, Standing)>,
    /// The holder whose restart is awaited, and until when.
    paused: Option<(u64, Duration)>,
    /// The working holder that this node relieves, and until when it keeps its connections.
    predecessor: Option<(u64, Duration)>,
    doubted_until: Duration,
    stranger: Option<Stranger>,
}

impl Claim {
    pub fn new(view: View, now: Duration) -> Claim {
        Claim {
            view,
            state: State::Waiting { until: now },
            is_decided: false,
            highest_term: 0,
            heard: None,
            paused: None,
            predecessor: None,
            doubted_until: now,
            stranger: None,
        }
    }

    pub fn update(&mut self, view: View, now: Duration) {
        let is_offered = self.is_offered(now);
        match &mut self.state {
            State::Holding(hold) if view.standing != self.view.standing => hold.next_heartbeat = now,
            State::Waiting { until } if !self.view.standing.is_eligible => {
                *until = if is_offered { now } else { now.max(*until) };
            }
            _ => {}
        }
        self.view = view;
    }

    pub fn holds(&self) -> bool {
        matches!(self.state, State::Holding(_))
    }

    /// Whether this node answers with the hardware address of a holder that is restarting.
    pub fn stands_in(&self) -> bool {
        self.paused.is_some() && self.is_deputy()
    }

    /// The node to which packets of unknown connections belong.
    pub fn predecessor(&self) -> Option<u64> {
        self.predecessor.map(|(node, _)| node).filter(|_| !matches!(self.state, State::Waiting { .. }))
    }

    pub fn place(&self) -> Place {
        match self.state {
            State::Preparing { .. } | State::Holding(_) => Place::Here,
            _ if self.is_decided || self.turn().is_none() => Place::NotHere,
            _ => Place::Undecided,
        }
    }

    /// The machine outside the cluster that answers for the address. Only the first node can know, and reports it.
    pub fn conflict(&self) -> Option<Mac> {
        let stranger = self.stranger.filter(|_| self.view.is_first)?;
        (stranger.last >= stranger.since + CONFLICT_AFTER).then_some(stranger.mac)
    }

    /// What a holder sends when Isopod stops.
    pub fn farewell(&self, now: Duration) -> Option<Message> {
        (self.holds() && !self.view.is_alone).then(|| self.message(Kind::Paused, now))
    }

    /// Takes in another node's message, and returns the reply.
    pub fn hear(&mut self, message: Message, now: Duration) -> Option<Message> {
        if message.service != self.view.service {
            self.hear_outsider(message, now);
            return None;
        }
        if message.node == self.view.node {
            return None;
        }

        let is_ready = self.view.ready.is_empty() || self.view.ready.contains(&message.node);
        match message.kind {
            Kind::Holding { term } => self.hear_holder(message, term, now),
            Kind::Seeking { rank } => self.hear_seeker(message.standing, rank, now),
            Kind::Paused if self.holds() || message.standing < self.standing(now) => {}
            Kind::Paused => {
                self.paused = Some((message.node, now + RESTART_WITHIN));
                self.wait_until(now + RESTART_WITHIN);
            }
            Kind::Doubting { node } => {
                if node == self.view.node && is_ready {
                    self.doubted_until = now + DOUBTED_FOR;
                }
                return None;
            }
        }

        let doubts = !is_ready && self.view.standing.is_connected && (self.holds() || self.is_deputy());
        doubts.then(|| self.message(Kind::Doubting { node: message.node }, now))
    }

    /// Two machines that seek at the same time do not answer each other's probes, so the lower `service` goes first.
    /// That is 0 for the API's address on a server of 0.7.0, which takes it without negotiating.
    fn hear_outsider(&mut self, other: Message, now: Duration) {
        let is_seeking = matches!(self.state, State::Seeking { .. } | State::Preparing { .. });
        if is_seeking && matches!(other.kind, Kind::Seeking { .. }) && other.service < self.view.service {
            self.wait_until(now + SEEK_AGAIN);
        }
    }

    fn hear_holder(&mut self, other: Message, term: u64, now: Duration) {
        let standing = self.standing(now);
        self.highest_term = self.highest_term.max(term);
        self.heard = Some((now, other.standing));
        self.paused = None;
        self.stranger = None;

        let Standing { is_eligible, reaches_endpoints, is_connected, is_trusted, .. } = other.standing;
        let period = if is_eligible && is_trusted { FINISH_WITHIN } else { FINISH_QUICKLY_WITHIN };
        let is_relieved = other.standing < standing && reaches_endpoints && is_connected;
        self.predecessor = is_relieved.then_some((other.node, now + period));

        match &mut self.state {
            State::Holding(hold)
                if (standing, hold.term, self.view.node) > (other.standing, term, other.node) =>
            {
                // Some neighbours may have learnt the other's hardware address.
                hold.announcements_left = ANNOUNCEMENTS;
                hold.next_heartbeat = now;
            }
            _ if other.standing >= standing => self.wait_until(now + LOST_AFTER),
            State::Waiting { until } if other.standing.is_eligible => {
                *until = (now + CHALLENGE_AFTER).min(*until)
            }
            State::Waiting { until } => *until = now.min(*until),
            _ => {}
        }
    }

    fn hear_seeker(&mut self, standing: Standing, rank: u64, now: Duration) {
        let is_better = (standing, rank) > (self.standing(now), self.view.rank);
        match &mut self.state {
            State::Holding(hold) => hold.next_heartbeat = now,
            _ if !is_better => {}
            // The first node keeps probing, because it reports strangers.
            State::Waiting { .. } if self.view.is_first => {}
            State::Waiting { until } => {
                *until = (now + SEEK_AGAIN).max(*until);
                self.is_decided = true;
            }
            _ => self.wait_until(now + SEEK_AGAIN),
        }
    }

    /// Takes in that another machine has answered for the address, or announced it.
    pub fn hear_answer(&mut self, mac: Mac, now: Duration) {
        if self.other_holder(now).is_some() {
            return;
        }

        let since = self.stranger.map_or(now, |stranger| stranger.since);
        self.stranger = Some(Stranger { mac, since, last: now });
        match self.state {
            State::Holding(_) if self.view.is_first => {}
            State::Waiting { until } => self.wait_until(until.max(now + SEEK_AGAIN)),
            _ => self.wait_until(now + SEEK_AGAIN),
        }
    }

    /// Does what is due. Call it after each input, and at the time that [`Claim::due`] returns.
    pub fn step(&mut self, now: Duration) -> Vec<Action> {
        self.expire(now);
        let mut actions = vec![];

        if self.seeks_at().is_some_and(|at| at <= now) {
            let probes_left = if self.is_offered(now) { 0 } else { PROBES };
            self.state = State::Seeking { probes_left, next: now };
        }

        // Probes are counted, not timed, so that a node that was stalled still sends them all.
        if let State::Seeking { probes_left, next } = self.state
            && next <= now
        {
            actions.push(Action::Send(self.message(Kind::Seeking { rank: self.view.rank }, now)));
            self.state = match probes_left.checked_sub(1) {
                Some(probes_left) => {
                    actions.push(Action::Probe);
                    State::Seeking { probes_left, next: now + STEP }
                }
                None => State::Preparing { until: now + PREPARE_WITHIN },
            };
        }

        if let State::Preparing { until } = self.state
            && (self.view.is_prepared || until <= now)
        {
            self.take(now);
        }

        if let State::Holding(hold) = self.state {
            self.keep(hold, now, &mut actions);
        }
        actions
    }

    pub fn due(&self) -> Option<Duration> {
        let of_state = match self.state {
            State::Waiting { .. } => self.seeks_at(),
            State::Seeking { next, .. } => Some(next),
            State::Preparing { until } => Some(until),
            State::Holding(hold) => self.has_to_speak(&hold).then_some(hold.next_heartbeat),
        };
        of_state
            .into_iter()
            .chain(self.paused.into_iter().chain(self.predecessor).map(|(_, until)| until))
            .min()
    }

    /// Ends what no longer applies.
    fn expire(&mut self, now: Duration) {
        self.predecessor.take_if(|(_, until)| *until <= now);

        let candidates = &self.view.candidates;
        if self.paused.take_if(|(node, until)| *until <= now || !candidates.contains(node)).is_some() {
            self.wait_until(now);
        }

        if self.stranger.take_if(|stranger| stranger.last + STRANGER_GONE_AFTER <= now).is_some()
            && let State::Holding(hold) = &mut self.state
        {
            hold.announcements_left = ANNOUNCEMENTS;
        }

        if matches!(self.state, State::Seeking { .. } | State::Preparing { .. }) && self.turn().is_none() {
            self.wait_until(now);
        }
    }

    fn take(&mut self, now: Duration) {
        // A node that takes the address while it is cut off must lose it when the partition heals.
        let term = if self.view.standing.is_connected { self.highest_term.saturating_add(1) } else { 0 };
        self.highest_term = self.highest_term.max(term);
        self.stranger = None;
        self.state = State::Holding(Hold {
            term,
            next_heartbeat: now,
            next_probe: now + PROBE_AGAIN,
            next_announcement: now,
            announcements_left: ANNOUNCEMENTS,
            release_at: None,
        });
    }

    fn keep(&mut self, mut hold: Hold, now: Duration, actions: &mut Vec<Action>) {
        hold.release_at =
            (!self.view.standing.is_eligible).then(|| hold.release_at.unwrap_or(now + HAND_OVER_WITHIN));
        if hold.release_at.is_some_and(|at| at <= now || self.view.is_alone) {
            return self.wait_until(now);
        }

        if hold.next_heartbeat <= now && self.has_to_speak(&hold) {
            // All addresses beat at the same moments, and so share frames.
            hold.next_heartbeat =
                now + HEARTBEAT - Duration::from_nanos((now.as_nanos() % HEARTBEAT.as_nanos()) as u64);
            actions.push(Action::Send(self.message(Kind::Holding { term: hold.term }, now)));

            let is_routine =
                hold.next_announcement <= now && self.stranger.is_none() && self.view.standing.is_connected;
            if (hold.announcements_left > 0 || is_routine) && hold.release_at.is_none() {
                hold.announcements_left = hold.announcements_left.saturating_sub(1);
                hold.next_announcement = now + ANNOUNCE_AGAIN;
                actions.push(Action::Announce);
            }
            if hold.next_probe <= now {
                hold.next_probe = now + PROBE_AGAIN;
                actions.push(Action::Probe);
            }
        }
        self.state = State::Holding(hold);
    }

    fn has_to_speak(&self, hold: &Hold) -> bool {
        !self.view.is_alone || hold.announcements_left > 0 || self.stranger.is_some()
    }

    fn wait_until(&mut self, until: Duration) {
        self.state = State::Waiting { until };
        self.is_decided = true;
    }

    fn seeks_at(&self) -> Option<Duration> {
        let State::Waiting { until } = self.state else { return None };
        Some(until + STEP * self.turn()?)
    }

    fn turn(&self) -> Option<u32> {
        let position = self.view.candidates.iter().position(|node| *node == self.view.node);
        position.filter(|_| self.view.standing.is_eligible).map(|position| position as u32)
    }

    fn is_deputy(&self) -> bool {
        self.turn().is_some_and(|turn| turn < DEPUTIES)
    }

    fn other_holder(&self, now: Duration) -> Option<Standing> {
        self.heard.filter(|(at, _)| now < *at + LOST_AFTER).map(|(_, standing)| standing)
    }

    /// Whether the holder is waiting for a successor.
    fn is_offered(&self, now: Duration) -> bool {
        self.other_holder(now).is_some_and(|standing| !standing.is_eligible)
    }

    fn standing(&self, now: Duration) -> Standing {
        Standing { is_trusted: self.doubted_until <= now, ..self.view.standing }
    }

    fn message(&self, kind: Kind, now: Duration) -> Message {
        let View { address, service, node, .. } = self.view;
        Message { address, service, node, standing: self.standing(now), kind }
    }
}
