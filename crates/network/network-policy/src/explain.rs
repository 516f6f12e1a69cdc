//! Explains which policies apply to a pod, what each allows, and which connections were denied recently.

use std::collections::BTreeMap;
use std::fmt::Write;

use anyhow::Context;
use client::Api;
use k8s_openapi::api::core::v1::{Namespace, Pod as ApiPod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use serde_json::Value;

use crate::cluster_policy::{Action, ClusterKind, ClusterPolicy, GROUP, Tier};
use crate::model::{Direction, Labels, Pod, Policy, Port, Rule};
use crate::ruleset::TABLE;

/// Peers named one by one before "and N more".
const NAMES_MAX: usize = 5;

/// Explains a pod's policies in text. Denied traffic is listed where this runs on the pod's own node.
pub async fn explain(kube: kube::Client, namespace: &str, name: &str) -> anyhow::Result<String> {
    let all = ListParams::default();
    let api: Api<ApiPod> = Api::namespaced(kube.clone(), namespace);
    let pod = api.get(name).await?;
    let policies = Api::<NetworkPolicy>::namespaced(kube.clone(), namespace).list(&all).await?;
    let namespaces = Api::<Namespace>::all(kube.clone()).list(&all).await?;
    let pods = Api::<ApiPod>::all(kube.clone()).list(&all).await?;
    let host_network = pod.spec.as_ref().and_then(|s| s.host_network) == Some(true);
    if host_network {
        return Ok(format!(
            "Pod {namespace}/{name} uses its node's network: no policy applies to it, and policies do not name it.\n"
        ));
    }
    let pod = Pod::of_typed(&pod).with_context(|| format!("pod {namespace}/{name} has no address now"))?;
    let cluster = Known {
        cluster_policies: cluster_policies(kube).await?,
        policies: policies.items.iter().map(Policy::of).collect(),
        pods: pods.items.iter().filter_map(Pod::of_typed).collect(),
        namespaces: namespaces
            .items
            .into_iter()
            .map(|n| (n.metadata.name.unwrap_or_default(), n.metadata.labels.unwrap_or_default()))
            .collect(),
    };
    let mut denied = vec![];
    for direction in Direction::BOTH {
        for digit in ['4', '6'] {
            let set = format!("{}-denied{digit}", direction.name());
            let mut words: Vec<&str> = vec!["set"];
            words.extend(TABLE.split(' '));
            words.push(&set);
            // On another node, or without root, denied connections cannot be listed.
            let Ok(json) = nftables::list(&words).await else { continue };
            denied.extend(read_denied(direction, &serde_json::from_slice(&json)?));
        }
    }
    Ok(describe(&pod, &cluster, &denied))
}

/// Lists the cluster-wide policies of the kinds whose CRDs are installed.
async fn cluster_policies(kube: kube::Client) -> anyhow::Result<Vec<ClusterPolicy>> {
    let mut policies = vec![];
    for kind in ClusterKind::ALL {
        let resource = ApiResource::from_gvk_with_plural(
            &GroupVersionKind::gvk(GROUP, kind.version(), kind.name()),
            kind.plural(),
        );
        let api: Api<DynamicObject> = Api::all_with(kube.clone(), &resource);
        let objects = match api.list(&ListParams::default()).await {
            Ok(objects) => objects,
            Err(kube::Error::Api(status)) if status.code == 404 => continue,
            Err(error) => return Err(error).with_context(|| format!("list {}", kind.plural())),
        };
        for object in objects.items {
            policies.extend(ClusterPolicy::of(
                kind,
                apimachinery::object::typed(&serde_json::to_value(object)?)?,
            ));
        }
    }
    policies.sort_by(|a, b| a.precedence().cmp(&b.precedence()));
    Ok(policies)
}

pub struct Known {
    /// In order of precedence.
    pub cluster_policies: Vec<ClusterPolicy>,
    pub policies: Vec<Policy>,
    pub pods: Vec<Pod>,
    pub namespaces: BTreeMap<String, Labels>,
}

/// New connections of one kind that were denied, in the last ten minutes.
#[derive(Clone, Debug, PartialEq)]
pub struct Denied {
    pub direction: Direction,
    pub from: String,
    pub to: String,
    pub protocol: String,
    pub port: u64,
    pub packets: u64,
}

pub fn read_denied(direction: Direction, json: &Value) -> Vec<Denied> {
    let sets = json["nftables"].as_array().into_iter().flatten();
    let elements = sets.filter_map(|s| s["set"]["elem"].as_array()).flatten();
    let read = |element: &Value| {
        let element = &element["elem"];
        let [from, to, protocol, port] = element["val"]["concat"].as_array()?.as_slice() else { return None };
        Some(Denied {
            direction,
            from: from.as_str()?.to_owned(),
            to: to.as_str()?.to_owned(),
            protocol: protocol_name(protocol),
            port: port.as_u64()?,
            packets: element["counter"]["packets"].as_u64().unwrap_or(0),
        })
    };
    elements.filter_map(read).collect()
}

/// nft lists a protocol by its number if `/etc/protocols` lacks it. Ports are numbers regardless of `/etc/services`.
fn protocol_name(listed: &Value) -> String {
    let text = listed.as_str().map_or_else(|| listed.to_string(), str::to_owned);
    match text.as_str() {
        "6" => "tcp".to_owned(),
        "17" => "udp".to_owned(),
        "132" => "sctp".to_owned(),
        _ => text,
    }
}

pub fn describe(pod: &Pod, known: &Known, denied: &[Denied]) -> String {
    let mut out = String::new();
    let ips: Vec<String> = pod.ips.iter().map(ToString::to_string).collect();
    let _ = writeln!(out, "Pod {} ({}) on node {}", pod.key(), ips.join(", "), pod.node);
    for direction in Direction::BOTH {
        let title = if direction == Direction::Ingress { "Ingress" } else { "Egress" };
        let admin = tier_text(Tier::Admin, pod, direction, known);
        if !admin.is_empty() {
            let _ = write!(out, "{title}: first what these cluster-wide policies decide\n{admin}");
        }
        let baseline = tier_text(Tier::Baseline, pod, direction, known);
        let policies: Vec<&Policy> =
            known.policies.iter().filter(|p| p.rules(direction).is_some() && p.selects(pod)).collect();
        match (policies.is_empty(), baseline.is_empty()) {
            (true, true) if admin.is_empty() => {
                let _ = writeln!(out, "{title}: everything is allowed, as no policy selects the pod");
                continue;
            }
            (true, true) => {
                let _ = writeln!(out, "{title}: then everything, as no NetworkPolicy selects the pod");
            }
            (true, false) => {
                let _ = write!(
                    out,
                    "{title}: everything but for what the cluster's baseline decides\n{baseline}"
                );
            }
            (false, _) => {
                let _ = writeln!(out, "{title}: only what these policies allow");
            }
        }
        for policy in policies {
            let rules = policy.rules(direction).unwrap_or_default();
            if rules.is_empty() {
                let _ = writeln!(out, "  {}: nothing", policy.name);
            }
            for rule in rules {
                let _ = writeln!(out, "  {}: {}", policy.name, rule_text(rule, direction, Some(known)));
            }
        }
        let own = |d: &&Denied| {
            let end = if direction == Direction::Ingress { &d.to } else { &d.from };
            d.direction == direction && ips.contains(end)
        };
        for d in denied.iter().filter(own) {
            let (word, other) =
                if direction == Direction::Ingress { ("from", &d.from) } else { ("to", &d.to) };
            let who = known.pods.iter().find(|p| p.ips.iter().any(|ip| ip.to_string() == *other));
            let who = who.map(|p| format!(" (pod {})", p.key())).unwrap_or_default();
            let _ = writeln!(
                out,
                "  denied lately: {word} {other}{who} to {} port {} (packets: {})",
                d.protocol, d.port, d.packets
            );
        }
    }
    out
}

/// The rules of a tier's policies about a pod, a line each.
fn tier_text(tier: Tier, pod: &Pod, direction: Direction, known: &Known) -> String {
    let none = Labels::new();
    let namespace = known.namespaces.get(&pod.namespace).unwrap_or(&none);
    let about = known.cluster_policies.iter().filter(|p| p.tier == tier && p.subject.selects(pod, namespace));
    let mut out = String::new();
    for policy in about {
        for rule in policy.rules(direction) {
            let action = match rule.action {
                Action::Allow => "allow",
                Action::Deny => "deny",
                Action::Pass => "leave to the next policies",
            };
            let text = rule_text(&rule.rule, direction, Some(known));
            let _ = writeln!(out, "  {} {}: {action} {text}", policy.kind.name(), policy.name);
        }
    }
    out
}

/// With `known`, it names the pods that the rule selects.
pub(crate) fn rule_text(rule: &Rule, direction: Direction, known: Option<&Known>) -> String {
    let word = if direction == Direction::Ingress { "from" } else { "to" };
    let mut peers: Vec<String> = vec![];
    if rule.anyone {
        peers.push("anywhere".into());
    }
    for peer in &rule.pods {
        let Some(known) = known else {
            peers.push(peer.text.clone());
            continue;
        };
        let none = Labels::new();
        let selected = |pod: &&Pod| peer.selects(pod, known.namespaces.get(&pod.namespace).unwrap_or(&none));
        let names: Vec<String> = known.pods.iter().filter(selected).map(Pod::key).collect();
        let more = names.len().saturating_sub(NAMES_MAX);
        let names = match names.is_empty() {
            true => "none now".to_owned(),
            false => names[..names.len().min(NAMES_MAX)].join(", "),
        };
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        peers.push(format!("{} ({names}{more})", peer.text));
    }
    peers.extend(rule.blocks_text.iter().cloned());
    let ports = match &rule.ports {
        None => "every port".to_owned(),
        Some(ports) => ports.iter().map(port_text).collect::<Vec<_>>().join(", "),
    };
    format!("{word} {}; {ports}", peers.join(" or "))
}

fn port_text(port: &Port) -> String {
    match port {
        Port::Any(protocol) => format!("every {} port", protocol.name()),
        Port::Range(protocol, first, last) if first == last => format!("{} port {first}", protocol.name()),
        Port::Range(protocol, first, last) => format!("{} ports {first}-{last}", protocol.name()),
        Port::Named(protocol, name) => format!("{} port {name}", protocol.name()),
    }
}
