//! The guard keeps other machines from reaching what is not published: it drops new connections to the pod and Service
//! ranges unless they come from a pod, a node, a server or this machine, and VXLAN unless it comes from a node.
//!
//! A drop in any table is final, so the guard works whatever the host's firewall accepts. Each Node, and each Service
//! of a further ServiceCIDR, has its own elements in hashed sets, so neither a packet nor a change costs more in a
//! larger cluster.

mod rules;
#[cfg(test)]
mod tests;

use std::io;
use std::net::IpAddr;
use std::time::Instant;

use apimachinery::object::Encoded;
use client::{Client, Informer, WorkQueue};
use ip_family::IpFamily;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node as ApiNode, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use nftables::{Driver, Part, Table};
use serde::Deserialize;

use self::rules::{FURTHER_SERVICES, Layout, NODES, OWN, SERVERS};
use crate::config::{Backend, Config, GuardConfig};
use crate::lease::Node;

pub const TABLE: &str = "isopod-guard";

/// The key of the EndpointSlice in which the API servers list themselves.
const SERVERS_SLICE: &str = "default/kubernetes";

/// An object that has elements in the guard's sets.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Owner {
    /// By its name.
    Node(String),
    /// By its `namespace/name`.
    Service(String),
    Servers,
}

/// The desired rules of one IP family.
struct FamilyRules {
    layout: Layout,
    table: Table,
}

pub struct Guard {
    config: GuardConfig,
    network: Config,
    nodes: Informer<ApiNode>,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    queue: WorkQueue<Owner>,
    /// The owners that have been taken from `queue`, and whose elements are not updated yet.
    changed: Vec<Owner>,
    /// Empty until [`Guard::apply`].
    families: Vec<FamilyRules>,
    driver: Driver,
    /// Why the rules are not up to date.
    pub failure: Option<String>,
}

impl Guard {
    /// Starts to follow the API's objects, and leaves the kernel's rules as they are. `None` if `network` has no guard.
    pub fn new(network: &Config, client: &Client) -> Option<Guard> {
        let guard = Guard {
            config: network.guard.clone()?,
            network: network.clone(),
            nodes: client.informer(),
            services: client.informer(),
            slices: client.informer(),
            queue: WorkQueue::new(),
            changed: vec![],
            families: vec![],
            driver: Driver::new(TABLE, "that guard the pod network"),
            failure: None,
        };

        let queue = guard.queue.clone();
        guard.nodes.subscribe(move |delta| queue.add(Owner::Node(delta.object().name().to_owned())));

        let (queue, ranges) = (guard.queue.clone(), guard.config.service_cidrs.clone());
        guard.services.subscribe(move |delta| {
            let mut states = delta.old().into_iter().chain([delta.object()]);
            if states.any(|service| !cluster_ips_outside(&ranges, service).is_empty()) {
                queue.add(Owner::Service(delta.key()));
            }
        });

        let queue = guard.queue.clone();
        guard.slices.subscribe(move |delta| {
            if delta.key() == SERVERS_SLICE {
                queue.add(Owner::Servers);
            }
        });
        Some(guard)
    }

    /// Waits until all objects are known. Rules that were applied earlier would lock the other nodes out.
    pub async fn synced(&self) {
        tokio::join!(self.nodes.synced(), self.services.synced(), self.slices.synced());
    }

    /// Replaces the rules with those for a node that has these `leases`, and these addresses towards other nodes.
    pub async fn apply(&mut self, leases: &[IpNet], external_ips: &[IpAddr]) -> io::Result<()> {
        self.families.clear();
        for &lease in leases {
            let family = IpFamily::of(lease.addr());
            let Some(pods) = self.network.cluster_cidr(family) else { continue };
            let layout = Layout {
                pods: pods.trunc(),
                lease,
                external_ip: external_ips.iter().copied().find(|ip| IpFamily::of(*ip) == family),
                backend: self.network.backend,
                has_plain_routes: self.network.backend == Backend::HostGw
                    || self.network.tuning.direct_routing,
            };
            let table = Table::new(format!("{} {TABLE}", layout.ip()), layout.base(&self.config));
            self.driver.invalidate(layout.ip());
            self.families.push(FamilyRules { layout, table });
        }

        self.changed = vec![Owner::Servers];
        self.changed.extend(self.nodes.list(None).iter().map(|node| Owner::Node(node.name().to_owned())));
        self.changed.extend(self.services.list(None).iter().map(|service| Owner::Service(service.key())));
        self.sync().await
    }

    /// Waits until [`Guard::sync`] may have something to do. Safe to cancel.
    pub async fn changed(&mut self) {
        tokio::select! {
            Some(owner) = self.queue.next() => {
                self.queue.done(&owner);
                self.changed.push(owner);
            }
            () = self.driver.due() => {}
        }
    }

    /// Sends the changes of all objects to the kernel, and restores rules that another program has removed. After a
    /// failure, [`Guard::changed`] returns when the next attempt is due.
    pub async fn sync(&mut self) -> io::Result<()> {
        for _ in 0..self.queue.len() {
            let Some(owner) = self.queue.next().await else { break };
            self.queue.done(&owner);
            self.changed.push(owner);
        }
        let owners = std::mem::take(&mut self.changed);

        let mut outcome = Ok(());
        for index in 0..self.families.len() {
            let layout = self.families[index].layout;
            let parts =
                owners.iter().map(|owner| (format!("{owner:?}"), self.part(owner, &layout))).collect();
            let table = &mut self.families[index].table;
            let difference = table.update(parts, Instant::now());
            let synced = self.driver.sync(layout.ip(), &difference, || table.full()).await;
            outcome = outcome.and(synced.map(drop));
        }

        self.failure = outcome.as_ref().err().map(|error| format!("guarding the pod network: {error}"));
        outcome
    }

    /// The elements of `owner` in one family; `None` if its object is gone.
    fn part(&self, owner: &Owner, layout: &Layout) -> Option<Part> {
        match owner {
            Owner::Node(name) => {
                let object = self.nodes.get("", name)?;
                let node = Node::decode(&object)?;
                if *name == self.network.node_name {
                    return Some(layout.part(OWN, node.addresses()));
                }

                let mut part = layout.part(NODES, node.addresses());
                if let Some(subnet) = node.subnet(layout.family()) {
                    part.elements.extend(layout.part_for_pods(subnet).elements);
                }
                Some(part)
            }
            Owner::Service(key) => {
                let service = self.services.get_key(key)?;
                Some(layout.part(FURTHER_SERVICES, cluster_ips_outside(&self.config.service_cidrs, &service)))
            }
            Owner::Servers => {
                let endpoints = self.slices.get_key_typed(SERVERS_SLICE)?.endpoints.unwrap_or_default();
                let addresses = endpoints.iter().flat_map(|endpoint| &endpoint.addresses);
                Some(layout.part(SERVERS, addresses.filter_map(|address| address.parse().ok())))
            }
        }
    }
}

/// The one field of a Service that is decoded.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ServiceView {
    spec: ServiceSpecView,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ServiceSpecView {
    #[serde(rename = "clusterIPs")]
    cluster_ips: Vec<String>,
}

/// The cluster IPs of a Service that are in none of the `ranges`. Nodes follow the Services anyway, so this spares each
/// of them a watch of the ServiceCIDRs.
fn cluster_ips_outside(ranges: &[IpNet], service: &Encoded) -> Vec<IpAddr> {
    let service: ServiceView = serde_json::from_slice(&service.body).unwrap_or_default();
    let addresses = service.spec.cluster_ips.iter().filter_map(|address| address.parse::<IpAddr>().ok());
    addresses.filter(|address| !ranges.iter().any(|range| range.contains(address))).collect()
}
