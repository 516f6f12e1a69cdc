//! What the node's loops need of the rest of the kubelet.

use std::collections::HashMap;
use std::sync::Arc;

use client::{Client, EventRecorder, Informer};
use cri::Cri;
use k8s_openapi::api::core::v1::Node;

use super::machine::Machine;
use crate::config::Config;
use crate::host::tasks::Tasks;
use crate::metrics::Metrics;
use crate::model::node::NodeState;
use crate::model::outage::Outage;
use crate::model::pods::Pods;
use crate::resources::cgroup::Cgroups;
use crate::resources::devices::Devices;
use crate::runtime::RuntimeInfo;
use crate::runtime::images::Images;
use crate::volumes::csi::Csi;
use crate::volumes::local_path::Roots;

/// For the Node object and its lease.
pub struct StatusDependencies {
    pub config: Arc<Config>,
    pub client: Client,
    pub outage: Arc<Outage>,
    pub events: EventRecorder,
    pub node_informer: Informer<Node>,
    pub node: Arc<NodeState>,
    pub machine: Machine,
    pub cri: Cri,
    pub runtime: Arc<RuntimeInfo>,
    pub devices: Arc<Devices>,
    pub csi: Arc<Csi>,
    pub tasks: Tasks,
}

/// For eviction and garbage collection.
pub struct ReclaimDependencies {
    pub config: Arc<Config>,
    pub events: EventRecorder,
    pub metrics: Arc<Metrics>,
    pub node: Arc<NodeState>,
    pub machine: Machine,
    pub pods: Arc<Pods>,
    pub cri: Cri,
    pub runtime: Arc<RuntimeInfo>,
    pub images: Arc<Images>,
    pub cgroups: Cgroups,
    pub volume_roots: Arc<Roots>,
    /// Stands for the last use of images that were not used since.
    pub started_at: jiff::Timestamp,
    /// When each image was last seen in use, by its ID.
    pub images_in_use: parking_lot::Mutex<HashMap<String, jiff::Timestamp>>,
    /// Held while a container's rotated logs are compressed.
    pub compressing_logs: tokio::sync::Mutex<()>,
    pub tasks: Tasks,
}
