//! The devices that a node can reach, pool by pool.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::NodeSelector;
use k8s_openapi::api::resource::v1::{Device, ResourceSlice};
use pod_rules::placement::{NodeView, term_matches};

use super::capacity::parse;
use crate::cache::inventory::{DeviceId, Inventory, PoolId};

/// A device that may be chosen.
#[derive(Debug)]
pub struct Candidate<'a> {
    pub id: DeviceId,
    pub device: &'a Device,
    pub slice: &'a ResourceSlice,
    /// The index of its pool.
    pub pool: usize,
}

/// Set and name of a counter that the devices of a pool share.
pub type Counter<'a> = (&'a str, &'a str);

#[derive(Debug, Default)]
pub struct Pools<'a> {
    /// Ordered by pool; pools with binding conditions come last.
    pub devices: Vec<Candidate<'a>>,
    /// The remaining amounts of each pool's counters.
    pub counters: Vec<HashMap<Counter<'a>, Quantity>>,
    /// Pools with missing slices.
    pub incomplete: Vec<&'a PoolId>,
    /// Pools with inconsistent slices.
    pub invalid: Vec<&'a PoolId>,
}

fn reaches(
    node: NodeView<'_>,
    name: Option<&str>,
    all: Option<bool>,
    selector: Option<&NodeSelector>,
) -> bool {
    match name.filter(|name| !name.is_empty()) {
        Some(name) => name == node.name,
        None if all == Some(true) => true,
        None => selector.is_some_and(|s| s.node_selector_terms.iter().any(|term| term_matches(term, node))),
    }
}

fn slice_reaches(slice: &ResourceSlice, node: NodeView<'_>) -> bool {
    let spec = &slice.spec;
    if spec.per_device_node_selection == Some(true) {
        return spec.devices.iter().flatten().any(|device| device_reaches(device, node));
    }
    reaches(node, spec.node_name.as_deref(), spec.all_nodes, spec.node_selector.as_ref())
}

fn device_reaches(device: &Device, node: NodeView<'_>) -> bool {
    reaches(node, device.node_name.as_deref(), device.all_nodes, device.node_selector.as_ref())
}

fn has_counters(slice: &ResourceSlice) -> bool {
    slice.spec.shared_counters.as_ref().is_some_and(|c| !c.is_empty())
}

/// The counters of a pool, or `None` if a device name is duplicated or a device consumes an undefined counter.
fn counters<'a>(slices: &[&'a Arc<ResourceSlice>]) -> Option<HashMap<Counter<'a>, Quantity>> {
    let mut out = HashMap::new();
    let mut sets = HashSet::new();
    for set in slices.iter().flat_map(|s| s.spec.shared_counters.iter().flatten()) {
        if !sets.insert(&set.name) {
            return None;
        }
        let all = set.counters.iter();
        out.extend(all.map(|(name, counter)| ((&*set.name, &**name), parse(&counter.value))));
    }
    let mut names = HashSet::new();
    for device in slices.iter().flat_map(|s| s.spec.devices.iter().flatten()) {
        let known = consumption(device).all(|(counter, _)| out.contains_key(&counter));
        if !names.insert(&device.name) || !known {
            return None;
        }
    }
    Some(out)
}

/// The pool counters that a device consumes.
pub fn consumption(device: &Device) -> impl Iterator<Item = (Counter<'_>, Quantity)> {
    device.consumes_counters.iter().flatten().flat_map(|set| {
        set.counters.iter().map(|(name, counter)| ((&*set.counter_set, &**name), parse(&counter.value)))
    })
}

pub fn id(pool: &PoolId, device: &Device) -> DeviceId {
    (pool.0.clone(), pool.1.clone(), device.name.as_str().into())
}

impl<'a> Pools<'a> {
    pub fn of(inventory: &'a Inventory, node: NodeView<'_>) -> Pools<'a> {
        let mut out = Pools::default();
        let mut found = Vec::new();
        for pool in inventory.pools_for(node.name) {
            let newest = inventory.slices(pool).map(|s| s.spec.pool.generation).max();
            let slices: Vec<&Arc<ResourceSlice>> =
                inventory.slices(pool).filter(|s| Some(s.spec.pool.generation) == newest).collect();
            let mut relevant =
                slices.iter().filter(|s| !has_counters(s) && slice_reaches(s, node)).peekable();
            if relevant.peek().is_none() {
                continue;
            }
            if slices.first().is_some_and(|s| s.spec.pool.resource_slice_count != slices.len() as i64) {
                out.incomplete.push(pool);
                continue;
            }
            let Some(mut left) = counters(&slices) else {
                out.invalid.push(pool);
                continue;
            };
            for device in slices.iter().flat_map(|s| s.spec.devices.iter().flatten()) {
                if device.consumes_counters.is_some() && inventory.in_use().contains(&id(pool, device)) {
                    for (counter, amount) in consumption(device) {
                        *left.entry(counter).or_default() -= amount;
                    }
                }
            }
            let mut devices = Vec::new();
            for slice in relevant {
                let each = slice.spec.per_device_node_selection == Some(true);
                let reached =
                    slice.spec.devices.iter().flatten().filter(|d| !each || device_reaches(d, node));
                devices.extend(reached.map(|device| (id(pool, device), device, &***slice)));
            }
            let waits = devices.iter().any(|(_, device, _)| device.binding_conditions.is_some());
            found.push((waits, devices, left));
        }
        // The sort is stable: otherwise pools stay in the order of their names.
        found.sort_by_key(|(waits, ..)| *waits);
        for (pool, (_, devices, left)) in found.into_iter().enumerate() {
            out.counters.push(left);
            out.devices.extend(devices.into_iter().map(|(id, device, slice)| Candidate {
                id,
                device,
                slice,
                pool,
            }));
        }
        out
    }
}
