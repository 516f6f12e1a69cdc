//! The defaults of pod-level requests and limits.

use apimachinery::pod_resources::of_containers;
use serde_json::Value;

use crate::value::{Read, Write, quantity};

fn is_huge_pages(name: &str) -> bool {
    name.starts_with("hugepages-")
}

fn is_supported(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || is_huge_pages(name)
}

/// Whether the pod has any pod-level request or limit.
pub(super) fn is_set(pod: &Value) -> bool {
    pod.entries("spec.resources.requests").chain(pod.entries("spec.resources.limits")).next().is_some()
}

/// Completes the requests and limits, if there are any. It runs after admission, which may add containers.
pub(crate) fn complete(pod: &mut Value) {
    if !is_set(pod) {
        return;
    }

    complete_huge_pages(pod);
    complete_requests(pod);

    for (name, sum) in of_containers(pod.at("spec"), "limits") {
        let lists = ["spec.containers", "spec.initContainers", "spec.ephemeralContainers"];
        let is_limited = |container: &Value| !container.at("resources.limits")[&name].is_null();
        if lists.iter().all(|list| pod.list(list).iter().all(is_limited))
            && is_supported(&name)
            && let Some(request) = quantity(&pod.at("spec.resources.requests")[&name])
        {
            let limit = if request > sum { request } else { sum };
            add(pod, "spec.resources.limits", &name, limit.to_string().into());
        }
    }
}

/// Without `PodLevelResourcesFixDefaulting`, only a pod with limits gets requests, and already before admission.
pub(crate) fn complete_early(pod: &mut Value) {
    if is_set(pod) {
        complete_huge_pages(pod);
    }
    complete_requests_if_limited(pod);
}

/// A limit of huge pages defaults to the sum of the containers' limits, unless the pod requests such pages.
fn complete_huge_pages(pod: &mut Value) {
    for (name, sum) in of_containers(pod.at("spec"), "limits") {
        if is_huge_pages(&name) && pod.at("spec.resources.requests")[&name].is_null() {
            add(pod, "spec.resources.limits", &name, sum.to_string().into());
        }
    }
}

fn complete_requests_if_limited(pod: &mut Value) {
    if pod.entries("spec.resources.limits").next().is_some() {
        complete_requests(pod);
    }
}

/// A pod that was created with the early defaults keeps to them. New limits could cap it, or change its QoS class.
pub(crate) fn complete_resized(new: &mut Value, old: &Value) {
    let mut completed = old.clone();
    complete(&mut completed);

    if completed == *old { complete(new) } else { complete_requests_if_limited(new) }
}

/// A request defaults to that of the containers, or else to the limit.
fn complete_requests(pod: &mut Value) {
    for (name, sum) in of_containers(pod.at("spec"), "requests") {
        if matches!(name.as_str(), "cpu" | "memory") {
            add(pod, "spec.resources.requests", &name, sum.to_string().into());
        }
    }

    for (name, limit) in pod.at("spec.resources.limits").as_object().cloned().unwrap_or_default() {
        if is_supported(&name) {
            add(pod, "spec.resources.requests", &name, limit);
        }
    }
}

fn add(pod: &mut Value, list: &str, name: &str, amount: Value) {
    if let Some(amounts) = pod.object_mut(list) {
        amounts.entry(name).or_insert(amount);
    }
}

/// Keeps the stored requests and limits for a client that does not know the field.
pub(crate) fn keep(new: &mut Value, old: &Value) {
    if !new.has("spec.resources") {
        new.copy_from(old, "spec.resources");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_early_defaults_include_the_containers_huge_pages() {
        let container = json!({"resources": {"limits": {"hugepages-2Mi": "4Mi"}}});
        let mut pod = json!({"spec": {"resources": {"requests": {"cpu": "1"}}, "containers": [container]}});

        complete_early(&mut pod);

        let want =
            json!({"requests": {"cpu": "1", "hugepages-2Mi": "4Mi"}, "limits": {"hugepages-2Mi": "4Mi"}});
        assert_eq!(pod["spec"]["resources"], want);
    }

    #[test]
    fn a_pod_gets_the_limits_that_all_of_its_containers_have() {
        let fixed = |amounts: Value| json!({"resources": {"requests": amounts, "limits": amounts}});
        let containers = [fixed(json!({"cpu": "1", "memory": "1Gi"})), fixed(json!({"cpu": "2"}))];
        for (given, want) in [
            (json!({}), json!({})),
            (
                json!({"requests": {"memory": "2Gi"}}),
                json!({"requests": {"cpu": "3", "memory": "2Gi"}, "limits": {"cpu": "3"}}),
            ),
            (
                json!({"requests": {"cpu": "5"}}),
                json!({"requests": {"cpu": "5", "memory": "1Gi"}, "limits": {"cpu": "5"}}),
            ),
        ] {
            let mut pod = json!({"spec": {"containers": containers, "resources": given}});
            complete(&mut pod);
            assert_eq!(pod["spec"]["resources"], want);
        }
    }

    #[test]
    fn a_pod_from_the_previous_version_can_be_resized_and_gets_no_limits() {
        let rules = crate::strategy("", "pods");
        let amounts = json!({"cpu": "1", "memory": "1Gi"});
        for (whole, class) in [(json!({"requests": amounts}), "Burstable"), (json!({}), "BestEffort")] {
            let pod = |cpu: &str| {
                let resources = json!({"requests": {"cpu": cpu}, "limits": amounts});
                let mut pod = json!({
                    "metadata": {"namespace": "a", "name": "a", "resourceVersion": "1"},
                    "spec": {"resources": whole, "containers": [{"name": "a", "image": "a", "resources": resources}]},
                    "status": {"qosClass": class},
                });
                rules.defaults(&mut pod);
                pod
            };
            let (old, mut new) = (pod("100m"), pod("200m"));

            rules.prepare_for_subresource_update("resize", &mut new, &old);
            let errors = rules.validate_subresource_update("resize", &new, &old);
            assert!(errors.is_empty(), "{class}: {errors:?}");
            assert_eq!(new["spec"]["resources"], whole);
        }
    }
}
