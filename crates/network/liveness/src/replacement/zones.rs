//! Decides which nodes' zones allow spares at present. Pure.
//!
//! The node controller's taint paces the spares, but does not show the present state of the zone: the first of many
//! nodes to fail is tainted while its zone still looks healthy.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use pod_rules::zones::{self, Census, EvictionRates, Standing};

/// What the rule for zones needs of a Node.
#[derive(Clone, Debug, PartialEq)]
pub struct ZoneMember {
    name: String,
    zone: String,
    standing: Standing,
}

impl ZoneMember {
    pub fn of(node: &Node) -> Option<ZoneMember> {
        Some(ZoneMember { name: node.name_any(), zone: zones::zone_of(node), standing: Standing::of(node) })
    }
}

/// The zones in which Kubernetes suspends evictions. Nodes that are `late` with their heartbeats count as not ready,
/// as they are about to be marked so.
pub fn halted(
    nodes: &[ZoneMember],
    late: &BTreeMap<String, String>,
    rates: &EvictionRates,
) -> BTreeSet<String> {
    let mut counts = BTreeMap::<&str, Census>::new();
    for node in nodes {
        let is_late = node.standing == Standing::Ready && late.contains_key(&node.name);
        counts
            .entry(&node.zone)
            .or_default()
            .count(if is_late { Standing::NotReady } else { node.standing }, 1);
    }

    let may_evict = zones::may_evict(counts.values().copied());
    counts.retain(|_, census| !(may_evict && rates.in_zone(*census) > 0.0));
    counts.into_keys().map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A zone with so many nodes that are ready, not ready, and ready but late.
    type Zone = (&'static str, [usize; 3]);

    fn halted_among(zones: &[Zone], rates: EvictionRates) -> String {
        let mut nodes = Vec::new();
        let mut late = BTreeMap::new();
        for &(zone, [ready, not_ready, are_late]) in zones {
            for number in 0..not_ready + are_late + ready {
                let name = format!("{zone}{number}");
                if (not_ready..not_ready + are_late).contains(&number) {
                    late.insert(name.clone(), "7".to_owned());
                }
                let standing = if number < not_ready { Standing::NotReady } else { Standing::Ready };
                nodes.push(ZoneMember { name, zone: zone.into(), standing });
            }
        }
        halted(&nodes, &late, &rates).into_iter().collect()
    }

    #[test]
    fn spares_stop_where_evictions_do() {
        for (case, zones, expected) in [
            ("one of five", &[("a", [4, 1, 0])][..], ""),
            ("two are too few", &[("a", [1, 2, 0])], ""),
            ("four of five", &[("a", [1, 4, 0]), ("b", [3, 1, 0])], "a"),
            ("three are about to follow", &[("a", [1, 1, 3])], "a"),
            ("a large zone only slows down", &[("a", [20, 31, 0])], ""),
            ("a whole zone is evacuated", &[("a", [0, 4, 0]), ("b", [1, 0, 0])], ""),
            ("no node is left", &[("a", [0, 4, 0]), ("b", [0, 1, 0])], "ab"),
        ] {
            assert_eq!(halted_among(zones, EvictionRates::default()), expected, "{case}");
        }
    }

    #[test]
    fn the_controller_managers_threshold_applies() {
        let rates = EvictionRates { unhealthy_zone_threshold: 0.9, ..EvictionRates::default() };
        assert_eq!(halted_among(&[("a", [1, 4, 0])], rates), "");
    }
}
