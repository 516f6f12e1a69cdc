//! The events of docs/reference/failures.md, and what visitors may expect in each.

use std::time::Duration;

use super::faults::Fault;
use super::stage::Home;
use super::visitors::Target::{self, Api, Balancer, Database, Ingress, Single};

#[derive(Clone, Copy)]
pub enum Victim {
    /// The server that leads the store.
    Leader,
    /// Another server, without the database.
    Follower,
    DatabaseNode,
}

/// What is put on the victim before the event.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Cargo {
    /// Those of the Ingress and of the site's Service.
    Addresses,
    Replica,
    SinglePod,
}

#[derive(Clone, Copy)]
pub struct Event {
    pub name: &'static str,
    pub fault: Fault,
    pub victim: Victim,
    pub cargo: &'static [Cargo],
    /// These must answer steadily before the fault is mended.
    pub served: &'static [Target],
    /// These must do so while the victim's Node is still Ready.
    pub served_early: &'static [Target],
    /// These must never refuse a visitor or answer with an error.
    pub flawless: &'static [Target],
    /// The fault stays at least so long, for harm that takes time to show.
    pub lasts: Duration,
}

pub struct Sequence {
    pub name: &'static str,
    pub database: Home,
    pub runs_by_default: bool,
    pub events: &'static [Event],
}

pub static SEQUENCES: [Sequence; 5] = [
    Sequence {
        name: "when_the_leader_dies",
        database: Home::Leader,
        runs_by_default: true,
        events: &[LEADER_DIES],
    },
    Sequence {
        name: "when_machines_die",
        database: Home::Agent,
        runs_by_default: false,
        events: &[
            HOLDER_DIES,
            DATABASE_NODE_DIES,
            TWO_SERVERS_DIE,
            BLACKOUT_AGENT_FIRST,
            BLACKOUT_AGENT_LAST,
        ],
    },
    Sequence {
        name: "when_machines_fall_silent",
        database: Home::Agent,
        runs_by_default: false,
        events: &[HOLDER_IS_CUT_OFF, LEADER_IS_DEAF, NODE_LOSES_VXLAN, HOLDER_HANGS],
    },
    Sequence {
        name: "when_disks_fail",
        database: Home::Agent,
        runs_by_default: false,
        events: &[LEADER_DISK_STALLS, DATABASE_DISK_STALLS, SERVER_DISK_FILLS, DATABASE_DISK_FILLS],
    },
    Sequence {
        name: "during_maintenance",
        database: Home::Agent,
        runs_by_default: false,
        events: &[HOLDER_IS_DRAINED, HOLDER_GOES_DOWN, ISOPOD_STAYS_AWAY, ROLLING_UPDATES, UPGRADE],
    },
];

pub const EVERYTHING: &[Cargo] = &[Cargo::Addresses, Cargo::Replica, Cargo::SinglePod];
const REPLICATED: &[Target] = &[Ingress, Balancer];
const SITES: &[Target] = &[Ingress, Balancer, Single];
const ALL_BUT_DATABASE: &[Target] = &[Ingress, Balancer, Single, Api];
const DISK_FAULT_LASTS: Duration = Duration::from_secs(40);

/// An event that hits a follower with the addresses and a replica, and during which all targets are served.
const fn event(name: &'static str, fault: Fault) -> Event {
    Event {
        name,
        fault,
        victim: Victim::Follower,
        cargo: &[Cargo::Addresses, Cargo::Replica],
        served: &[Ingress, Balancer, Single, Database, Api],
        served_early: &[],
        flawless: &[],
        lasts: Duration::ZERO,
    }
}

pub const LEADER_DIES: Event = Event {
    victim: Victim::Leader,
    cargo: EVERYTHING,
    served: ALL_BUT_DATABASE,
    served_early: REPLICATED,
    ..event("the leader dies", Fault::Death)
};

const HOLDER_DIES: Event = Event {
    cargo: &[Cargo::Addresses],
    served_early: SITES,
    ..event("the holder dies, without pods", Fault::Death)
};

const DATABASE_NODE_DIES: Event = Event {
    victim: Victim::DatabaseNode,
    cargo: &[Cargo::Replica],
    served: ALL_BUT_DATABASE,
    served_early: REPLICATED,
    lasts: Duration::from_secs(60),
    ..event("the database's node dies", Fault::Death)
};

pub const HOLDER_HANGS: Event = Event {
    cargo: EVERYTHING,
    served_early: REPLICATED,
    ..event("the holder's processes hang", Fault::Hang)
};

pub const HOLDER_IS_CUT_OFF: Event =
    Event { served_early: REPLICATED, ..event("the holder is cut off from its peers", Fault::CutOff) };

const LEADER_IS_DEAF: Event = Event {
    victim: Victim::Leader,
    cargo: &[Cargo::Replica, Cargo::SinglePod],
    served_early: REPLICATED,
    ..event("the leader sends, but hears no peer", Fault::Deafness)
};

const NODE_LOSES_VXLAN: Event = Event {
    cargo: &[Cargo::Replica],
    served_early: REPLICATED,
    lasts: Duration::from_secs(60),
    ..event("a node loses only VXLAN", Fault::NoVxlan)
};

const LEADER_DISK_STALLS: Event = Event {
    victim: Victim::Leader,
    lasts: DISK_FAULT_LASTS,
    ..event("the leader's disk stalls", Fault::StalledDisk)
};

const DATABASE_DISK_STALLS: Event = Event {
    victim: Victim::DatabaseNode,
    cargo: &[],
    served: ALL_BUT_DATABASE,
    flawless: SITES,
    lasts: DISK_FAULT_LASTS,
    ..event("the database's disk stalls", Fault::StalledDisk)
};

const SERVER_DISK_FILLS: Event =
    Event { lasts: DISK_FAULT_LASTS, ..event("a server's disk is full", Fault::FullDisk) };

const DATABASE_DISK_FILLS: Event =
    Event { name: "the database's disk is full", fault: Fault::FullDisk, ..DATABASE_DISK_STALLS };

pub const TWO_SERVERS_DIE: Event = Event {
    cargo: &[Cargo::Addresses],
    served: &[Ingress, Balancer, Single, Database],
    lasts: Duration::from_secs(60),
    ..event("two servers die, and the pods survive", Fault::DeathOfTwo)
};

const BLACKOUT_AGENT_FIRST: Event =
    Event { served: &[], ..event("all lose power, and the agent returns first", Fault::Blackout) };

const BLACKOUT_AGENT_LAST: Event = Event {
    served: &[],
    ..event("all lose power after a sync, and the agent returns last", Fault::SyncedBlackout)
};

pub const HOLDER_IS_DRAINED: Event = Event {
    cargo: EVERYTHING,
    flawless: REPLICATED,
    ..event("the holder is drained and rebooted", Fault::Drain)
};

const HOLDER_GOES_DOWN: Event =
    Event { flawless: SITES, ..event("the holder runs isopod down, without a drain", Fault::Down) };

const ISOPOD_STAYS_AWAY: Event = Event {
    cargo: &[Cargo::Replica, Cargo::SinglePod],
    flawless: SITES,
    lasts: Duration::from_secs(80),
    ..event("Isopod is stopped until its Node is NotReady", Fault::Stop)
};

const ROLLING_UPDATES: Event =
    Event { flawless: SITES, ..event("five rolling updates without a preStop hook", Fault::RollingUpdates) };

const UPGRADE: Event = Event { flawless: SITES, ..event("Isopod is upgraded", Fault::Upgrade) };
