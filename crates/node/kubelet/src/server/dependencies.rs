//! What the kubelet API needs of the rest of the kubelet.

use std::sync::Arc;

use client::Client;
use cri::Cri;

use super::rates::Rates;
use crate::config::Config;
use crate::host::tasks::Tasks;
use crate::metrics::Metrics;
use crate::model::node::NodeState;
use crate::model::pods::Pods;
use crate::node::machine::Machine;
use crate::resources::cgroup::Cgroups;
use crate::runtime::RuntimeInfo;
use crate::volumes;

pub struct Dependencies {
    pub config: Arc<Config>,
    /// For delegated authentication and authorization.
    pub client: Client,
    pub metrics: Arc<Metrics>,
    pub node: Arc<NodeState>,
    pub machine: Machine,
    pub pods: Arc<Pods>,
    pub cri: Cri,
    pub runtime: Arc<RuntimeInfo>,
    pub cgroups: Cgroups,
    pub volumes: Arc<volumes::Dependencies>,
    pub rates: Rates,
    pub started_at: jiff::Timestamp,
    pub tasks: Tasks,
}
