//! Which routes, Services and ports stop with a machine. Pure.
//!
//! A site needs an address and its backends. Both come from what the cluster publishes, so the rules hold for any
//! Ingress controller and load balancer.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use erased::Sort;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::Endpoint;

use super::answer::{Kind, Recovery, Stopped};
use super::facts::Facts;
use super::pods::{Recoveries, belongs_to_node};
use super::quorum::API_SERVICE;

const DNS_SERVICE: &str = "kube-system/kube-dns";
/// Its endpoints exist even if the Service does not.
const PROXY_SERVICE: &str = "kube-system/isopod-ingress";

/// Also returns the machine's addresses that the remaining sites lose.
pub(super) fn stopped(facts: &Facts, machine: &str, pods: &Recoveries) -> (Vec<Stopped>, BTreeSet<String>) {
    let services = facts.endpoints.iter().filter_map(|(name, endpoints)| {
        Some((name.as_str(), outage_of_endpoints(facts, machine, endpoints, pods)?))
    });
    let mut survey = Survey {
        facts,
        machine,
        services: services.collect(),
        sites: Vec::new(),
        addresses: BTreeSet::new(),
    };

    survey.add_routes();
    survey.add_services();
    survey.add_host_ports();

    survey.sites.order_by_key(|site| (Reverse(site.recovery), site.kind));
    (survey.sites, survey.addresses)
}

/// `None` if another machine serves too, or if this one does not.
fn outage_of_endpoints(
    facts: &Facts,
    machine: &str,
    endpoints: &[Endpoint],
    pods: &Recoveries,
) -> Option<Recovery> {
    let mut recoveries = Vec::new();
    for endpoint in endpoints {
        let node =
            endpoint.node_name.as_ref().or_else(|| facts.node_addresses.get(endpoint.addresses.first()?))?;
        if node == machine {
            let target = endpoint.target_ref.as_ref();
            let pod =
                target.and_then(|pod| Some(format!("{}/{}", pod.namespace.as_ref()?, pod.name.as_ref()?)));
            recoveries.push(match pod {
                Some(pod) => pods.get(&pod).copied().unwrap_or(Recovery::Unknown),
                None => Recovery::PartOfMachine,
            });
        } else if !facts.is_down(node) {
            return None;
        }
    }
    recoveries.into_iter().min()
}

fn published_addresses(service: &Service) -> Vec<String> {
    let entries = service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    let external = service.spec.iter().flat_map(|spec| spec.external_ips.iter().flatten());
    entries.into_iter().flatten().filter_map(|entry| entry.ip.as_ref()).chain(external).cloned().collect()
}

struct Survey<'a> {
    facts: &'a Facts,
    machine: &'a str,
    /// The Services that lose their last endpoint.
    services: BTreeMap<&'a str, Recovery>,
    sites: Vec<Stopped>,
    addresses: BTreeSet<String>,
}

impl Survey<'_> {
    /// `behind` is the outage of what the addresses lead to.
    fn add(&mut self, kind: Kind, name: &str, addresses: &[String], behind: Option<Recovery>) {
        let facts = self.facts;
        let mut own = Vec::new();
        let mut has_other = false;
        for address in addresses {
            match facts.node_addresses.get(address) {
                Some(node) if node == self.machine => own.push(address.clone()),
                Some(node) if facts.is_down(node) => {}
                _ => has_other = true,
            }
        }

        let of_addresses = (!own.is_empty() && !has_other).then_some(Recovery::PartOfMachine);
        match behind.max(of_addresses) {
            Some(recovery) => self.sites.push(Stopped { kind, name: name.to_owned(), recovery }),
            None => self.addresses.extend(own),
        }
    }

    fn add_routes(&mut self) {
        let facts = self.facts;

        // A route's address that is no node's belongs to the Service of its proxies.
        let mut dead_addresses = BTreeMap::new();
        for (name, recovery) in &self.services {
            let addresses = facts.services.get(*name).map(published_addresses).unwrap_or_default();
            dead_addresses.extend(addresses.into_iter().map(|address| (address, *recovery)));
        }
        dead_addresses.retain(|address, _| !facts.node_addresses.contains_key(address));

        for route in &facts.routes {
            let of_proxies =
                route.addresses.iter().map(|address| dead_addresses.get(address)).min().flatten();
            let of_backends = route.backends.iter().filter_map(|name| self.services.get(name.as_str())).max();
            let behind = of_proxies.max(of_backends).copied();
            self.add(route.kind, &route.name, &route.addresses, behind);
        }
    }

    fn add_services(&mut self) {
        let facts = self.facts;
        let routed = BTreeSet::from_iter(facts.routes.iter().flat_map(|route| &route.backends));

        for name in facts.endpoints.keys() {
            let addresses = facts.services.get(name).map(published_addresses).unwrap_or_default();
            let kind = match name.as_str() {
                API_SERVICE => continue,
                DNS_SERVICE => Kind::ClusterDns,
                PROXY_SERVICE if facts.routes.is_empty() => continue,
                PROXY_SERVICE => Kind::IngressProxy,
                _ if !addresses.is_empty() => Kind::LoadBalancer,
                // Its route stands for it.
                _ if routed.contains(name) => continue,
                _ => Kind::Service,
            };
            let behind = self.services.get(name.as_str()).copied();
            self.add(kind, name, &addresses, behind);
        }
    }

    /// Even if its pod moves, a host port is gone from this machine's address. A DaemonSet has it on the others too.
    fn add_host_ports(&mut self) {
        let pods = self.facts.pods_on(self.machine).iter().filter(|pod| !belongs_to_node(pod));
        let containers = pods.filter_map(|pod| pod.spec.as_ref()).flat_map(|spec| &spec.containers);
        let names = containers.flat_map(|container| container.ports.iter().flatten()).filter_map(|port| {
            let number = port.host_port.filter(|number| *number != 0)?;
            Some(format!("{number}/{}", port.protocol.as_deref().unwrap_or("TCP")))
        });

        for name in BTreeSet::from_iter(names) {
            self.sites.push(Stopped { kind: Kind::HostPort, name, recovery: Recovery::PartOfMachine });
        }
    }
}
