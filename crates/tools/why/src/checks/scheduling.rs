//! A pod without a node: the scheduler's own filters, run on the objects as they are now.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::object::Encoded;
use erased::Sort;
use kube_scheduler::node::Node;
use kube_scheduler::pod::Pod;
use kube_scheduler::profile::{Plugin, PluginSet, Profile};
use kube_scheduler::schedule::{Memory, Rejection, feasible};
use kube_scheduler::snapshot::Snapshot;
use pod_rules::placement;
use serde_json::Value;
use terminal::command;

use super::{claim, node, pod};
use crate::answer::{Object, Step};
use crate::chain::{Chain, broken, if_broken, noting, unknown, waiting};
use crate::facts::{Facts, Flow, Optional, Stop};
use crate::json::{Json, Read};
use crate::kinds::{CLAIM, Kind};
use crate::words::{count, list};

/// One reason why a pod does not fit a node.
struct Miss {
    cause: &'static str,
    /// Continues a sentence that begins with the node.
    text: String,
    fix: String,
    /// From 0, almost none, to 1.
    distance: f64,
}

pub fn check(chain: &mut Chain<'_>, pod: &Value) -> Flow {
    let (facts, source) = (chain.facts, pod::source(chain.facts, pod)?);
    let age = facts.since(pod, "metadata.creationTimestamp");
    if let gates @ [_, ..] = pod.list("spec.schedulingGates") {
        let gates = list(gates.iter().map(|gate| gate.text("name")));
        return broken("scheduling-gate", source, format!("The scheduling gate {gates} holds the pod."))
            .fix("Whoever set the gate must remove it from spec.schedulingGates.")
            .end();
    }
    for name in pod::claims(pod) {
        if let Some(found) = facts.get(CLAIM, pod.namespace(), &name).optional()? {
            claim::for_pod(chain, pod, &name, found).optional()?;
        }
    }
    if let Some(node) = pod.at("status.nominatedNodeName").as_str().filter(|node| !node.is_empty()) {
        return waiting(source, format!("The scheduler is preparing node {node} for the pod.")).end();
    }
    let reported = pod.condition("PodScheduled", "False").map(|condition| condition.text("message"));
    let scheduler = pod.text("spec.schedulerName");
    let profile = Profile::default();
    // Other schedulers, and groups of pods, have rules beyond these filters.
    let snapshot = match scheduler == profile.name && !pod.has("spec.schedulingGroup") {
        true => snapshot(chain),
        false => Ok(None),
    };
    let snapshot = match snapshot {
        Err(Stop::Unread(unread)) => {
            chain.skip(pod.id(), format!("No verdict for each node: you cannot read all {}", unread.what));
            None
        }
        other => other?,
    };
    let decoded = encoded(pod).and_then(|pod| Pod::decode(&pod).ok());
    let fitting = match snapshot.zip(decoded) {
        Some((snapshot, decoded)) => Some(filter(facts, snapshot, decoded, source.clone())?),
        None => None,
    };
    let step = match (fitting, reported) {
        (Some(node), Some(message)) => unknown(
            source,
            format!("The pod fits node {node} by the default rules, but the scheduler last said:"),
        )
        .with([message, "It may not have tried again yet, or has a configuration of its own."]),
        (None, Some(message)) => broken("unschedulable", source, "No node fits the pod. The scheduler says:")
            .with(message.split(" preemption: ").next()),
        (_, None) if scheduler == profile.name => {
            waiting(source, "The scheduler has not placed the pod yet.").lasting(age)
        }
        (_, None) => {
            broken("no-scheduler", source, format!("No scheduler named {scheduler} has taken up the pod."))
                .fix("Start that scheduler, or remove spec.schedulerName.")
                .after(age)
        }
    };
    step.end()
}

fn encoded(object: &Value) -> Option<Encoded> {
    Some(Encoded::with_value(serde_json::to_vec(object).ok()?.into(), 0, object, vec![]))
}

/// `None` if an object does not decode, or if an overview of a large cluster would filter its nodes for many pods.
fn snapshot<'a>(chain: &Chain<'a>) -> Flow<Option<&'a Snapshot>> {
    let facts = chain.facts;
    if let Some(snapshot) = facts.scheduler.get() {
        return Ok(snapshot.as_ref());
    }
    let kind = |group: &str, plural: &str| {
        Kind::builtin(|info| (info.group, info.version, info.resource) == (group, "v1", plural))
    };
    let kinds = || kube_scheduler::followed_resources().filter_map(|(group, plural)| kind(group, plural));
    if chain.is_brief && facts.is_large() {
        return Ok(None);
    }

    facts.prefetch(kinds(), "")?;
    kinds().try_for_each(|kind| facts.table(kind, "").map(drop))?;
    let objects = |group: &str, plural: &str| {
        let Some(table) = kind(group, plural).and_then(|kind| facts.table(kind, "").ok()?) else {
            return vec![];
        };
        table.positions("").filter_map(|position| encoded(&table.copy(position))).collect()
    };
    Ok(facts.scheduler.get_or_init(|| kube_scheduler::snapshot_of(objects).ok()).as_ref())
}

/// A node that fits.
fn filter(facts: &Facts, snapshot: &Snapshot, pod: Pod, source: Object) -> Flow<String> {
    let pod = kube_scheduler::devices::extended::with_classes(Arc::new(pod), &snapshot.devices);
    let run = |profile: &Profile| feasible(profile, &pod, snapshot, &mut Memory::default());
    let verdict = run(&Profile::default());
    if let Some((slot, _)) = verdict.scores.first() {
        return Ok(snapshot.nodes[*slot].name.clone());
    }
    if snapshot.known_nodes() == 0 {
        return broken("no-nodes", source, "The cluster has no nodes.")
            .fix("Join one with isopod agent.")
            .end();
    }
    // The scheduler stops at a node's first rejection. Each filter alone shows what else is in the way.
    let mut rejections: BTreeMap<usize, Vec<Arc<Rejection>>> =
        verdict.refused.rejections.iter().map(|(slot, first)| (*slot, vec![first.clone()])).collect();
    for plugin in Plugin::ALL.iter().filter(|plugin| plugin.filters()) {
        let mut filters = PluginSet::default();
        filters.insert(*plugin);
        // The other filters of volumes need what this one finds.
        filters.insert(Plugin::VolumeBinding);
        for (slot, rejection) in run(&Profile { filters, ..Profile::default() }).refused.rejections {
            if let Some(known) =
                rejections.get_mut(&slot).filter(|k| k.iter().all(|r| r.plugin != rejection.plugin))
            {
                known.push(rejection);
            }
        }
    }
    let mut nodes: Vec<(&Node, Vec<Miss>)> = rejections
        .iter()
        .map(|(slot, all)| {
            let node = &snapshot.nodes[*slot];
            (node, all.iter().flat_map(|rejection| misses(&pod, node, rejection)).collect::<Vec<_>>())
        })
        .filter(|(_, misses)| !misses.is_empty())
        .collect();
    let distance = |misses: &[Miss]| misses.iter().map(|miss| 1.0 + miss.distance).sum::<f64>();
    nodes.order_by(|a, b| distance(&a.1).total_cmp(&distance(&b.1)).then(a.0.name.cmp(&b.0.name)));
    match nodes.first() {
        Some((nearest, misses)) => {
            if misses[0].cause == "node-condition" {
                let state =
                    node::is_up(facts, &nearest.name).and_then(|()| node::has_room(facts, &nearest.name));
                noting(if_broken(state), "No other node fits the pods that wait.")?;
            }
            nearest_miss(&nodes, source).end()
        }
        None => {
            broken("unschedulable", source, "No node fits the pod.").with([verdict.refused.message()]).end()
        }
    }
}

/// `nodes` are in order of distance, and each has a miss.
fn nearest_miss(nodes: &[(&Node, Vec<Miss>)], source: Object) -> Step {
    let sentence =
        |misses: &[Miss]| misses.iter().map(|miss| miss.text.as_str()).collect::<Vec<_>>().join(", and ");
    let (nearest, misses) = &nodes[0];
    let text = match nodes.len() {
        1 => format!("The pod does not fit node {}, which {}.", nearest.name, sentence(misses)),
        all => format!(
            "The pod fits none of {}. The nearest miss, {}, {}.",
            count(all, "node"),
            nearest.name,
            sentence(misses)
        ),
    };
    let mut verdicts: Vec<(String, Vec<&str>)> = vec![];
    for (node, misses) in &nodes[1..] {
        let verdict = sentence(misses);
        match verdicts.iter_mut().find(|(known, _)| *known == verdict) {
            Some((_, names)) => names.push(&node.name),
            None => verdicts.push((verdict, vec![&node.name])),
        }
    }
    let object =
        if misses[0].cause == "node-cordoned" { Object::new("Node", None, &nearest.name) } else { source };
    let step = broken(misses[0].cause, object, text)
        .with(verdicts.into_iter().map(|(verdict, names)| format!("{}: {verdict}", list(names))));
    if misses[0].fix.is_empty() { step } else { step.fix(&misses[0].fix) }
}

/// Puts one rejection into words, with the figures and names behind it.
fn misses(pod: &Pod, node: &Node, rejection: &Rejection) -> Vec<Miss> {
    let miss = |cause, text: String, fix: &str| Miss { cause, text, fix: fix.to_owned(), distance: 1.0 };
    let name = &node.name;
    let one = |reason: &str| match Plugin::find(rejection.plugin) {
        Some(Plugin::NodeUnschedulable) => Some(Miss {
            distance: 0.0,
            ..miss("node-cordoned", "is cordoned".into(), command!("kubectl uncordon", name).as_ref())
        }),
        Some(Plugin::TaintToleration) => {
            let mut taints = node.taints.clone();
            taints.retain(|taint| !(node.unschedulable && taint.key == "node.kubernetes.io/unschedulable"));
            let taint = placement::untolerated(&pod.tolerations, &taints, &["NoSchedule", "NoExecute"])?;
            let value =
                taint.value.iter().filter(|v| !v.is_empty()).map(|v| format!("={v}")).collect::<String>();
            let taint_text = format!("{}{value}:{}", taint.key, taint.effect);
            let text = format!("has the taint {taint_text}");
            Some(match taint.key.starts_with("node.kubernetes.io/") {
                true => Miss {
                    distance: 0.0,
                    ..miss(
                        "node-condition",
                        text,
                        &format!("See {}", command!("isopod why", format!("node/{name}"))),
                    )
                },
                false => miss(
                    "taint",
                    text,
                    &format!(
                        "Tolerate it in the pod, or {}",
                        command!("kubectl taint node", name, format!("{taint_text}-"))
                    ),
                ),
            })
        }
        Some(Plugin::NodeAffinity) => {
            Some(match pod.node_selector.iter().find(|(key, value)| node.labels.get(*key) != Some(*value)) {
                Some((key, value)) => {
                    let has =
                        node.labels.get(key).map(|own| format!(" (it has {key}={own})")).unwrap_or_default();
                    let fix = format!(
                        "Correct the nodeSelector, or {}",
                        command!("kubectl label --overwrite node", name, format!("{key}={value}"))
                    );
                    miss(
                        "node-selector",
                        format!("lacks the label {key}={value} of the nodeSelector{has}"),
                        &fix,
                    )
                }
                None => {
                    let text = format!("does not match the required node affinity {}", affinity(pod));
                    miss("node-affinity", text, "Correct the affinity, or label a node to match it.")
                }
            })
        }
        Some(Plugin::NodePorts) => {
            let mut used =
                node.pods.iter().flat_map(|other| other.host_ports.iter().map(move |port| (other, port)));
            let (other, port) =
                used.find(|(_, port)| pod.host_ports.iter().any(|own| own.conflicts(port)))?;
            let text = format!("has given host port {} to Pod {}", port.port, other.key());
            Some(miss(
                "host-port",
                text,
                "A node has room for one pod with this port: publish another one. Or use a Service instead.",
            ))
        }
        Some(Plugin::NodeResourcesFit) => Some(match reason.strip_prefix("Insufficient ") {
            Some(resource) => shortage(pod, node, resource),
            None => miss(
                "too-many-pods",
                format!("has its maximum of {} pods", node.pods_max),
                "Add a node, or raise max-pods.",
            ),
        }),
        plugin => {
            let (cause, fix) = match plugin {
                Some(Plugin::InterPodAffinity) if reason.contains("anti-") => (
                    "pod-anti-affinity",
                    "Add a node, run fewer replicas, or make the rule preferred instead of required.",
                ),
                Some(Plugin::InterPodAffinity) => {
                    ("pod-affinity", "Start the pods that the rule selects, or correct it.")
                }
                Some(Plugin::PodTopologySpread) => {
                    ("topology-spread", "Check the topologyKey, or use ScheduleAnyway.")
                }
                Some(Plugin::DynamicResources) => ("devices", ""),
                Some(Plugin::NodeDeclaredFeatures) => ("node-features", ""),
                _ if reason.contains("ReadWriteOncePod") => {
                    ("volume-in-use", "Stop the pod that uses the claim.")
                }
                _ if reason.contains("available persistent volumes") => {
                    ("no-volume", "Create a PersistentVolume that matches the claim.")
                }
                _ if reason.contains("node affinity") => (
                    "volume-placement",
                    "The pod can run only where its volume is: see the volume's spec.nodeAffinity.",
                ),
                _ => ("volume-placement", ""),
            };
            let text = reason
                .trim_start_matches("node(s) ")
                .replace("didn't", "does not")
                .replace("did not", "does not");
            Some(miss(
                cause,
                if text.starts_with("does not") { text } else { format!("is rejected: {text}") },
                fix,
            ))
        }
    };
    rejection.reasons.iter().filter_map(|reason| one(reason)).collect()
}

fn shortage(pod: &Pod, node: &Node, resource: &str) -> Miss {
    let (wanted, all) = (pod.requests.get(resource), node.allocatable.get(resource));
    let free = (all - node.requested.get(resource)).max(0);
    let amount = |amount: i64| match resource {
        "cpu" if amount % 1000 == 0 => (amount / 1000).to_string(),
        "cpu" => format!("{amount}m"),
        _ if resource.contains('/') || amount < 1 << 20 => amount.to_string(),
        _ if amount % (1 << 30) == 0 => format!("{}Gi", amount >> 30),
        _ => format!("{}Mi", amount >> 20),
    };
    let (text, fix) = match all {
        0 => (
            format!("offers no {resource}"),
            "Check the name, and the device plugin that should offer it.".to_owned(),
        ),
        _ => (
            format!(
                "has {} of {} {resource} unrequested, while the pod requests {}",
                amount(free),
                amount(all),
                amount(wanted)
            ),
            match free {
                0 => "Lower the requests of other pods, or add a node.".to_owned(),
                _ => format!("Request at most {} {resource}, or add a node.", amount(free)),
            },
        ),
    };
    let cause = match resource {
        "cpu" => "insufficient-cpu",
        "memory" => "insufficient-memory",
        _ => "insufficient-resource",
    };
    Miss { cause, text, fix, distance: 1.0 - free as f64 / wanted.max(1) as f64 }
}

/// `zone In (a, b) or disk Exists`.
fn affinity(pod: &Pod) -> String {
    let affinity = serde_json::to_value(&pod.affinity).unwrap_or_default();
    let terms =
        affinity.list("nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms");
    let requirement = |r: &Value| {
        let values =
            if r.has("values") { format!(" ({})", r.texts("values").join(", ")) } else { String::new() };
        format!("{} {}{values}", r.text("key"), r.text("operator"))
    };
    let term = |term: &Value| {
        let all = term.list("matchExpressions").iter().chain(term.list("matchFields"));
        all.map(requirement).collect::<Vec<_>>().join(" and ")
    };
    terms.iter().map(term).collect::<Vec<_>>().join(" or ")
}
