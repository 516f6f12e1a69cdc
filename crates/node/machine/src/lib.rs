//! Records what a server or an agent assumes of its machine, such as its addresses, MTU and host name, and handles
//! changes of these assumptions.
//!
//! [`assume`] compares the machine with the stored [`Assumptions`] and returns the assumptions to run with. [`prepare`]
//! makes the machine fit them, and [`changed`] completes when the components have to restart with different
//! assumptions.
//!
//! `facts` reads the kernel, and `choice` and `decision` make the comparison (both pure). `preparation` adds a
//! stand-in address where there is no network, and `watch` repeats the comparison on the kernel's events. After a
//! change, an agent restarts its components, and a server its process.

mod assumptions;
mod choice;
mod config;
mod decision;
mod facts;
mod preparation;
#[cfg(test)]
mod tests;
mod watch;

use std::net::IpAddr;

use anyhow::{Context, Result};
use ip_family::IpFamily;

pub use assumptions::{Address, Assumptions, default_node_name};
pub use config::{Config, Role};
use facts::Facts;
pub use preparation::{cleanup, has_stand_in_interface, prepare};
pub use watch::changed;

/// Returns the assumptions about the machine (such as its addresses, MTU and host name) with which a server or agent
/// should start, from the stored assumptions and the machine's present state. Changes nothing. An error says why a
/// start is impossible, and what to do.
pub fn assume(config: &Config) -> Result<Assumptions> {
    let earlier = Assumptions::load(&config.file)?.unwrap_or_default();
    decision::decide(config, &Facts::read()?, &earlier)
}

/// Chooses the machine's IP address, preferring IPv4. This is for programs that store no [`Assumptions`].
pub fn default_address() -> Result<IpAddr> {
    let facts = Facts::read()?;
    let found = IpFamily::ALL.into_iter().find_map(|family| choice::first_choice(&facts, family));
    Ok(found.context("no interface has an address")?.ip())
}

/// Whether the node's primary address is on an interface whose link is up now. False, for example, while the network
/// switch reboots. True if the address belongs to no interface, as with a NAT, whose link cannot be seen.
pub fn has_link(assumed: &Assumptions) -> Result<bool> {
    Ok(decision::has_link(&Facts::read()?, assumed))
}

/// Whether this machine has a usable IPv6 address and no usable IPv4 address. A tunnel's address counts only if its
/// family has a default route. False if the addresses cannot be read.
pub fn is_ipv6_only() -> bool {
    Facts::read().is_ok_and(|facts| choice::is_ipv6_only(&facts))
}
