//! Topology aware routing: gives each zone a share of a service's endpoints that matches its share of the CPUs. Pure.

use std::collections::{BTreeMap, HashMap};

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints, ForZone};

use super::ZONE;

/// In order of precedence.
const ANNOTATIONS: [&str; 2] =
    ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
const CONTROL_PLANE: [&str; 2] = ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];
/// An endpoint may get this much of the average load.
const LOAD_MAX: f64 = 1.2;

/// Each zone's share of the CPUs; empty if that is unknown.
pub(super) type Shares = BTreeMap<String, f64>;

pub(super) fn is_requested(service: &Service) -> bool {
    let mode = ANNOTATIONS.iter().find_map(|key| service.metadata.annotations.as_ref()?.get(*key));
    mode.is_some_and(|mode| mode == "Auto" || mode == "auto")
}

/// The zone and the millicores of each ready worker node.
#[derive(Default)]
pub(super) struct Capacities(HashMap<String, (String, i64)>);

impl Capacities {
    /// Returns whether anything changed.
    pub(super) fn set(&mut self, name: &str, node: Option<&Node>) -> bool {
        let capacity = node.and_then(|node| {
            let (status, label) =
                (node.status.as_ref()?, |key: &str| node.metadata.labels.as_ref()?.get(key));
            let ready = status.conditions.iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True");
            let cpu = status.allocatable.as_ref().and_then(|all| Quantity::parse(&all.get("cpu")?.0).ok());
            let counts = ready && CONTROL_PLANE.iter().all(|role| label(role).is_none());
            counts.then(|| (label(ZONE).cloned().unwrap_or_default(), cpu.map_or(0, |cpu| cpu.milli_value())))
        });
        let before = match capacity.clone() {
            Some(capacity) => self.0.insert(name.to_owned(), capacity),
            None => self.0.remove(name),
        };
        before != capacity
    }

    pub(super) fn shares(&self) -> Shares {
        let mut shares = Shares::new();
        for (zone, cpu) in self.0.values() {
            if zone.is_empty() || *cpu <= 0 {
                return Shares::new();
            }
            *shares.entry(zone.clone()).or_default() += *cpu as f64;
        }
        let total: f64 = shares.values().sum();
        shares.values_mut().for_each(|share| *share /= total);
        shares
    }
}

/// Why a service has no hints.
#[derive(Debug, PartialEq)]
pub(super) struct Unbalanced(pub(super) &'static str);

/// Sets the hints of the ready endpoints of one address family, unless that would overload some of them.
pub(super) fn hint<'a>(
    endpoints: impl Iterator<Item = &'a mut Endpoint>,
    shares: &Shares,
) -> Result<(), Unbalanced> {
    if shares.len() < 2 {
        return Err(Unbalanced(
            "Hints need ready nodes in two zones, each with a zone label and allocatable CPU",
        ));
    }
    let mut ready: Vec<&mut Endpoint> =
        endpoints.filter(|e| e.conditions.as_ref().is_some_and(|c| c.ready == Some(true))).collect();
    if ready.iter().any(|endpoint| endpoint.zone.is_none()) {
        return Err(Unbalanced("An endpoint has no zone"));
    }
    let fair = |zone: &String| shares[zone] * ready.len() as f64;
    let mut quotas: BTreeMap<&String, usize> =
        shares.keys().map(|zone| (zone, ((fair(zone) / LOAD_MAX).ceil() as usize).max(1))).collect();
    let Some(spare) = ready.len().checked_sub(quotas.values().sum()) else {
        return Err(Unbalanced("Too few endpoints to give each zone its share"));
    };
    let mut local: BTreeMap<&str, usize> = BTreeMap::new();
    ready.iter().filter_map(|e| e.zone.as_deref()).for_each(|zone| *local.entry(zone).or_default() += 1);
    for _ in 0..spare {
        // To the zone that is furthest below its share; half an endpoint is not worth crossing zones.
        let need = |zone: &String, quota: usize| {
            let has_more = local.get(zone.as_str()).is_some_and(|count| *count > quota);
            fair(zone) - quota as f64 + if has_more { 0.5 } else { 0.0 }
        };
        let neediest = quotas.iter_mut().max_by(|a, b| need(a.0, *a.1).total_cmp(&need(b.0, *b.1)));
        neediest.into_iter().for_each(|(_, quota)| *quota += 1);
    }
    let assign = |endpoint: &mut Endpoint, zone: &String, quota: &mut usize| {
        *quota -= 1;
        endpoint.hints =
            Some(EndpointHints { for_zones: Some(vec![ForZone { name: zone.clone() }]), for_nodes: None });
    };
    for only_local in [true, false] {
        for endpoint in ready.iter_mut().filter(|endpoint| endpoint.hints.is_none()) {
            let mut open = quotas.iter_mut().filter(|(_, quota)| **quota > 0);
            if let Some((zone, quota)) =
                open.find(|(zone, _)| !only_local || endpoint.zone.as_ref() == Some(**zone))
            {
                assign(endpoint, zone, quota);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn zones_get_endpoints_by_their_share_of_the_cpus() {
        // A letter is the zone of a node or of an endpoint.
        for (nodes, zones, want) in [
            ("ab", "aabb", Some("aabb")),
            ("ab", "aaab", Some("aabb")),
            ("ab", "aaabbbb", Some("aaabbbb")),
            ("aaab", "aabb", Some("aaba")),
            ("ab", "abcc", Some("abab")),
            ("ab", "aab", None),
            ("abc", "ab", None),
            ("aa", "aa", None),
            ("ab ", "aabb", None),
        ] {
            let mut capacities = Capacities::default();
            for (name, zone) in nodes.chars().enumerate() {
                let node = json!({"metadata": {"labels": {ZONE: zone.to_string().trim()}},
                    "status": {"allocatable": {"cpu": "2"}, "conditions": [{"type": "Ready", "status": "True"}]}});
                assert!(
                    capacities.set(&name.to_string(), Some(&apimachinery::object::typed(&node).unwrap()))
                );
            }
            let endpoint = |zone: char| json!({"addresses": [], "zone": zone, "conditions": {"ready": true}});
            let mut endpoints: Vec<Endpoint> =
                apimachinery::object::typed(&zones.chars().map(endpoint).collect()).unwrap();
            let result = hint(endpoints.iter_mut(), &capacities.shares());
            let hints = endpoints.into_iter().filter_map(|e| e.hints?.for_zones).flatten();
            let got: String = hints.map(|zone| zone.name).collect();
            assert_eq!(
                (result.is_ok(), &*got),
                (want.is_some(), want.unwrap_or_default()),
                "{nodes} {zones}"
            );
        }
    }
}
