//! What the user asks of a test cluster.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use crate::mount::Mount;
use crate::publish::Port;
use crate::registry::WantedPort;

/// The values of flags, by the flags' names.
pub type Flags = BTreeMap<String, Vec<String>>;

/// The cluster that `isopod up --nodes` asks for.
pub struct Config {
    /// The value of `--name`.
    pub name: Option<String>,
    /// The number of nodes, from `--nodes`. `None` keeps the number of an existing cluster.
    pub nodes: Option<u8>,
    /// How many of the nodes are servers, from `--servers`. `None` keeps the number of an existing cluster.
    pub servers: Option<u8>,
    /// The settings that all nodes have in common. Each node gets its own name, and its own cgroup and directories
    /// below the cgroup and directories that are named here.
    pub node: node::Config,
    /// Whether the server runs a node too. False with `--disable-agent`, which [`up`](crate::up()) refuses.
    pub has_node: bool,
    /// Whether the server runs the controller manager. False with `--disable-controller-manager`.
    pub has_controller_manager: bool,
    /// If true, [`up`](crate::up()) waits until the nodes are Ready. If false, it waits only until they have registered.
    pub awaits_ready: bool,
    /// Where the host gets the administrator's kubeconfig.
    pub kubeconfig: PathBuf,
    pub api_port: u16,
    /// The ports of the host that are forwarded to the first node, from `--publish`.
    pub publish: Vec<Port>,
    pub registry_port: WantedPort,
    /// The values of `--mount`.
    pub mounts: Vec<Mount>,
    /// The directories of the host that other flags name for the cluster's output, such as a backup repository.
    pub output_dirs: Vec<PathBuf>,
    /// The flags that the user has given to this command. The servers get them.
    pub given: Flags,
    /// The flags that earlier commands have saved.
    pub saved: Flags,
    /// The function that adds flags to the command that starts a server or an agent. It must keep secret values out of
    /// the command's arguments.
    pub pass_flags: fn(&mut Command, &Flags),
}
