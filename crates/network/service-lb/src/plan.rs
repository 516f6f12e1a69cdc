//! Assigns load balancer addresses to services. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::str::FromStr;

use const_fnv1a_hash::fnv1a_hash_str_64;
use erased::Sort;
use ip_family::IpFamily;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use liveness::OwnFault;

use crate::allocation::{Outcome, allocate};
use crate::conditions::Conditions;
use crate::pool::Pool;
use crate::ports::{self, FamilyPort};
use crate::request::{Request, names_pool};
use crate::service::{addresses_now, families, is_local, is_wanted, key};

/// Nodes that carry this label with any value but `false` take no traffic of load balancers.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const DELETION_TAINT: &str = "ToBeDeletedByClusterAutoscaler";
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// Of Isopod's own EndpointSlices, those with one of these labels list Ingress proxies.
const PROXY_LABELS: [&str; 2] = ["isopod.local/ingress-proxy", "gateway.networking.k8s.io/gateway-name"];

#[derive(Clone, Debug, Default)]
pub struct Config {
    /// TCP ports that belong to the cluster itself on its nodes, with what they are for.
    pub reserved_ports: Vec<(i32, &'static str)>,
    /// The address pools. Without any, services share the nodes' addresses. A service that does so keeps them when
    /// pools are added, until it names an address of a pool.
    pub pools: Vec<Pool>,
}

impl Config {
    fn is_in_pool(&self, address: &IpAddr) -> bool {
        self.pools.iter().any(|pool| pool.contains(*address))
    }

    /// Whether the service shares the nodes' addresses, unless it gets a pool address that it names.
    pub(crate) fn defaults_to_nodes(&self, service: &Service) -> bool {
        // A stored status may have only addresses, and no ports.
        let has = addresses_now(service);
        let has_only_addresses =
            ports::published(service).is_empty() && has.iter().any(|ip| !self.is_in_pool(ip));
        self.pools.is_empty() || Conditions::of(service).ports.is_some() || has_only_addresses
    }

    /// Whether `addresses`, which [`plan`] has given the service, are those of the nodes.
    pub(crate) fn is_on_nodes(&self, service: &Service, addresses: &[IpAddr]) -> bool {
        self.defaults_to_nodes(service)
            && !self.named_in_pools(service).iter().any(|ip| addresses.contains(ip))
    }

    /// The pool addresses that the service asks for.
    fn named_in_pools(&self, service: &Service) -> Vec<IpAddr> {
        let mut named = Request::of(service).unwrap_or_default().addresses;
        named.retain(|address| self.is_in_pool(address));
        named
    }
}

/// Which nodes serve the pool address of a service with `externalTrafficPolicy: Local`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// The announcing node alone.
    #[default]
    Single,
    /// All nodes with endpoints.
    Spread,
}

impl FromStr for Mode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Mode, Self::Err> {
        match text {
            "single" => Ok(Mode::Single),
            "spread" => Ok(Mode::Spread),
            _ => Err("choose single or spread"),
        }
    }
}

/// A node that takes traffic of load balancers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Serving {
    pub name: String,
    pub addresses: Vec<IpAddr>,
    /// Internal and external ones.
    pub all_addresses: Vec<IpAddr>,
    pub is_cordoned: bool,
    pub is_proxy_unresponsive: bool,
}

impl Serving {
    pub fn of(node: &Node) -> Option<Serving> {
        let name = node.metadata.name.clone()?;
        let listed = node.status.iter().flat_map(|s| s.addresses.iter().flatten());
        let all_addresses = listed.filter_map(|a| a.address.parse().ok()).collect();
        let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
        takes_traffic(node).then(|| Serving {
            name,
            addresses: node_addresses(node),
            all_addresses,
            is_cordoned,
            is_proxy_unresponsive: OwnFault::Ingress.is_reported_by(node),
        })
    }

    /// Whether `slices` lead to the Ingress proxies, and this node's does not answer.
    pub fn fails_to_serve(&self, slices: &[EndpointSlice]) -> bool {
        self.is_proxy_unresponsive && lead_to_proxies(slices)
    }
}

pub fn lead_to_proxies(slices: &[EndpointSlice]) -> bool {
    slices.iter().filter_map(|slice| slice.metadata.labels.as_ref()).any(|labels| {
        labels.get(MANAGED_BY).is_some_and(|manager| manager == "isopod")
            && PROXY_LABELS.iter().any(|label| labels.contains_key(*label))
    })
}

fn takes_traffic(node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    let excluded = labels.and_then(|l| l.get(EXCLUDED)).is_some_and(|v| !v.eq_ignore_ascii_case("false"));
    let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
    let conditions = node.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    let ready = conditions.iter().any(|c| c.type_ == "Ready" && c.status == "True");
    ready
        && !excluded
        && node.metadata.deletion_timestamp.is_none()
        && !taints.iter().any(|t| t.key == DELETION_TAINT)
}

/// The addresses that reach a node from outside: its external ones, where it has any.
fn node_addresses(node: &Node) -> Vec<IpAddr> {
    let addresses = node.status.as_ref().and_then(|s| s.addresses.as_deref()).unwrap_or_default();
    let of = |kind: &str| -> Vec<IpAddr> {
        addresses.iter().filter(|a| a.type_ == kind).filter_map(|a| a.address.parse().ok()).collect()
    };
    let external = of("ExternalIP");
    if external.is_empty() { of("InternalIP") } else { external }
}

/// Names of the nodes that have a ready endpoint.
pub fn nodes_with_endpoints(slices: &[EndpointSlice]) -> BTreeSet<&str> {
    let endpoints = slices.iter().flat_map(|s| s.endpoints.iter().flatten());
    endpoints
        .filter(|e| e.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true))
        .filter_map(|e| e.node_name.as_deref())
        .collect()
}

/// Plans all services together, because they share the nodes' ports: existing assignments are kept, then older
/// services take precedence. `slices` returns a service's endpoints. `protected` are the ports that only stay with a
/// service that holds them, with their owners.
/// `addresses_taken` are those that other controllers assigned.
pub fn plan(
    services: &[Service],
    nodes: &[Serving],
    slices: impl Fn(&str) -> Vec<EndpointSlice>,
    config: &Config,
    protected: &HashMap<FamilyPort, String>,
    addresses_taken: &BTreeSet<IpAddr>,
) -> BTreeMap<String, Outcome> {
    let mut wanted: Vec<&Service> = services.iter().filter(|s| is_wanted(s)).collect();
    wanted.order_by_key(|s| {
        let created = s.metadata.creation_timestamp.as_ref().map(|t| t.0);
        (addresses_now(s).is_empty(), created, key(s))
    });

    let mut for_pools = wanted.clone();
    for_pools.retain(|s| !config.defaults_to_nodes(s) || !config.named_in_pools(s).is_empty());
    let mut out = allocate(&for_pools, &config.pools, addresses_taken);
    // A service gives up the nodes' addresses only once it has the address that it names.
    wanted.retain(|s| config.is_on_nodes(s, out.get(&key(s)).map(Outcome::addresses).unwrap_or_default()));

    let mut taken: HashMap<FamilyPort, String> = HashMap::new();
    for (port, owner) in &config.reserved_ports {
        taken.extend(IpFamily::ALL.map(|family| ((family, ("TCP".into(), *port)), (*owner).into())));
    }
    for service in &wanted {
        for port in ports::held(service) {
            taken.entry(port).or_insert_with(|| format!("service {}", key(service)));
        }
    }

    for service in wanted {
        let key = key(service);
        let (ports, held, own) =
            (ports::wanted_on_nodes(service), ports::held(service), format!("service {key}"));
        let refusal = ports.iter().find_map(|port| {
            let (owner, advice) = match taken.get(port).filter(|owner| **owner != own) {
                Some(owner) => (owner, ""),
                None if held.contains(port) => return None,
                None => (protected.get(port)?, "; --load-balancer-allow-ports gives it away"),
            };
            let (_, (protocol, number)) = port;
            Some(format!("{protocol} port {number} of the nodes belongs to {owner}{advice}"))
        });
        if let Some(message) = refusal {
            out.insert(key, Outcome::Refused(message));
            continue;
        }
        taken.extend(ports.into_iter().map(|port| (port, own.clone())));

        let slices = slices(&key);
        let local = is_local(service);
        let with_endpoints = nodes_with_endpoints(&slices);
        let families = families(service);
        let is_spoken = |ip: &IpAddr| families.contains(&IpFamily::of(*ip));
        let serving = nodes.iter().filter(|n| !local || with_endpoints.contains(n.name.as_str()));
        let mut addresses: Vec<IpAddr> =
            serving.flat_map(|n| n.addresses.iter().copied()).filter(is_spoken).collect();
        addresses.sort();
        addresses.dedup();
        let obstacle = match out.get(&key).and_then(Outcome::problem) {
            Some(of_pool) => of_pool,
            None if config.pools.is_empty() => "the requested address needs --load-balancer-pool",
            None => "the service names no address of the pools in spec.loadBalancerIP",
        };
        let outcome = on_nodes(service, addresses, obstacle);
        out.insert(key, outcome);
    }
    out
}

/// The outcome for a service that gets these `addresses` of nodes, whatever address it asks for. `obstacle` says why
/// it gets no other.
fn on_nodes(service: &Service, addresses: Vec<IpAddr>, obstacle: &str) -> Outcome {
    let is_met = |request: &Request| {
        if request.addresses.is_empty() {
            return !names_pool(service);
        }
        request.addresses.iter().all(|address| addresses.contains(address))
    };
    let why = match Request::of(service) {
        _ if addresses.is_empty() => return Outcome::Addresses(addresses),
        Ok(request) if is_met(&request) => return Outcome::Addresses(addresses),
        Ok(_) => format!("{obstacle}; the service has the nodes' addresses"),
        Err(invalid) => invalid.to_string(),
    };
    Outcome::NotAsRequested(addresses, why)
}

/// Rendezvous hashing: all nodes come to the same order, which differs from address to address.
pub fn rank(node: &str, address: IpAddr) -> u64 {
    hash(&format!("{node} {address}"))
}

/// The nodes with endpoints of an address's family, ordered by name, and whether each is draining. New connections go to
/// ready endpoints or, as in kube-proxy, to terminating ones that still serve if none is ready. They avoid `silent`
/// nodes, then unresponsive proxies, and then cordoned nodes, unless no other remains.
pub fn targets<'a>(
    address: IpAddr,
    nodes: &'a [Serving],
    slices: &[EndpointSlice],
    silent: &BTreeSet<String>,
) -> Vec<(&'a Serving, bool)> {
    let of_family = slices.iter().filter(|slice| slice.address_type == IpFamily::of(address).name());
    let mut found: BTreeMap<&str, (&Serving, bool, bool)> = BTreeMap::new();
    for endpoint in of_family.flat_map(|slice| slice.endpoints.iter().flatten()) {
        let Some(node) = nodes.iter().find(|n| endpoint.node_name.as_ref() == Some(&n.name)) else {
            continue;
        };
        let conditions = endpoint.conditions.clone().unwrap_or_default();
        let (_, ready, fallback) = found.entry(&node.name).or_insert((node, false, false));
        *ready |= conditions.ready.unwrap_or(true);
        *fallback |= conditions.serving.unwrap_or(true) && conditions.terminating.unwrap_or(false);
    }

    let merit = |&(node, ready, fallback): &(&Serving, bool, bool)| {
        (ready || fallback).then(|| {
            (
                !liveness::is_avoided(silent, &node.name, address),
                ready,
                !node.fails_to_serve(slices),
                !node.is_cordoned,
            )
        })
    };
    let best = found.values().filter_map(merit).max();
    found.values().map(|target| (target.0, best.is_none() || merit(target) != best)).collect()
}

/// FNV-1a with a final mixing step: the same in every release, as nodes of two releases have to agree.
pub fn hash(text: &str) -> u64 {
    let hash = fnv1a_hash_str_64(text);
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::backends::{Backend, announcers};
    use crate::conditions::HOLDS_PORTS;

    fn service(name: &str, spec: Value) -> Service {
        let mut object = json!({"metadata": {"namespace": "ns", "name": name},
            "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
        for (key, value) in spec.as_object().unwrap() {
            object["spec"][key] = value.clone();
        }
        serde_json::from_value(object).unwrap()
    }

    fn node(name: &str, ip: &str, extra: Value) -> Node {
        let mut object = json!({"metadata": {"name": name}, "status": {
            "conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": ip}, {"type": "Hostname", "address": name}]}});
        for (key, value) in extra.as_object().unwrap() {
            object[key] = value.clone();
        }
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn the_hash_on_which_nodes_agree_never_changes() {
        assert_eq!(hash("192.0.2.1/a"), 0xcbd4_ca8b_1e92_9cb3);
    }

    #[test]
    fn connections_are_spread_to_an_unresponsive_proxy_only_if_no_better_one_is_left() {
        let status = json!({"status": {"conditions": [
            {"type": "Ready", "status": "True"}, {"type": "IngressUnresponsive", "status": "True"}]}});
        let slice = json!({"metadata": {"labels": {MANAGED_BY: "isopod", "isopod.local/ingress-proxy": "true"}},
            "addressType": "IPv4",
            "endpoints": [{"addresses": [], "nodeName": "a"}, {"addresses": [], "nodeName": "b"}]});
        let slices = [serde_json::from_value(slice).unwrap()];

        for (of_b, silent, draining) in [
            (json!({}), "c", [true, false]),
            (json!({}), "b", [false, true]),
            (status.clone(), "c", [false, false]),
        ] {
            let nodes = serving(&[node("a", "192.0.2.1", status.clone()), node("b", "192.0.2.2", of_b)]);
            let targets = targets([192, 0, 2, 200].into(), &nodes, &slices, &[silent.to_owned()].into());
            assert_eq!(Vec::from_iter(targets.iter().map(|target| target.1)), draining);
        }
    }

    fn serving(nodes: &[Node]) -> Vec<Serving> {
        nodes.iter().filter_map(Serving::of).collect()
    }

    fn show(outcome: &Outcome) -> String {
        outcome.to_string().trim_start_matches(": ").to_owned()
    }

    #[test]
    fn services_get_the_addresses_of_nodes_that_can_serve_them() {
        let label = |value: &str| json!({"metadata": {"name": "n3", "labels": {EXCLUDED: value}}});
        let nodes = [
            node("n1", "192.0.2.1", json!({})),
            node(
                "n2",
                "192.0.2.2",
                json!({"status": {"conditions": [{"type": "Ready", "status": "True"}], "addresses": [
                {"type": "InternalIP", "address": "192.0.2.2"}, {"type": "ExternalIP", "address": "198.51.100.2"},
                {"type": "ExternalIP", "address": "2001:db8::2"}]}}),
            ),
            node("n3", "192.0.2.3", label("")),
            node(
                "n4",
                "192.0.2.4",
                json!({"spec": {"taints": [{"key": DELETION_TAINT, "effect": "NoSchedule"}]}}),
            ),
            node(
                "n5",
                "192.0.2.5",
                json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}),
            ),
        ];
        let slices = |_: &str| -> Vec<EndpointSlice> {
            vec![
                serde_json::from_value(json!({"addressType": "IPv4", "endpoints": [
                    {"addresses": ["10.0.0.1"], "nodeName": "n1"},
                    {"addresses": ["10.0.0.2"], "nodeName": "n2", "conditions": {"ready": false}}]}))
                .unwrap(),
            ]
        };
        let config = Config { reserved_ports: vec![(6443, "the API server")], ..Config::default() };
        for (spec, want) in [
            (json!({}), Some("192.0.2.1 198.51.100.2 2001:db8::2")),
            (json!({"ipFamilies": ["IPv4"]}), Some("192.0.2.1 198.51.100.2")),
            (json!({"externalTrafficPolicy": "Local"}), Some("192.0.2.1")),
            (json!({"loadBalancerClass": "example.com/other"}), None),
            (json!({"type": "NodePort"}), None),
            (
                json!({"ports": [{"port": 6443}]}),
                Some("TCP port 6443 of the nodes belongs to the API server"),
            ),
            (
                json!({"ports": [{"port": 6443, "protocol": "UDP"}], "ipFamilies": ["IPv6"]}),
                Some("2001:db8::2"),
            ),
        ] {
            let outcome = plan(
                &[service("a", spec.clone())],
                &serving(&nodes),
                slices,
                &config,
                &HashMap::new(),
                &BTreeSet::new(),
            );
            assert_eq!(outcome.get("ns/a").map(show).as_deref(), want, "{spec}");
        }
    }

    #[test]
    fn a_contested_port_stays_with_its_current_service() {
        let nodes = [node("n1", "192.0.2.1", json!({}))];
        let mut services = [
            service("a", json!({})),
            service("b", json!({})),
            service("c", json!({"ports": [{"port": 81}]})),
        ];
        let plan = |services: &[Service]| -> Vec<String> {
            plan(
                services,
                &serving(&nodes),
                |_| vec![],
                &Config::default(),
                &HashMap::new(),
                &BTreeSet::new(),
            )
            .values()
            .map(show)
            .collect()
        };
        assert_eq!(
            plan(&services),
            ["192.0.2.1", "TCP port 80 of the nodes belongs to service ns/a", "192.0.2.1"]
        );
        services[1].status =
            serde_json::from_value(json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}})).unwrap();
        assert_eq!(
            plan(&services),
            ["TCP port 80 of the nodes belongs to service ns/b", "192.0.2.1", "192.0.2.1"]
        );
    }

    #[test]
    fn a_service_keeps_its_ports_and_gets_no_protected_or_foreign_one() {
        let nodes = serving(&[node("n1", "192.0.2.1", json!({}))]);
        let protected = HashMap::from([((IpFamily::V4, ("TCP".to_owned(), 22)), "SSH".to_owned())]);
        let holding = |ports: &str, ingress: Value| {
            json!({"loadBalancer": {"ingress": ingress}, "conditions": [{"type": HOLDS_PORTS, "message": ports,
                "status": "True", "reason": "Granted", "lastTransitionTime": "2026-01-01T00:00:00Z"}]})
        };
        let address = json!([{"ip": "192.0.2.1"}]);
        let from_pool = json!([{"ip": "192.0.2.200", "ports": [{"port": 22, "protocol": "TCP"}]}]);
        let ssh = "TCP port 22 of the nodes belongs to SSH";
        for (case, port, status, want) in [
            ("new", 22, json!({}), ssh),
            ("of an earlier release", 22, json!({"loadBalancer": {"ingress": address}}), "192.0.2.1"),
            ("while no node was ready", 22, holding("22/TCP, 53/UDP", json!([])), "192.0.2.1"),
            ("in the other family", 22, holding("22/TCP, IPv6", json!([])), ssh),
            ("edited", 22, holding("8080/TCP", address.clone()), ssh),
            ("after the pool was removed", 22, json!({"loadBalancer": {"ingress": from_pool}}), ssh),
            (
                "a younger one's",
                81,
                holding("8080/TCP", address.clone()),
                "TCP port 81 of the nodes belongs to service ns/b",
            ),
        ] {
            let mut services = [
                service("a", json!({"ports": [{"port": port}]})),
                service("b", json!({"ports": [{"port": 81}]})),
            ];
            services[0].status = serde_json::from_value(status).unwrap();
            services[1].status = serde_json::from_value(holding("81/TCP", address.clone())).unwrap();
            let outcomes =
                plan(&services, &nodes, |_| vec![], &Config::default(), &protected, &BTreeSet::new());
            assert!(show(&outcomes["ns/a"]).starts_with(want), "{case}: {outcomes:?}");
            assert_eq!(show(&outcomes["ns/b"]), "192.0.2.1", "{case}");
        }
    }

    #[test]
    fn a_port_of_the_nodes_is_held_in_each_family() {
        let mut node = serving(&[node("n1", "192.0.2.1", json!({}))]);
        node[0].addresses.push("2001:db8::1".parse().unwrap());
        let plan = |services: &[Service]| -> Vec<String> {
            let outcomes =
                plan(services, &node, |_| vec![], &Config::default(), &HashMap::new(), &BTreeSet::new());
            outcomes.values().map(show).collect()
        };
        let mut services =
            [service("a", json!({"ipFamilies": ["IPv4"]})), service("b", json!({"ipFamilies": ["IPv6"]}))];
        assert_eq!(plan(&services), ["192.0.2.1", "2001:db8::1"]);

        for (service, record) in services.iter_mut().zip(["80/TCP, IPv4", "80/TCP, IPv6"]) {
            assert_eq!(ports::record(service), record);
            service.status =
                serde_json::from_value(json!({"conditions": [{"type": HOLDS_PORTS, "message": record,
                "status": "True", "reason": "Granted", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}))
                .unwrap();
        }
        services[0].spec.as_mut().unwrap().ip_families = Some(vec!["IPv4".into(), "IPv6".into()]);
        assert_eq!(plan(&services), ["TCP port 80 of the nodes belongs to service ns/b", "2001:db8::1"]);
    }

    #[test]
    fn without_a_pool_a_request_for_another_address_is_reported() {
        let nodes = serving(&[node("n1", "192.0.2.1", json!({}))]);
        for (asked, is_reported) in [("192.0.2.1", false), ("192.0.2.200", true), ("nonsense", true)] {
            let mut service = service("a", json!({}));
            service.metadata.annotations = Some([("metallb.io/loadBalancerIPs".into(), asked.into())].into());
            let outcomes =
                plan(&[service], &nodes, |_| vec![], &Config::default(), &HashMap::new(), &BTreeSet::new());
            assert_eq!(outcomes["ns/a"].addresses(), nodes[0].addresses);
            assert_eq!(outcomes["ns/a"].problem().is_some(), is_reported, "{asked}");
        }
    }

    #[test]
    fn services_have_addresses_of_their_own_out_of_pools() {
        let services = [
            service("a", json!({"ipFamilies": ["IPv4"]})),
            service("b", json!({"ipFamilies": ["IPv6", "IPv4"]})),
            service("c", json!({"ipFamilies": ["IPv4"], "loadBalancerIP": "192.0.2.202"})),
            service("d", json!({"ipFamilies": ["IPv4"]})),
        ];
        let pools = ["192.0.2.200-192.0.2.202", "2001:db8::/126"].map(|p| p.parse().unwrap()).to_vec();
        let config = Config { pools, ..Config::default() };
        let plan: Vec<String> = plan(&services, &[], |_| vec![], &config, &HashMap::new(), &BTreeSet::new())
            .values()
            .map(show)
            .collect();
        assert_eq!(
            plan,
            ["192.0.2.200", "2001:db8:: 192.0.2.201", "192.0.2.202", "all addresses of the pools are taken"]
        );
    }

    #[test]
    fn a_service_leaves_the_nodes_addresses_only_for_a_pool_address_that_it_names_and_gets() {
        let nodes = serving(&[node("n1", "192.0.2.1", json!({}))]);
        let config = Config { pools: vec!["192.0.2.200-192.0.2.209".parse().unwrap()], ..Config::default() };
        let at = |ip: &str| json!({"ingress": [{"ip": ip, "ports": [{"port": 80, "protocol": "TCP"}]}]});
        let holds = json!([{"type": HOLDS_PORTS, "message": "80/TCP, IPv4", "status": "True", "reason": "Granted",
            "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
        let on_nodes = json!({"loadBalancer": at("192.0.2.1"), "conditions": holds});
        let without_ports = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
        let naming = |address: &str| json!({"loadBalancerIP": address});

        struct Case<'a> {
            name: &'a str,
            spec: Value,
            status: &'a Value,
            want: &'a str,
            problem: &'a str,
        }
        let unchanged =
            || Case { name: "unchanged", spec: json!({}), status: &on_nodes, want: "192.0.2.1", problem: "" };
        for case in [
            unchanged(),
            Case { name: "after no node was ready", status: &json!({"conditions": holds}), ..unchanged() },
            Case { name: "without ports", status: &without_ports, ..unchanged() },
            Case { name: "with another port", spec: json!({"ports": [{"port": 81}]}), ..unchanged() },
            Case { name: "names the node", spec: naming("192.0.2.1"), ..unchanged() },
            Case {
                name: "names a free address",
                spec: naming("192.0.2.205"),
                want: "192.0.2.205",
                ..unchanged()
            },
            Case { name: "names a taken one", spec: naming("192.0.2.200"), problem: "ns/b", ..unchanged() },
            Case { name: "names a strange one", spec: naming("192.0.2.99"), problem: "pools", ..unchanged() },
            Case { name: "new", status: &json!({}), want: "192.0.2.201", ..unchanged() },
            Case {
                name: "of a removed pool",
                status: &json!({"loadBalancer": at("198.51.100.200")}),
                want: "192.0.2.201",
                ..unchanged()
            },
        ] {
            let mut services = [service("a", case.spec), service("b", json!({}))];
            services[0].status = serde_json::from_value(case.status.clone()).unwrap();
            services[1].status = serde_json::from_value(json!({"loadBalancer": at("192.0.2.200")})).unwrap();
            let outcomes = plan(&services, &nodes, |_| vec![], &config, &HashMap::new(), &BTreeSet::new());

            let (name, outcome) = (case.name, &outcomes["ns/a"]);
            assert_eq!(outcome.addresses(), [case.want.parse::<IpAddr>().unwrap()], "{name}");
            assert_eq!(outcome.problem().is_none(), case.problem.is_empty(), "{name}: {outcome}");
            assert!(outcome.problem().unwrap_or_default().contains(case.problem), "{name}: {outcome}");
            assert_eq!(
                config.is_on_nodes(&services[0], outcome.addresses()),
                case.want == "192.0.2.1",
                "{name}"
            );
            assert_eq!(show(&outcomes["ns/b"]), "192.0.2.200", "{name}");
        }
    }

    #[test]
    fn nodes_drain_while_better_ones_have_endpoints() {
        let spec = |name| json!({"spec": {"unschedulable": name == "cordoned"}});
        let nodes =
            serving(&["b", "a", "cordoned", "silent"].map(|name| node(name, "192.0.2.1", spec(name))));
        let (ready, failing) = (&json!({}), &json!({"ready": false, "serving": false}));
        let terminating = &json!({"ready": false, "serving": true, "terminating": true});
        for (family, endpoints, want) in [
            ("IPv4", [("b", ready), ("a", ready)], &[("a", false), ("b", false)][..]),
            ("IPv4", [("a", ready), ("b", terminating)], &[("a", false), ("b", true)]),
            ("IPv4", [("a", failing), ("b", terminating)], &[("a", true), ("b", false)]),
            ("IPv4", [("a", ready), ("a", failing)], &[("a", false)]),
            ("IPv4", [("lost", ready), ("b", terminating)], &[("b", false)]),
            ("IPv4", [("a", ready), ("cordoned", ready)], &[("a", false), ("cordoned", true)]),
            ("IPv4", [("silent", ready), ("cordoned", ready)], &[("cordoned", false), ("silent", true)]),
            ("IPv4", [("silent", ready), ("a", failing)], &[("a", true), ("silent", false)]),
            ("IPv6", [("a", ready), ("b", ready)], &[]),
        ] {
            let endpoints =
                endpoints.map(|(node, conditions)| json!({"nodeName": node, "conditions": conditions}));
            let slice =
                serde_json::from_value(json!({"addressType": family, "endpoints": endpoints})).unwrap();
            let got =
                targets(IpAddr::from([192, 0, 2, 200]), &nodes, &[slice], &["silent".to_owned()].into());
            let got: Vec<_> = got.iter().map(|(node, draining)| (node.name.as_str(), *draining)).collect();
            assert_eq!(got, want, "{endpoints:?}");
        }
    }

    #[test]
    fn one_ready_node_announces_an_address() {
        let ready = |name: &str, ready: &str| {
            node(name, "192.0.2.1", json!({"status": {"conditions": [{"type": "Ready", "status": ready}]}}))
        };
        let slices: Vec<EndpointSlice> = vec![
            serde_json::from_value(json!({"endpoints": [{"addresses": ["10.0.0.1"], "nodeName": "b"}]}))
                .unwrap(),
        ];
        let any = service("s", json!({}));
        let local = service("s", json!({"externalTrafficPolicy": "Local"}));
        let of = |service: &Service, nodes: &[Node], last: u8| {
            announcers(
                IpAddr::from([192, 0, 2, last]),
                &[Backend { service, slices: &slices }],
                &serving(nodes),
                Mode::Single,
            )
            .first()
            .map(|node| node.name.clone())
        };
        let all = ["a", "b", "c"].map(|name| ready(name, "True"));
        let without_c = [ready("a", "True"), ready("b", "True"), ready("c", "Unknown")];
        let mut by_node: BTreeMap<String, usize> = BTreeMap::new();
        for last in 0..=255 {
            let before = of(&any, &all, last).unwrap();
            let after = of(&any, &without_c, last).unwrap();
            assert!(before == after || before == "c", "{last} moved from {before} to {after}");
            assert_eq!(of(&local, &all, last).as_deref(), Some("b"));
            let (address, nodes) = (IpAddr::from([192, 0, 2, last]), serving(&all));
            assert_eq!(
                announcers(address, &[Backend { service: &local, slices: &slices }], &nodes, Mode::Spread)[0]
                    .name,
                before
            );
            *by_node.entry(before).or_default() += 1;
        }
        assert!(by_node.len() == 3 && by_node.values().all(|n| *n > 50), "{by_node:?}");
    }
}
