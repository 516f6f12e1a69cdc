//! The trait through which a restore reaches the installation on this machine.

use std::path::{Path, PathBuf};

use anyhow::Result;
use k8s_openapi::api::core::v1::ConfigMap;
use recovery::connection::Connection;

use crate::settings::Settings;

/// The Isopod installation on this machine, which a restore can inspect, give a datastore snapshot, start and connect
/// to.
pub trait Machine {
    /// The cluster's name, as it is shown in plans.
    fn name(&self) -> String;
    /// Whether the server runs on this machine.
    fn is_running(&self) -> bool;
    /// Whether this machine is an agent (a worker node) whose Isopod is stopped. Restoring a snapshot makes the machine
    /// a server, with the same Node.
    fn is_agent(&self) -> bool;
    /// Fails if the data directory cannot take a snapshot, as when it holds a cluster and `force` is not set.
    fn check_restorable(&self, force: bool) -> Result<()>;
    /// Fails if the snapshot would make an agent the server of another cluster than its own, and `force` is not set.
    fn check_snapshot(&self, snapshot: &Path, force: bool) -> Result<()>;
    /// The directory in which this machine's node will keep volumes, given the backup's `saved` settings.
    fn volumes_dir(&self, saved: &Settings) -> PathBuf;
    /// Isopod's ConfigMaps in `kube-system`, from the store of the stopped server. Empty if that cannot be read.
    fn stored_records(&self) -> Vec<ConfigMap>;
    /// Puts the snapshot's state into the data directory, and pauses the destinations among the backup's `saved`
    /// settings. With `force`, a cluster that is there is moved aside.
    fn restore_snapshot(&self, snapshot: &Path, saved: &Settings, force: bool) -> Result<()>;
    /// Makes later starts of the server use the backup's server flags in `settings`, except for flags that the machine
    /// sets itself.
    fn adopt(&self, settings: Settings) -> Result<()>;
    /// Starts the server, as `isopod up` does. Returns the name of the server's node, which may come from the snapshot.
    /// With `None`, the configured node name applies.
    fn start(&self) -> Result<Option<String>>;
    /// Connects to the API server on this machine.
    fn connect(&self) -> Result<Connection>;
}
