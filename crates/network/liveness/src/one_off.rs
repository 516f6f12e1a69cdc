//! Runs the detector for a few seconds, for a command that wants to know the state of the pod network now.

use erased::Sort;
use k8s_openapi::api::core::v1::Node;
use metrics::Families;

use crate::detector::{Detector, ROUND};
use crate::sockets::Sockets;
use crate::targets::{self, NodeAddresses};

const ROUNDS_MAX: u32 = 32;

/// The state of the other nodes' pod ranges.
#[derive(Debug, Default)]
pub struct Survey {
    pub reached: usize,
    /// A diagnosis for each range that does not work.
    pub faults: Vec<String>,
    /// The ranges for which no time was left.
    pub undecided: usize,
    /// The number of nodes that share no probed IP family with this one. Nodes with another network plugin are among
    /// them, because they do not announce that they answer probes.
    pub skipped_nodes: usize,
}

/// Probes the pod ranges of `nodes` from this thread's network namespace, which must be that of the node `own`. Needs
/// root, and blocks for up to eight seconds.
pub fn survey(own: &str, nodes: &[Node]) -> Survey {
    let nodes = Vec::from_iter(nodes.iter().filter_map(NodeAddresses::of));
    let mut targets = targets::of_peers(own, true, &nodes);
    targets.retain(|_, target| !target.ranges.is_empty());
    // Without these addresses, the detector leaves the nodes' programs alone.
    targets.values_mut().for_each(|target| target.machine = None);
    let skipped_nodes = nodes.len().saturating_sub(targets.len() + 1);

    let mut detector = Detector::new(own, 0);
    detector.set_targets(targets);
    let mut sockets = Sockets::new(&Families::default(), None);
    for _ in 0..ROUNDS_MAX {
        detector.run_round(&mut sockets);
        if detector.ranges().all(|(_, range)| range.is_reached() || range.fault().is_some()) {
            break;
        }
        std::thread::sleep(ROUND);
    }

    let mut survey = Survey { skipped_nodes, ..Survey::default() };
    let mut ranges: Vec<_> = detector.ranges().collect();
    ranges.order_by_key(|(node, range)| (*node, range.target.network));
    for (node, range) in ranges {
        match range.fault() {
            Some(fault) => survey.faults.push(fault.describe(own, node, &range.target)),
            None if range.is_reached() => survey.reached += 1,
            None => survey.undecided += 1,
        }
    }
    survey
}
