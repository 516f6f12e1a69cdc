//! Reports when another program changes the host's firewall, links or routes, so that a component can repair its
//! own rules and routes promptly. The kernel sends these events; nothing polls.

mod events;
mod firewall;
pub mod local_peer;
pub mod send_queue;

pub use events::Events;
pub use firewall::{Changes, Firewall, table_exists};
pub use netlink::{self, Message, Protocol, conntrack, pod_ports};
