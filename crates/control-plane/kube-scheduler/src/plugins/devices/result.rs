//! Converts a search result into a claim's AllocationResult.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceRequestAllocationResult,
    ResourceClaim,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use super::allocator::{Found, Taken, Want, spec};

/// The allocation of claim number `claim` on `node`.
pub fn allocation(found: &Found<'_>, claim: usize, object: &ResourceClaim, node: &str) -> AllocationResult {
    let taken: Vec<&Taken> = found.taken.iter().filter(|t| t.claim == claim).collect();
    let results = taken.iter().map(|t| {
        let candidate = &found.pools.devices[t.device];
        let want = &found.wants[claim][t.request][t.alternative];
        let amounts = t.share.iter().flatten();
        let consumed: BTreeMap<String, Text> =
            amounts.map(|(name, amount)| (name.clone(), Text(amount.to_string()))).collect();
        DeviceRequestAllocationResult {
            request: want.name.clone(),
            skip_node_operations: None,
            driver: candidate.id.0.to_string(),
            pool: candidate.id.1.to_string(),
            device: candidate.id.2.to_string(),
            admin_access: want.admin.then_some(true),
            tolerations: want.tolerations.clone(),
            binding_conditions: candidate.device.binding_conditions.clone(),
            binding_failure_conditions: candidate.device.binding_failure_conditions.clone(),
            share_id: t.share.is_some().then(apimachinery::names::uid),
            consumed_capacity: Some(consumed).filter(|c| !c.is_empty()),
        }
    });
    let results: Vec<DeviceRequestAllocationResult> = results.collect();
    AllocationResult {
        allocation_timestamp: None,
        devices: Some(DeviceAllocationResult {
            results: Some(results).filter(|r| !r.is_empty()),
            config: Some(config(found, claim, object)).filter(|c| !c.is_empty()),
        }),
        node_selector: node_selector(found, &taken, node),
    }
}

/// Parameters for drivers: those of classes first, for the requests that name the class, then the claim's own.
fn config(found: &Found<'_>, claim: usize, object: &ResourceClaim) -> Vec<DeviceAllocationConfiguration> {
    let mut out: Vec<DeviceAllocationConfiguration> = Vec::new();
    let mut classes: BTreeMap<&str, std::ops::Range<usize>> = BTreeMap::new();
    let chosen = found.wants[claim].iter().zip(&found.chosen[claim]);
    let chosen: Vec<_> = chosen.filter_map(|(wants, alternative)| wants.get(*alternative)).collect();
    for want in &chosen {
        if let Some(known) = classes.get(want.class.name()) {
            for config in &mut out[known.clone()] {
                config.requests.get_or_insert_default().push(want.name.clone());
            }
            continue;
        }
        let first = out.len();
        let configs = want.class.object.spec.iter().flat_map(|spec| &spec.config).flatten();
        out.extend(configs.map(|config| DeviceAllocationConfiguration {
            source: "FromClass".into(),
            requests: Some(vec![want.name.clone()]),
            opaque: config.opaque.clone(),
        }));
        classes.insert(want.class.name(), first..out.len());
    }

    for config in spec(object).iter().flat_map(|s| s.config.iter().flatten()) {
        let requests = config.requests.as_deref().unwrap_or_default();
        if requests.is_empty() || chosen.iter().any(|want| is_named(want, requests)) {
            out.push(DeviceAllocationConfiguration {
                source: "FromClaim".into(),
                requests: config.requests.clone(),
                opaque: config.opaque.clone(),
            });
        }
    }

    // Parameters without a list of requests apply to all requests.
    for config in &mut out {
        config.requests.take_if(|requests| chosen.iter().all(|want| is_named(want, requests)));
    }
    out
}

/// Whether `requests` has the chosen alternative, such as `gpu/large`, or its request, `gpu`.
fn is_named(want: &Want<'_>, requests: &[String]) -> bool {
    let request = want.name.split('/').next();
    requests.iter().any(|name| *name == want.name || Some(name.as_str()) == request)
}

/// The nodes that can access the devices; `None` means all nodes.
fn node_selector(found: &Found<'_>, taken: &[&Taken], node: &str) -> Option<NodeSelector> {
    let mut term = NodeSelectorTerm::default();
    for candidate in taken.iter().map(|t| &found.pools.devices[t.device]) {
        let (slice, device) = (&candidate.slice.spec, candidate.device);
        let (name, selector) = match slice.per_device_node_selection == Some(true) {
            true => (&device.node_name, &device.node_selector),
            false => (&slice.node_name, &slice.node_selector),
        };
        if name.is_some() || device.binds_to_node == Some(true) {
            let own = NodeSelectorRequirement {
                key: "metadata.name".into(),
                operator: "In".into(),
                values: Some(vec![node.to_owned()]),
            };
            term = NodeSelectorTerm { match_fields: Some(vec![own]), match_expressions: None };
            return Some(NodeSelector { node_selector_terms: vec![term] });
        }
        for more in selector.iter().flat_map(|s| s.node_selector_terms.first()) {
            add(&mut term.match_fields, &more.match_fields);
            add(&mut term.match_expressions, &more.match_expressions);
        }
    }
    let says = term.match_fields.is_some() || term.match_expressions.is_some();
    says.then(|| NodeSelector { node_selector_terms: vec![term] })
}

fn add(to: &mut Option<Vec<NodeSelectorRequirement>>, from: &Option<Vec<NodeSelectorRequirement>>) {
    for requirement in from.iter().flatten() {
        let known = to.get_or_insert_default();
        if !known.contains(requirement) {
            known.push(requirement.clone());
        }
    }
}
