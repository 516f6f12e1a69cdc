//! Ranks pods for deletion when scaling down.

use std::cmp::Reverse;
use std::collections::HashMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::support::pods;

/// The `count` pods whose deletion is least disruptive.
pub(crate) fn choose(active: &[Pod], related: &[Pod], count: usize, now: Timestamp) -> Vec<Pod> {
    if count >= active.len() {
        return active.to_vec();
    }
    let mut crowds: HashMap<&str, usize> = HashMap::new();
    for pod in related.iter().filter(|p| pods::is_active(p)) {
        *crowds.entry(pods::node_name(pod)).or_default() += 1;
    }
    // Only the order of magnitude counts. Always taking the youngest would undo each recovery of a failed zone.
    let age = |since: Option<Timestamp>| now.duration_since(since?).as_nanos().checked_ilog2();
    let mut ranked: Vec<&Pod> = active.iter().collect();
    ranked.sort_by_cached_key(|&pod| {
        (
            !pods::node_name(pod).is_empty(),
            phase_order(pod),
            pods::is_ready(pod),
            pods::deletion_cost(pod),
            Reverse(crowds.get(pods::node_name(pod)).copied()),
            age(pods::ready_since(pod)),
            Reverse(pods::restarts(pod)),
            age(pod.metadata.creation_timestamp.as_ref().map(|t| t.0)),
            pods::uid(pod),
        )
    });
    ranked.into_iter().take(count).cloned().collect()
}

fn phase_order(pod: &Pod) -> u8 {
    match pods::phase(pod) {
        "Unknown" => 1,
        "Running" => 2,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn least_disruptive_pods_are_deleted_first() {
        let pod =
            |name: &str, node: &str, phase: &str, ready: Option<&str>, cost: i32, created: &str| -> Pod {
                serde_json::from_value(json!({
                "metadata": {"name": name, "uid": name, "creationTimestamp": created,
                    "annotations": {pods::DELETION_COST: cost.to_string()}},
                "spec": {"nodeName": node, "containers": []},
                "status": {"phase": phase, "conditions": ready.map(|at| vec![
                    json!({"type": "Ready", "status": "True", "lastTransitionTime": at})])}}))
                .unwrap()
            };
        let t = |s: u32| format!("2026-01-01T00:00:{s:02}Z");
        let all = [
            pod("old", "n1", "Running", Some(&t(1)), 0, &t(0)),
            pod("costly", "n2", "Running", Some(&t(1)), 9, &t(9)),
            pod("young", "n1", "Running", Some(&t(5)), 0, &t(4)),
            pod("crowded", "n3", "Running", Some(&t(1)), 0, &t(0)),
            pod("unready", "n1", "Running", None, 0, &t(0)),
            pod("pending", "n1", "Pending", None, 0, &t(0)),
            pod("unassigned", "", "Pending", None, 0, &t(0)),
        ];
        let colocated: Vec<Pod> =
            (0..9).map(|i| pod(&format!("r{i}"), "n3", "Running", Some(&t(1)), 0, &t(0))).collect();
        let names: Vec<String> = choose(&all, &colocated, 6, t(6).parse().unwrap())
            .iter()
            .map(|p| pods::name(p).to_owned())
            .collect();
        assert_eq!(names, ["unassigned", "pending", "unready", "crowded", "young", "old"]);
        // A day later their ages are alike, and the UID decides.
        let later = choose(&all[..3], &[], 1, "2026-01-02T00:00:00Z".parse().unwrap());
        assert_eq!(pods::name(&later[0]), "old");
    }
}
