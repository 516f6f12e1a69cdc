//! How a node answers probes of its pod network. flannel sets this up, and network policies let it pass.
//!
//! Probes go to the gateway of each pod range, an address that no pod can have. Rules in the kernel refuse their
//! handshakes, so the answers need neither a pod nor a running Isopod.

/// Answered as soon as a probe arrives, before the host's firewall.
pub const ARRIVAL_PORT: u16 = 7;

/// Answered after a probe has been routed to the pods' bridge, and has passed the host's forwarding rules.
pub const FORWARDING_PORT: u16 = 9;

/// The destination port of that probe while it is forwarded. No program can listen there, and no Service leads there.
pub const PORT_IN_TRANSIT: u16 = 0;

/// The key in flannel's backend data by which a node says that it answers probes. Any other flannel overwrites the data
/// without this key, and so withdraws the promise.
pub const ANNOUNCEMENT: &str = "AnswersProbes";

/// The nftables condition for a probe that is being forwarded.
pub fn in_transit() -> String {
    format!("tcp dport {PORT_IN_TRANSIT} ct original proto-dst {FORWARDING_PORT}")
}
