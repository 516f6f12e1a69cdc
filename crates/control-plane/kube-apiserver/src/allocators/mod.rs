//! Allocation of cluster IPs and node ports.
//!
//! A value is allocated if a stored Service has it, so there is no second record that could disagree after a crash or a
//! rollback. Until its Service is stored, a value is reserved in the store: a cluster IP by its IPAddress object, a node
//! port by a lock. Both reservations expire. A server's memory holds nothing but a digest of the watch cache.

mod families;
mod fields;
mod ip_addresses;
pub mod number_range;
mod service;

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::status::Status;
use async_trait::async_trait;
use erased::Sort;
use ipnet::IpNet;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use crate::census::Census;
use crate::interfaces::{Allocators, Locked, Objects, Reservation, Writer};
use number_range::NumberRange;
use service::Values;

const NETWORKING: &str = "networking.k8s.io";
/// When the values of a write that was never finished become free again.
const RESERVATION_TTL: Duration = Duration::from_secs(60);
/// How long a write may take from its reservation to the store. The rest of [`RESERVATION_TTL`] is left to the store.
const WRITE_TIMEOUT: Duration = Duration::from_secs(40);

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

/// A value that one Service may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Held {
    Address(IpAddr),
    NodePort(u16),
}

impl Held {
    fn all_in(values: &Values) -> impl Iterator<Item = Held> {
        let addresses = values.addresses.iter().copied().map(Held::Address);
        addresses.chain(values.node_ports.iter().copied().map(Held::NodePort))
    }
}

/// Values that cannot be allocated.
#[derive(Debug, Default)]
struct Used {
    /// The values of the stored Services.
    stored: Arc<HashMap<Held, usize>>,
    added: HashSet<Held>,
}

impl Used {
    fn add(&mut self, values: &Values) {
        self.added.extend(Held::all_in(values));
    }

    fn has(&self, value: Held) -> bool {
        self.stored.contains_key(&value) || self.added.contains(&value)
    }
}

pub struct ServiceAllocators {
    objects: Arc<dyn Objects>,
    writer: Arc<dyn Writer>,
    ranges: Vec<Range>,
    ports: NumberRange,
    services: Mutex<Census<Held>>,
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
            services: Census::new("services", |service| Held::all_in(&service::values(service)).collect())
                .into(),
        }
    }

    /// The ranges of the ServiceCIDRs that are in service, the default one first, and then the configured ranges that no
    /// ServiceCIDR names.
    fn all_ranges(&self) -> Vec<Range> {
        let mut objects = self.objects.list(NETWORKING, "servicecidrs", None);
        objects.order_by_key(|object| object.name() != "kubernetes");

        let mut ranges: Vec<Range> = Vec::new();
        let mut unnamed = self.ranges.clone();
        for object in objects {
            let Ok(value) = object.to_value() else { continue };
            let mut conditions = value["status"]["conditions"].as_array().into_iter().flatten();
            let is_closed = object.attributes.deleting
                || conditions.any(|c| c["type"] == "Ready" && c["status"] != "True");

            for net in
                fields::texts(&value["spec"]["cidrs"]).iter().filter_map(|cidr| cidr.parse::<IpNet>().ok())
            {
                unnamed.retain(|range| range.net != net.trunc());
                if !is_closed && !ranges.iter().any(|range| range.net == net.trunc()) {
                    ranges.push(Range::new(net));
                }
            }
        }
        ranges.extend(unnamed);
        ranges
    }

    /// The values of the stored Services, as far as the watch cache knows them.
    fn used(&self) -> Result<Used, Status> {
        let mut services = self.services.lock();
        services.update(&*self.objects)?;
        Ok(Used { stored: services.holders().clone(), added: HashSet::new() })
    }

    /// Fills in values that no stored Service has, and that this request has not `lost` to others.
    fn choose(
        &self,
        service: &mut Value,
        old: Option<&Value>,
        lost: &[Values],
    ) -> Result<Reservation, Status> {
        let mut used = self.used()?;
        for values in lost {
            used.add(values);
        }
        service::choose(service, old, &self.all_ranges(), &self.ranges, self.ports, &used)
    }

    /// Reserves the chosen values in the store. If others were first, returns the values that are lost to them.
    async fn claim(&self, reservation: &mut Reservation) -> Result<Option<Values>, Status> {
        if reservation.addresses.is_empty() && reservation.node_ports.is_empty() {
            return Ok(None);
        }
        reservation.deadline = Some(Instant::now() + WRITE_TIMEOUT);

        if !reservation.node_ports.is_empty() {
            reservation.node_ports.sort_unstable();
            let names: Vec<String> =
                reservation.node_ports.iter().map(|port| format!("node-ports/{port}")).collect();
            match self.writer.lock(&names, RESERVATION_TTL).await? {
                Locked::All(lease) => reservation.lease = Some(lease),
                Locked::Busy { index } => {
                    return Ok(Some(Values {
                        node_ports: vec![reservation.node_ports[index]],
                        ..Values::default()
                    }));
                }
            }
        }
        for ip in &reservation.addresses {
            if !ip_addresses::claim(&*self.writer, *ip, &reservation.service).await? {
                return Ok(Some(Values { addresses: vec![*ip], ..Values::default() }));
            }
        }

        // A lock ends when its Service is stored, which may have happened since the values were chosen.
        let used = self.used()?;
        let mut node_ports = reservation.node_ports.clone();
        node_ports.retain(|port| used.has(Held::NodePort(*port)));
        let mut addresses = reservation.addresses.clone();
        addresses.retain(|ip| used.has(Held::Address(*ip)));

        let is_lost = !node_ports.is_empty() || !addresses.is_empty();
        Ok(is_lost.then_some(Values { addresses, node_ports }))
    }

    /// Unlocks the node ports of a reservation, and frees the addresses that its Service is left without.
    async fn finish(&self, reservation: &Reservation, unused: &[IpAddr]) {
        if let Some(lease) = reservation.lease {
            self.writer.unlock(lease).await;
        }
        for ip in unused {
            if let Err(error) = ip_addresses::release(&*self.writer, *ip, &reservation.service).await {
                tracing::warn!(%ip, %error, "failed to delete the IPAddress object of a released cluster IP; the IP stays reserved for now");
            }
        }
    }

    /// Creates missing IPAddress objects, and deletes those of writes that never finished, which would keep their
    /// ServiceCIDR from being deleted. Returns false if something is left for a later call.
    pub async fn repair(&self) -> bool {
        let Ok(used) = self.used() else { return false };
        for (owner, ip) in self.unrecorded_addresses() {
            self.restore_addresses(&[ip], &owner).await;
        }

        let mut settled = true;
        for object in self.objects.list(NETWORKING, "ipaddresses", None) {
            let Ok(ip) = object.name().parse::<IpAddr>() else { continue };
            if used.has(Held::Address(ip)) || !ip_addresses::is_managed(&object) {
                continue;
            }
            settled &=
                ip_addresses::delete_if_leaked(&*self.writer, ip, &object).await.unwrap_or_else(|error| {
                    tracing::warn!(%ip, %error, "failed to delete an IPAddress object that no Service uses; the IP stays reserved for now");
                    false
                });
        }
        settled
    }

    /// The cluster IPs that lack their IPAddress object, each after the key of its Service.
    fn unrecorded_addresses(&self) -> Vec<(String, IpAddr)> {
        let mut unrecorded = Vec::new();
        for (owner, values) in self.services.lock().iter() {
            for value in values {
                if let Held::Address(ip) = value
                    && self.objects.get(NETWORKING, "ipaddresses", "", &ip.to_string()).is_none()
                {
                    unrecorded.push((owner.to_owned(), *ip));
                }
            }
        }
        unrecorded
    }

    /// Creates the IPAddress objects that the stored Service `owner` lacks.
    async fn restore_addresses(&self, addresses: &[IpAddr], owner: &str) {
        for ip in addresses {
            if self.objects.get(NETWORKING, "ipaddresses", "", &ip.to_string()).is_none()
                && let Err(error) = ip_addresses::claim(&*self.writer, *ip, owner).await
            {
                tracing::warn!(%ip, %error, service = owner, "failed to recreate the missing IPAddress object of the Service's cluster IP");
            }
        }
    }
}

#[async_trait]
impl Allocators for ServiceAllocators {
    async fn reserve(&self, service: &mut Value, old: Option<&Value>) -> Result<Reservation, Status> {
        let requested = service.clone();
        let mut lost = Vec::new();
        let mut caught_up = false;

        // Each lost race rules out a value, so this ends at the latest when the range is exhausted.
        loop {
            service.clone_from(&requested);
            let mut reservation = match self.choose(service, old, &lost) {
                Ok(reservation) => reservation,
                Err(status) => {
                    // The cache may still have a Service that was just deleted through another server.
                    if caught_up || self.writer.catch_up().await.is_err() {
                        return Err(status);
                    }
                    caught_up = true;
                    continue;
                }
            };

            let claimed = self.claim(&mut reservation).await;
            if matches!(claimed, Ok(None)) {
                return Ok(reservation);
            }
            self.release(reservation).await;
            lost.extend(claimed?);
        }
    }

    fn preview(&self, service: &mut Value, old: Option<&Value>) -> Result<(), Status> {
        self.choose(service, old, &[]).map(drop)
    }

    fn removal(&self, service: &Value) -> Reservation {
        let given_up = service::values(service).addresses;
        Reservation { service: service::key(service), given_up, ..Reservation::default() }
    }

    async fn confirm(&self, reservation: Reservation) {
        // Requests for the same Service share an IPAddress object, which the one that failed may have deleted.
        self.restore_addresses(&reservation.addresses, &reservation.service).await;
        self.finish(&reservation, &reservation.given_up).await;
    }

    async fn release(&self, reservation: Reservation) {
        self.finish(&reservation, &reservation.addresses).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
        let reservation = allocators.reserve(&mut second, None).await.unwrap();
        objects.put("", "services", second.clone());
        allocators.confirm(reservation).await;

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

        objects.delete("", "services", "a", "t").await.unwrap();
        allocators.confirm(allocators.removal(&plain)).await;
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
            one.confirm(one.removal(gone)).await;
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

    #[tokio::test]
    async fn a_node_port_is_refused_if_its_service_is_stored_but_not_cached_yet() {
        let (objects, allocators) = allocators();
        let spec = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30100}]});
        objects.lagging.lock().push(("", "services", service("first", spec.clone())));

        let error = allocators.reserve(&mut service("second", spec), None).await.unwrap_err();
        assert!(error.message.contains("provided port is already allocated"), "{error:?}");
        assert!(objects.list(NETWORKING, "ipaddresses", None).is_empty());
    }

    #[tokio::test]
    async fn a_failed_duplicate_of_a_creation_leaves_the_address_to_the_stored_service() {
        let (objects, allocators) = allocators();
        let mut stored = service("s", json!({"clusterIP": "10.96.0.9"}));
        let duplicate = allocators.reserve(&mut stored.clone(), None).await.unwrap();
        allocators.reserve(&mut stored, None).await.unwrap();
        objects.put("", "services", stored);

        allocators.release(duplicate).await;
        assert!(objects.get(NETWORKING, "ipaddresses", "", "10.96.0.9").is_some());
    }

    #[tokio::test]
    async fn a_retried_creation_restores_the_address_that_its_first_attempt_released() {
        let (objects, allocators) = allocators();
        let mut stored = service("s", json!({"clusterIP": "10.96.0.9"}));
        let first = allocators.reserve(&mut stored.clone(), None).await.unwrap();
        let retry = allocators.reserve(&mut stored, None).await.unwrap();
        allocators.release(first).await;

        objects.put("", "services", stored);
        allocators.confirm(retry).await;
        assert!(objects.get(NETWORKING, "ipaddresses", "", "10.96.0.9").is_some());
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

    #[tokio::test]
    async fn no_address_comes_from_a_default_range_that_is_being_deleted() {
        let (objects, allocators) = allocators();
        let metadata = json!({"name": "kubernetes", "deletionTimestamp": "2020-01-01T00:00:00Z"});
        objects.put(
            NETWORKING,
            "servicecidrs",
            json!({"metadata": metadata, "spec": {"cidrs": ["10.96.0.0/16"]}}),
        );
        objects.put(
            NETWORKING,
            "servicecidrs",
            json!({"metadata": {"name": "next"}, "spec": {"cidrs": ["10.97.0.0/24"]}}),
        );

        let mut new = service("s", json!({}));
        allocators.reserve(&mut new, None).await.unwrap();
        assert!(new["spec"]["clusterIP"].as_str().unwrap().starts_with("10.97.0."));
    }

    #[tokio::test]
    async fn repair_deletes_only_its_own_old_addresses_that_no_service_has() {
        const OLD: &str = "2020-01-01T00:00:00Z";
        let (objects, allocators) = allocators();
        let now = jiff::Timestamp::now().to_string();
        let addresses = [
            ("10.96.0.2", OLD, "ipallocator.k8s.io", false),
            ("10.96.0.3", now.as_str(), "ipallocator.k8s.io", true),
            ("10.96.0.4", OLD, "another", true),
            ("10.96.0.5", OLD, "ipallocator.k8s.io", true),
        ];
        for (ip, created, manager, _) in addresses {
            let address = json!({"spec": {"parentRef": {"resource": "services", "namespace": "a", "name": "s"}},
                "metadata": {"name": ip, "creationTimestamp": created, "labels": {"ipaddress.kubernetes.io/managed-by": manager}}});
            objects.put(NETWORKING, "ipaddresses", address);
        }
        objects.lagging.lock().push(("", "services", service("s", json!({"clusterIP": "10.96.0.5"}))));

        assert!(!allocators.repair().await);
        for (ip, _, _, stays) in addresses {
            assert_eq!(objects.get(NETWORKING, "ipaddresses", "", ip).is_some(), stays, "{ip}");
        }
    }
}
