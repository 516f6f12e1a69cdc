//! Decides whether the pods of a namespace are _at rest_: nothing is starting or using CPU. A page that fails then will
//! go on failing.
//!
//! A program that migrates its database, or warms up, can give the same error for minutes. It differs from a broken
//! program only in that it uses CPU.

use apimachinery::quantity::Quantity;
use client::JsonApi;
use client::path::query_value;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

use super::DEFAULT_TIMEOUT;
use crate::object_ref::name_of;
use crate::verdict::{Observation, Reply};
use crate::workload::Readiness;

/// The CPU usage, in thousandths of a core, below which a container counts as idle. Such a container only answers
/// probes and runs its timers.
const IDLE_MILLICORES: i64 = 50;

/// Whether nothing in the observed namespace is starting, and all its containers use almost no CPU. False if there are
/// no metrics.
pub(super) async fn is_at_rest(api: &JsonApi, namespace: &str, now: &Observation) -> bool {
    if is_starting(now, Timestamp::now()) {
        return false;
    }

    let path = format!("/apis/metrics.k8s.io/v1beta1/namespaces/{}/pods", query_value(namespace));
    api.list(&path).await.is_ok_and(|usage| are_idle(&usage))
}

/// Whether, in the observation `now`, a workload is not ready, a Job runs, or a young pod has yet to open its first
/// port. A pod is young if a container has started less than [`DEFAULT_TIMEOUT`] before `time`.
fn is_starting(now: &Observation, time: Timestamp) -> bool {
    let mut workloads = now.verdicts().flat_map(|(application, _)| &application.workloads);
    let has_pending_workload = workloads.any(|workload| {
        workload.readiness == Readiness::NotReady
            || workload.readiness == Readiness::Ready && workload.object.kind == "Job"
    });

    let is_young = |pod: &Pod| {
        let statuses = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
        let mut starts =
            statuses.filter_map(|status| status.state.as_ref()?.running.as_ref()?.started_at.as_ref());
        starts.any(|start| time.duration_since(start.0).unsigned_abs() < DEFAULT_TIMEOUT)
    };
    let mut without_listener =
        now.ports().filter(|port| port.reply == Reply::Closed && port.listeners.is_empty());

    has_pending_workload
        || without_listener.any(|port| {
            now.objects.pods.iter().any(|pod| name_of(&pod.metadata) == port.pod && is_young(pod))
        })
}

/// Whether these PodMetrics show only containers that use less CPU than [`IDLE_MILLICORES`]. False for an empty list.
fn are_idle(usage: &[Value]) -> bool {
    let mut containers = usage.iter().filter_map(|pod| pod["containers"].as_array()).flatten();
    let is_idle = |container: &Value| {
        let cpu = container["usage"]["cpu"].as_str().and_then(|text| Quantity::parse(text).ok());
        cpu.is_some_and(|cpu| cpu.milli_value() < IDLE_MILLICORES)
    };
    !usage.is_empty() && containers.all(is_idle)
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;
    use serde_json::json;

    use super::*;
    use crate::verdict::WorkingPorts;
    use crate::verdict::tests::Site;

    #[test]
    fn a_pod_without_an_open_port_counts_as_starting_for_five_minutes() {
        let started = Timestamp::UNIX_EPOCH;
        let status = json!([{"name": "web", "state": {"running": {"startedAt": started}}}]);

        for (reply, minutes, expected) in
            [(Reply::Closed, 1, true), (Reply::Closed, 6, false), (Reply::Status(502), 1, false)]
        {
            let site =
                Site::replying(reply).with(|site| site.pod["status"]["containerStatuses"] = status.clone());

            let now = site.observe(&WorkingPorts::default());
            assert_eq!(
                is_starting(&now, started + SignedDuration::from_mins(minutes)),
                expected,
                "{reply:?}"
            );
        }
    }

    #[test]
    fn pods_are_idle_only_if_metrics_show_that_for_each_container() {
        let pod =
            |cpu: &str| json!({"containers": [{"usage": {"cpu": "1200000n"}}, {"usage": {"cpu": cpu}}]});

        assert!(are_idle(&[pod("0"), pod("3m")]));
        assert!(!are_idle(&[pod("0"), pod("400m")]));
        assert!(!are_idle(&[]));
    }
}
