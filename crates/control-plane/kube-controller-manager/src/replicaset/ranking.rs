//! Ranks pods for deletion when scaling down.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use erased::Sort;
use jiff::Timestamp;

use crate::support::pod_view::PodView;

/// The `count` pods whose deletion is least disruptive.
pub(super) fn choose(
    active: &[Arc<PodView>],
    related: &[Arc<PodView>],
    count: usize,
    now: Timestamp,
) -> Vec<Arc<PodView>> {
    if count >= active.len() {
        return active.to_vec();
    }
    let mut crowds: HashMap<&str, usize> = HashMap::new();
    for pod in related.iter().filter(|p| p.is_active()) {
        *crowds.entry(&pod.spec.node_name).or_default() += 1;
    }
    // Only the order of magnitude counts. Always taking the youngest would undo each recovery of a failed zone.
    let age = |since: Option<Timestamp>| now.duration_since(since?).as_nanos().checked_ilog2();
    let mut ranked: Vec<&Arc<PodView>> = active.iter().collect();
    ranked.order_by_key(|&pod| {
        (
            pod.is_scheduled(),
            phase_order(pod),
            pod.is_ready(),
            pod.deletion_cost(),
            Reverse(crowds.get(pod.spec.node_name.as_str()).copied()),
            age(pod.ready_since()),
            Reverse(pod.restarts()),
            age(pod.metadata.creation_timestamp),
            &pod.metadata.uid,
        )
    });
    ranked.into_iter().take(count).cloned().collect()
}

fn phase_order(pod: &PodView) -> u8 {
    match pod.status.phase.as_str() {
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
        let pod = |name: &str,
                   node: &str,
                   phase: &str,
                   ready: Option<&str>,
                   cost: i32,
                   created: &str|
         -> Arc<PodView> {
            apimachinery::object::typed(&json!({
                "metadata": {"name": name, "uid": name, "creationTimestamp": created,
                    "annotations": {"controller.kubernetes.io/pod-deletion-cost": cost.to_string()}},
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
        let colocated: Vec<_> =
            (0..9).map(|i| pod(&format!("r{i}"), "n3", "Running", Some(&t(1)), 0, &t(0))).collect();
        let names: Vec<String> = choose(&all, &colocated, 6, t(6).parse().unwrap())
            .iter()
            .map(|p| p.metadata.name.clone())
            .collect();
        assert_eq!(names, ["unassigned", "pending", "unready", "crowded", "young", "old"]);
        // A day later their ages are alike, and the UID decides.
        let later = choose(&all[..3], &[], 1, "2026-01-02T00:00:00Z".parse().unwrap());
        assert_eq!(later[0].metadata.name, "old");
    }
}
