//! Starts the probes of other nodes, and on a server the requests for spares of dead nodes' pods.

use client::Client;
use component::Supervisor;

use crate::config::{Config, Node, Part};

/// In the data directory: the other nodes that have answered, which count as dead if they do not after a boot. A purge
/// deletes the file with the kubelet's directory.
pub const PROVEN_NODES: &str = "kubelet/proven-nodes.json";

/// `reader` watches Nodes. Only a server has an `admin`.
pub(crate) fn start(
    components: &mut Supervisor,
    settings: &Config,
    node: &Node,
    kubelet: &kubelet::Config,
    reader: Client,
    admin: Option<Client>,
) {
    let config = liveness::Config {
        node_name: node.name.clone(),
        has_flannel: settings.has(Part::Flannel),
        dns_port: crate::addons::DNS_PORT,
        memory_file: settings.run_dir.join(host::run_dir::SILENT_NODES),
        proven_file: settings.data_dir.join(PROVEN_NODES),
        eviction_rates: settings.eviction_rates,
        verdicts: node.liveness.clone(),
        metrics: kubelet.node_metrics.clone(),
    };

    if settings.cluster.failover.is_fast() {
        let config = config.clone();
        components.keep_running("liveness", move |shutdown| {
            liveness::probe(config.clone(), reader.clone(), shutdown)
        });
    }

    // Without probes no node is silent, and this only withdraws the report of an earlier run.
    if let Some(admin) = admin {
        let assumed = settings.assumed.clone().unwrap_or_default();
        components.keep_running("pod-replacement", move |shutdown| {
            let assumed = assumed.clone();
            let has_link = move || machine::has_link(&assumed);
            liveness::replace_pods(config.clone(), admin.clone(), has_link, shutdown)
        });
    }
}
