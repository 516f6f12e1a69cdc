//! Decides which nodes need a daemon pod and which pods to delete. Pure.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use erased::Sort;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec,
    Toleration,
};
use pod_rules::placement;

use crate::deployment::math::scaled;
use crate::support::pod_view::PodView;

type Pod = Arc<PodView>;

/// Taints that daemon pods tolerate.
const TOLERATED: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];
const NETWORK_UNAVAILABLE: (&str, &str) = ("node.kubernetes.io/network-unavailable", "NoSchedule");

/// The pod spec of daemon pods, before a node is chosen.
pub(super) fn pod_spec(set: &DaemonSet) -> PodSpec {
    let mut spec = set.spec.template.spec.clone().unwrap_or_default();
    let host = spec.host_network.unwrap_or(false);
    let tolerations = spec.tolerations.get_or_insert_default();
    for (key, effect) in TOLERATED.into_iter().chain(host.then_some(NETWORK_UNAVAILABLE)) {
        let toleration = Toleration {
            key: Some(key.to_owned()),
            operator: Some("Exists".to_owned()),
            effect: Some(effect.to_owned()),
            ..Toleration::default()
        };
        // The first toleration of a taint counts, so one of the template's with a time limit would evict the pod.
        let is_alike = |own: &&mut Toleration| {
            Toleration { toleration_seconds: None, ..Toleration::clone(own) } == toleration
        };
        match tolerations.iter_mut().find(is_alike) {
            Some(own) => own.toleration_seconds = None,
            None => tolerations.push(toleration),
        }
    }
    spec
}

/// Pins a pod to a node, leaving the placing to the scheduler.
pub(super) fn pin(spec: &mut PodSpec, node: &str) {
    let term = NodeSelectorTerm {
        match_fields: Some(vec![NodeSelectorRequirement {
            key: "metadata.name".to_owned(),
            operator: "In".to_owned(),
            values: Some(vec![node.to_owned()]),
        }]),
        match_expressions: None,
    };
    let affinity: &mut Affinity = spec.affinity.get_or_insert_default();
    let affinity: &mut NodeAffinity = affinity.node_affinity.get_or_insert_default();
    affinity.required_during_scheduling_ignored_during_execution =
        Some(NodeSelector { node_selector_terms: vec![term] });
}

/// (should run, may keep running)
pub(super) fn fits(spec: &PodSpec, node: &Node) -> (bool, bool) {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let pinned = spec.node_name.as_deref().unwrap_or_default();
    if !(pinned.is_empty() || pinned == name) || !placement::selects(spec, node) {
        return (false, false);
    }
    let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
    let tolerations = spec.tolerations.as_deref().unwrap_or_default();
    let fits = |effects: &[&str]| placement::untolerated(tolerations, taints, effects).is_none();
    match fits(&["NoSchedule", "NoExecute"]) {
        true => (true, true),
        false => (false, fits(&["NoExecute"])),
    }
}

/// The inputs of a plan.
pub(super) struct Observed<'a> {
    pub(super) set: &'a DaemonSet,
    pub(super) nodes: &'a [&'a Node],
    /// All pods of the set by node.
    pub(super) pods: &'a BTreeMap<String, Vec<Pod>>,
    /// Hash of the current template.
    pub(super) hash: &'a str,
    pub(super) now: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Nodes to create pods for.
    pub(super) create: Vec<String>,
    pub(super) delete: Vec<Pod>,
    /// Failed pods to delete; their replacement is subject to backoff.
    pub(super) failed: Vec<Pod>,
    pub(super) succeeded: Vec<Pod>,
}

impl Observed<'_> {
    fn min_ready(&self) -> i32 {
        self.set.spec.min_ready_seconds.unwrap_or(0)
    }

    fn is_current(&self, pod: &Pod) -> bool {
        pod.revision() == Some(self.hash)
    }

    fn is_available(&self, pod: &Pod) -> bool {
        pod.is_available(self.min_ready(), self.now)
    }

    fn on(&self, node: &Node) -> &[Pod] {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        self.pods.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    /// (surge, unavailable) for this many nodes.
    fn limits(&self, desired: i32) -> (i32, i32) {
        let strategy = self.set.spec.update_strategy.as_ref();
        let rolling = strategy.and_then(|s| s.rolling_update.as_ref());
        let surge = rolling.map_or(0, |r| scaled(r.max_surge.as_ref(), desired, true));
        let unavailable = match rolling {
            Some(r) => scaled(r.max_unavailable.as_ref(), desired, true),
            None => 1,
        };
        if desired > 0 && surge == 0 && unavailable == 0 { (0, 1) } else { (surge, unavailable) }
    }

    fn surges(&self) -> bool {
        let strategy = self.set.spec.update_strategy.as_ref();
        let on_delete = strategy.and_then(|s| s.type_.as_deref()) == Some("OnDelete");
        !on_delete && self.limits(self.nodes.len().max(1) as i32).0 > 0
    }
}

/// A finalizer can keep a pod long after its containers have stopped.
fn is_gone(pod: &Pod) -> bool {
    pod.is_deleting() && pod.is_terminal()
}

fn age(pod: &Pod) -> (Option<Timestamp>, String) {
    (pod.metadata.creation_timestamp, pod.metadata.name.clone())
}

/// One pod on each node that should have one.
pub(super) fn manage(o: &Observed<'_>) -> Plan {
    let mut plan = Plan::default();
    let spec = pod_spec(o.set);
    for node in o.nodes {
        let name = node.metadata.name.clone().unwrap_or_default();
        let (should, may) = fits(&spec, node);
        let here = o.on(node);
        if should && here.iter().all(is_gone) {
            plan.create.push(name);
        } else if may {
            let mut running: Vec<&Pod> = Vec::new();
            for pod in here.iter().filter(|p| !p.is_deleting()) {
                match pod.status.phase.as_str() {
                    "Failed" => plan.failed.push(pod.clone()),
                    "Succeeded" => plan.succeeded.push(pod.clone()),
                    _ => running.push(pod),
                }
            }
            running.order_by_key(|p| (!p.is_scheduled(), age(p)));
            if !o.surges() {
                plan.delete.extend(running.into_iter().skip(1).cloned());
                continue;
            }
            if running.is_empty() {
                if should {
                    plan.create.push(name);
                }
                continue;
            }
            if running.len() == 1 {
                continue;
            }
            let (current, old): (Vec<&Pod>, Vec<&Pod>) = running.into_iter().partition(|p| o.is_current(p));
            plan.delete.extend(current.iter().skip(1).chain(old.iter().skip(1)).map(|p| (*p).clone()));
            if let (Some(new), Some(old)) = (current.first(), old.first())
                && (!old.is_ready() || o.is_available(new))
            {
                plan.delete.push((*old).clone());
            }
        } else {
            plan.delete.extend(here.iter().filter(|p| !p.is_deleting()).cloned());
        }
    }
    // Pods for deleted nodes can never be scheduled.
    let known: HashSet<&str> = o.nodes.iter().filter_map(|n| n.metadata.name.as_deref()).collect();
    for (node, stranded) in o.pods.iter().filter(|(n, _)| !known.contains(n.as_str())) {
        let waiting = |p: &&Pod| !p.is_scheduled() && !p.is_deleting() && !node.is_empty();
        plan.delete.extend(stranded.iter().filter(waiting).cloned());
    }
    plan
}

/// The next step of a rolling update; only meaningful once [`manage`] has nothing to do.
pub(super) fn roll(o: &Observed<'_>) -> Plan {
    let spec = pod_spec(o.set);
    // A pod that may stay on a node that takes no new one is rolled too: it goes, and is not replaced.
    let nodes = o.nodes.iter().map(|node| (*node, fits(&spec, node).0));
    let nodes: Vec<(&Node, bool)> =
        nodes.filter(|(node, should)| *should || o.on(node).iter().any(|pod| !is_gone(pod))).collect();
    let desired = nodes.iter().filter(|(_, should)| *should).count();
    let (surge, unavailable) = o.limits(desired as i32);
    tracing::debug!(
        eligible_nodes = desired,
        outdated = o.pods.values().flatten().filter(|pod| !o.is_current(pod)).count(),
        unavailable = o.pods.values().flatten().filter(|pod| !o.is_available(pod)).count(),
        max_surge = surge,
        max_unavailable = unavailable,
        "checking whether the rolling update can replace pods"
    );

    let mut plan = Plan::default();
    let (mut missing, mut surging, mut served) = (0, 0, 0_usize);
    let mut displaced: Vec<&Pod> = Vec::new();
    let mut replace: Vec<&Pod> = Vec::new();
    let mut candidates: Vec<&Pod> = Vec::new();
    let mut allowed: Vec<String> = Vec::new();
    let mut later: Vec<String> = Vec::new();
    for (node, should) in nodes {
        let name = node.metadata.name.clone().unwrap_or_default();
        let alive: Vec<&Pod> = o.on(node).iter().filter(|p| !p.is_deleting()).collect();
        let (new, old): (Vec<&Pod>, Vec<&Pod>) = alive.into_iter().partition(|p| o.is_current(p));
        if surge == 0 {
            match (new.as_slice(), old.as_slice()) {
                ([pod], []) => missing += i32::from(!o.is_available(pod)),
                ([], [pod]) if o.is_available(pod) => candidates.push(pod),
                ([], [pod]) => {
                    replace.push(pod);
                    missing += 1;
                }
                _ => missing += 1,
            }
        } else {
            served += usize::from(old.iter().chain(&new).next().is_some_and(|pod| o.is_available(pod)));
            match (new.as_slice(), old.as_slice()) {
                (_, []) => {}
                ([], [pod]) if !should && o.is_available(pod) => displaced.push(pod),
                ([], [pod]) if !should => replace.push(pod),
                ([], [pod]) if o.is_available(pod) => later.push(name),
                ([], [_]) => allowed.push(name),
                ([new], [old]) => match o.is_available(new) {
                    true => plan.delete.push((*old).clone()),
                    false => surging += 1,
                },
                _ => surging += 1,
            }
        }
    }
    let room = (unavailable - missing).max(0) as usize;
    plan.delete.extend(replace.into_iter().chain(candidates.into_iter().take(room)).cloned());
    plan.delete.extend(displaced.into_iter().take(served.saturating_sub(desired)).cloned());
    let room = (surge - surging).max(0) as usize;
    plan.create.extend(allowed);
    plan.create.extend(later.into_iter().take(room));
    plan
}

pub(super) fn status(o: &Observed<'_>, observe_generation: bool, collisions: Option<i32>) -> DaemonSetStatus {
    let spec = pod_spec(o.set);
    let old = o.set.status.clone().unwrap_or_default();
    let mut s = DaemonSetStatus {
        collision_count: collisions,
        conditions: old.conditions,
        observed_generation: match observe_generation {
            true => o.set.metadata.generation,
            false => old.observed_generation,
        },
        ..DaemonSetStatus::default()
    };
    let (mut updated, mut available) = (0, 0);
    for node in o.nodes {
        let mut here: Vec<&Pod> = o.on(node).iter().filter(|pod| !is_gone(pod)).collect();
        here.order_by_key(|p| (p.is_deleting(), !p.is_scheduled(), age(p)));
        if !fits(&spec, node).0 {
            s.number_misscheduled += i32::from(!here.is_empty());
            continue;
        }
        s.desired_number_scheduled += 1;
        let Some(pod) = here.first() else { continue };
        s.current_number_scheduled += 1;
        s.number_ready += i32::from(pod.is_ready());
        available += i32::from(o.is_available(pod));
        updated += i32::from(o.is_current(pod));
    }
    let unavailable = s.desired_number_scheduled - available;
    s.updated_number_scheduled = Some(updated).filter(|n| *n != 0);
    s.number_available = Some(available).filter(|n| *n != 0);
    s.number_unavailable = Some(unavailable).filter(|n| *n != 0);
    s
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::support::revisions::POD_REVISION;

    fn set(strategy: serde_json::Value) -> DaemonSet {
        apimachinery::object::typed(
            &json!({"metadata": {"name": "d"}, "spec": {"selector": {}, "updateStrategy": strategy,
            "template": {"spec": {"containers": [], "nodeSelector": {"run": "yes"}}}}}),
        )
        .unwrap()
    }

    fn node(name: &str, run: &str, taint: Option<&str>) -> Node {
        let taints = taint.map(|effect| vec![json!({"key": "x", "effect": effect})]);
        apimachinery::object::typed(
            &json!({"metadata": {"name": name, "labels": {"run": run}}, "spec": {"taints": taints}}),
        )
        .unwrap()
    }

    fn pod(name: &str, node: &str, hash: &str, ready: bool) -> Pod {
        apimachinery::object::typed(&json!({"metadata": {"name": name, "labels": {POD_REVISION: hash}},
            "spec": {"nodeName": node, "containers": []}, "status": {"phase": "Running", "conditions": [
                {"type": "Ready", "status": if ready {"True"} else {"False"}, "lastTransitionTime": "2026-01-01T00:00:00Z"}]}}))
        .unwrap()
    }

    fn names(pods: &[Pod]) -> Vec<&str> {
        pods.iter().map(|pod| pod.metadata.name.as_str()).collect()
    }

    #[test]
    fn one_pod_per_fitting_node() {
        let d = set(json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1, "maxSurge": 0}}));
        let nodes = [
            node("empty", "yes", None),
            node("double", "yes", None),
            node("wrong", "no", None),
            node("closed", "yes", Some("NoSchedule")),
            node("barred", "yes", Some("NoExecute")),
        ];
        let nodes = nodes.each_ref();
        let pods = BTreeMap::from([
            ("double".to_owned(), vec![pod("a", "double", "1", true), pod("b", "double", "1", true)]),
            ("wrong".to_owned(), vec![pod("c", "wrong", "1", true)]),
            ("closed".to_owned(), vec![pod("d", "closed", "1", true)]),
            ("barred".to_owned(), vec![pod("e", "barred", "1", true)]),
        ]);
        let o = Observed { set: &d, nodes: &nodes, pods: &pods, hash: "1", now: Timestamp::now() };
        let plan = manage(&o);
        assert_eq!(plan.create, ["empty"]);
        assert_eq!(names(&plan.delete), ["b", "c", "e"]);
        let s = status(&o, true, None);
        assert_eq!(
            (s.desired_number_scheduled, s.current_number_scheduled, s.number_misscheduled, s.number_ready),
            (2, 1, 3, 1)
        );
    }

    #[test]
    fn rolling_update_respects_max_surge_and_max_unavailable() {
        let nodes = [node("a", "yes", None), node("b", "yes", None), node("c", "yes", None)];
        let nodes = nodes.each_ref();
        let at = |states: [(&str, bool); 3]| -> BTreeMap<String, Vec<Pod>> {
            let all = ["a", "b", "c"].into_iter().zip(states);
            all.map(|(n, (hash, ready))| (n.to_owned(), vec![pod(n, n, hash, ready)])).collect()
        };
        let gentle = set(json!({"rollingUpdate": {"maxUnavailable": 1, "maxSurge": 0}}));
        for (states, want) in [
            ([("1", true), ("1", true), ("1", true)], vec!["a"]),
            ([("2", false), ("1", true), ("1", true)], vec![]),
            ([("2", true), ("1", true), ("1", true)], vec!["b"]),
            ([("1", false), ("1", true), ("1", false)], vec!["a", "c"]),
        ] {
            let pods = at(states);
            let o = Observed { set: &gentle, nodes: &nodes, pods: &pods, hash: "2", now: Timestamp::now() };
            assert_eq!(names(&roll(&o).delete), want, "{states:?}");
        }
        let surge = set(json!({"rollingUpdate": {"maxUnavailable": 0, "maxSurge": 2}}));
        let mut pods = at([("1", true), ("1", true), ("1", true)]);
        pods.get_mut("a").unwrap().push(pod("a2", "a", "2", false));
        let o = Observed { set: &surge, nodes: &nodes, pods: &pods, hash: "2", now: Timestamp::now() };
        let plan = roll(&o);
        assert_eq!((plan.create, plan.delete.len()), (vec!["b".to_owned()], 0));
        assert!(manage(&o).delete.is_empty());
    }

    #[test]
    fn a_deleted_pod_is_replaced_once_it_has_stopped() {
        let (set, nodes) = (set(json!({})), [&node("a", "yes", None)]);
        for (phase, want) in [("Running", 0), ("Failed", 1)] {
            let pod = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "status": {"phase": phase}});
            let pods = BTreeMap::from([("a".to_owned(), vec![apimachinery::object::typed(&pod).unwrap()])]);
            let o = Observed { set: &set, nodes: &nodes, pods: &pods, hash: "1", now: Timestamp::UNIX_EPOCH };
            assert_eq!(manage(&o).create.len(), want, "{phase}");
            assert_eq!(status(&o, true, None).current_number_scheduled, 1 - want as i32, "{phase}");
        }
    }

    #[test]
    fn a_rollout_removes_the_pods_of_nodes_that_take_no_new_ones() {
        let nodes = [&node("closed", "yes", Some("NoSchedule")), &node("open", "yes", None)];
        for (surge, old_is_ready, new_is_ready, want) in [
            (0, true, true, vec!["old"]),
            (0, true, false, vec![]),
            (1, true, true, vec!["old"]),
            (1, true, false, vec![]),
            (1, false, false, vec!["old"]),
        ] {
            let set = set(json!({"rollingUpdate": {"maxUnavailable": 1 - surge, "maxSurge": surge}}));
            let pods = BTreeMap::from([
                ("closed".to_owned(), vec![pod("old", "closed", "1", old_is_ready)]),
                ("open".to_owned(), vec![pod("new", "open", "2", new_is_ready)]),
            ]);
            let plan =
                roll(&Observed { set: &set, nodes: &nodes, pods: &pods, hash: "2", now: Timestamp::now() });
            assert_eq!(
                (names(&plan.delete), plan.create.len()),
                (want, 0),
                "{surge} {old_is_ready} {new_is_ready}"
            );
        }
    }

    #[test]
    fn a_daemon_stays_on_an_unreachable_node_although_its_template_has_a_time_limit() {
        let limited = json!({"key": TOLERATED[1].0, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300});
        let template = json!({"spec": {"containers": [], "tolerations": [limited]}});
        let set =
            apimachinery::object::typed(&json!({"spec": {"selector": {}, "template": template}})).unwrap();
        let tolerations = pod_spec(&set).tolerations.unwrap();
        assert_eq!(tolerations.len(), TOLERATED.len());
        assert!(tolerations.iter().all(|toleration| toleration.toleration_seconds.is_none()));
    }

    #[test]
    fn a_pod_that_waits_for_the_scheduler_belongs_to_the_node_it_is_pinned_to() {
        let mut spec = PodSpec::default();
        pin(&mut spec, "a");
        assert_eq!(
            apimachinery::object::typed::<Pod>(&json!({"spec": spec})).unwrap().target_node(),
            Some("a")
        );
    }
}
