//! Rate-limits node evictions by zone health. Pure.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use pod_rules::zones::{self, Census, EvictionRates};
pub(super) use pod_rules::zones::{Standing, zone_of};
use tokio::time::Instant;

#[derive(Debug, Default)]
struct Zone {
    census: Census,
    last_eviction: Option<Instant>,
}

/// Whether pods may be evicted from a node.
#[derive(Debug, PartialEq)]
pub(super) enum Turn {
    Now,
    After(Duration),
    /// Not before the zone recovers.
    Halted,
}

/// The effect of a node update.
#[derive(Debug, PartialEq)]
pub(super) enum Change {
    Nothing,
    Counts,
    /// The eviction rate of some zone changed, or whether any node is ready.
    Rates,
}

pub(super) struct Zones {
    rates: EvictionRates,
    /// The zone and standing of each node.
    nodes: HashMap<String, (String, Standing)>,
    zones: BTreeMap<String, Zone>,
}

impl Zones {
    pub(super) fn new(rates: EvictionRates) -> Zones {
        Zones { rates, nodes: HashMap::new(), zones: BTreeMap::new() }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, Census)> {
        self.zones.iter().map(|(name, zone)| (name.as_str(), zone.census))
    }

    pub(super) fn may_evict(&self) -> bool {
        zones::may_evict(self.zones.values().map(|zone| zone.census))
    }

    /// The interval between node evictions in a zone; `None` if evictions are halted.
    fn interval(&self, zone: &Zone) -> Option<Duration> {
        let rate = self.rates.in_zone(zone.census);
        (rate > 0.0 && self.may_evict()).then(|| Duration::try_from_secs_f32(1.0 / rate).ok())?
    }

    fn intervals(&self) -> Vec<Option<Duration>> {
        self.zones.values().map(|zone| self.interval(zone)).collect()
    }

    fn count(&mut self, zone: &str, standing: Standing, change: isize) {
        self.zones.entry(zone.to_owned()).or_default().census.count(standing, change);
    }

    /// Notes a node's zone and whether it is ready; `None` for a node that is gone.
    pub(super) fn set(&mut self, node: &str, state: Option<(String, Standing)>) -> Change {
        if self.nodes.get(node) == state.as_ref() {
            return Change::Nothing;
        }
        let before = (self.may_evict(), self.intervals());
        let old = match state.clone() {
            Some(state) => self.nodes.insert(node.to_owned(), state),
            None => self.nodes.remove(node),
        };
        // Empty zones are kept, so that rates can be compared zone by zone.
        if let Some((zone, standing)) = old {
            self.count(&zone, standing, -1);
        }
        if let Some((zone, standing)) = state {
            self.count(&zone, standing, 1);
        }
        if before == (self.may_evict(), self.intervals()) { Change::Counts } else { Change::Rates }
    }

    /// Takes the next eviction slot of a node's zone, if it is due.
    pub(super) fn take_turn(&mut self, node: &str, now: Instant) -> Turn {
        let Some((name, _)) = self.nodes.get(node) else { return Turn::Halted };
        let name = name.clone();
        let Some(interval) = self.zones.get(&name).and_then(|zone| self.interval(zone)) else {
            return Turn::Halted;
        };
        let Some(zone) = self.zones.get_mut(&name) else { return Turn::Halted };
        let left = zone.last_eviction.map_or(Duration::ZERO, |last| (last + interval).duration_since(now));
        if left.is_zero() {
            zone.last_eviction = Some(now);
            return Turn::Now;
        }
        Turn::After(left)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Node;
    use serde_json::json;

    use super::*;

    fn standing(ready: bool) -> Standing {
        if ready { Standing::Ready } else { Standing::NotReady }
    }

    /// `(zone, ready, not ready)`; the nodes that are not ready are named `zone-0`, `zone-1`, …
    fn zones(counts: &[(&str, usize, usize)]) -> Zones {
        let mut zones = Zones::new(EvictionRates::default());
        for (zone, ready, not_ready) in counts {
            for i in 0..ready + not_ready {
                zones.set(&format!("{zone}-{i}"), Some(((*zone).to_owned(), standing(i >= *not_ready))));
            }
        }
        zones
    }

    #[test]
    fn unhealthy_zones_are_evicted_from_slowly_or_not_at_all() {
        let seconds = |s| Some(Duration::from_secs(s));
        for (counts, want) in [
            (&[("a", 2, 1)][..], seconds(10)),
            // Two nodes are too few to make a zone unhealthy.
            (&[("a", 1, 2)], seconds(10)),
            (&[("a", 3, 3)], seconds(10)),
            (&[("a", 2, 3)], None),
            (&[("a", 20, 31)], seconds(100)),
            (&[("a", 20, 30)], None),
            // A fully disrupted zone is evacuated while other zones are healthy.
            (&[("a", 0, 3), ("b", 1, 0)], seconds(10)),
            (&[("a", 0, 3), ("b", 0, 1)], None),
            (&[("a", 0, 1)], None),
        ] {
            let zones = zones(counts);
            let interval = zones.interval(&zones.zones["a"]);
            // The rates are not exact in binary.
            assert_eq!(
                interval.map(|i| Duration::from_secs(i.as_secs_f32().round() as u64)),
                want,
                "{counts:?}"
            );
        }
    }

    #[test]
    fn one_node_of_a_zone_is_evicted_from_at_a_time() {
        let mut zones = zones(&[("a", 5, 2), ("b", 5, 1)]);
        let now = Instant::now();
        assert_eq!(zones.take_turn("a-0", now), Turn::Now);
        std::assert_matches!(zones.take_turn("a-1", now), Turn::After(left) if left.as_secs_f32().round() == 10.0);
        assert_eq!(zones.take_turn("b-0", now), Turn::Now);
        assert_eq!(zones.take_turn("a-1", now + Duration::from_secs(11)), Turn::Now);
        assert_eq!(zones.take_turn("unknown", now), Turn::Halted);
    }

    #[test]
    fn a_node_update_reports_whether_it_affects_other_nodes() {
        let mut zones = zones(&[("a", 4, 2)]);
        let mut set = |node: &str, state: Option<bool>| {
            zones.set(node, state.map(|ready| ("a".to_owned(), standing(ready))))
        };
        assert_eq!(set("a-0", Some(false)), Change::Nothing);
        assert_eq!(set("a-2", Some(false)), Change::Counts);
        assert_eq!(set("a-3", Some(false)), Change::Rates);
        assert_eq!(set("a-3", None), Change::Counts);
        assert_eq!(set("a-3", None), Change::Nothing);
        assert_eq!(set("a-2", None), Change::Rates);
    }

    #[test]
    fn a_zone_is_named_by_region_and_zone() {
        for (labels, want) in [
            (json!({}), ""),
            (json!({"topology.kubernetes.io/zone": "z"}), ":\0:z"),
            (
                json!({"topology.kubernetes.io/zone": "z", "failure-domain.beta.kubernetes.io/region": "r"}),
                "r:\0:z",
            ),
        ] {
            let node: Node = apimachinery::object::typed(&json!({"metadata": {"labels": labels}})).unwrap();
            assert_eq!(zone_of(&node), want, "{labels}");
        }
    }

    #[test]
    fn an_excluded_node_does_not_make_evictions_possible() {
        let node = json!({"metadata": {"labels": {"node.kubernetes.io/exclude-disruption": ""}},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let mut zones = zones(&[("a", 0, 2)]);
        zones.set(
            "server",
            Some(("a".to_owned(), Standing::of(&apimachinery::object::typed(&node).unwrap()))),
        );
        assert_eq!(zones.take_turn("a-0", Instant::now()), Turn::Halted);
    }

    #[test]
    fn evictions_go_on_where_every_node_is_excluded() {
        let mut zones = zones(&[]);
        for node in ["a-0", "a-1"] {
            zones.set(node, Some(("a".to_owned(), Standing::Excluded)));
        }
        assert_eq!(zones.take_turn("a-0", Instant::now()), Turn::Now);
    }

    #[test]
    fn the_loss_of_the_last_node_affects_the_others_also_where_evictions_were_halted() {
        let mut zones = zones(&[("a", 1, 3)]);
        assert_eq!(zones.take_turn("a-0", Instant::now()), Turn::Halted);
        assert_eq!(zones.set("a-3", Some(("a".to_owned(), Standing::NotReady))), Change::Rates);
    }
}
