//! The events, the clusters that go through them, and what visitors may expect in each.

use std::time::Duration;

use super::faults::Fault;
use super::layout::{FOUR, Layout, ONE, TWO, TWO_ROUTED, TWO_SERVERS};
use super::network::NetworkFault::*;
use super::visitors::Target::{self, Api, Balancer, Database, Ingress, Ipv6, Single};

#[derive(Clone, Copy)]
pub enum Victim {
    /// The server that leads the store.
    Leader,
    /// Another server. With fewer than three servers, it is the last machine.
    Follower,
    DatabaseNode,
}

/// What is put on the victim before the event.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Cargo {
    /// That of the site's Service, and on a server that of the Ingress.
    Addresses,
    Replica,
    /// With the counters.
    SinglePod,
}

/// The lists of targets apply to the default failover, and not to what only the victim can serve.
#[derive(Clone, Copy)]
pub struct Event {
    /// What `ISOPOD_EVENTS` calls it.
    pub name: &'static str,
    pub description: &'static str,
    pub fault: Fault,
    pub victim: Victim,
    pub cargo: &'static [Cargo],
    /// Whether the single pod works again before its spare can, and must therefore stay.
    pub outruns_spare: bool,
    /// Objects that exist only during the event.
    pub manifest: Option<&'static str>,
    /// The fault stays until these answer steadily, and `isopod status` has named it. If there are none, only `lasts`
    /// counts.
    pub served: &'static [Target],
    /// These must answer steadily while the victim's Node is still Ready.
    pub served_early: &'static [Target],
    /// These must never refuse a visitor or answer with an error.
    pub flawless: &'static [Target],
    /// The fault stays at least so long, for harm that takes time to show.
    pub lasts: Duration,
}

/// The events of one test, which share their clusters.
pub struct Sequence {
    pub name: &'static str,
    pub layout: Layout,
    pub events: &'static [Event],
}

pub static SEQUENCES: [Sequence; 8] = [
    Sequence {
        name: "when_some_of_four_machines_die",
        layout: FOUR,
        events: &[
            LEADER_DIES,
            CRASH,
            TWO_SERVERS_DIE,
            DEATH_WITHOUT_IMAGE,
            BLACKOUT_ONE_LATE,
            DEATH_UNDER_POLICY,
            AGENT_DIES,
            BARE_HOLDER_DIES,
            BLACKOUT_AGENT_FIRST,
            BLACKOUT_AGENT_LAST,
            SERVER_IS_REPLACED,
        ],
    },
    Sequence {
        name: "when_the_network_of_four_machines_fails",
        layout: FOUR,
        events: &[
            SWITCH_OFF,
            PORT_RETURNS_LATE,
            LINK_FLAPS,
            CABLE_OUT_SLOW_START,
            AGENT_IS_CUT_OFF,
            LEADER_IS_DEAF,
            PAIR_IS_SPLIT,
            HOLDER_IS_CUT_OFF,
            SWITCH_OFF_WITH_LEASES,
        ],
    },
    Sequence {
        name: "when_four_machines_are_maintained",
        layout: FOUR,
        events: &[
            REBOOT_ONE,
            REBOOT_ALL,
            UPGRADE,
            DOWN,
            FIREWALL,
            NO_VXLAN,
            NO_VXLAN_UNDER_POLICY,
            NO_IPV6_VXLAN,
            ISOPOD_STAYS_AWAY,
            ROLLING_UPDATES,
        ],
    },
    Sequence {
        name: "when_one_of_four_machines_is_stuck",
        layout: FOUR,
        events: &[
            LEADER_HANGS,
            INGRESS_HANGS,
            HOLDER_STARVES,
            LEADER_DISK_STALLS,
            DATABASE_DISK_STALLS,
            SERVER_DISK_FILLS,
            DATABASE_DISK_FILLS,
        ],
    },
    Sequence {
        name: "when_one_of_two_machines_stops",
        layout: TWO_ROUTED,
        events: &[
            AGENT_DIES,
            LEADER_DIES,
            CRASH,
            DEATH_WITHOUT_IMAGE,
            BLACKOUT_ONE_LATE,
            DEATH_UNDER_POLICY,
            REBOOT_ONE,
            REBOOT_ALL,
            UPGRADE,
            DOWN,
            LEADER_HANGS,
            INGRESS_HANGS,
            HOLDER_STARVES,
        ],
    },
    Sequence {
        name: "when_the_network_of_two_machines_fails",
        layout: TWO,
        events: &[
            SWITCH_OFF,
            PORT_RETURNS_LATE,
            LINK_FLAPS,
            CABLE_OUT_SLOW_START,
            AGENT_IS_CUT_OFF,
            LEADER_IS_DEAF,
            HOLDER_IS_CUT_OFF,
            SWITCH_OFF_WITH_LEASES,
            FIREWALL,
            NO_VXLAN,
            NO_VXLAN_UNDER_POLICY,
            NO_IPV6_VXLAN,
        ],
    },
    Sequence { name: "when_two_servers_are_maintained", layout: TWO_SERVERS, events: &[DOWN, REBOOT_ALL] },
    Sequence { name: "after_the_only_machine_reboots", layout: ONE, events: &[REBOOT_ALL] },
];

/// The events of the benchmark. The leader stays away until upstream's timers have moved the traffic.
pub const MEASURED: &[Event] = &[
    Event { lasts: seconds(80), ..LEADER_DIES },
    AGENT_DIES,
    TWO_SERVERS_DIE,
    CRASH,
    LEADER_HANGS,
    SWITCH_OFF,
    NO_VXLAN,
    BLACKOUT_AGENT_FIRST,
    REBOOT_ALL,
    UPGRADE,
    ROLLING_UPDATES,
];

/// Those of the events that `ISOPOD_EVENTS` names, or all if it is not set.
pub fn chosen(events: &[Event]) -> Vec<Event> {
    let Ok(names) = std::env::var("ISOPOD_EVENTS") else { return events.to_vec() };
    let names: Vec<&str> = names.split(',').collect();

    for name in &names {
        let mut known = SEQUENCES.iter().flat_map(|sequence| sequence.events);
        assert!(known.any(|event| event.name == *name), "ISOPOD_EVENTS: there is no event {name:?}");
    }
    events.iter().filter(|event| names.contains(&event.name)).copied().collect()
}

const PODS: &[Cargo] = &[Cargo::Replica, Cargo::SinglePod];
const ADDRESSES_AND_REPLICA: &[Cargo] = &[Cargo::Addresses, Cargo::Replica];
const REPLICATED: &[Target] = &[Ingress, Balancer, Ipv6];
const SITES: &[Target] = &[Ingress, Balancer, Ipv6, Single];
const APPLICATIONS: &[Target] = &[Ingress, Balancer, Ipv6, Single, Database];
const DEFAULT_DENY: Option<&str> = Some(include_str!("manifests/default-deny.yaml"));

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// An event that hits a follower with the addresses and a pod of each site, and during which all targets are served.
const fn event(name: &'static str, description: &'static str, fault: Fault) -> Event {
    Event {
        name,
        description,
        fault,
        victim: Victim::Follower,
        cargo: &[Cargo::Addresses, Cargo::Replica, Cargo::SinglePod],
        outruns_spare: false,
        manifest: None,
        served: &[Ingress, Balancer, Ipv6, Single, Database, Api],
        served_early: &[],
        flawless: &[],
        lasts: Duration::ZERO,
    }
}

const LEADER_DIES: Event = Event {
    victim: Victim::Leader,
    served_early: REPLICATED,
    ..event("leader-dies", "The leader dies", Fault::Death)
};

const AGENT_DIES: Event = Event {
    victim: Victim::DatabaseNode,
    served_early: REPLICATED,
    lasts: seconds(60),
    ..event("agent-dies", "The agent dies, with the database", Fault::Death)
};

const BARE_HOLDER_DIES: Event = Event {
    cargo: &[Cargo::Addresses],
    served_early: SITES,
    ..event("bare-holder-dies", "A server dies, with only the addresses", Fault::Death)
};

const TWO_SERVERS_DIE: Event = Event {
    cargo: &[Cargo::Addresses],
    served: APPLICATIONS,
    lasts: seconds(60),
    ..event("two-servers-die", "Two servers die, with only the addresses", Fault::DeathOfTwo)
};

const DEATH_UNDER_POLICY: Event = Event {
    manifest: DEFAULT_DENY,
    served_early: REPLICATED,
    ..event("death-under-policy", "A machine dies under a policy of default deny", Fault::Death)
};

const CRASH: Event = Event {
    served: &[],
    lasts: seconds(5),
    ..event("crash", "A machine crashes and boots again", Fault::Death)
};

const DEATH_WITHOUT_IMAGE: Event = Event {
    victim: Victim::DatabaseNode,
    outruns_spare: true,
    served: &[],
    lasts: seconds(30),
    ..event(
        "death-without-image",
        "The agent is off, and no other node can pull its image",
        Fault::DeathWithoutImage,
    )
};

const SERVER_IS_REPLACED: Event =
    Event { served: REPLICATED, ..event("server-is-replaced", "A dead server is replaced", Fault::Loss) };

const BLACKOUT_ONE_LATE: Event =
    event("blackout-one-late", "All lose power, and one machine returns late", Fault::BlackoutWithStraggler);

const BLACKOUT_AGENT_FIRST: Event = Event {
    served: &[],
    ..event("blackout-agent-first", "All lose power, and the agent boots first", Fault::Blackout)
};

const BLACKOUT_AGENT_LAST: Event = Event {
    served: &[],
    ..event(
        "blackout-agent-last",
        "All lose power after a sync, and the agent boots last",
        Fault::SyncedBlackout,
    )
};

const LEADER_HANGS: Event = Event {
    victim: Victim::Leader,
    served_early: REPLICATED,
    lasts: seconds(40),
    ..event("leader-hangs", "The leader hangs", Fault::Hang)
};

const INGRESS_HANGS: Event =
    Event { victim: Victim::Leader, ..event("ingress-hangs", "The Ingress proxy hangs", Fault::HungIngress) };

const HOLDER_STARVES: Event = Event {
    cargo: ADDRESSES_AND_REPLICA,
    lasts: seconds(30),
    ..event("holder-starves", "Isopod gets 5%, and then 1% of a core", Fault::Starvation)
};

const SWITCH_OFF: Event = Event {
    served: &[],
    lasts: seconds(40),
    ..event("switch-off", "The switch is off", Fault::Network(SwitchOff))
};

const SWITCH_OFF_WITH_LEASES: Event = Event {
    served: &[],
    lasts: seconds(40),
    ..event(
        "switch-off-with-leases",
        "The switch is off, and the machines lose their addresses",
        Fault::Network(SwitchOffWithLeases),
    )
};

const PORT_RETURNS_LATE: Event = Event {
    served: &[],
    lasts: seconds(30),
    ..event("port-returns-late", "The switch reboots, and one port returns late", Fault::Network(LatePort))
};

const LINK_FLAPS: Event =
    Event { served: &[], ..event("link-flaps", "A link flaps six times", Fault::Network(Flapping)) };

const CABLE_OUT_SLOW_START: Event = Event {
    victim: Victim::DatabaseNode,
    outruns_spare: true,
    manifest: Some(include_str!("manifests/slow-start.yaml")),
    served: &[],
    lasts: seconds(25),
    ..event(
        "cable-out-slow-start",
        "A cable is out, and a new pod needs 45 seconds to start",
        Fault::Network(CableOut),
    )
};

const AGENT_IS_CUT_OFF: Event = Event {
    victim: Victim::DatabaseNode,
    cargo: PODS,
    manifest: Some(include_str!("manifests/writers.yaml")),
    lasts: seconds(35),
    ..event(
        "agent-is-cut-off",
        "The agent is cut off, with pods that must not run twice",
        Fault::Network(CutOff),
    )
};

const HOLDER_IS_CUT_OFF: Event = Event {
    cargo: ADDRESSES_AND_REPLICA,
    served_early: REPLICATED,
    ..event(
        "holder-is-cut-off",
        "A machine is cut off from its peers, but not from visitors",
        Fault::Network(CutOff),
    )
};

const LEADER_IS_DEAF: Event = Event {
    victim: Victim::Leader,
    cargo: PODS,
    served_early: REPLICATED,
    ..event("leader-is-deaf", "The leader sends, but hears no peer", Fault::Network(Deafness))
};

const PAIR_IS_SPLIT: Event = Event {
    cargo: ADDRESSES_AND_REPLICA,
    served: &[],
    lasts: seconds(40),
    ..event("pair-is-split", "Only two machines cannot hear each other", Fault::Network(SplitPair))
};

const FIREWALL: Event = Event {
    lasts: seconds(25),
    ..event("firewall", "All machines get a firewall with the manual's ports", Fault::Network(Firewall))
};

const NO_VXLAN: Event = Event {
    cargo: &[Cargo::Replica],
    served_early: REPLICATED,
    lasts: seconds(60),
    ..event(
        "no-vxlan",
        "A firewall drops VXLAN on a machine with only a replica",
        Fault::Network(FirewallWithoutVxlan),
    )
};

const NO_VXLAN_UNDER_POLICY: Event = Event {
    cargo: &[Cargo::Replica],
    manifest: DEFAULT_DENY,
    ..event(
        "no-vxlan-under-policy",
        "A firewall drops VXLAN under a policy of default deny",
        Fault::Network(FirewallWithoutVxlan),
    )
};

const NO_IPV6_VXLAN: Event = Event {
    cargo: &[Cargo::Replica],
    ..event("no-ipv6-vxlan", "A firewall drops VXLAN only for IPv6", Fault::Network(NoIpv6Vxlan))
};

const LEADER_DISK_STALLS: Event = Event {
    victim: Victim::Leader,
    cargo: ADDRESSES_AND_REPLICA,
    lasts: seconds(40),
    ..event("leader-disk-stalls", "The leader's disk stalls", Fault::StalledDisk)
};

const DATABASE_DISK_STALLS: Event = Event {
    victim: Victim::DatabaseNode,
    cargo: &[],
    flawless: SITES,
    lasts: seconds(40),
    ..event("database-disk-stalls", "The database's disk stalls", Fault::StalledDisk)
};

const SERVER_DISK_FILLS: Event = Event {
    cargo: ADDRESSES_AND_REPLICA,
    lasts: seconds(40),
    ..event("server-disk-fills", "A server's disk is full", Fault::FullDisk)
};

const DATABASE_DISK_FILLS: Event = Event {
    victim: Victim::DatabaseNode,
    cargo: &[],
    flawless: SITES,
    lasts: seconds(40),
    ..event("database-disk-fills", "The database's disk is full", Fault::FullDisk)
};

const REBOOT_ONE: Event =
    Event { flawless: REPLICATED, ..event("reboot-one", "A machine is drained and rebooted", Fault::Reboot) };

const REBOOT_ALL: Event = Event {
    flawless: REPLICATED,
    ..event("reboot-all", "All machines are drained and rebooted in turn", Fault::RebootOfAll)
};

const DOWN: Event = Event {
    flawless: REPLICATED,
    ..event("down", "A machine runs `isopod down` without a drain", Fault::Down)
};

const ISOPOD_STAYS_AWAY: Event = Event {
    cargo: PODS,
    flawless: SITES,
    lasts: seconds(80),
    ..event("isopod-stays-away", "Isopod is stopped until its Node is NotReady", Fault::Stop)
};

const ROLLING_UPDATES: Event = Event {
    flawless: SITES,
    ..event("rolling-updates", "Five rolling updates without a preStop hook", Fault::RollingUpdates)
};

const UPGRADE: Event = Event {
    flawless: SITES,
    ..event("upgrade", "Each machine restarts Isopod, as in an upgrade", Fault::Upgrade)
};
