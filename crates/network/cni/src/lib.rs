//! Isopod's CNI plugins, which connect a pod to the pod network. They are not separate programs: the pod helper or
//! `isopod` acts as a plugin when it is started under that plugin's name with `CNI_COMMAND` set.
//!
//! Each plugin is a module. `flannel` calls the other plugins within its own process; it calls `portmap` and
//! `bandwidth` through `capabilities`. `leaks` frees the addresses of lost pods.
//!
//! # Invariants
//!
//! - The plugins run without a server.
//! - A leaked address is freed only if both the runtime and the kernel have lost its pod.

#![forbid(unsafe_code)]

pub mod leaks;
mod netns;
pub mod nft;
mod plugins;
mod protocol;
mod request;
#[cfg(test)]
mod tests;
pub mod types;

pub use plugins::bridge::first_address;
pub use plugins::capabilities::CAPABILITIES;
pub use plugins::masquerade::TABLE as MASQUERADE_TABLE;
pub use plugins::portmap::TABLE as HOSTPORT_TABLE;
pub use protocol::{main, plugin_of_this_process};

/// The plugin names that this binary implements.
pub const PLUGINS: &[&str] = &["flannel", "bridge", "host-local", "portmap", "bandwidth", "loopback"];
/// The first argument that this program gets when a plugin's launcher script starts it. The second argument is the
/// plugin's path.
pub const LAUNCHER_FLAG: &str = "--cni-plugin";
/// The path, within the CNI plugin directory, of a symbolic link to the `dataDir` of the plugin `flannel`. The plugin
/// finds a pod's state through it if a request has no `dataDir`, as with a DEL from Multus.
pub const STATE_LINK: &str = ".isopod/state";
/// The name of the pod network in its CNI configuration. It is not the name of an interface.
pub const NETWORK: &str = "cbr0";
/// The bridge the plugins attach pods to.
pub const BRIDGE: &str = "cni0";
