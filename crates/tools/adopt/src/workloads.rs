//! What ran before the takeover, and whether it does again. Pure.

use api::value::Read;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A pod of this node, as the plan found it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pod {
    pub uid: String,
    pub priority: i64,
    /// The init containers that keep running, in their order.
    pub sidecars: Vec<String>,
    /// It was ready, and its containers are restarted.
    pub must_return: bool,
}

impl Pod {
    pub fn of(pod: &Value) -> Pod {
        let sidecars =
            pod.list("spec.initContainers").iter().filter(|init| init.text("restartPolicy") == "Always");
        Pod {
            uid: pod.text("metadata.uid").to_owned(),
            priority: pod.int("spec.priority"),
            sidecars: sidecars.map(|sidecar| sidecar.text("name").to_owned()).collect(),
            must_return: is_ready(pod) && pod.text("spec.restartPolicy") != "Never",
        }
    }
}

pub fn full_name(object: &Value) -> String {
    format!("{}/{}", object.text("metadata.namespace"), object.text("metadata.name"))
}

pub fn ready_condition(object: &Value) -> &Value {
    let mut conditions = object.list("status.conditions").iter();
    conditions.find(|condition| condition.text("type") == "Ready").unwrap_or(&Value::Null)
}

/// For pods and nodes.
pub fn is_ready(object: &Value) -> bool {
    ready_condition(object).text("status") == "True"
}

pub fn is_since(time: &str, since: Timestamp) -> bool {
    time.parse::<Timestamp>().is_ok_and(|time| time.as_second() >= since.as_second())
}

/// Whether a pod needs no more waiting for. Its stored status says Ready until the new kubelet reports, so only
/// containers count that have started `since` the old ones stopped.
pub fn has_returned(pod: &Value, since: Timestamp) -> bool {
    let mut containers = pod.list("status.containerStatuses").iter();
    let is_new = containers.all(|status| is_since(status.text("state.running.startedAt"), since));
    (is_ready(pod) && is_new)
        || pod.text("status.phase") == "Succeeded"
        || pod.has("metadata.deletionTimestamp")
}

pub fn ready_replicas(workload: &Value) -> i64 {
    workload.int("status.readyReplicas").max(workload.int("status.numberReady"))
}

/// Whether a workload has as many ready pods as `before`, or as it wants by now.
pub fn has_recovered(workload: &Value, before: i64) -> bool {
    let wanted = workload.maybe_int("spec.replicas").unwrap_or(workload.int("status.desiredNumberScheduled"));
    ready_replicas(workload) >= before.min(wanted)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_status_that_the_old_kubelet_left_does_not_count() {
        let since = "2026-01-01T12:00:00.7Z".parse().unwrap();
        for (phase, ready, started, expected) in [
            ("Running", "True", "2026-01-01T11:59:59Z", false),
            ("Running", "True", "2026-01-01T12:00:00Z", true),
            ("Running", "False", "2026-01-01T12:00:09Z", false),
            ("Failed", "False", "", false),
            ("Succeeded", "False", "", true),
        ] {
            let pod = json!({"status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}],
                "containerStatuses": [{"state": {"running": {"startedAt": started}}}]}});
            assert_eq!(has_returned(&pod, since), expected, "{pod}");
        }
    }

    #[test]
    fn a_workload_need_not_be_healthier_or_larger_than_it_was() {
        for (wanted, ready, before, expected) in [(3, 2, 2, true), (3, 2, 3, false), (1, 1, 3, true)] {
            let deployment = json!({"spec": {"replicas": wanted}, "status": {"readyReplicas": ready}});
            let daemons = json!({"status": {"desiredNumberScheduled": wanted, "numberReady": ready}});
            assert_eq!([has_recovered(&deployment, before), has_recovered(&daemons, before)], [expected; 2]);
        }
    }
}
