//! What the command needs of the program around it.

use anyhow::Result;
use image_transfer::NodeImages;

use crate::container::Container;
use crate::login::Login;

/// Completes the refusal of what takes a [`Runtime`].
pub const NEEDS_NODE: &str =
    "need root, and work only on a machine of the cluster: use sudo on the project's node";

/// The machine on which the command runs.
pub trait Machine {
    type Runtime: Runtime;

    fn connect(&self) -> impl Future<Output = Result<kube::Client>>;

    /// Whether the node's run directory is on this machine, even if this user cannot read it.
    fn has_node(&self, node: &str) -> bool;

    /// The container runtime of a node on this machine, if this user can reach it.
    fn runtime(&self, node: &str) -> Option<Self::Runtime>;

    /// Lets backups save these files of a project from a node on this machine. It takes root.
    fn declare_files(&self, node: &str, namespace: &str, files: &[String]) -> Result<()>;

    /// The command that lets a node write to these paths of this machine, if it now writes to copies of its own.
    fn command_to_share(&self, node: &str, paths: &[&str]) -> Option<String>;

    /// How an update reaches the cluster, to save the data before a new image starts.
    fn update_config(&self) -> impl Future<Output = Result<update::Config>>;

    /// The cluster's name in plans.
    fn cluster_name(&self) -> String;
}

/// A node's images and containers. Names are as a Compose file has them.
pub trait Runtime {
    fn images(&self) -> NodeImages;

    /// Imports the image of `compose-init`. A node does so only once a pod waits for it, and not into an external runtime.
    fn provide_helper(&self) -> impl Future<Output = Result<()>>;

    fn pull(&self, image: &str, login: Option<Login>) -> impl Future<Output = Result<()>>;

    /// Copies an image from Docker or Podman, and returns whether either has it.
    fn load(&self, image: &str) -> impl Future<Output = Result<bool>>;

    /// Takes these tags from the image with this ID, unless a container uses it. An image without other tags is removed.
    /// Returns whether it was.
    fn release(&self, id: &str, tags: &[&str]) -> impl Future<Output = Result<bool>>;

    /// The running container with this ID.
    fn container(&self, id: &str) -> impl Future<Output = Result<Container>>;
}
