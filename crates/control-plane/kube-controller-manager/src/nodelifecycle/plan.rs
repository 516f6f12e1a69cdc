//! Derives a node's taints from its conditions, and its conditions from missed heartbeats. Pure.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// The reason with which the crate `liveness` sets Ready to Unknown before the grace period is over.
const FOUND_SILENT: &str = "NodeSilent";
/// Condition, its status, the taint that follows.
const BY_CONDITION: [(&str, &str, &str); 6] = [
    ("Ready", "False", NOT_READY),
    ("Ready", "Unknown", UNREACHABLE),
    ("MemoryPressure", "True", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "True", "node.kubernetes.io/disk-pressure"),
    ("NetworkUnavailable", "True", "node.kubernetes.io/network-unavailable"),
    ("PIDPressure", "True", "node.kubernetes.io/pid-pressure"),
];

pub(super) fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    node.status.as_ref()?.conditions.as_ref()?.iter().find(|c| c.type_ == kind)
}

/// `True`, `False` or `Unknown`.
pub(super) fn ready(node: &Node) -> &str {
    condition(node, "Ready").map_or("Unknown", |c| &c.status)
}

fn is_found_silent(condition: &NodeCondition) -> bool {
    condition.status == "Unknown" && condition.reason.as_deref() == Some(FOUND_SILENT)
}

/// The taints that evict pods. A node that was found silent may only be cut off, so its writers keep the whole grace
/// period before their tolerations begin to run out.
pub(crate) fn evicting_taints(node: &Node) -> Vec<Taint> {
    let is_in_grace = condition(node, "Ready").is_some_and(is_found_silent);
    let taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
    taints.filter(|t| t.effect == "NoExecute" && !(is_in_grace && t.key == UNREACHABLE)).cloned().collect()
}

/// The conditions of a node whose heartbeat timed out; `None` if they are already set.
pub(super) fn silence(node: &Node, now: Timestamp) -> Option<Vec<NodeCondition>> {
    let mut conditions = node.status.as_ref().and_then(|s| s.conditions.clone()).unwrap_or_default();
    let before = conditions.clone();
    for kind in ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"] {
        match conditions.iter_mut().find(|c| c.type_ == kind) {
            Some(c) if is_found_silent(c) => c.reason = Some("NodeStatusUnknown".to_owned()),
            Some(c) if c.status == "Unknown" => {}
            Some(c) => {
                c.status = "Unknown".to_owned();
                c.reason = Some("NodeStatusUnknown".to_owned());
                c.message = Some("Kubelet stopped posting node status.".to_owned());
                c.last_transition_time = Some(Time(now));
            }
            None => conditions.push(NodeCondition {
                type_: kind.to_owned(),
                status: "Unknown".to_owned(),
                reason: Some("NodeStatusNeverUpdated".to_owned()),
                message: Some("Kubelet never posted node status.".to_owned()),
                last_heartbeat_time: node.metadata.creation_timestamp.clone(),
                last_transition_time: Some(Time(now)),
            }),
        }
    }
    (conditions != before).then_some(conditions)
}

/// The desired taints of a node; `None` if they are up to date. `evict` allows NoExecute taints.
pub(super) fn taints(node: &Node, evict: bool, now: Timestamp) -> Option<Vec<Taint>> {
    let present = node.spec.as_ref().and_then(|s| s.taints.clone()).unwrap_or_default();
    let mut wanted: Vec<(&str, &str)> = Vec::new();
    for (kind, status, key) in BY_CONDITION {
        if condition(node, kind).is_some_and(|c| c.status == status) {
            wanted.push((key, "NoSchedule"));
            if kind == "Ready" && evict {
                wanted.push((key, "NoExecute"));
            }
        }
    }
    if node.spec.as_ref().and_then(|s| s.unschedulable).unwrap_or(false) {
        wanted.push((UNSCHEDULABLE, "NoSchedule"));
    }
    let ours = |t: &Taint| match t.effect.as_str() {
        "NoSchedule" => t.key == UNSCHEDULABLE || BY_CONDITION.iter().any(|(_, _, key)| *key == t.key),
        "NoExecute" => t.key == NOT_READY || t.key == UNREACHABLE,
        _ => false,
    };
    let is = |t: &Taint, w: &(&str, &str)| t.key == w.0 && t.effect == w.1;
    let mut taints: Vec<Taint> =
        present.iter().filter(|t| !ours(t) || wanted.iter().any(|w| is(t, w))).cloned().collect();
    for w in wanted {
        if !taints.iter().any(|t| is(t, &w)) {
            taints.push(Taint {
                key: w.0.to_owned(),
                effect: w.1.to_owned(),
                value: None,
                time_added: Some(Time(now)),
            });
        }
    }
    (taints != present).then_some(taints)
}

/// Whether the node should have a NoExecute taint and has none. Replacing one by the other begins nothing: a gap
/// between them would restart the timers of its pods.
pub(super) fn begins_eviction(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
    condition(node, "Ready").is_some_and(|c| c.status == "False" || c.status == "Unknown")
        && !taints.any(|t| t.effect == "NoExecute" && (t.key == NOT_READY || t.key == UNREACHABLE))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(conditions: serde_json::Value, taints: serde_json::Value, unschedulable: bool) -> Node {
        apimachinery::object::typed(&json!({"metadata": {"name": "n"},
            "spec": {"taints": taints, "unschedulable": unschedulable}, "status": {"conditions": conditions}}))
        .unwrap()
    }

    fn keys(taints: Option<Vec<Taint>>) -> Option<Vec<String>> {
        let short = |t: &Taint| {
            let key = t.key.rsplit('/').next().unwrap_or_default();
            format!("{key}:{}", &t.effect[2..3])
        };
        taints.map(|t| t.iter().map(short).collect())
    }

    #[test]
    fn taints_follow_conditions() {
        let now = Timestamp::UNIX_EPOCH;
        let is = |s: &str| json!([{"type": "Ready", "status": s}]);
        let initial =
            json!([{"key": NOT_READY, "effect": "NoSchedule"}, {"key": "mine", "effect": "NoExecute"}]);
        for (conditions, taints_before, unschedulable, evict, want) in [
            (is("True"), json!([]), false, true, None),
            (is("True"), initial.clone(), false, true, Some(vec!["mine:E"])),
            (is("False"), initial.clone(), false, true, Some(vec!["not-ready:S", "mine:E", "not-ready:E"])),
            (is("False"), initial, false, false, None),
            (is("Unknown"), json!([]), false, true, Some(vec!["unreachable:S", "unreachable:E"])),
            (is("True"), json!([]), true, true, Some(vec!["unschedulable:S"])),
            (
                json!([{"type": "MemoryPressure", "status": "True"}]),
                json!([]),
                false,
                true,
                Some(vec!["memory-pressure:S"]),
            ),
        ] {
            let n = node(conditions, taints_before, unschedulable);
            let want = want.map(|w| w.iter().map(|s| s.to_string()).collect::<Vec<_>>());
            assert_eq!(keys(taints(&n, evict, now)), want, "{n:?}");
        }
    }

    #[test]
    fn missed_heartbeats_set_conditions_to_unknown() {
        let now = Timestamp::UNIX_EPOCH;
        let mut n = node(json!([{"type": "Ready", "status": "True"}]), json!([]), false);
        let conditions = silence(&n, now).unwrap();
        let reasons: Vec<_> = conditions.iter().map(|c| c.reason.as_deref().unwrap()).collect();
        assert_eq!(
            reasons,
            [
                "NodeStatusUnknown",
                "NodeStatusNeverUpdated",
                "NodeStatusNeverUpdated",
                "NodeStatusNeverUpdated"
            ]
        );
        n.status.as_mut().unwrap().conditions = Some(conditions);
        assert_eq!(silence(&n, now), None);
        assert_eq!(ready(&n), "Unknown");
    }

    #[test]
    fn swapping_eviction_taints_is_not_rate_limited() {
        for (status, key, want) in [
            ("Unknown", NOT_READY, false),
            ("False", UNREACHABLE, false),
            ("False", "mine", true),
            ("True", "mine", false),
        ] {
            let taints = json!([{"key": key, "effect": "NoExecute"}]);
            let node = node(json!([{"type": "Ready", "status": status}]), taints, false);
            assert_eq!(begins_eviction(&node), want, "{status} {key}");
        }
    }

    #[test]
    fn a_silent_nodes_taint_evicts_only_after_the_grace_period() {
        let taints = ["other", UNREACHABLE].map(|key| json!({"key": key, "effect": "NoExecute"}));
        let node = json!({"spec": {"taints": taints},
            "status": {"conditions": [{"type": "Ready", "status": "Unknown", "reason": FOUND_SILENT}]}});
        let mut node: Node = apimachinery::object::typed(&node).unwrap();
        let keys = |node: &Node| Vec::from_iter(evicting_taints(node).into_iter().map(|taint| taint.key));
        assert_eq!(keys(&node), ["other"]);

        let conditions = silence(&node, Timestamp::UNIX_EPOCH);
        node.status.get_or_insert_default().conditions = conditions;
        assert_eq!(keys(&node), ["other", UNREACHABLE]);
        assert_eq!(silence(&node, Timestamp::UNIX_EPOCH), None);
    }
}
