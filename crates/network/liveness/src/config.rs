//! The settings of one node.

use std::path::PathBuf;

use metrics::Families;
use pod_rules::zones::EvictionRates;

use crate::verdicts::Verdicts;

#[derive(Clone, Debug)]
pub struct Config {
    pub node_name: String,
    /// Whether Isopod's flannel is the pod network. The tunnels of other plugins are not probed.
    pub has_flannel: bool,
    /// The TCP port of cluster DNS on each node.
    pub dns_port: u16,
    /// Keeps the silent nodes through a restart. A reboot must delete it.
    pub memory_file: PathBuf,
    /// Keeps the nodes that have answered through a power cut.
    pub proven_file: PathBuf,
    /// The node controller's settings. A zone in which it evicts no pods gets no spares either.
    pub eviction_rates: EvictionRates,
    pub verdicts: Verdicts,
    /// Where to register the metrics.
    pub metrics: Families,
}

impl Config {
    /// A node whose pod network is not Isopod's flannel. A reboot must delete `memory_file`, and keep `proven_file`.
    pub fn new(
        node_name: impl Into<String>,
        dns_port: u16,
        memory_file: PathBuf,
        proven_file: PathBuf,
    ) -> Config {
        Config {
            node_name: node_name.into(),
            has_flannel: false,
            dns_port,
            memory_file,
            proven_file,
            eviction_rates: EvictionRates::default(),
            verdicts: Verdicts::default(),
            metrics: Families::default(),
        }
    }
}
