//! Delays the stop signal of a deleted pod until its Services send it no new connections. Pure.
//!
//! The kubelet and the proxies learn of a deletion at the same time, and many servers close their port on the signal.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Service};

/// Long enough for the endpoints to reach a proxy that has just begun its longest pause between two updates.
pub const DELAY: Duration = Duration::from_secs(2);

/// Whether a pod is being deleted while one of its namespace's `services` may still send it connections.
pub fn is_needed(pod: &Pod, services: impl FnOnce() -> Vec<Service>) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let is_ready = conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True");

    is_ready
        && pod.metadata.deletion_timestamp.is_some()
        && services().iter().any(|service| selects(service, pod))
}

fn selects(service: &Service, pod: &Pod) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let Some((selector, labels)) = selector.zip(pod.metadata.labels.as_ref()) else { return false };
    !selector.is_empty() && selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

#[cfg(test)]
mod tests {
    use apimachinery::object::typed;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_deleted_pod_that_is_a_ready_endpoint_waits() {
        let deleted = Some("2026-01-01T00:00:00Z");
        for (deletion, ready, selector, want) in [
            (deleted, "True", json!({"app": "web"}), true),
            (None, "True", json!({"app": "web"}), false),
            (deleted, "False", json!({"app": "web"}), false),
            (deleted, "True", json!({"app": "web", "tier": "a"}), false),
            (deleted, "True", json!({}), false),
        ] {
            let pod = json!({"metadata": {"labels": {"app": "web"}, "deletionTimestamp": deletion},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}});
            let services = || vec![typed(&json!({"spec": {"selector": selector}})).unwrap()];
            assert_eq!(is_needed(&typed(&pod).unwrap(), services), want, "{deletion:?} {ready} {selector}");
        }
    }
}
