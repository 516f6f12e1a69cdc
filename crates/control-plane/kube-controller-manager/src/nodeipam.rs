//! node-ipam-controller: allocates each node a pod CIDR from the cluster CIDR.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use client::{Delta, EventRecorder, Informer, reference};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::api::Patch;
use parking_lot::Mutex;
use serde_json::json;

use crate::Context;
use crate::support::nodes::patch_node;
use crate::support::workers::run_workers;

/// Each waits for a durable write; concurrent writes share one fsync.
const WORKERS: usize = 64;
const MASK_IPV4: u8 = 24;
const MASK_IPV6: u8 = 64;
/// How many deleted nodes are remembered. An autoscaler never uses a name again.
const DELETED_MAX: usize = 65_536;

/// The subnets of one CIDR, by index. Memory grows with the allocations, not with the size of the CIDR.
struct Range {
    range: IpNet,
    mask: u8,
    /// How many use each used subnet. After a change of the mask's size, nodes share subnets or have several.
    used: BTreeMap<u128, u32>,
    by_node: HashMap<String, RangeInclusive<u128>>,
    /// Goes round the range: the pods of a deleted node may still run, and other nodes still route to them.
    search_from: u128,
    /// The subnets that deleted nodes had. A node that registers again needs the same, which its running pods are in.
    of_deleted: HashMap<String, u128>,
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(a) => u128::from(u32::from(a)),
        IpAddr::V6(a) => u128::from(a),
    }
}

impl Range {
    fn new(range: IpNet, mask: u8) -> anyhow::Result<Range> {
        anyhow::ensure!(
            mask >= range.prefix_len() && mask <= range.max_prefix_len(),
            "node CIDR mask size /{mask} does not fit into cluster CIDR {range}"
        );
        Ok(Range {
            range: range.trunc(),
            mask,
            used: BTreeMap::new(),
            by_node: HashMap::new(),
            search_from: 0,
            of_deleted: HashMap::new(),
        })
    }

    fn width(&self) -> u32 {
        u32::from(self.range.max_prefix_len() - self.mask)
    }

    fn capacity(&self) -> u128 {
        1u128.checked_shl(u32::from(self.mask - self.range.prefix_len())).unwrap_or(u128::MAX)
    }

    /// The index of the subnet that contains an address.
    fn index(&self, address: IpAddr) -> Option<u128> {
        self.range.contains(&address).then(|| (bits(address) - bits(self.range.network())) >> self.width())
    }

    fn part(&self, index: u128) -> Option<IpNet> {
        let start = bits(self.range.network()) + (index << self.width());
        let address = match self.range {
            IpNet::V4(_) => IpAddr::V4(u32::try_from(start).ok()?.into()),
            IpNet::V6(_) => IpAddr::V6(start.into()),
        };
        IpNet::new(address, self.mask).ok()
    }

    /// The indexes of the subnets that overlap `other`, if any do.
    fn overlap(&self, other: &IpNet) -> Option<RangeInclusive<u128>> {
        let other = if other.contains(&self.range) { &self.range } else { other };
        let (first, last) = (self.index(other.network())?, self.index(other.broadcast())?);
        Some(first..=last.min(first.saturating_add(65_536)))
    }

    /// Excludes subnets that overlap `other` from allocation.
    fn exclude(&mut self, other: &IpNet) {
        for index in self.overlap(other).into_iter().flatten() {
            *self.used.entry(index).or_default() += 1;
        }
    }

    fn occupy(&mut self, cidr: &IpNet, node: &str) {
        if let Some(indexes) = self.overlap(cidr) {
            self.assign(indexes, node);
        }
    }

    /// A node has one CIDR of a range.
    fn assign(&mut self, indexes: RangeInclusive<u128>, node: &str) {
        if self.by_node.get(node) != Some(&indexes) {
            self.release(node);
            indexes.clone().for_each(|index| *self.used.entry(index).or_default() += 1);
            self.by_node.insert(node.to_owned(), indexes);
        }
    }

    fn allocate(&mut self, node: &str) -> Option<IpNet> {
        // An earlier attempt may have been written although the cache, or its response, does not show it.
        if let Some(index) = self.by_node.get(node).map(RangeInclusive::start)
            && self.used.get(index) == Some(&1)
        {
            return self.part(*index);
        }
        let earlier = self.of_deleted.remove(node).filter(|index| !self.used.contains_key(index));
        let index = earlier.or_else(|| self.next_free())?;
        self.assign(index..=index, node);
        self.part(index)
    }

    fn next_free(&mut self) -> Option<u128> {
        let mut indexes = (self.search_from..self.capacity()).chain(0..self.search_from);
        let next = indexes.find(|index| !self.used.contains_key(index))?;
        self.search_from = next + 1;
        Some(next)
    }

    fn node_deleted(&mut self, node: &str) {
        if self.of_deleted.len() >= DELETED_MAX {
            self.of_deleted.clear();
        }
        if let Some(indexes) = self.by_node.get(node) {
            self.of_deleted.insert(node.to_owned(), *indexes.start());
        }
        self.release(node);
    }

    fn release(&mut self, node: &str) {
        for index in self.by_node.remove(node).into_iter().flatten() {
            match self.used.get_mut(&index) {
                Some(users) if *users > 1 => *users -= 1,
                _ => {
                    self.used.remove(&index);
                }
            }
        }
    }
}

struct Controller {
    ctx: Context,
    nodes: Informer<Node>,
    ranges: Mutex<Vec<Range>>,
    /// The nodes without a subnet. They are tried again as soon as a node is deleted, and not only after their backoff.
    waiting: Mutex<BTreeSet<String>>,
    recorder: EventRecorder,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    if !ctx.config.allocate_node_cidrs {
        return Ok(());
    }
    anyhow::ensure!(!ctx.config.cluster_cidrs.is_empty(), "--allocate-node-cidrs needs --cluster-cidr");
    let mut ranges = Vec::new();
    for cidr in &ctx.config.cluster_cidrs {
        let mask = match cidr {
            IpNet::V4(_) => ctx.config.node_cidr_mask_size.unwrap_or(MASK_IPV4.max(cidr.prefix_len())),
            IpNet::V6(_) => ctx.config.node_cidr_mask_size_ipv6.unwrap_or(MASK_IPV6.max(cidr.prefix_len())),
        };
        let mut range = Range::new(*cidr, mask)?;
        ctx.config.service_cidrs.iter().for_each(|s| range.exclude(s));
        ranges.push(range);
    }
    let controller = Arc::new(Controller {
        nodes: ctx.client.informer(),
        ranges: Mutex::new(ranges),
        waiting: Mutex::default(),
        recorder: ctx.client.recorder("cidrAllocator", ""),
        ctx: ctx.clone(),
    });
    let queue = ctx.queue("cidrallocator_node");
    let (c, q) = (controller.clone(), queue.clone());
    ctx.subscribe(&controller.nodes, move |delta| match delta {
        Delta::Deleted(node) => {
            c.ranges.lock().iter_mut().for_each(|r| r.node_deleted(node.name()));
            let mut waiting = c.waiting.lock();
            waiting.remove(node.name());
            waiting.iter().for_each(|name| q.add(name.clone()));
        }
        _ => {
            let Some(node) = c.nodes.decode_shared(delta.object()) else { return };
            let has = pod_cidrs(&node);
            if has.is_empty() {
                c.waiting.lock().insert(delta.object().name().to_owned());
                q.add(delta.object().name().to_owned());
            } else {
                c.waiting.lock().remove(delta.object().name());
            }
            let mut ranges = c.ranges.lock();
            for cidr in has {
                ranges.iter_mut().for_each(|r| r.occupy(&cidr, delta.object().name()));
            }
        }
    });
    // All existing allocations must be known before allocating.
    controller.nodes.synced().await;
    run_workers(queue, WORKERS, ctx.scope(), move |name| {
        let controller = controller.clone();
        async move { controller.sync(&name).await }
    })
    .await;
    Ok(())
}

fn pod_cidrs(node: &Node) -> Vec<IpNet> {
    let Some(spec) = &node.spec else { return Vec::new() };
    let mut all = spec.pod_cidrs.clone().unwrap_or_default();
    if all.is_empty() {
        all.extend(spec.pod_cidr.clone().filter(|c| !c.is_empty()));
    }
    all.iter().filter_map(|c| c.parse().ok()).collect()
}

impl Controller {
    async fn sync(&self, name: &str) -> anyhow::Result<Option<Duration>> {
        let Some(node) = self.nodes.get_typed("", name) else { return Ok(None) };
        if !pod_cidrs(&node).is_empty() || node.metadata.deletion_timestamp.is_some() {
            return Ok(None);
        }
        let parts: Option<Vec<IpNet>> = self.ranges.lock().iter_mut().map(|r| r.allocate(name)).collect();
        let Some(parts) = parts else {
            self.ranges.lock().iter_mut().for_each(|r| r.release(name));
            let text = format!("Node {name} status is now: CIDRNotAvailable");
            self.recorder.normal(&reference(&node), "CIDRNotAvailable", text);
            anyhow::bail!("no pod CIDR left for node {name}");
        };
        let parts: Vec<String> = parts.iter().map(ToString::to_string).collect();
        let patch = json!({"spec": {"podCIDR": parts.first(), "podCIDRs": parts}});
        patch_node(&self.ctx, name, &Patch::Strategic(patch)).await?;
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_attempt_keeps_the_subnet_of_the_first() {
        let mut range = Range::new("10.244.0.0/22".parse().unwrap(), 24).unwrap();
        range.allocate("gone");
        let first = range.allocate("a");
        range.release("gone");
        assert_eq!(range.allocate("a"), first);
    }

    #[test]
    fn the_subnet_of_a_deleted_node_is_used_again_last() {
        let mut range = Range::new("10.244.0.0/22".parse().unwrap(), 24).unwrap();
        range.allocate("gone");
        range.release("gone");
        let got = ["a", "b", "c", "d"].map(|node| range.allocate(node).unwrap().to_string());
        assert_eq!(got, ["10.244.1.0/24", "10.244.2.0/24", "10.244.3.0/24", "10.244.0.0/24"]);
        assert_eq!(range.allocate("e"), None);
    }

    #[test]
    fn a_node_that_registers_again_gets_its_subnet_back_unless_another_has_it() {
        let mut range = Range::new("10.244.0.0/22".parse().unwrap(), 24).unwrap();
        let first = range.allocate("a");
        range.node_deleted("a");
        assert_ne!(range.allocate("b"), first);
        assert_eq!(range.allocate("a"), first);
        range.node_deleted("a");
        range.occupy(&first.unwrap(), "c");
        assert_eq!(range.allocate("a").unwrap().to_string(), "10.244.2.0/24");
    }

    #[test]
    fn a_range_around_the_cluster_cidr_leaves_no_subnet() {
        let mut range = Range::new("10.244.0.0/22".parse().unwrap(), 24).unwrap();
        range.occupy(&"10.244.0.0/16".parse().unwrap(), "large");
        assert_eq!(range.allocate("a"), None);
        range.release("large");
        range.exclude(&"::/0".parse().unwrap());
        assert!(range.allocate("a").is_some());
        range.exclude(&"10.0.0.0/8".parse().unwrap());
        assert_eq!(range.allocate("b"), None);
    }

    #[test]
    fn allocates_only_free_subnets() {
        let mut range = Range::new("10.244.0.0/22".parse().unwrap(), 24).unwrap();
        range.exclude(&"10.244.1.0/25".parse().unwrap());
        range.occupy(&"10.244.2.0/24".parse().unwrap(), "c");
        let mut next = |node: &str| range.allocate(node).map(|n| n.to_string());
        assert_eq!(next("a").as_deref(), Some("10.244.0.0/24"));
        assert_eq!(next("b").as_deref(), Some("10.244.3.0/24"));
        assert_eq!(next("d"), None);
        range.release("a");
        assert_eq!(range.allocate("d").unwrap().to_string(), "10.244.0.0/24");
        range.occupy(&"10.244.0.0/24".parse().unwrap(), "e");
        range.release("d");
        assert_eq!(range.allocate("f"), None, "a subnet that another node took over stays used");
        let mut six = Range::new("fd00::/48".parse().unwrap(), 64).unwrap();
        six.allocate("a");
        assert_eq!(six.allocate("b").unwrap().to_string(), "fd00:0:0:1::/64");
        assert!(Range::new("10.0.0.0/24".parse().unwrap(), 16).is_err());
    }

    #[test]
    fn no_subnet_overlaps_one_of_another_mask_size() {
        let mut range = Range::new("10.244.0.0/22".parse().unwrap(), 24).unwrap();
        for (cidr, node) in
            [("10.244.0.0/23", "large"), ("10.244.2.0/25", "small"), ("10.244.2.128/25", "gone")]
        {
            range.occupy(&cidr.parse().unwrap(), node);
        }
        range.release("gone");
        assert_eq!(range.allocate("a").unwrap().to_string(), "10.244.3.0/24");
        assert_eq!(range.allocate("b"), None);
        range.release("large");
        assert!(range.allocate("b").is_some() && range.allocate("c").is_some());
    }
}
