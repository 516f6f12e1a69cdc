//! Allocation of cluster IPs and node ports.
//!
//! Allocations are held in memory and synced from the Services, which other API servers also write. Every allocated
//! cluster IP also has an IPAddress object: if servers race for an address, the one that creates the object wins. A
//! value that an update drops stays allocated until another Service requests it and the stored Service no longer has
//! it, so a failed update loses nothing.

mod families;
mod fields;
pub mod number_range;
mod service;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use apimachinery::status::Status;
use async_trait::async_trait;
use ipnet::IpNet;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::interfaces::{Allocators, Objects, Reservation, Writer};
/// The former name of [`number_range`], kept for compatibility.
#[doc(hidden)]
pub use number_range as band;
use number_range::{NumberRange, Taken};

const NETWORKING: &str = "networking.k8s.io";

/// An IP family with its service range.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Range {
    pub net: IpNet,
    pub numbers: NumberRange,
}

fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u128::from(u32::from(ip)),
        IpAddr::V6(ip) => u128::from(ip),
    }
}

fn address(number: u128, v4: bool) -> IpAddr {
    if v4 { IpAddr::V4(Ipv4Addr::from(number as u32)) } else { IpAddr::V6(Ipv6Addr::from(number)) }
}

impl Range {
    /// The usable addresses of a CIDR: without its first, and for IPv4 without its last.
    pub fn new(net: IpNet) -> Range {
        let net = net.trunc();
        let v4 = matches!(net, IpNet::V4(_));
        let first = number(net.network()).saturating_add(1);
        let mut last = number(net.broadcast());
        if v4 {
            last = last.saturating_sub(1);
        }
        let last = last.max(first);
        // As upstream: min(max(16, size / 16), 256), and nothing in ranges too small for two parts.
        let size = last - first + 1;
        let static_part = if size < 16 { 0 } else { (size / 16).clamp(16, 256).min(size) };
        Range { net, numbers: NumberRange { first, last, static_part } }
    }

    pub fn family(&self) -> &'static str {
        if matches!(self.net, IpNet::V4(_)) { "IPv4" } else { "IPv6" }
    }
}

fn port_range(ports: &RangeInclusive<u16>) -> NumberRange {
    let (first, last) = (u128::from(*ports.start()), u128::from(*ports.end()));
    let size = (last + 1).saturating_sub(first);
    // As upstream: min(max(16, size / 32), 128).
    let static_part = if size < 16 { 0 } else { (size / 32).clamp(16, 128).min(size) };
    NumberRange { first, last, static_part }
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub addresses: Taken<IpAddr>,
    pub ports: Taken<u16>,
    /// Each Service's revision and allocated values at the last sync.
    services: HashMap<String, (u64, service::Values)>,
    /// The revision of the Service cache at the last sync.
    revision: Option<u64>,
}

/// The upper bound on the duration of a Service write.
const STORED_WITHIN: SignedDuration = SignedDuration::from_secs(60);
/// How many address races a request may lose to other servers before it fails.
const ATTEMPTS_MAX: usize = 20;

impl State {
    fn free_from(&mut self, values: &service::Values, key: &str) {
        values.addresses.iter().for_each(|ip| self.addresses.free_from(*ip, key));
        values.node_ports.iter().for_each(|port| self.ports.free_from(*port, key));
    }
}

pub struct ServiceAllocators {
    objects: Arc<dyn Objects>,
    writer: Arc<dyn Writer>,
    ranges: Vec<Range>,
    ports: NumberRange,
    state: Mutex<State>,
}

impl ServiceAllocators {
    pub fn new(
        objects: Arc<dyn Objects>,
        writer: Arc<dyn Writer>,
        cidrs: &[IpNet],
        ports: &RangeInclusive<u16>,
    ) -> ServiceAllocators {
        ServiceAllocators {
            objects,
            writer,
            ranges: cidrs.iter().map(|c| Range::new(*c)).collect(),
            ports: port_range(ports),
            state: Mutex::default(),
        }
    }

    /// The configured ranges and those of further ServiceCIDR objects.
    fn all_ranges(&self) -> Vec<Range> {
        let mut ranges = self.ranges.clone();
        for object in self.objects.list(NETWORKING, "servicecidrs", None) {
            if object.attributes.deleting || object.name() == "kubernetes" {
                continue;
            }
            let Ok(value) = object.to_value() else { continue };
            for cidr in value["spec"]["cidrs"].as_array().into_iter().flatten() {
                if let Some(net) = cidr.as_str().and_then(|c| c.parse::<IpNet>().ok())
                    && !ranges.iter().any(|r| r.net == net.trunc())
                {
                    ranges.push(Range::new(net));
                }
            }
        }
        ranges
    }

    fn stored(&self, key: &str) -> Option<Value> {
        let (namespace, name) = key.split_once('/')?;
        self.objects.get("", "services", namespace, name)?.to_value().ok()
    }

    /// Syncs the allocations with the Service changes since the last call, from any API server.
    fn follow(&self, state: &mut State) -> Result<(), Status> {
        let revision = self.objects.revision("", "services");
        if state.revision == Some(revision) {
            return Ok(());
        }
        let services = self.objects.try_list("", "services", None)?;
        state.revision = Some(revision);
        let mut before = std::mem::take(&mut state.services);
        for object in services {
            let key = object.key();
            let known = before.remove(&key);
            if let Some(known) = known.as_ref().filter(|(revision, _)| *revision == object.resource_version) {
                state.services.insert(key, known.clone());
                continue;
            }
            let Ok(service) = object.to_value() else { continue };
            if let Some((_, left)) = known {
                state.free_from(&left, &key);
            }
            let values = service::values(&service);
            values.addresses.iter().for_each(|ip| state.addresses.take(*ip, &key));
            values.node_ports.iter().for_each(|port| state.ports.take(*port, &key));
            state.services.insert(key, (object.resource_version, values));
        }
        for (key, (_, left)) in before {
            state.free_from(&left, &key);
        }
        Ok(())
    }

    /// Frees released values that the stored Services no longer have.
    fn sweep(&self, state: &mut State) {
        for (ip, key) in state.addresses.given_up() {
            if !self.stored(&key).is_some_and(|s| service::values(&s).addresses.contains(&ip)) {
                state.addresses.free(ip);
            }
        }
        for (port, key) in state.ports.given_up() {
            if !self.stored(&key).is_some_and(|s| service::values(&s).node_ports.contains(&port)) {
                state.ports.free(port);
            }
        }
    }

    /// Creates the IPAddress object of a cluster IP. Returns the owner if another Service already has the address.
    async fn create_address(&self, ip: IpAddr, namespace: &str, name: &str) -> Option<String> {
        let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
        let object = json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "IPAddress",
            "metadata": {
                "name": ip.to_string(),
                "labels": {
                    "ipaddress.kubernetes.io/ip-family": family,
                    "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
                },
            },
            "spec": {"parentRef": {"group": "", "resource": "services", "namespace": namespace, "name": name}},
        });
        match self.writer.create(NETWORKING, "v1", "ipaddresses", object.clone()).await {
            Err(status) if status.reason == "AlreadyExists" => {
                let (owner, is_new) = self.owner(ip).await?;
                if owner == apimachinery::object::object_key(namespace, name) {
                    return None;
                }
                let (owner_namespace, owner_name) = owner.split_once('/')?;
                match self.writer.read("", "services", owner_namespace, owner_name).await {
                    // Left by a server that stopped between two writes.
                    Err(status) if status.code == 404 && !is_new => {
                        self.delete_address(ip).await;
                        let _ = self.writer.create(NETWORKING, "v1", "ipaddresses", object).await;
                        None
                    }
                    _ => Some(owner),
                }
            }
            Err(status) => {
                tracing::warn!(%ip, error = %status, "no IPAddress object for a cluster IP");
                None
            }
            Ok(_) => None,
        }
    }

    /// The service that the IPAddress object belongs to, and whether its write may still be in flight.
    async fn owner(&self, ip: IpAddr) -> Option<(String, bool)> {
        let object = self.writer.read(NETWORKING, "ipaddresses", "", &ip.to_string()).await.ok()?;
        let value = object.to_value().ok()?;
        let parent = &value["spec"]["parentRef"];
        let text = |field: &str| parent[field].as_str().unwrap_or_default();
        let made =
            value["metadata"]["creationTimestamp"].as_str().and_then(|at| at.parse::<Timestamp>().ok());
        let is_new = made.is_none_or(|at| Timestamp::now().duration_since(at) < STORED_WITHIN);
        (text("resource") == "services")
            .then(|| (apimachinery::object::object_key(text("namespace"), text("name")), is_new))
    }

    async fn delete_address(&self, ip: IpAddr) {
        match self.writer.delete(NETWORKING, "ipaddresses", "", &ip.to_string()).await {
            Err(status) if status.code != 404 => {
                tracing::warn!(%ip, error = %status, "could not delete the IPAddress object of a released cluster IP");
            }
            _ => {}
        }
    }

    /// Retries the reservation until no other server wins the race. Lost addresses and their Services are added to `lost`.
    async fn reserve_unclaimed(
        &self,
        service: &mut Value,
        old: Option<&Value>,
        (namespace, name): (&str, &str),
        lost: &mut Vec<(IpAddr, String)>,
    ) -> Result<Reservation, Status> {
        let (ranges, requested) = (self.all_ranges(), service.clone());
        for _ in 0..ATTEMPTS_MAX {
            *service = requested.clone();
            let mut reservation = {
                let mut state = self.state.lock();
                self.follow(&mut state)?;
                self.sweep(&mut state);
                service::reserve(service, old, &ranges, self.ranges.len(), self.ports, &mut state)?
            };
            let mut taken = None;
            for ip in &reservation.addresses {
                if let Some(owner) = self.create_address(*ip, namespace, name).await {
                    taken = Some((*ip, owner));
                    break;
                }
            }
            let Some((ip, owner)) = taken else { return Ok(reservation) };
            // The IPAddress object belongs to the other Service.
            reservation.addresses.retain(|reserved| *reserved != ip);
            self.release(reservation).await;
            self.state.lock().addresses.take(ip, &owner);
            lost.push((ip, owner));
        }
        Err(Status::internal(
            "failed to allocate a serviceIP: every attempt conflicted with another API server",
        ))
    }

    /// Creates missing IPAddress objects.
    pub async fn repair(&self) {
        for object in self.objects.list("", "services", None) {
            let Ok(service) = object.to_value() else { continue };
            for ip in service::values(&service).addresses {
                if self.objects.get(NETWORKING, "ipaddresses", "", &ip.to_string()).is_none() {
                    self.create_address(ip, object.namespace(), object.name()).await;
                }
            }
        }
    }
}

#[async_trait]
impl Allocators for ServiceAllocators {
    async fn reserve(&self, service: &mut Value, old: Option<&Value>) -> Result<Reservation, Status> {
        let name = service["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let namespace = service["metadata"]["namespace"].as_str().unwrap_or_default().to_owned();
        let mut lost = Vec::new();
        let reserved = self.reserve_unclaimed(service, old, (&namespace, &name), &mut lost).await;
        {
            // The lost addresses become free again, unless the winning Services are stored with them.
            let mut state = self.state.lock();
            lost.iter().for_each(|(ip, owner)| state.addresses.give_up(*ip, owner));
        }
        reserved
    }

    async fn confirm(&self, reservation: Reservation) {
        for ip in reservation.given_up {
            self.delete_address(ip).await;
        }
    }

    async fn release(&self, reservation: Reservation) {
        {
            let mut state = self.state.lock();
            reservation.addresses.iter().for_each(|ip| state.addresses.free(*ip));
            reservation.node_ports.iter().for_each(|(_, port)| state.ports.free(*port));
        }
        for ip in reservation.addresses {
            self.delete_address(ip).await;
        }
    }

    async fn service_deleted(&self, service: &Value) {
        let meta = &service["metadata"];
        let text = |field: &str| meta[field].as_str().unwrap_or_default();
        let key = apimachinery::object::object_key(text("namespace"), text("name"));
        let values = service::values(service);
        {
            let mut state = self.state.lock();
            // If this fails, so does the next reservation.
            let _ = self.follow(&mut state);
            state.free_from(&values, &key);
            // A stale cached copy of the Service must not allocate its values again.
            if let Some((_, values)) = state.services.get_mut(&key) {
                *values = service::Values::default();
            }
        }
        for ip in values.addresses {
            self.delete_address(ip).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::testing::FakeObjects;

    fn allocators() -> (Arc<FakeObjects>, ServiceAllocators) {
        let objects = Arc::new(FakeObjects::default());
        let cidr = ["10.96.0.0/16".parse().unwrap()];
        let allocators = ServiceAllocators::new(objects.clone(), objects.clone(), &cidr, &(30000..=32767));
        (objects, allocators)
    }

    fn service(name: &str, spec: Value) -> Value {
        json!({"metadata": {"namespace": "a", "name": name}, "spec": spec})
    }

    #[tokio::test]
    async fn allocates_and_releases_cluster_ips_and_node_ports() {
        let (objects, allocators) = allocators();
        let mut first = service("s", json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30100}]}));
        let reservation = allocators.reserve(&mut first, None).await.unwrap();
        let ip = first["spec"]["clusterIP"].as_str().unwrap().to_owned();
        assert_eq!(first["spec"]["clusterIPs"], json!([ip]));
        assert_eq!(first["spec"]["ipFamilies"], json!(["IPv4"]));
        assert_eq!(first["spec"]["ipFamilyPolicy"], "SingleStack");
        assert!(objects.get(NETWORKING, "ipaddresses", "", &ip).is_some());

        let mut second =
            service("t", json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30100}]}));
        let error = allocators.reserve(&mut second, None).await.unwrap_err();
        assert_eq!(
            error.message,
            "Service \"t\" is invalid: spec.ports[0].nodePort: Invalid value: 30100: provided port is already \
             allocated"
        );
        allocators.release(reservation).await;
        assert!(objects.get(NETWORKING, "ipaddresses", "", &ip).is_none());
        let mut second =
            service("t", json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30100}]}));
        allocators.reserve(&mut second, None).await.unwrap();
        objects.put("", "services", second.clone());

        // A plain ClusterIP service no longer holds the port once that is stored.
        let mut plain = second.clone();
        plain["spec"]["type"] = json!("ClusterIP");
        plain["spec"]["ports"][0].as_object_mut().unwrap().remove("nodePort");
        allocators.reserve(&mut plain, Some(&second)).await.unwrap();
        let again = || service("u", json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30100}]}));
        assert!(allocators.reserve(&mut again(), None).await.is_err());
        objects.put("", "services", plain.clone());
        allocators.reserve(&mut again(), None).await.unwrap();
        assert_eq!(plain["spec"]["clusterIP"], second["spec"]["clusterIP"]);

        allocators.service_deleted(&plain).await;
        let mut same = service("v", json!({"clusterIP": plain["spec"]["clusterIP"]}));
        allocators.reserve(&mut same, None).await.unwrap();
    }

    #[tokio::test]
    async fn servers_do_not_reuse_each_others_allocations() {
        let objects = Arc::new(FakeObjects::default());
        let cidr = ["10.96.0.0/28".parse().unwrap()];
        let server = || ServiceAllocators::new(objects.clone(), objects.clone(), &cidr, &(30000..=30003));
        let (one, two) = (server(), server());
        let node_port = || json!({"type": "NodePort", "ports": [{"port": 80}]});
        // 14 addresses, each allocated once, before the services of the other server are seen.
        let mut given = Vec::new();
        for i in 0..14 {
            let mut new = service(&format!("s{i}"), json!({}));
            let allocators = if i % 2 == 0 { &one } else { &two };
            allocators.reserve(&mut new, None).await.unwrap();
            given.push(new);
        }
        let mut addresses: Vec<&str> = given.iter().filter_map(|s| s["spec"]["clusterIP"].as_str()).collect();
        addresses.sort_unstable();
        addresses.dedup();
        assert_eq!(addresses.len(), 14);
        for service in &given {
            objects.put("", "services", service.clone());
        }
        let mut same = service("t", json!({"clusterIP": addresses[0]}));
        let error = two.reserve(&mut same, None).await.unwrap_err();
        assert!(error.message.contains("provided IP is already allocated"), "{error:?}");

        // An address that one server releases can be allocated by the other.
        for gone in &given {
            let name = gone["metadata"]["name"].as_str().unwrap();
            objects.delete("", "services", "a", name).await.unwrap();
            one.service_deleted(gone).await;
        }
        for i in 0..4 {
            let mut new = service(&format!("p{i}"), node_port());
            let allocators = if i % 2 == 0 { &one } else { &two };
            allocators.reserve(&mut new, None).await.unwrap();
            objects.put("", "services", new);
        }
        assert!(one.reserve(&mut service("p4", node_port()), None).await.is_err());
        assert!(two.reserve(&mut service("p4", node_port()), None).await.is_err());
    }

    #[test]
    fn ranges_have_bounds_and_a_static_part() {
        for (cidr, first, last, static_part) in [
            ("10.96.0.0/16", "10.96.0.1", "10.96.255.254", 256),
            ("10.96.0.0/24", "10.96.0.1", "10.96.0.254", 16),
            ("10.96.0.0/28", "10.96.0.1", "10.96.0.14", 0),
            ("fd00::/112", "fd00::1", "fd00::ffff", 256),
        ] {
            let range = Range::new(cidr.parse().unwrap()).numbers;
            let n = |s: &str| number(s.parse().unwrap());
            assert_eq!(
                (range.first, range.last, range.static_part),
                (n(first), n(last), static_part),
                "{cidr}"
            );
        }
        assert_eq!(port_range(&(30000..=32767)).static_part, 86);
    }
}
