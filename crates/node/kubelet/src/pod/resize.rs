//! In-place resize of running containers.

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};

use crate::model::quantity::{self, Resources};
use crate::model::resize_request::RESIZABLE;
use crate::model::spec;
use crate::resources::alignment::Settings;

fn same(a: Option<&Resources>, b: Option<&Resources>, name: &str) -> bool {
    quantity::milli_of(a, name) == quantity::milli_of(b, name)
}

/// Whether CPU or memory requests or limits differ.
pub fn differs(a: &ResourceRequirements, b: &ResourceRequirements) -> bool {
    RESIZABLE.iter().any(|name| changes(a, b, name))
}

fn changes(a: &ResourceRequirements, b: &ResourceRequirements, name: &str) -> bool {
    !same(a.limits.as_ref(), b.limits.as_ref(), name) || !same(a.requests.as_ref(), b.requests.as_ref(), name)
}

/// Whether the container's `resizePolicy` requires a restart for this change.
pub fn restarts(container: &Container, old: &ResourceRequirements, new: &ResourceRequirements) -> bool {
    let policies = container.resize_policy.as_deref().unwrap_or_default();
    policies.iter().any(|p| p.restart_policy == "RestartContainer" && changes(old, new, &p.resource_name))
}

/// Why a node can never accept a resize.
pub struct Infeasible {
    /// The label `reason_detail` of the metric.
    pub cause: &'static str,
    pub message: String,
}

/// Why a static policy rules out a container's resize: exclusive CPUs and memory are allocated once, at admission.
pub fn pinned(
    pod: &Pod,
    settings: &Settings,
    old: &ResourceRequirements,
    new: &ResourceRequirements,
) -> Option<Infeasible> {
    let policies = [
        (
            settings.static_cpus,
            "cpu",
            r#"CPU Manager policy "static""#,
            "guaranteed_pod_cpu_manager_static_policy",
        ),
        (
            settings.static_memory,
            "memory",
            r#"Memory Manager policy "Static""#,
            "guaranteed_pod_memory_manager_static_policy",
        ),
    ];
    let changed = |name: &str| !same(old.requests.as_ref(), new.requests.as_ref(), name);
    let (.., policy, cause) =
        policies.into_iter().find(|(is_static, name, ..)| *is_static && changed(name))?;
    (spec::qos(pod) == spec::Qos::Guaranteed).then(|| Infeasible {
        cause,
        message: format!("Resize is infeasible for Guaranteed Pods alongside {policy}"),
    })
}

/// Why swap rules out a container's resize: its share follows its memory request, and only a restart frees what it uses.
pub fn swapped(
    old: &Container,
    new: &Container,
    has_swap: impl Fn(&Container) -> bool,
) -> Option<Infeasible> {
    let request = |c: &Container| quantity::of(c.resources.as_ref()?.requests.as_ref(), "memory");
    let mut policies = old.resize_policy.iter().flatten();
    let is_restarted =
        policies.any(|p| p.resource_name == "memory" && p.restart_policy == "RestartContainer");
    (request(old) != request(new) && !is_restarted && (has_swap(old) || has_swap(new))).then(|| Infeasible {
        cause: "swap_limitation",
        message: "In-place resize of containers with swap is not supported.".to_owned(),
    })
}

/// Why the pod would never fit this node.
pub fn infeasible(pod: &Pod, allocatable: &Resources) -> Option<Infeasible> {
    let totals = crate::model::totals::pod_totals(pod);
    let cpu = quantity::milli_of(Some(allocatable), "cpu").unwrap_or(0);
    let memory = quantity::of(Some(allocatable), "memory").unwrap_or(0);
    for (what, requested, there) in
        [("cpu", totals.cpu_request, cpu), ("memory", totals.memory_request, memory)]
    {
        if requested > there {
            let message = format!(
                "Node didn't have enough capacity: {what}, requested: {requested}, capacity: {there}"
            );
            return Some(Infeasible { cause: "insufficient_node_allocatable", message });
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    use k8s_openapi::api::core::v1::ContainerResizePolicy;
    use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

    fn limits(cpu: &str, memory: &str) -> ResourceRequirements {
        let list = [("cpu", cpu), ("memory", memory)].map(|(k, v)| (k.to_owned(), Quantity(v.to_owned())));
        ResourceRequirements { limits: Some(list.into()), ..ResourceRequirements::default() }
    }

    #[test]
    fn resize_compares_values_and_follows_the_resize_policy() {
        assert!(!differs(&limits("1", "1Gi"), &limits("1000m", "1024Mi")));
        assert!(differs(&limits("1", "1Gi"), &limits("2", "1Gi")));
        let policy = ContainerResizePolicy {
            resource_name: "memory".into(),
            restart_policy: "RestartContainer".into(),
        };
        let container = Container { resize_policy: Some(vec![policy]), ..Container::default() };
        assert!(!restarts(&container, &limits("1", "1Gi"), &limits("2", "1Gi")));
        assert!(restarts(&container, &limits("1", "1Gi"), &limits("1", "2Gi")));
    }

    #[test]
    fn the_memory_request_of_a_container_with_swap_changes_only_with_a_restart() {
        let container = |memory: &str, policy: &str| -> Container {
            apimachinery::object::typed(
                &serde_json::json!({"name": memory, "resources": {"requests": {"memory": memory}},
                "resizePolicy": [{"resourceName": "memory", "restartPolicy": policy}]}),
            )
            .unwrap()
        };
        for (memory, policy, with_swap, is_refused) in [
            ("2Gi", "NotRequired", "1Gi", true),
            ("2Gi", "NotRequired", "2Gi", true),
            ("2Gi", "NotRequired", "neither", false),
            ("2Gi", "RestartContainer", "1Gi", false),
            ("1024Mi", "NotRequired", "1Gi", false),
        ] {
            let (old, new) = (container("1Gi", policy), container(memory, policy));
            let refusal = swapped(&old, &new, |c| c.name == with_swap);
            assert_eq!(refusal.is_some(), is_refused, "{memory} {policy} {with_swap}");
        }
    }
}
