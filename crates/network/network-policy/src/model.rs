//! Pods, namespaces and policies, reduced to the fields that the rules depend on.

use std::collections::BTreeMap;
use std::net::IpAddr;

use apimachinery::object::Encoded;
use apimachinery::selector::LabelSelector;
use apimachinery::validation::parse_range;
use ipnet::IpNet;
use k8s_openapi::api::networking::v1 as networking;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as ApiSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use sha2::{Digest, Sha256};

use crate::blocks;

/// On a NetworkPolicy: the only TCP ports of their own node, separated by commas, to which its pods may connect.
const OWN_NODE_PORTS: &str = "isopod.io/own-node-ports";

pub type Labels = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    pub fn parse(text: Option<&str>) -> Option<Protocol> {
        match text {
            None | Some("" | "TCP") => Some(Protocol::Tcp),
            Some("UDP") => Some(Protocol::Udp),
            Some("SCTP") => Some(Protocol::Sctp),
            Some(_) => None,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        }
    }
}

/// A pod with addresses of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pod {
    pub namespace: String,
    pub name: String,
    pub labels: Labels,
    pub node: String,
    pub ips: Vec<IpAddr>,
    pub named_ports: Vec<(String, Protocol, u16)>,
    /// Whether it has the privileges of a VPN or router, which sends from other addresses than its own.
    pub may_route: bool,
    /// Set for a node, which cluster-wide policies may name as they name pods.
    pub is_node: bool,
}

/// The members of a pod that are read. The whole typed object costs ten times as much.
#[derive(Deserialize)]
struct PodView {
    metadata: MetaView,
    #[serde(default)]
    spec: PodSpecView,
    #[serde(default)]
    status: PodStatusView,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct MetaView {
    namespace: String,
    name: String,
    labels: Option<Labels>,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct PodSpecView {
    node_name: Option<String>,
    host_network: Option<bool>,
    containers: Vec<ContainerView>,
    init_containers: Option<Vec<ContainerView>>,
    ephemeral_containers: Option<Vec<ContainerView>>,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct ContainerView {
    ports: Option<Vec<PortView>>,
    restart_policy: Option<String>,
    security_context: Option<SecurityView>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct SecurityView {
    privileged: Option<bool>,
    capabilities: Option<CapabilitiesView>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct CapabilitiesView {
    add: Option<Vec<String>>,
}

impl PodSpecView {
    fn may_route(&self) -> bool {
        let others = self.init_containers.iter().chain(&self.ephemeral_containers).flatten();
        let mut contexts = self.containers.iter().chain(others).filter_map(|c| c.security_context.as_ref());
        contexts.any(|context| {
            let added = context.capabilities.iter().flat_map(|capabilities| &capabilities.add).flatten();
            let mut added = added.map(|name| name.to_ascii_uppercase());
            context.privileged == Some(true)
                || added
                    .any(|name| matches!(name.trim_start_matches("CAP_"), "ALL" | "NET_ADMIN" | "NET_RAW"))
        })
    }
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct PortView {
    name: Option<String>,
    container_port: u16,
    protocol: Option<String>,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct PodStatusView {
    phase: Option<String>,
    #[serde(rename = "podIP")]
    pod_ip: Option<IpAddr>,
    #[serde(rename = "podIPs")]
    pod_ips: Option<Vec<PodIpView>>,
}

#[derive(Deserialize)]
struct PodIpView {
    ip: IpAddr,
}

#[derive(Deserialize)]
struct NodeView {
    metadata: MetaView,
    #[serde(default)]
    status: NodeStatusView,
}

#[derive(Deserialize, Default)]
struct NodeStatusView {
    addresses: Option<Vec<NodeAddressView>>,
}

#[derive(Deserialize)]
struct NodeAddressView {
    address: String,
}

impl Pod {
    /// `None` for pods that have no IP yet, have terminated, or use the host network.
    pub fn decode(object: &Encoded) -> Option<Pod> {
        let view: PodView = object
            .decode()
            .map_err(|error| {
                tracing::warn!(
                    pod = object.key(),
                    %error,
                    "failed to decode a Pod; network policies ignore it"
                )
            })
            .ok()?;
        Pod::of(view)
    }

    pub fn of_typed(pod: &k8s_openapi::api::core::v1::Pod) -> Option<Pod> {
        let value = serde_json::to_value(pod).ok()?;
        Pod::of(apimachinery::object::typed(&value).ok()?)
    }

    fn of(view: PodView) -> Option<Pod> {
        // The IP of a terminated pod may have been reused.
        let ended = matches!(view.status.phase.as_deref(), Some("Succeeded" | "Failed"));
        let mut ips: Vec<IpAddr> = view.status.pod_ips.into_iter().flatten().map(|i| i.ip).collect();
        if ips.is_empty() {
            ips.extend(view.status.pod_ip);
        }
        if ended || view.spec.host_network == Some(true) || ips.is_empty() {
            return None;
        }

        let may_route = view.spec.may_route();
        let sidecars = view.spec.init_containers.into_iter().flatten();
        let containers =
            sidecars.filter(|c| c.restart_policy.as_deref() == Some("Always")).chain(view.spec.containers);
        let named = containers.flat_map(|c| c.ports.unwrap_or_default()).filter_map(|p| {
            Some((
                p.name.filter(|n| !n.is_empty())?,
                Protocol::parse(p.protocol.as_deref())?,
                p.container_port,
            ))
        });
        Some(Pod {
            namespace: view.metadata.namespace,
            name: view.metadata.name,
            labels: view.metadata.labels.unwrap_or_default(),
            node: view.spec.node_name.unwrap_or_default(),
            ips,
            named_ports: named.collect(),
            may_route,
            is_node: false,
        })
    }

    /// A node, with the addresses of its status.
    pub fn of_node(object: &Encoded) -> Option<Pod> {
        let node: NodeView = object.decode().ok()?;
        let addresses = node.status.addresses.unwrap_or_default();
        let ips = addresses.iter().filter_map(|a| a.address.parse().ok()).collect();
        Some(Pod {
            name: node.metadata.name,
            labels: node.metadata.labels.unwrap_or_default(),
            ips,
            is_node: true,
            ..Pod::default()
        })
    }

    pub fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

pub fn matches(selector: &LabelSelector, labels: &Labels) -> bool {
    selector.matches_with(|key| labels.get(key).map(String::as_str))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Direction {
    Ingress,
    Egress,
}

impl Direction {
    pub const BOTH: [Direction; 2] = [Direction::Ingress, Direction::Egress];

    pub fn name(self) -> &'static str {
        match self {
            Direction::Ingress => "ingress",
            Direction::Egress => "egress",
        }
    }

    /// The verdict for a connection allowed in this direction: after egress allows it, ingress may still deny it.
    pub fn allowed(self) -> &'static str {
        match self {
            Direction::Ingress => "accept",
            Direction::Egress => "goto ingress",
        }
    }
}

/// Which namespaces a peer's pods are in.
#[derive(Clone, Debug, PartialEq)]
pub enum Scope {
    One(String),
    Matching(LabelSelector),
    /// The peer selects nodes instead of pods.
    Nodes,
}

/// Pods named by selectors.
#[derive(Clone, Debug, PartialEq)]
pub struct PodPeer {
    /// The same for peers that select the same pods.
    pub id: String,
    pub scope: Scope,
    pub pods: LabelSelector,
    /// As written in the policy.
    pub text: String,
}

impl PodPeer {
    pub fn selects(&self, pod: &Pod, namespace: &Labels) -> bool {
        let scope = match &self.scope {
            Scope::Nodes => pod.is_node,
            _ if pod.is_node => false,
            Scope::One(name) => *name == pod.namespace,
            Scope::Matching(selector) => matches(selector, namespace),
        };
        scope && matches(&self.pods, &pod.labels)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Port {
    /// All ports of a protocol.
    Any(Protocol),
    Range(Protocol, u16, u16),
    Named(Protocol, String),
}

/// One entry of a policy's `ingress` or `egress`.
#[derive(Clone, Debug, PartialEq)]
pub struct Rule {
    /// Whether the rule matches all peers.
    pub anyone: bool,
    pub pods: Vec<PodPeer>,
    /// The CIDRs, minus their exceptions.
    pub blocks: Vec<IpNet>,
    /// The CIDRs as written in the policy.
    pub blocks_text: Vec<String>,
    /// `None`: every port of every protocol.
    pub ports: Option<Vec<Port>>,
}

impl Rule {
    /// Whether what the rule matches depends on pods of other nodes. A port's name is looked up in the destination.
    pub fn names_other_pods(&self, direction: Direction) -> bool {
        let has_named_port = self.ports.iter().flatten().any(|port| matches!(port, Port::Named(..)));
        self.pods.iter().any(|peer| peer.scope != Scope::Nodes)
            || (direction == Direction::Egress && has_named_port)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    pub namespace: String,
    pub name: String,
    pub selector: LabelSelector,
    /// `None` if the policy does not apply to this direction.
    pub ingress: Option<Vec<Rule>>,
    pub egress: Option<Vec<Rule>>,
    /// The TCP ports of their own node to which its pods may connect; `None` if it sets no limit.
    pub own_node_ports: Option<Vec<u16>>,
}

impl Policy {
    pub fn decode(object: &Encoded) -> Option<Policy> {
        let typed: networking::NetworkPolicy = object
            .decode()
            .map_err(|error| tracing::warn!(policy = object.key(), %error, "failed to decode a NetworkPolicy; it is not enforced"))
            .ok()?;
        Some(Policy::of(&typed))
    }

    pub fn of(policy: &networking::NetworkPolicy) -> Policy {
        let namespace = policy.metadata.namespace.clone().unwrap_or_default();
        let spec = policy.spec.clone().unwrap_or_default();
        let types = spec.policy_types.unwrap_or_default();
        let egress = spec.egress.unwrap_or_default();
        // The API server's default for missing `policyTypes`.
        let (has_ingress, has_egress) = match types.is_empty() {
            true => (true, !egress.is_empty()),
            false => (types.iter().any(|t| t == "Ingress"), types.iter().any(|t| t == "Egress")),
        };
        let ingress = spec.ingress.unwrap_or_default();
        let rule = |peers: &Option<Vec<_>>, ports: &Option<Vec<_>>| {
            rule(&namespace, peers.as_deref().unwrap_or_default(), ports.as_deref().unwrap_or_default())
        };
        Policy {
            selector: spec.pod_selector.as_ref().map_or_else(LabelSelector::everything, selector),
            ingress: has_ingress.then(|| ingress.iter().map(|r| rule(&r.from, &r.ports)).collect()),
            egress: has_egress.then(|| egress.iter().map(|r| rule(&r.to, &r.ports)).collect()),
            own_node_ports: own_node_ports(policy),
            name: policy.metadata.name.clone().unwrap_or_default(),
            namespace,
        }
    }

    pub fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }

    pub fn selects(&self, pod: &Pod) -> bool {
        self.namespace == pod.namespace && matches(&self.selector, &pod.labels)
    }
}

fn own_node_ports(policy: &networking::NetworkPolicy) -> Option<Vec<u16>> {
    let list = policy.metadata.annotations.as_ref()?.get(OWN_NODE_PORTS)?;
    let parse = |port: &str| {
        let number = port.parse::<u16>().ok();
        if number.is_none() {
            tracing::warn!(policy = ?policy.metadata.name, port, "{OWN_NODE_PORTS} lists an invalid port, which allows nothing");
        }
        number
    };
    Some(list.split(',').map(str::trim).filter(|port| !port.is_empty()).filter_map(parse).collect())
}

/// Converts a selector; an invalid one selects nothing.
fn selector(selector: &ApiSelector) -> LabelSelector {
    let value = serde_json::to_value(selector).unwrap_or_default();
    LabelSelector::from_value(&value).unwrap_or_else(|_| LabelSelector::nothing())
}

fn selector_text(selector: Option<&ApiSelector>) -> String {
    let Some(selector) = selector else { return String::new() };
    let labels = selector.match_labels.iter().flatten().map(|(key, value)| format!("{key}={value}"));
    let expressions = selector.match_expressions.iter().flatten().map(|e| {
        let values = e.values.as_deref().unwrap_or_default().join(",");
        match e.operator.as_str() {
            "Exists" => e.key.clone(),
            "DoesNotExist" => format!("!{}", e.key),
            "NotIn" => format!("{} notin ({values})", e.key),
            _ => format!("{} in ({values})", e.key),
        }
    });
    labels.chain(expressions).collect::<Vec<_>>().join(",")
}

pub fn short_hash(text: &str) -> String {
    format!("{:.12}", hex::encode(Sha256::digest(text.as_bytes())))
}

/// Pods of `namespace` or, with a selector, of the namespaces that it selects.
pub fn pod_peer(namespace: &str, namespaces: Option<&ApiSelector>, pods: Option<&ApiSelector>) -> PodPeer {
    let pods_text = selector_text(pods);
    let pods_text = if pods_text.is_empty() { "all pods".into() } else { format!("pods {pods_text}") };
    let (scope, scope_text) = match namespaces {
        None => (Scope::One(namespace.to_owned()), format!("of namespace {namespace}")),
        Some(namespaces) => {
            let text = selector_text(Some(namespaces));
            let text =
                if text.is_empty() { "of all namespaces".into() } else { format!("of namespaces {text}") };
            (Scope::Matching(selector(namespaces)), text)
        }
    };
    let text = format!("{pods_text} {scope_text}");
    PodPeer {
        id: short_hash(&text),
        scope,
        pods: pods.map_or_else(LabelSelector::everything, selector),
        text,
    }
}

pub fn node_peer(nodes: &ApiSelector) -> PodPeer {
    let text = selector_text(Some(nodes));
    let text = if text.is_empty() { "all nodes".into() } else { format!("nodes {text}") };
    PodPeer { id: short_hash(&text), scope: Scope::Nodes, pods: selector(nodes), text }
}

fn rule(
    namespace: &str,
    peers: &[networking::NetworkPolicyPeer],
    ports: &[networking::NetworkPolicyPort],
) -> Rule {
    let mut rule = Rule {
        anyone: peers.is_empty(),
        pods: vec![],
        blocks: vec![],
        blocks_text: vec![],
        ports: (!ports.is_empty()).then(|| ports.iter().filter_map(port).collect()),
    };
    for peer in peers {
        if let Some(block) = &peer.ip_block {
            let parse = |text: &String| parse_range(text.trim());
            let excepts: Option<Vec<IpNet>> = block.except.iter().flatten().map(parse).collect();
            let (Some(cidr), Some(excepts)) = (parse(&block.cidr), excepts) else {
                tracing::warn!(
                    namespace,
                    ?block,
                    "a NetworkPolicy has an invalid ipBlock, which allows nothing"
                );
                continue;
            };
            rule.blocks.extend(blocks::without(cidr, &excepts));
            rule.blocks_text.push(match excepts.is_empty() {
                true => cidr.to_string(),
                false => format!("{cidr} except {}", block.except.as_deref().unwrap_or_default().join(", ")),
            });
            continue;
        }
        rule.pods.push(pod_peer(namespace, peer.namespace_selector.as_ref(), peer.pod_selector.as_ref()));
    }
    rule.blocks = IpNet::aggregate(&rule.blocks);
    rule
}

fn port(port: &networking::NetworkPolicyPort) -> Option<Port> {
    let protocol = Protocol::parse(port.protocol.as_deref())?;
    Some(match &port.port {
        None => Port::Any(protocol),
        Some(IntOrString::String(name)) => Port::Named(protocol, name.clone()),
        Some(IntOrString::Int(first)) => {
            let first = u16::try_from(*first).ok()?;
            let last = port.end_port.and_then(|e| u16::try_from(e).ok()).unwrap_or(first);
            Port::Range(protocol, first, last.max(first))
        }
    })
}
