//! Device state and the choice of devices for a container. Pure.

use std::collections::{BTreeMap, BTreeSet};

use super::api::{ContainerAllocateResponse, Device, HEALTHY};
pub use crate::resources::alignment::hints::Mask as NumaMask;

/// The NUMA node of a device without NUMA affinity.
const NOWHERE: i64 = -1;

/// By pod's uid, container and resource.
pub type Allocations = BTreeMap<String, BTreeMap<String, BTreeMap<String, Allocation>>>;

/// A container's devices of one resource, and the plugin's Allocate response.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Allocation {
    /// A device on several NUMA nodes is listed under each.
    pub by_numa: BTreeMap<i64, Vec<String>>,
    pub response: ContainerAllocateResponse,
}

impl Allocation {
    pub fn new(
        ids: &BTreeSet<String>,
        known: &BTreeMap<String, Device>,
        response: ContainerAllocateResponse,
    ) -> Allocation {
        let mut by_numa: BTreeMap<i64, Vec<String>> = BTreeMap::new();
        for id in ids {
            let nodes = known.get(id).map(nodes).filter(|n| !n.is_empty()).unwrap_or_else(|| vec![NOWHERE]);
            for node in nodes {
                by_numa.entry(node).or_default().push(id.clone());
            }
        }
        Allocation { by_numa, response }
    }

    pub fn ids(&self) -> BTreeSet<String> {
        self.by_numa.values().flatten().cloned().collect()
    }

    /// Each device with its NUMA nodes.
    pub fn places(&self) -> BTreeMap<String, Vec<i64>> {
        let mut out: BTreeMap<String, Vec<i64>> = BTreeMap::new();
        for (node, ids) in &self.by_numa {
            for id in ids {
                let places = out.entry(id.clone()).or_default();
                places.extend(Some(*node).filter(|n| *n != NOWHERE));
            }
        }
        out
    }
}

/// A device's NUMA nodes.
pub fn nodes(device: &Device) -> Vec<i64> {
    device.topology.iter().flat_map(|t| &t.nodes).map(|n| n.id).collect()
}

pub fn mask(nodes: &[i64]) -> NumaMask {
    nodes.iter().filter(|n| (0..64).contains(*n)).fold(0, |mask, node| mask | 1 << node)
}

pub fn is_healthy(device: &Device) -> bool {
    device.health == HEALTHY
}

/// The devices already selected, and the candidates for the rest.
#[derive(Debug, Default, PartialEq)]
pub struct Choice {
    wanted: usize,
    pub taken: BTreeSet<String>,
    /// The candidates offered to the plugin, including those already taken; empty if no choice remains.
    pub offered: BTreeSet<String>,
    /// Candidates in order of preference, used if the plugin does not choose enough.
    groups: Vec<BTreeSet<String>>,
}

impl Choice {
    /// `reusable` holds the devices of completed init containers, `free` the healthy unallocated ones. With `affinity`,
    /// devices on these NUMA nodes come first.
    pub fn new(
        wanted: usize,
        reusable: &BTreeSet<String>,
        free: &BTreeSet<String>,
        known: &BTreeMap<String, Device>,
        affinity: Option<NumaMask>,
    ) -> Result<Choice, usize> {
        let taken: BTreeSet<String> = reusable.iter().take(wanted).cloned().collect();
        let mut choice = Choice { wanted, taken, ..Choice::default() };
        let missing = choice.missing();
        if missing == 0 {
            return Ok(choice);
        }
        if free.len() < missing {
            return Err(free.len());
        }
        let has_places = known.values().any(|d| !nodes(d).is_empty());
        let (mut aligned, mut unaligned, mut no_topology) =
            (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for id in free {
            let at = known.get(id).map(nodes).unwrap_or_default();
            let group = match affinity.filter(|_| has_places) {
                Some(_) if at.is_empty() => &mut no_topology,
                Some(affinity) if mask(&at) & affinity != 0 => &mut aligned,
                Some(_) => &mut unaligned,
                None => &mut no_topology,
            };
            group.insert(id.clone());
        }
        if missing < aligned.len() {
            choice.offered = aligned.union(&choice.taken).cloned().collect();
            choice.groups = vec![aligned];
            return Ok(choice);
        }
        choice.take(&aligned);
        if choice.missing() > 0 {
            choice.offered = free.union(&choice.taken).cloned().collect();
            choice.groups = vec![unaligned, no_topology];
        }
        Ok(choice)
    }

    fn missing(&self) -> usize {
        self.wanted.saturating_sub(self.taken.len())
    }

    fn take(&mut self, from: &BTreeSet<String>) {
        let chosen: Vec<String> = from.difference(&self.taken).take(self.missing()).cloned().collect();
        self.taken.extend(chosen);
    }

    /// Completes the selection, using the plugin's preferred allocation.
    pub fn finish(mut self, preferred: &BTreeSet<String>) -> BTreeSet<String> {
        self.take(&preferred.intersection(&self.offered).cloned().collect());
        for group in std::mem::take(&mut self.groups) {
            self.take(&group);
        }
        self.taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::devices::api::{NumaNode, TopologyInfo};

    #[test]
    fn device_choice_follows_reuse_affinity_and_preference() {
        let set = |text: &str| text.split_whitespace().map(str::to_owned).collect::<BTreeSet<_>>();
        let known: BTreeMap<String, Device> = ["a0", "b0", "c1", "d1", "e", "f01"]
            .into_iter()
            .map(|id| {
                let nodes: Vec<NumaNode> =
                    id[1..].bytes().map(|b| NumaNode { id: i64::from(b - b'0') }).collect();
                let topology = Some(TopologyInfo { nodes }).filter(|t| !t.nodes.is_empty());
                (id.to_owned(), Device { id: id.to_owned(), health: HEALTHY.into(), topology })
            })
            .collect();
        let all = "a0 b0 c1 d1 e f01";
        for (wanted, reusable, free, affinity, offered, preferred, want) in [
            (2, "", all, None, all, "", "a0 b0"),
            (2, "", all, None, all, "e d1", "d1 e"),
            // Preferred devices that were not offered are ignored.
            (1, "", all, None, all, "x", "a0"),
            (1, "a0", "b0 c1", None, "", "", "a0"),
            (2, "a0", "b0 c1", None, "a0 b0 c1", "c1", "a0 c1"),
            (1, "", all, Some(0b10), "c1 d1 f01", "d1", "d1"),
            (1, "", all, Some(0b10), "c1 d1 f01", "a0", "c1"),
            (3, "", all, Some(0b10), "", "", "c1 d1 f01"),
            (4, "", all, Some(0b10), all, "e", "c1 d1 e f01"),
            (4, "", all, Some(0b10), all, "", "a0 c1 d1 f01"),
        ] {
            let choice = Choice::new(wanted, &set(reusable), &set(free), &known, affinity).unwrap();
            assert_eq!(choice.offered, set(offered), "{wanted} {affinity:?}");
            assert_eq!(choice.finish(&set(preferred)), set(want), "{wanted} {affinity:?} {preferred}");
        }
        assert_eq!(Choice::new(3, &set("a0"), &set("b0"), &known, None), Err(1));
    }
}
