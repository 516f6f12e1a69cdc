//! Admission of in-place resizes. A pod keeps its allocated resources, also for containers that restart, until the node has
//! room for those of its spec.

use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use serde_json::{Value, json};

use super::Dependencies;
use super::resize::{self, Infeasible};
use crate::metrics::GaugeGuard;
use crate::model::events::pod_reference;
use crate::model::pods::PodHandle;
use crate::model::quantity::{self, Resources};
use crate::model::resize_request::{RESIZABLE, Request};
use crate::model::spec;
use crate::resources::alignment::Settings;

/// Why a resize is not accepted: reason and message of the condition `PodResizePending`.
pub type Pending = (&'static str, String);
const DEFERRED: &str = "Deferred";
const INFEASIBLE: &str = "Infeasible";

/// A resize that is not accepted.
struct Waiting {
    condition: Pending,
    desired: Pod,
    /// When the pod's resize was first deferred.
    deferred_since: Option<Instant>,
    counted: GaugeGuard,
}

/// The resize of one pod.
#[derive(Default)]
pub struct Resize {
    waiting: Option<Box<Waiting>>,
    in_progress: Option<GaugeGuard>,
}

impl Resize {
    pub fn pending(&self) -> Option<&Pending> {
        self.waiting.as_ref().map(|waiting| &waiting.condition)
    }

    /// Returns the pod to run: `desired`, with the resources of `allocated` unless its own are accepted.
    pub fn admit(
        &mut self,
        deps: &Dependencies,
        handle: &PodHandle,
        allocated: &Pod,
        desired: Pod,
    ) -> Arc<Pod> {
        let metrics = &deps.metrics.resizes;
        let before = self.waiting.take();
        let previous = before.as_ref().map_or(allocated, |before| &before.desired);
        let is_new = is_resized(previous, &desired);
        if is_new {
            resource_pairs(previous, &desired).for_each(|(old, new)| metrics.requested(old, new));
        }
        if !is_resized(allocated, &desired) || !handle.is_admitted() {
            if before.is_some() {
                deps.pods.withdraw_resize(handle);
            }
            return Arc::new(desired);
        }
        let allocatable = &deps.node.allocatable;
        let mut deferred_since = before.as_ref().and_then(|before| before.deferred_since);
        let reason_before = before.as_ref().map(|before| before.condition.0);
        // A resize changes neither the pod's class nor its priority, so one version of it serves for both.
        let swapped = containers(allocated).zip(containers(&desired)).find_map(|(old, new)| {
            resize::swapped(old, new, |container| deps.resources.cgroups.has_swap(allocated, container))
        });
        let pending =
            match swapped.or_else(|| infeasible(allocated, &desired, &deps.config.alignment, allocatable)) {
                Some(Infeasible { cause, message }) => {
                    deps.pods.withdraw_resize(handle);
                    if is_new || reason_before != Some(INFEASIBLE) {
                        metrics.infeasible(cause);
                    }
                    Some((INFEASIBLE, message))
                }
                None => {
                    let request = Request::new(&desired, *deferred_since.get_or_insert_with(Instant::now));
                    deps.pods
                        .resize(handle, request, allocatable)
                        .err()
                        .map(|error| (DEFERRED, error.to_string()))
                }
            };
        let trigger = handle.take_resize_trigger();
        let Some((reason, message)) = pending else {
            if reason_before == Some(DEFERRED) {
                metrics.deferred_accepted(trigger.filter(|_| !is_new).unwrap_or("pod_updated"));
            }
            self.in_progress.get_or_insert_with(|| metrics.in_progress());
            deps.events.normal(&pod_reference(&desired), "ResizeStarted", summary("started", &desired, ""));
            let accepted = Arc::new(desired);
            handle.set_resized(accepted.clone());
            return accepted;
        };
        if reason_before != Some(reason) {
            let text = summary(reason, &desired, &message);
            deps.events.warning(&pod_reference(&desired), &format!("Resize{reason}"), text);
        }
        let pod = Arc::new(with_resources_of(desired.clone(), allocated));
        let same = before.filter(|before| before.condition.0 == reason);
        let counted = same.map_or_else(|| metrics.pending(reason == DEFERRED), |before| before.counted);
        self.waiting =
            Some(Box::new(Waiting { condition: (reason, message), desired, deferred_since, counted }));
        pod
    }

    /// All running containers have their allocated resources.
    pub fn applied(&mut self, deps: &Dependencies, pod: &Pod) {
        if self.in_progress.take().is_some() {
            deps.events.normal(&pod_reference(pod), "ResizeCompleted", summary("completed", pod, ""));
        }
    }

    /// The pod is terminating or has finished, so an accepted resize is not applied any more.
    pub fn abandon(&mut self) {
        self.in_progress = None;
    }
}

/// The message of a resize's events.
pub fn summary(outcome: &str, pod: &Pod, error: &str) -> String {
    let mut summary = json!({"generation": pod.metadata.generation.unwrap_or(0)});
    let lists = [("initContainers", spec::init_containers(pod)), ("containers", &spec::spec(pod).containers)];
    for (field, containers) in lists.into_iter().filter(|(_, containers)| !containers.is_empty()) {
        let entry = |c: &Container| json!({"name": c.name, "resources": resources(c)});
        summary[field] = containers.iter().map(entry).collect::<Value>();
    }
    if !error.is_empty() {
        summary["error"] = error.into();
    }
    format!("Pod resize {outcome}: {summary}")
}

static NO_RESOURCES: ResourceRequirements =
    ResourceRequirements { claims: None, limits: None, requests: None };

fn resources(container: &Container) -> &ResourceRequirements {
    container.resources.as_ref().unwrap_or(&NO_RESOURCES)
}

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    spec::init_containers(pod).iter().chain(&spec::spec(pod).containers)
}

fn containers_mut(pod: &mut Pod) -> impl Iterator<Item = &mut Container> {
    pod.spec.iter_mut().flat_map(|spec| spec.init_containers.iter_mut().flatten().chain(&mut spec.containers))
}

/// The resources of each container in two versions of a pod.
fn resource_pairs<'a>(
    old: &'a Pod,
    new: &'a Pod,
) -> impl Iterator<Item = (&'a ResourceRequirements, &'a ResourceRequirements)> {
    containers(old).map(resources).zip(containers(new).map(resources))
}

fn is_resized(old: &Pod, new: &Pod) -> bool {
    let [old_level, new_level] =
        [old, new].map(|pod| spec::spec(pod).resources.as_ref().unwrap_or(&NO_RESOURCES));
    resource_pairs(old, new)
        .chain([(old_level, new_level)])
        .any(|(old, new)| old != new && resize::differs(old, new))
}

/// Why the node will never accept this resize.
fn infeasible(old: &Pod, new: &Pod, settings: &Settings, allocatable: &Resources) -> Option<Infeasible> {
    let pinned =
        resource_pairs(old, new).find_map(|(before, after)| resize::pinned(new, settings, before, after));
    pinned.or_else(|| resize::infeasible(new, allocatable))
}

fn with_resources_of(mut pod: Pod, allocated: &Pod) -> Pod {
    for (container, old) in containers_mut(&mut pod).zip(containers(allocated)) {
        container.resources.clone_from(&old.resources);
    }
    if let Some(own) = &mut pod.spec {
        own.resources.clone_from(&spec::spec(allocated).resources);
    }
    pod
}

/// The pod with the resources in its status, which it had when the kubelet last ran.
pub fn as_reported(desired: &Pod) -> Pod {
    let mut pod = desired.clone();
    let Some(status) = &desired.status else { return pod };
    let statuses = || status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    for container in containers_mut(&mut pod) {
        if let Some(reported) =
            statuses().find(|s| s.name == container.name).and_then(|s| s.resources.as_ref())
            && resize::differs(reported, resources(container))
        {
            let own = container.resources.get_or_insert_default();
            (own.requests, own.limits) = (reported.requests.clone(), reported.limits.clone());
        }
    }
    // The status has only totals, so the spec is better unless it may be ahead.
    let is_ahead = status.conditions.iter().flatten().any(|c| c.type_ == "PodResizePending")
        || status.observed_generation.is_some_and(|seen| Some(seen) < desired.metadata.generation);
    if let Some(own) = pod.spec.as_mut().and_then(|spec| spec.resources.as_mut())
        && let Some(totals) = status.resources.as_ref().filter(|_| is_ahead)
    {
        for (own, totals) in [(&mut own.requests, &totals.requests), (&mut own.limits, &totals.limits)] {
            if let Some(own) = own {
                restore(own, totals.as_ref(), spec::spec(desired).overhead.as_ref());
            }
        }
    }
    pod
}

/// Sets pod-level amounts back to reported `totals`, which include the `overhead` and leave out zeros.
fn restore(own: &mut Resources, totals: Option<&Resources>, overhead: Option<&Resources>) {
    for name in RESIZABLE {
        let read = if name == "cpu" { quantity::milli_of } else { quantity::of };
        let reported = (read(totals, name).unwrap_or(0) - read(overhead, name).unwrap_or(0)).max(0);
        if read(Some(own), name).is_none_or(|wanted| wanted == reported) {
            continue;
        }
        let amounts = pod_rules::Resources { milli_cpu: reported, memory: reported, ..Default::default() };
        own.remove(name);
        own.extend(amounts.to_typed().remove_entry(name));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::model::admission::{self, Claims};

    fn pod(cpu: &str, memory: &str, is_guaranteed: bool) -> Pod {
        let size = json!({"cpu": cpu, "memory": memory});
        let resources = json!({"requests": size, "limits": is_guaranteed.then_some(&size)});
        apimachinery::object::typed(&json!({"spec": {"containers": [{"name": "a", "resources": resources}]}}))
            .unwrap()
    }

    fn allocatable() -> Resources {
        apimachinery::object::typed(&json!({"cpu": "4", "memory": "4Gi"})).unwrap()
    }

    fn claims(cpu: &str) -> Claims {
        admission::claims(&pod(cpu, "1Gi", false))
    }

    #[test]
    fn only_resources_that_grow_need_room() {
        let lacking = "Node didn't have enough resource: cpu, requested: 3000, used: 2000, capacity: 4000";
        for (held, wanted, other, want) in
            [("1", "2", "2", Ok(())), ("1", "3", "2", Err(lacking.to_owned())), ("3", "2", "4", Ok(()))]
        {
            let request = Request::new(&pod(wanted, "1Gi", false), Instant::now());
            assert_eq!(
                request
                    .check(&claims(held), vec![(claims(other), None)], &allocatable())
                    .map_err(|e| e.to_string()),
                want
            );
        }
    }

    #[test]
    fn room_goes_to_the_higher_priority_then_to_guaranteed_pods_then_to_the_longest_wait() {
        let now = Instant::now();
        let request = |cpu, priority, is_guaranteed, seconds| {
            let mut pod = pod(cpu, "1Gi", is_guaranteed);
            pod.spec.as_mut().unwrap().priority = Some(priority);
            Request::new(&pod, now + Duration::from_secs(seconds))
        };
        for (what, other, accepted) in [
            ("higher priority", request("3", 1, false, 2), false),
            ("lower priority", request("3", -1, true, 0), true),
            ("guaranteed", request("3", 0, true, 2), false),
            ("earlier", request("3", 0, false, 0), false),
            ("later", request("3", 0, false, 2), true),
            ("higher priority, but too large", request("4", 1, false, 0), true),
        ] {
            let result = request("3", 0, false, 1).check(
                &claims("1"),
                vec![(claims("1"), Some(other))],
                &allocatable(),
            );
            assert_eq!(result.is_ok(), accepted, "{what}");
        }
    }

    #[test]
    fn a_resize_beyond_the_node_is_infeasible() {
        let check = |cpu| {
            infeasible(&pod("1", "1Gi", false), &pod(cpu, "1Gi", false), &Settings::default(), &allocatable())
                .map(|why| why.message)
        };
        assert_eq!(check("4"), None);
        assert_eq!(
            check("8").unwrap(),
            "Node didn't have enough capacity: cpu, requested: 8000, capacity: 4000"
        );
    }

    #[test]
    fn static_policies_make_resizing_their_resource_infeasible_for_guaranteed_pods() {
        for (static_cpus, is_guaranteed, cpu, memory, refused_by) in [
            (true, true, "2", "1Gi", Some(r#"CPU Manager policy "static""#)),
            (true, true, "1", "2Gi", None),
            (true, false, "2", "1Gi", None),
            (false, true, "1", "2Gi", Some(r#"Memory Manager policy "Static""#)),
            (false, true, "2", "1Gi", None),
        ] {
            let settings = Settings { static_cpus, static_memory: !static_cpus, ..Settings::default() };
            let (old, new) = (pod("1", "1Gi", is_guaranteed), pod(cpu, memory, is_guaranteed));
            let want = refused_by
                .map(|policy| format!("Resize is infeasible for Guaranteed Pods alongside {policy}"));
            assert_eq!(infeasible(&old, &new, &settings, &allocatable()).map(|why| why.message), want);
        }
    }

    #[test]
    fn a_pending_resize_stays_pending_after_a_restart_of_the_kubelet() {
        let requests = |cpu: &str| json!({"requests": {"cpu": cpu}});
        for (container, pod_level, condition, want) in [
            ("2000m", "3", "Ready", ["2", "3"]),
            ("1", "3", "Ready", ["1", "3"]),
            ("2", "3100m", "Ready", ["2", "3"]),
            ("2", "2", "PodResizePending", ["2", "2"]),
        ] {
            let desired: Pod = apimachinery::object::typed(&json!({
                "spec": {"resources": requests("3"), "containers": [{"name": "a", "resources": requests("2")}]},
                "status": {"resources": requests(pod_level), "conditions": [{"type": condition, "status": "True"}],
                    "containerStatuses": [{"name": "a", "resources": requests(container)}]}}))
            .unwrap();
            let allocated = as_reported(&desired);
            assert_eq!(is_resized(&allocated, &desired), want != ["2", "3"]);
            let spec = json!(with_resources_of(desired, &allocated).spec);
            assert_eq!(
                [&spec["containers"][0]["resources"], &spec["resources"]],
                want.map(requests).each_ref()
            );
        }
    }

    #[test]
    fn a_pod_level_resize_made_while_the_kubelet_was_down_needs_admission() {
        let wanted = json!({"requests": {"cpu": "3"}, "limits": {"memory": "2G"}});
        for (totals, want) in [
            (json!({"requests": {"cpu": "3100m"}, "limits": {"memory": "2100M"}}), wanted.clone()),
            (
                json!({"requests": {"cpu": "1100m"}, "limits": {"memory": "1100M"}}),
                json!({"requests": {"cpu": "1"}, "limits": {"memory": "1G"}}),
            ),
            (json!({"requests": {"cpu": "3100m"}}), json!({"requests": {"cpu": "3"}})),
        ] {
            let desired = json!({"metadata": {"generation": 2},
                "spec": {"resources": wanted, "overhead": {"cpu": "100m", "memory": "100M"}, "containers": []},
                "status": {"observedGeneration": 1, "resources": totals}});
            let allocated = as_reported(&apimachinery::object::typed(&desired).unwrap());
            let found = spec::spec(&allocated).resources.as_ref().unwrap();
            assert!(
                !resize::differs(found, &apimachinery::object::typed(&want).unwrap()),
                "{totals}: {found:?}"
            );
        }
    }
}
