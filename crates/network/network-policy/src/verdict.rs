//! Whether the policies let one new connection pass, decided by the same stages as [`crate::ruleset`]'s chains. Pure.

use std::cell::Cell;
use std::net::IpAddr;

use apimachinery::object::typed;
use serde_json::Value;

use crate::cluster_policy::{Action, ClusterPolicy, Stage, stages};
pub use crate::cluster_policy::{ClusterKind, GROUP};
pub use crate::model::Direction;
use crate::model::{Labels, Pod, Policy, Port, Protocol, Rule, Scope};

/// One end of a connection.
pub struct End<'a> {
    pub address: IpAddr,
    /// The pod or the node that has the address.
    pub object: Option<&'a Value>,
    /// The pod's Namespace, if it is known.
    pub namespace: Option<&'a Value>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No policy restricts it.
    Open,
    /// By the policy with this kind and name.
    Allowed(&'static str, String),
    /// By one cluster-wide policy, or because none of the NetworkPolicies that select the pod allows it.
    Denied { kind: &'static str, names: Vec<String>, allowed: Vec<String> },
    /// It depends on the labels of a namespace that is not known.
    Undecided,
}

struct Side {
    address: IpAddr,
    pod: Option<Pod>,
    namespace: Option<Labels>,
}

impl Side {
    fn of(end: &End<'_>) -> Side {
        let labels = |object: &Value| typed(&object["metadata"]["labels"]).unwrap_or_default();
        let pod = end.object.and_then(|object| match object["kind"] == "Node" {
            true => Some(Pod { labels: labels(object), is_node: true, ..Pod::default() }),
            false => Pod::of_typed(&typed(object).ok()?),
        });
        Side { address: end.address, pod, namespace: end.namespace.map(labels) }
    }
}

/// The verdict on the side of `from` (egress) or of `to` (ingress). `policies` are NetworkPolicies and cluster-wide
/// policies, with their kinds.
pub fn decide(
    policies: &[&Value],
    direction: Direction,
    (from, to): (&End<'_>, &End<'_>),
    (protocol, port): (&str, u16),
) -> Verdict {
    let (from, to) = (Side::of(from), Side::of(to));
    let (own, peer) = if direction == Direction::Ingress { (&to, &from) } else { (&from, &to) };
    let pod = own.pod.as_ref().filter(|pod| !pod.is_node && from.address != to.address);
    let (Some(pod), Some(protocol)) = (pod, Protocol::parse(Some(protocol))) else { return Verdict::Open };
    let none = Labels::new();
    let is_undecided = Cell::new(false);
    let matches = |rule: &Rule| {
        let is_port = |allowed: &Port| match allowed {
            Port::Any(p) => *p == protocol,
            Port::Range(p, first, last) => *p == protocol && (*first..=*last).contains(&port),
            Port::Named(p, name) => {
                *p == protocol && to.pod.iter().any(|to| to.named_ports.contains(&(name.clone(), *p, port)))
            }
        };
        if !rule.ports.as_ref().is_none_or(|ports| ports.iter().any(is_port)) {
            return false;
        }
        let mut peers = peer.pod.iter().flat_map(|pod| rule.pods.iter().map(move |selector| (pod, selector)));
        rule.anyone
            || rule.blocks.iter().any(|block| block.contains(&peer.address))
            || peers.any(|(pod, selector)| {
                let needs_labels = matches!(&selector.scope, Scope::Matching(s) if !s.is_everything());
                let is_blind = needs_labels && !pod.is_node && peer.namespace.is_none();
                is_undecided.set(is_undecided.get() || is_blind);
                !is_blind && selector.selects(pod, peer.namespace.as_ref().unwrap_or(&none))
            })
    };
    let wide = cluster_policies(policies);
    if own.namespace.is_none() && !wide.is_empty() {
        return Verdict::Undecided;
    }
    let namespace = own.namespace.as_ref().unwrap_or(&none);
    let of_tier = |about: &[&ClusterPolicy]| {
        let mut rules =
            about.iter().flat_map(|policy| policy.rules(direction).iter().map(move |r| (policy, r)));
        let (policy, rule) = rules.find(|(_, rule)| matches(&rule.rule))?;
        let (kind, name) = (policy.kind.name(), policy.name.clone());
        match rule.action {
            Action::Allow => Some(Verdict::Allowed(kind, name)),
            Action::Deny => Some(Verdict::Denied { kind, names: vec![name], allowed: vec![] }),
            Action::Pass => None,
        }
    };
    const KIND: &str = "NetworkPolicy";
    let all = policies.iter().filter(|p| p["kind"] == KIND).filter_map(|p| Some(Policy::of(&typed(p).ok()?)));
    let selecting: Vec<Policy> = all.filter(|p| p.rules(direction).is_some() && p.selects(pod)).collect();
    let rules = || {
        selecting
            .iter()
            .flat_map(|p| p.rules(direction).unwrap_or_default().iter().map(move |rule| (p, rule)))
    };
    let of_namespace = || {
        let was_undecided = is_undecided.get();
        if let Some((policy, _)) = rules().find(|(_, rule)| matches(rule)) {
            // One rule that allows is enough, whatever the others of this stage say.
            is_undecided.set(was_undecided);
            return Verdict::Allowed(KIND, policy.name.clone());
        }
        let text = |(policy, rule): (&Policy, &Rule)| {
            format!("{} allows {}", policy.name, crate::explain::rule_text(rule, direction, None))
        };
        let names = selecting.iter().map(|policy| policy.name.clone()).collect();
        Verdict::Denied { kind: KIND, names, allowed: rules().map(text).collect() }
    };
    let in_order = stages(wide.iter(), |policy| policy, (pod, namespace), direction, !selecting.is_empty());
    let verdict = in_order.into_iter().find_map(|stage| match stage {
        Stage::Cluster(_, about) => of_tier(&about[..]),
        Stage::Namespace => Some(of_namespace()),
    });
    if is_undecided.get() { Verdict::Undecided } else { verdict.unwrap_or(Verdict::Open) }
}

fn cluster_policies(policies: &[&Value]) -> Vec<ClusterPolicy> {
    let read = |object: &&Value| {
        let kind = ClusterKind::ALL.into_iter().find(|kind| object["kind"] == kind.name())?;
        ClusterPolicy::of(kind, typed(object).ok()?)
    };
    policies.iter().filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn administrators_decide_first_and_the_baseline_only_without_a_network_policy() {
        let wide = |kind: &str, name: &str, priority: i32, action: &str| {
            json!({"kind": kind, "metadata": {"name": name}, "spec": {"priority": priority, "subject": {"namespaces": {}},
                "ingress": [{"action": action, "from": [{"namespaces": {"matchLabels": {"team": "a"}}}]}]}})
        };
        let pass = wide("AdminNetworkPolicy", "pass", 1, "Pass");
        let deny = wide("AdminNetworkPolicy", "deny", 2, "Deny");
        let baseline = wide("BaselineAdminNetworkPolicy", "default", 0, "Deny");
        let open = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"namespace": "n", "name": "open"},
            "spec": {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{}]}});
        let pod = |ip: &str| {
            json!({"metadata": {"namespace": "n", "name": ip}, "spec": {"nodeName": "a", "containers": []},
                "status": {"podIPs": [{"ip": ip}]}})
        };
        let (client, server) = (pod("10.0.0.1"), pod("10.0.0.2"));
        let namespace = json!({"metadata": {"labels": {"team": "a"}}});
        let denied = |kind: &'static str, name: &str| Verdict::Denied {
            kind,
            names: vec![name.to_owned()],
            allowed: vec![],
        };
        for (policies, is_known, want) in [
            (vec![&pass], true, Verdict::Open),
            (vec![&open, &deny], true, denied("AdminNetworkPolicy", "deny")),
            (vec![&baseline, &deny, &pass], true, denied("BaselineAdminNetworkPolicy", "default")),
            (vec![&baseline, &open, &deny, &pass], true, Verdict::Allowed("NetworkPolicy", "open".into())),
            (vec![&open, &deny], false, Verdict::Undecided),
        ] {
            let from = End {
                address: IpAddr::from([10, 0, 0, 1]),
                object: Some(&client),
                namespace: is_known.then_some(&namespace),
            };
            let to = End {
                address: IpAddr::from([10, 0, 0, 2]),
                object: Some(&server),
                namespace: Some(&namespace),
            };
            assert_eq!(decide(&policies, Direction::Ingress, (&from, &to), ("TCP", 80)), want);
        }
    }
}
