//! Reports when another program changes the host's firewall, links or routes, so that a component can restore its
//! state promptly. The kernel sends these events; nothing polls.

mod events;
mod firewall;
pub mod local_peer;
pub mod send_queue;

pub use events::Events;
pub use firewall::{Changes, Firewall, table_exists};
pub use netlink::{self, Message, Protocol, conntrack, pod_ports};
