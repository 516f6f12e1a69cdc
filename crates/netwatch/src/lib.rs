//! Reports when somebody else changes the machine's firewall, links or routes, so that a component restores what is its
//! own within a moment. The kernel sends these events; nothing polls.

mod events;
mod firewall;
pub mod netlink;
mod pace;

pub use events::Events;
pub use firewall::{Changes, Firewall};
pub use netlink::{Message, Protocol};
pub use pace::Pace;
