//! Cluster-wide administrator policies, of the group `policy.networking.k8s.io`: AdminNetworkPolicy and
//! BaselineAdminNetworkPolicy, and ClusterNetworkPolicy, which replaces both.

use apimachinery::object::Encoded;
use apimachinery::validation::parse_range;
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as ApiSelector;
use serde::Deserialize;

use crate::model::{Direction, Labels, Pod, PodPeer, Port, Protocol, Rule, node_peer, pod_peer};

pub const GROUP: &str = "policy.networking.k8s.io";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ClusterKind {
    Admin,
    BaselineAdmin,
    Cluster,
}

impl ClusterKind {
    pub const ALL: [ClusterKind; 3] = [ClusterKind::Admin, ClusterKind::BaselineAdmin, ClusterKind::Cluster];

    pub fn name(self) -> &'static str {
        match self {
            ClusterKind::Admin => "AdminNetworkPolicy",
            ClusterKind::BaselineAdmin => "BaselineAdminNetworkPolicy",
            ClusterKind::Cluster => "ClusterNetworkPolicy",
        }
    }

    pub fn plural(self) -> &'static str {
        match self {
            ClusterKind::Admin => "adminnetworkpolicies",
            ClusterKind::BaselineAdmin => "baselineadminnetworkpolicies",
            ClusterKind::Cluster => "clusternetworkpolicies",
        }
    }

    pub fn version(self) -> &'static str {
        match self {
            ClusterKind::Admin | ClusterKind::BaselineAdmin => "v1alpha1",
            ClusterKind::Cluster => "v1alpha2",
        }
    }
}

/// When a policy is evaluated: before all NetworkPolicies, or only if none selects the pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    Admin,
    Baseline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Allow,
    Deny,
    /// Leaves the decision to the next tier.
    Pass,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ClusterRule {
    pub action: Action,
    pub rule: Rule,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ClusterPolicy {
    pub kind: ClusterKind,
    pub name: String,
    pub tier: Tier,
    /// Lower values are evaluated first within a tier.
    pub priority: i32,
    /// The pods that the policy applies to.
    pub subject: PodPeer,
    ingress: Vec<ClusterRule>,
    egress: Vec<ClusterRule>,
}

impl ClusterPolicy {
    /// `None` for an object that does not decode or selects no pods.
    pub fn decode(kind: ClusterKind, object: &Encoded) -> Option<ClusterPolicy> {
        let read = object.decode();
        let read = read.inspect_err(|error| {
            tracing::warn!(
                kind = kind.name(),
                policy = object.name(),
                %error,
                "failed to decode a policy; it is not enforced"
            );
        });
        ClusterPolicy::of(kind, read.ok()?)
    }

    pub fn of(kind: ClusterKind, object: Object) -> Option<ClusterPolicy> {
        let Object { metadata: Metadata { name }, spec } = object;
        let subject = spec.subject.pods()?;
        let rules = |rules: Option<Vec<RuleView>>| {
            rules.into_iter().flatten().map(|rule| rule.read(kind, &name)).collect::<Vec<_>>()
        };
        let tier = match (kind, spec.tier.as_deref()) {
            (ClusterKind::BaselineAdmin, _) | (ClusterKind::Cluster, Some("Baseline")) => Tier::Baseline,
            _ => Tier::Admin,
        };
        let (ingress, egress) = (rules(spec.ingress), rules(spec.egress));
        Some(ClusterPolicy { kind, tier, priority: spec.priority, subject, ingress, egress, name })
    }

    pub fn rules(&self, direction: Direction) -> &[ClusterRule] {
        match direction {
            Direction::Ingress => &self.ingress,
            Direction::Egress => &self.egress,
        }
    }

    pub fn all_rules(&self) -> impl Iterator<Item = &Rule> {
        self.ingress.iter().chain(&self.egress).map(|r| &r.rule)
    }

    /// The lowest comes first in its tier.
    pub fn precedence(&self) -> (i32, &'static str, &str) {
        (self.priority, self.kind.name(), self.name.as_str())
    }
}

/// Policies that are tried together.
pub enum Stage<'a, T> {
    /// In order of precedence. What they pass or do not match goes to the next stage.
    Cluster(Tier, Vec<&'a T>),
    /// The NetworkPolicies that select the pod. What none allows is denied.
    Namespace,
}

/// The stages that decide a pod's traffic, in their order; what none decides is allowed. `is_selected` tells whether a
/// NetworkPolicy selects the pod in this direction.
pub fn stages<'a, T>(
    all: impl Iterator<Item = &'a T>,
    policy: fn(&T) -> &ClusterPolicy,
    (pod, namespace): (&Pod, &Labels),
    direction: Direction,
    is_selected: bool,
) -> Vec<Stage<'a, T>> {
    let applies = |policy: &ClusterPolicy| {
        !policy.rules(direction).is_empty() && policy.subject.selects(pod, namespace)
    };
    let mut about: Vec<&'a T> = all.filter(|item| applies(policy(item))).collect();
    about.sort_by(|a, b| policy(a).precedence().cmp(&policy(b).precedence()));
    let of_tier = |tier: Tier| {
        let items: Vec<&'a T> = about.iter().copied().filter(|item| policy(item).tier == tier).collect();
        (!items.is_empty()).then_some(Stage::Cluster(tier, items))
    };
    let last = if is_selected { Some(Stage::Namespace) } else { of_tier(Tier::Baseline) };
    of_tier(Tier::Admin).into_iter().chain(last).collect()
}

/// The fields that are read from any kind of cluster-wide policy.
#[derive(Deserialize)]
pub struct Object {
    metadata: Metadata,
    spec: Spec,
}

#[derive(Deserialize)]
struct Metadata {
    name: String,
}

#[derive(Deserialize)]
struct Spec {
    tier: Option<String>,
    #[serde(default)]
    priority: i32,
    subject: PeerView,
    ingress: Option<Vec<RuleView>>,
    egress: Option<Vec<RuleView>>,
}

#[derive(Deserialize)]
struct RuleView {
    action: String,
    #[serde(alias = "to", default)]
    from: Vec<PeerView>,
    ports: Option<Vec<PortView>>,
    protocols: Option<Vec<ProtocolView>>,
}

#[derive(Deserialize)]
struct PeerView {
    namespaces: Option<ApiSelector>,
    pods: Option<NamespacedPod>,
    nodes: Option<ApiSelector>,
    networks: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct NamespacedPod {
    #[serde(default)]
    namespace_selector: ApiSelector,
    #[serde(default)]
    pod_selector: ApiSelector,
}

/// A port in v1alpha1.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PortView {
    port_number: Option<PortNumber>,
    named_port: Option<String>,
    port_range: Option<PortRange>,
}

#[derive(Deserialize)]
struct PortNumber {
    protocol: Option<String>,
    port: u16,
}

#[derive(Deserialize)]
struct PortRange {
    protocol: Option<String>,
    start: u16,
    end: u16,
}

/// A protocol in v1alpha2.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ProtocolView {
    tcp: Option<Destination>,
    udp: Option<Destination>,
    sctp: Option<Destination>,
    destination_named_port: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Destination {
    destination_port: Option<DestinationPort>,
}

#[derive(Deserialize)]
struct DestinationPort {
    number: Option<u16>,
    range: Option<PortRange>,
}

const PROTOCOLS: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];

impl PeerView {
    fn pods(&self) -> Option<PodPeer> {
        match (&self.namespaces, &self.pods) {
            (Some(namespaces), _) => Some(pod_peer("", Some(namespaces), None)),
            (None, Some(pods)) => {
                Some(pod_peer("", Some(&pods.namespace_selector), Some(&pods.pod_selector)))
            }
            (None, None) => self.nodes.as_ref().map(node_peer),
        }
    }
}

impl RuleView {
    fn read(self, kind: ClusterKind, policy: &str) -> ClusterRule {
        let action = match self.action.as_str() {
            "Allow" | "Accept" => Action::Allow,
            "Pass" => Action::Pass,
            _ => Action::Deny,
        };
        let mut rule = Rule { anyone: false, pods: vec![], blocks: vec![], blocks_text: vec![], ports: None };
        let mut unknown = false;
        for peer in &self.from {
            if let Some(pods) = peer.pods() {
                rule.pods.push(pods);
                continue;
            }
            let networks = peer.networks.iter().flatten();
            let networks: Vec<IpNet> = networks.filter_map(|text| parse_range(text.trim())).collect();
            unknown |= networks.is_empty();
            rule.blocks_text.extend(networks.iter().map(ToString::to_string));
            rule.blocks.extend(networks);
        }
        rule.blocks = IpNet::aggregate(&rule.blocks);
        if unknown {
            let effect = if action == Action::Allow {
                "the rule allows no traffic to that peer"
            } else {
                "the rule denies all peers and ports until you remove that peer"
            };
            tracing::warn!(
                kind = kind.name(),
                policy,
                "a rule has an unsupported type of peer, such as domainNames; {effect}"
            );
            // The API requires failing closed: an unknown peer must not allow anything.
            if action != Action::Allow {
                let rule =
                    Rule { anyone: true, pods: vec![], blocks: vec![], blocks_text: vec![], ports: None };
                return ClusterRule { action: Action::Deny, rule };
            }
        }
        if self.ports.is_some() || self.protocols.is_some() {
            let old = self.ports.iter().flatten().flat_map(PortView::read);
            rule.ports =
                Some(old.chain(self.protocols.iter().flatten().flat_map(ProtocolView::read)).collect());
        }
        ClusterRule { action, rule }
    }
}

/// A named port has the protocol that the pod gives it.
fn named(name: &str) -> Vec<Port> {
    PROTOCOLS.map(|protocol| Port::Named(protocol, name.to_owned())).into()
}

impl PortView {
    fn read(&self) -> Vec<Port> {
        let protocol = |name: &Option<String>| Protocol::parse(name.as_deref());
        if let Some(PortNumber { protocol: name, port }) = &self.port_number {
            return protocol(name).map(|p| Port::Range(p, *port, *port)).into_iter().collect();
        }
        if let Some(PortRange { protocol: name, start, end }) = &self.port_range {
            return protocol(name).map(|p| Port::Range(p, *start, (*end).max(*start))).into_iter().collect();
        }
        self.named_port.as_deref().map(named).unwrap_or_default()
    }
}

impl ProtocolView {
    fn read(&self) -> Vec<Port> {
        let by_protocol = [&self.tcp, &self.udp, &self.sctp].into_iter().zip(PROTOCOLS);
        let numbers = by_protocol.filter_map(|(destination, protocol)| {
            Some(match &destination.as_ref()?.destination_port {
                None => Port::Any(protocol),
                Some(DestinationPort { number: Some(number), .. }) => Port::Range(protocol, *number, *number),
                Some(DestinationPort { range: Some(range), .. }) => {
                    Port::Range(protocol, range.start, range.end.max(range.start))
                }
                Some(_) => return None,
            })
        });
        numbers.chain(self.destination_named_port.iter().flat_map(|name| named(name))).collect()
    }
}
