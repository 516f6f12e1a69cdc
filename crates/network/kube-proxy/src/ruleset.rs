//! Computes the nftables rules of a Service as data: elements of the table's sets and maps, chains, and affinity sets.
//! These are pure functions.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ip_family::IpFamily;
use ipnet::IpNet;
use nftables::Part;
use sha2::{Digest, Sha256};

use crate::categorize::{Choice, Place, categorize};
use crate::model::{Endpoint, Protocol, Service, ServicePort, Slice, endpoints_of};

/// The name of the set of all cluster IPs.
pub const CLUSTER_IPS: &str = "cluster-ips";
/// The name of the map from a Service's address, protocol and port to the chain that handles it.
pub const SERVICE_IPS: &str = "service-ips";
/// The name of the map from a cluster IP to the chain that forwards the ports that its Service does not declare. Only
/// Services with a port of the `appProtocol` `isopod.io/all-ports` are in it.
pub const ALL_PORT_IPS: &str = "all-port-ips";
/// The name of the map from a protocol and node port to the chain that handles it.
pub const NODE_PORTS: &str = "service-nodeports";
/// The name of the map from a Service address without usable endpoints to its verdict, drop or reject.
pub const NO_ENDPOINT_IPS: &str = "no-endpoint-services";
/// The name of the map from a protocol and node port without usable endpoints to its nftables verdict, drop or reject.
pub const NO_ENDPOINT_NODE_PORTS: &str = "no-endpoint-nodeports";
/// The name of the map from a load balancer's address to the chain that enforces `loadBalancerSourceRanges`.
pub const FIREWALL_IPS: &str = "firewall-ips";
/// The names of the maps that lead from a Service address to its first, second, … endpoint. A Service port with at most
/// this many endpoints, no external access and no session affinity uses these shared maps instead of chains of its own.
pub const ENDPOINTS: [&str; 16] = [
    "endpoints-0",
    "endpoints-1",
    "endpoints-2",
    "endpoints-3",
    "endpoints-4",
    "endpoints-5",
    "endpoints-6",
    "endpoints-7",
    "endpoints-8",
    "endpoints-9",
    "endpoints-10",
    "endpoints-11",
    "endpoints-12",
    "endpoints-13",
    "endpoints-14",
    "endpoints-15",
];
/// The name of the set that recognizes a connection from an endpoint to itself, which must be masqueraded.
pub const HAIRPINS: &str = "hairpin-connections";
pub const MARK_CHAIN: &str = "mark-for-masquerade";
pub const REJECT_CHAIN: &str = "reject-chain";
/// The longest name of a chain or set that the kernel accepts.
const NAME_MAX: usize = 255;

/// How the rules recognize traffic that comes from this cluster's pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LocalTraffic {
    /// The rules have no way to tell pod traffic from other traffic.
    #[default]
    Unknown,
    /// Traffic comes from a pod if its source address is in one of these ranges.
    Cidrs(Vec<IpNet>),
    /// Traffic comes from a pod if it arrives on the bridge with this name.
    Bridge(String),
    /// Traffic comes from a pod if it arrives on an interface whose name has this prefix.
    InterfacePrefix(String),
}

impl LocalTraffic {
    /// The nftables expression that matches pod traffic. `None` if that traffic cannot be recognized in this IP family.
    pub fn matches(&self, family: IpFamily) -> Option<String> {
        self.expression(family, "")
    }

    /// The nftables expression that matches all but pod traffic. `None` if pod traffic cannot be recognized in this IP
    /// family.
    pub fn does_not_match(&self, family: IpFamily) -> Option<String> {
        self.expression(family, "!= ")
    }

    /// Whether a packet with this source address may come from a pod. This is always true if pods are recognized by
    /// their interface, which says nothing about addresses, and always false for `Unknown`.
    pub(crate) fn may_include(&self, source: IpAddr) -> bool {
        match self {
            LocalTraffic::Unknown => false,
            LocalTraffic::Cidrs(cidrs) => cidrs.iter().any(|cidr| cidr.contains(&source)),
            LocalTraffic::Bridge(_) | LocalTraffic::InterfacePrefix(_) => true,
        }
    }

    fn expression(&self, family: IpFamily, not: &str) -> Option<String> {
        match self {
            LocalTraffic::Unknown => None,
            LocalTraffic::Cidrs(all) => {
                let mine: Vec<String> =
                    all.iter().filter(|c| IpFamily::of(c.addr()) == family).map(|c| c.to_string()).collect();
                if mine.is_empty() {
                    return None;
                }
                Some(format!("{} saddr {not}{{ {} }}", family.nft_name(), mine.join(", ")))
            }
            LocalTraffic::Bridge(name) => Some(format!("iifname {not}\"{name}\"")),
            LocalTraffic::InterfacePrefix(prefix) => Some(format!("iifname {not}\"{prefix}*\"")),
        }
    }
}

/// The facts about this node on which the rules of all Services depend: its name and zone, its addresses, and how to
/// recognize pod traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Context {
    pub place: Place,
    pub node_ips: Vec<IpAddr>,
    pub local_traffic: LocalTraffic,
}

/// The rules of one Service in one IP family, and the facts that follow from them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceRules {
    /// The Service's chains, sets and elements in the nftables table.
    pub part: Part,
    /// The Service's UDP addresses and node ports, each with the endpoints that existing flows may stay with. They are
    /// used to find stale conntrack flows.
    pub udp: BTreeSet<UdpService>,
    /// The number of ready endpoints on this node, for the load balancer's health check.
    pub local_ready: usize,
    /// The Service's `healthCheckNodePort`; 0 if it has none.
    pub health_check_port: u16,
    pub no_local: NoLocal,
}

/// Counts the ports of a Service that have endpoints, but none on this node although the traffic policy is Local.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NoLocal {
    /// The number of the Service's ports that have endpoints only on other nodes, although its `internalTrafficPolicy`
    /// is `Local`.
    pub internal: u32,
    /// The number of the Service's externally accessible ports that have endpoints only on other nodes, although its
    /// `externalTrafficPolicy` is `Local`.
    pub external: u32,
}

/// A destination at which clients reach a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Frontend {
    Address(IpAddr, u16),
    /// A cluster IP's ports that the Service does not declare. They are forwarded to the same ports of an endpoint, if
    /// one of the Service's ports has the `appProtocol` `isopod.io/all-ports`.
    AllPorts(IpAddr),
    NodePort(u16),
}

/// An address or node port at which a Service takes UDP, and the endpoints that existing conntrack flows to it may stay
/// with.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UdpService {
    pub frontend: Frontend,
    pub endpoints: BTreeSet<(IpAddr, u16)>,
    /// Under `externalTrafficPolicy: Local`, the endpoints that are allowed for clients other than pods and this node.
    /// `None` if `endpoints` applies to all clients.
    pub for_outsiders: Option<BTreeSet<(IpAddr, u16)>>,
}

/// The nftables rules that send the connections for one Service to its endpoints, in one IP family.
pub fn service_rules(
    service: &Service,
    slices: &[Slice],
    family: IpFamily,
    context: &Context,
) -> ServiceRules {
    let mut rules = ServiceRules::default();
    let Some(cluster_ip) = service.cluster_ips.iter().copied().find(|ip| IpFamily::of(*ip) == family) else {
        return rules;
    };

    let mut local = BTreeSet::new();
    for port in &service.ports {
        let endpoints = endpoints_of(slices, family, port);
        local.extend(endpoints.iter().filter(|e| e.local && e.ready).map(|e| e.ip));
        let choice = categorize(&endpoints, service, port, &context.place);
        Port { service, port, cluster_ip, family, context, endpoints: &endpoints, choice, rules: &mut rules }
            .write();
    }

    rules.local_ready = local.len();
    rules.health_check_port = service.health_check_port;
    rules
}

/// Writes the rules of one port of a Service into `rules`.
struct Port<'a> {
    service: &'a Service,
    port: &'a ServicePort,
    cluster_ip: IpAddr,
    family: IpFamily,
    context: &'a Context,
    endpoints: &'a [Endpoint],
    choice: Choice<'a>,
    rules: &'a mut ServiceRules,
}

fn hash(text: &str) -> String {
    format!("{:.8}", hex::encode(Sha256::digest(text)))
}

impl Port<'_> {
    /// The name of this port's chain of one `kind`, such as `service-<hash>-ns/name/tcp/port`. It is readable, and
    /// never collides with other kinds of chains.
    fn chain(&self, kind: &str) -> String {
        let Service { namespace, name, .. } = self.service;
        let (protocol, port) = (self.port.protocol.name(), &self.port.name);
        let text = format!("{namespace}/{name}/{protocol}/{port}");
        format!("{kind}-{}-{}", hash(&text), text.trim_end_matches('/'))
    }

    /// The name of a chain or set of one `kind` for one endpoint of this port.
    fn endpoint_name(&self, kind: &str, e: &Endpoint) -> String {
        let ip = e.ip.to_string().replace(':', ".");
        let suffix = format!("__{ip}/{}", e.port);
        let base = self.chain(kind);
        // A set's timeout is immutable, so a different timeout needs a different name.
        let timeout = self.service.affinity_s.unwrap_or_default();
        let unique = hash(&format!("{base}{suffix} {timeout}"));
        let name = format!("{}{suffix}", base.replacen(&hash_of(&base), &unique, 1));
        // The hash at the start keeps a shortened name unique.
        name.chars().take(NAME_MAX).collect()
    }

    /// The key of this port at the address `ip` in the table's maps: `address . protocol . port`.
    fn key(&self, ip: IpAddr) -> String {
        format!("{ip} . {} . {}", self.port.protocol.name(), self.port.port)
    }

    fn put_chain(&mut self, name: String, rules: Vec<String>) {
        self.rules.part.chains.insert(name.into(), Arc::new(rules));
    }

    /// Adds an element to a set, or with a `verdict` (or other value) to a map.
    fn put(&mut self, set: &'static str, key: String, verdict: Option<String>) {
        self.rules.part.elements.insert((set.into(), key), verdict);
    }

    /// Writes all rules of this port: for its cluster IP, external addresses, node port and endpoints.
    fn write(mut self) {
        let service = self.service;
        let protocol = self.port.protocol.name();
        let external = service.externally_accessible(self.port);
        let (cluster_chain, local_chain) = (self.chain("service"), self.chain("local"));
        let (external_chain, firewall_chain) = (self.chain("external"), self.chain("firewall"));

        let any = self.choice.any;
        let internal_any = any && !(service.internal_local && self.choice.local.is_empty());
        let external_any = any && !(service.external_local && self.choice.local.is_empty());
        let internal_chain = if service.internal_local { &local_chain } else { &cluster_chain };
        let policy_chain = if service.external_local { &local_chain } else { &cluster_chain };
        self.rules.no_local.internal += u32::from(any && !internal_any);
        self.rules.no_local.external += u32::from(any && external && !external_any);

        // Reject if there are no endpoints at all. Drop if the policy is Local and there are no local ones, so that
        // clients try another node.
        let refusal = if any { "drop".to_owned() } else { format!("goto {REJECT_CHAIN}") };

        self.put(CLUSTER_IPS, self.cluster_ip.to_string(), None);
        if service.all_ports.as_ref() == Some(&self.port.name) {
            self.forward_all_ports();
        }

        let key = self.key(self.cluster_ip);
        // Most Services have only a cluster IP and few endpoints. Chains of their own would make the table slow to
        // load.
        let chosen = if service.internal_local { &self.choice.local } else { &self.choice.cluster };
        let few = chosen.len() <= ENDPOINTS.len();
        let uses_shared_chains = internal_any && !external && service.affinity_s.is_none() && few;
        match internal_any {
            true if uses_shared_chains => self.use_shared_chains(key),
            true => self.put(SERVICE_IPS, key, Some(format!("goto {internal_chain}"))),
            false => self.put(NO_ENDPOINT_IPS, key, Some(refusal.clone())),
        }

        let of_family = |ips: &[IpAddr]| -> Vec<IpAddr> {
            ips.iter().copied().filter(|ip| IpFamily::of(*ip) == self.family).collect()
        };
        let external_ips = of_family(&service.external_ips);
        let vips = if self.port.balanced { of_family(&service.load_balancer_ips) } else { vec![] };
        for ip in external_ips.iter().chain(&vips) {
            let key = self.key(*ip);
            if any {
                self.put(SERVICE_IPS, key.clone(), Some(format!("goto {external_chain}")));
            }
            if !external_any {
                self.put(NO_ENDPOINT_IPS, key, Some(refusal.clone()));
            }
        }

        let node_port = self.port.node_port;
        if node_port != 0 {
            let key = format!("{protocol} . {node_port}");
            if any {
                self.put(NODE_PORTS, key.clone(), Some(format!("goto {external_chain}")));
            }
            if !external_any {
                self.put(NO_ENDPOINT_NODE_PORTS, key, Some(refusal.clone()));
            }
        }

        if any && external {
            let rules = self.external_rules(&cluster_chain, external_any.then_some(policy_chain));
            self.put_chain(external_chain, rules);
        }
        self.firewall(&vips, firewall_chain);

        let reachable = self.choice.reachable();
        // A connection from an endpoint to itself must be masqueraded. Such a connection can also come from another
        // node's pod, at a node port with the policy Local, where pods are not masqueraded otherwise.
        let keeps_remote_sources = service.external_local && node_port != 0;
        for e in reachable.iter().filter(|e| e.local || keeps_remote_sources) {
            self.put(HAIRPINS, format!("{0} . {0} . {protocol} . {1}", e.ip, e.port), None);
        }

        let (cluster, local) =
            (std::mem::take(&mut self.choice.cluster), std::mem::take(&mut self.choice.local));
        if !cluster.is_empty() && !uses_shared_chains {
            self.balance(cluster_chain, &cluster);
        }
        if !local.is_empty() && !uses_shared_chains {
            self.balance(local_chain, &local);
        }

        if let Some(timeout) = service.affinity_s {
            for e in &reachable {
                let set = self.endpoint_name("affinity", e);
                let saddr = format!("{} saddr", self.family.nft_name());
                let rules = vec![
                    format!("update @{set} {{ {saddr} }}"),
                    format!("meta l4proto {protocol} dnat to {}", socket(e.ip, e.port)),
                ];
                let kind = self.family.nft_address_type();
                let kind = format!("type {kind}; flags dynamic,timeout; timeout {timeout}s;");
                self.rules.part.sets.insert(set.into(), kind);
                self.put_chain(self.endpoint_name("endpoint", e), rules);
            }
        }

        if self.port.protocol == Protocol::Udp {
            self.record_udp(&reachable, &[external_ips, vips].concat());
        }
    }

    /// Records the endpoints that the port's existing UDP flows may stay with: those that the traffic policy allows,
    /// and that are `chosen` for new flows or still serve on a node that answers. So a terminating pod keeps its flows,
    /// as it does its TCP connections. `external_ips` includes the load balancer's addresses.
    fn record_udp(&mut self, chosen: &[&Endpoint], external_ips: &[IpAddr]) {
        let serving = self.endpoints.iter().filter(|e| (e.ready || e.serving) && !e.silent && !e.unconfirmed);
        let usable = serving.chain(chosen.iter().copied());
        let all: BTreeSet<_> = usable.clone().map(|e| (e.ip, e.port)).collect();
        let local: BTreeSet<_> = usable.filter(|e| e.local).map(|e| (e.ip, e.port)).collect();

        let ServicePort { port, node_port, .. } = *self.port;
        self.rules.udp.insert(UdpService {
            frontend: Frontend::Address(self.cluster_ip, port),
            endpoints: if self.service.internal_local { local.clone() } else { all.clone() },
            for_outsiders: None,
        });

        let node_port = (node_port != 0).then_some(Frontend::NodePort(node_port));
        for frontend in external_ips.iter().map(|ip| Frontend::Address(*ip, port)).chain(node_port) {
            let for_outsiders = self.service.external_local.then(|| local.clone());
            self.rules.udp.insert(UdpService { frontend, endpoints: all.clone(), for_outsiders });
        }
    }

    /// For a port with the `appProtocol` `isopod.io/all-ports`: adds the rules that forward traffic for the cluster
    /// IP's undeclared ports to the same port of the first chosen endpoint. Does nothing without an endpoint.
    fn forward_all_ports(&mut self) {
        let chosen = if self.service.internal_local { &self.choice.local } else { &self.choice.cluster };
        let Some(ip) = chosen.first().map(|endpoint| endpoint.ip) else { return };

        let chain = self.chain("all-ports");
        let hairpin = format!("{} saddr {ip} jump {MARK_CHAIN}", self.family.nft_name());
        self.put(ALL_PORT_IPS, self.cluster_ip.to_string(), Some(format!("goto {chain}")));
        self.put_chain(chain, vec![hairpin, format!("dnat to {ip}")]);
        self.rules.udp.insert(UdpService {
            frontend: Frontend::AllPorts(self.cluster_ip),
            endpoints: [(ip, 0)].into(),
            for_outsiders: None,
        });
    }

    /// Adds the endpoints of the Service address `key` to the shared [`ENDPOINTS`] maps, and sends the address to the
    /// shared chain that chooses among that many endpoints.
    fn use_shared_chains(&mut self, key: String) {
        let local = self.service.internal_local;
        let chosen = if local { &self.choice.local } else { &self.choice.cluster };
        let endpoints: Vec<String> = chosen.iter().map(|e| format!("{} . {}", e.ip, e.port)).collect();
        let verdict = format!("goto balance-{}", endpoints.len());
        for (map, endpoint) in ENDPOINTS.iter().zip(endpoints) {
            self.put(map, key.clone(), Some(endpoint));
        }
        self.put(SERVICE_IPS, key, Some(verdict));
    }

    /// The rules of the chain for traffic to an external address or node port. `policy_chain` is the chain for the
    /// external traffic policy, or `None` if that policy leaves no endpoints.
    fn external_rules(&self, cluster_chain: &str, policy_chain: Option<&String>) -> Vec<String> {
        let mut rules = vec![];
        if !self.service.external_local {
            // The endpoint may be on another node, and must answer through this one.
            rules.push(format!("jump {MARK_CHAIN}"));
        } else if !self.choice.cluster.is_empty() {
            // Pods and this node may use any endpoint, as they would through the cluster IP.
            if let Some(pods) = self.context.local_traffic.matches(self.family) {
                rules.push(format!("{pods} goto {cluster_chain}"));
            }
            rules.push(format!("fib saddr type local jump {MARK_CHAIN}"));
            rules.push(format!("fib saddr type local goto {cluster_chain}"));
        }
        rules.extend(policy_chain.map(|chain| format!("goto {chain}")));
        rules
    }

    /// Adds a chain, named `chain`, that drops traffic to the load balancer addresses `vips` from outside
    /// `loadBalancerSourceRanges`. Does nothing if the Service has no such ranges or addresses.
    fn firewall(&mut self, vips: &[IpAddr], chain: String) {
        if vips.is_empty() || self.service.source_ranges.is_empty() {
            return;
        }

        let ranges = self.service.source_ranges.iter().filter(|r| IpFamily::of(r.addr()) == self.family);
        let mut sources: Vec<IpNet> = ranges.copied().collect();
        // A node allowed to connect may do so with the load balancer's address as its own source.
        if sources.iter().any(|r| self.context.node_ips.iter().any(|ip| r.contains(ip))) {
            sources.extend(vips.iter().map(|ip| IpNet::from(*ip)));
        }

        let sources: Vec<String> = IpNet::aggregate(&sources).iter().map(ToString::to_string).collect();
        let rule = match sources.is_empty() {
            true => "drop".to_owned(),
            false => format!("{} saddr != {{ {} }} drop", self.family.nft_name(), sources.join(", ")),
        };
        for ip in vips {
            let key = self.key(*ip);
            self.put(FIREWALL_IPS, key, Some(format!("goto {chain}")));
        }
        self.put_chain(chain, vec![rule]);
    }

    /// Adds a chain that picks one of `endpoints` at random, preferring the client's previous one under session
    /// affinity.
    fn balance(&mut self, chain: String, endpoints: &[&Endpoint]) {
        let (family, protocol, n) = (self.family.nft_name(), self.port.protocol.name(), endpoints.len());
        let mut rules = vec![];
        if self.service.affinity_s.is_some() {
            let mut choices = vec![];
            for (i, e) in endpoints.iter().enumerate() {
                let (set, target) = (self.endpoint_name("affinity", e), self.endpoint_name("endpoint", e));
                rules.push(format!("{family} saddr @{set} goto {target}"));
                choices.push(format!("{i} : goto {target}"));
            }
            rules.push(format!("numgen random mod {n} vmap {{ {} }}", choices.join(", ")));
        } else if let [e] = endpoints {
            rules.push(format!("meta l4proto {protocol} dnat to {}", socket(e.ip, e.port)));
        } else {
            let choices: Vec<String> =
                endpoints.iter().enumerate().map(|(i, e)| format!("{i} : {} . {}", e.ip, e.port)).collect();
            rules.push(format!(
                "meta l4proto {protocol} dnat {family} to numgen random mod {n} map {{ {} }}",
                choices.join(", ")
            ));
        }
        self.put_chain(chain, rules);
    }
}

/// Extracts the hash from a chain name that [`Port::chain`] has made.
fn hash_of(chain: &str) -> String {
    chain.split('-').nth(1).unwrap_or_default().to_owned()
}

fn socket(ip: IpAddr, port: u16) -> std::net::SocketAddr {
    std::net::SocketAddr::new(ip, port)
}
