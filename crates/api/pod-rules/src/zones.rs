//! How fast pods may be taken from the unready nodes of a zone.
//!
//! If most of a zone is not ready, the network is more likely at fault than the machines. Evictions then slow down or
//! stop, and so do the spares that replace pods early.

use k8s_openapi::api::core::v1::Node;

/// Fewer nodes than this that are not ready do not make a zone unhealthy, whatever their share is.
const UNHEALTHY_MIN: usize = 3;
/// Labels of a node's region and zone, each with its older name.
const LABELS: [[&str; 2]; 2] = [
    ["topology.kubernetes.io/region", "failure-domain.beta.kubernetes.io/region"],
    ["topology.kubernetes.io/zone", "failure-domain.beta.kubernetes.io/zone"],
];
const EXCLUSION_LABEL: &str = "node.kubernetes.io/exclude-disruption";

/// A node's zone as upstream names it in metrics: region and zone; empty where the node has neither.
pub fn zone_of(node: &Node) -> String {
    let labels = node.metadata.labels.as_ref();
    let label = |names: [&str; 2]| {
        let value = labels.and_then(|labels| names.iter().find_map(|name| labels.get(*name)));
        value.map(String::as_str).unwrap_or_default()
    };
    match LABELS.map(label) {
        ["", ""] => String::new(),
        [region, zone] => format!("{region}:\0:{zone}"),
    }
}

/// How a node counts for the health of its zone.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Standing {
    Ready,
    NotReady,
    /// By the label `node.kubernetes.io/exclude-disruption`, as for a control plane that is ready while cut off from
    /// all other nodes.
    Excluded,
}

impl Standing {
    pub fn of(node: &Node) -> Standing {
        if node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(EXCLUSION_LABEL)) {
            return Standing::Excluded;
        }

        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        match conditions.find(|condition| condition.type_ == "Ready") {
            Some(ready) if ready.status == "True" => Standing::Ready,
            _ => Standing::NotReady,
        }
    }
}

/// The nodes of one zone, by their [`Standing`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Census {
    pub ready: usize,
    pub not_ready: usize,
}

impl Census {
    /// Adds `change` nodes, or removes them if it is negative.
    pub fn count(&mut self, standing: Standing, change: isize) {
        match standing {
            Standing::Ready => self.ready = self.ready.saturating_add_signed(change),
            Standing::NotReady => self.not_ready = self.not_ready.saturating_add_signed(change),
            Standing::Excluded => {}
        }
    }
}

/// Whether a cluster of these `zones` evicts at all. With no node left there is nowhere to evict pods to, and the fault
/// may be the control plane's own. Where every node is excluded, nothing suggests that.
pub fn may_evict(mut zones: impl Iterator<Item = Census> + Clone) -> bool {
    zones.clone().any(|zone| zone.ready > 0) || zones.all(|zone| zone.not_ready == 0)
}

/// The controller manager's flags of these names. Rates are in nodes per second.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EvictionRates {
    pub node_eviction_rate: f32,
    pub secondary_node_eviction_rate: f32,
    pub unhealthy_zone_threshold: f32,
    pub large_cluster_size_threshold: i32,
}

impl Default for EvictionRates {
    fn default() -> EvictionRates {
        EvictionRates {
            node_eviction_rate: 0.1,
            secondary_node_eviction_rate: 0.01,
            unhealthy_zone_threshold: 0.55,
            large_cluster_size_threshold: 50,
        }
    }
}

impl EvictionRates {
    /// The rate in `zone`, which is 0 while its evictions are halted. A zone without any ready node has the normal rate,
    /// so that its pods move to the other zones.
    pub fn in_zone(&self, zone: Census) -> f32 {
        let all = zone.ready + zone.not_ready;
        let share = zone.not_ready as f32 / all.max(1) as f32;
        let is_unhealthy =
            zone.ready > 0 && zone.not_ready >= UNHEALTHY_MIN && share >= self.unhealthy_zone_threshold;
        let is_large = all as i64 > i64::from(self.large_cluster_size_threshold);

        match (is_unhealthy, is_large) {
            (false, _) => self.node_eviction_rate,
            (true, true) => self.secondary_node_eviction_rate,
            (true, false) => 0.0,
        }
    }
}
