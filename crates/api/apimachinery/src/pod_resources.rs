//! Computes a pod's effective requests and limits.

use std::collections::BTreeMap;

use crate::quantity::Quantity;
use serde_json::Value;

/// Each device class is also an extended resource: this prefix, then its name.
pub const CLASS_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// Marks the claim that the scheduler creates for a pod's extended resources.
pub const EXTENDED_CLAIM_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";

/// The elements of a list field; none where it is absent.
pub(crate) fn items<'a>(value: &'a Value, field: &str) -> std::slice::Iter<'a, Value> {
    value[field].as_array().map(Vec::as_slice).unwrap_or_default().iter()
}

/// Quantities by resource name.
pub type Amounts = BTreeMap<String, Quantity>;

/// Reads a resource list; invalid quantities are left to validation.
pub fn amounts(list: &Value) -> Amounts {
    list.as_object()
        .into_iter()
        .flatten()
        .filter_map(|(name, value)| {
            let text = value.as_str().map(str::to_owned).unwrap_or_else(|| value.to_string());
            Some((name.clone(), Quantity::parse(&text).ok()?))
        })
        .collect()
}

pub fn add(to: &mut Amounts, more: &Amounts) {
    for (name, amount) in more {
        match to.get_mut(name) {
            Some(sum) => *sum += *amount,
            None => {
                to.insert(name.clone(), *amount);
            }
        }
    }
}

fn raise(to: &mut Amounts, floor: &Amounts) {
    for (name, amount) in floor {
        match to.get_mut(name) {
            Some(value) if *value >= *amount => {}
            _ => {
                to.insert(name.clone(), *amount);
            }
        }
    }
}

/// The most that a pod's containers need at one time: the sum over containers and sidecars, or an init container with the
/// sidecars started before it. Each init container comes with whether it is a sidecar.
pub fn peak<T: Default>(
    containers: impl Iterator<Item = T>,
    init_containers: impl Iterator<Item = (T, bool)>,
    add: fn(&mut T, &T),
    raise: fn(&mut T, &T),
) -> T {
    let (mut total, mut sidecars, mut starting) = (T::default(), T::default(), T::default());
    containers.for_each(|own| add(&mut total, &own));
    for (mut own, is_sidecar) in init_containers {
        if is_sidecar {
            add(&mut total, &own);
            add(&mut sidecars, &own);
            raise(&mut starting, &sidecars);
        } else {
            add(&mut own, &sidecars);
            raise(&mut starting, &own);
        }
    }
    raise(&mut total, &starting);
    total
}

/// The [`peak`] of the containers' requests or limits (`field`).
pub fn of_containers(spec: &Value, field: &str) -> Amounts {
    containers_in_use(spec, &Value::Null, field)
}

/// The states of a container's resources during a resize. A pod counts with the largest of its totals in these states,
/// and not of its single containers: what one container gives up, another may take.
#[derive(Clone, Copy, Debug)]
pub enum Stage {
    Desired,
    /// What the kubelet has admitted.
    Allocated,
    /// What the container runtime has applied.
    Actual,
}

impl Stage {
    /// A container's amounts in this stage. One that its status does not report is the same as the stage before it.
    /// The caller gives no `desired` amounts for an infeasible resize.
    pub fn choose<T>(self, desired: Option<T>, allocated: Option<T>, actual: Option<T>) -> Option<T> {
        match self {
            Stage::Desired => desired,
            Stage::Allocated => allocated.or(desired),
            Stage::Actual => actual.or(allocated).or(desired),
        }
    }
}

fn containers_in_use(spec: &Value, status: &Value, field: &str) -> Amounts {
    let is_infeasible =
        items(status, "conditions").any(|c| c["type"] == "PodResizePending" && c["reason"] == "Infeasible");
    let statuses = items(status, "containerStatuses").chain(items(status, "initContainerStatuses"));
    let reported: BTreeMap<_, _> = statuses.map(|status| (status["name"].as_str(), status)).collect();

    let total_in = |stage: Stage| {
        let of_container = |container: &Value| {
            let status = reported.get(&container["name"].as_str()).copied().unwrap_or(&Value::Null);
            let desired = (!is_infeasible).then(|| &container["resources"][field]);
            let allocated = status.get("allocatedResources").filter(|_| field == "requests");
            let list = stage.choose(desired, allocated, status["resources"].get(field));
            list.map(amounts).unwrap_or_default()
        };
        let init_containers =
            items(spec, "initContainers").map(|c| (of_container(c), c["restartPolicy"] == "Always"));
        peak(items(spec, "containers").map(of_container), init_containers, add, raise)
    };

    let mut total = total_in(Stage::Desired);
    if !reported.is_empty() {
        raise(&mut total, &total_in(Stage::Allocated));
        raise(&mut total, &total_in(Stage::Actual));
    }
    total
}

/// [`of_containers`], with pod-level requests or limits in place of the sums.
pub fn of_pod(spec: &Value, field: &str) -> Amounts {
    with_pod_level(of_containers(spec, field), spec, field)
}

/// [`of_pod`] with the overhead of the pod's runtime class.
pub fn with_overhead(spec: &Value, field: &str) -> Amounts {
    add_overhead(of_pod(spec, field), spec, field)
}

/// As [`with_overhead`], but a container that is being resized counts with what its status says it still holds.
pub fn in_use(pod: &Value, field: &str) -> Amounts {
    let spec = &pod["spec"];
    add_overhead(with_pod_level(containers_in_use(spec, &pod["status"], field), spec, field), spec, field)
}

fn with_pod_level(mut total: Amounts, spec: &Value, field: &str) -> Amounts {
    total.extend(amounts(&spec["resources"][field]));
    total
}

fn add_overhead(mut total: Amounts, spec: &Value, field: &str) -> Amounts {
    for (name, amount) in amounts(&spec["overhead"]) {
        match total.get_mut(&name) {
            Some(sum) => *sum += amount,
            // Overhead is added only to limits that are set.
            None if field == "requests" => {
                total.insert(name, amount);
            }
            None => {}
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cpu_that_moves_between_containers_counts_once() {
        let c = |name: &str, cpu: &str| json!({"name": name, "resources": {"requests": {"cpu": cpu}}});
        let pod = json!({"spec": {"containers": [c("a", "1"), c("b", "3")]},
            "status": {"containerStatuses": [c("a", "3"), c("b", "2")]}});
        assert_eq!(in_use(&pod, "requests")["cpu"].to_string(), "5");
    }

    #[test]
    fn sums_containers_sidecars_and_overhead() {
        let c = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}});
        let sidecar = |cpu: &str| json!({"restartPolicy": "Always", "resources": {"requests": {"cpu": cpu}}});
        for (containers, init, want) in [
            (json!([c("1"), c("500m")]), json!([]), "1500m"),
            (json!([c("1")]), json!([c("3")]), "3"),
            (json!([c("1")]), json!([sidecar("1"), c("3")]), "4"),
            (json!([c("5")]), json!([sidecar("1"), c("3")]), "6"),
        ] {
            let spec = json!({"containers": containers, "initContainers": init});
            assert_eq!(of_pod(&spec, "requests")["cpu"], Quantity::parse(want).unwrap());
        }
        let spec = json!({"containers": [c("1")], "overhead": {"cpu": "1"}, "resources": {"requests": {"cpu": "5"}}});
        assert_eq!(with_overhead(&spec, "requests")["cpu"], Quantity::parse("6").unwrap());
        assert!(with_overhead(&spec, "limits").is_empty());
    }

    #[test]
    fn a_resized_container_counts_with_what_it_may_hold() {
        let size = |cpu: &str| json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
        for (what, desired, allocated, actual, pending, want) in [
            ("not started", "2", "2", None, "", ["2", "2"]),
            ("growing", "3", "2", Some("2"), "Deferred", ["3", "3"]),
            ("shrinking", "1", "1", Some("2"), "", ["2", "2"]),
            ("changed again", "1", "3", Some("2"), "", ["3", "2"]),
            ("infeasible", "99", "2", Some("2"), "Infeasible", ["2", "2"]),
        ] {
            let container = json!([{"name": "c", "restartPolicy": "Always", "resources": size(desired)}]);
            let status = json!([{"name": "c", "allocatedResources": {"cpu": allocated}, "resources": actual.map(size)}]);
            for (containers, statuses) in
                [("containers", "containerStatuses"), ("initContainers", "initContainerStatuses")]
            {
                let pod = json!({"spec": {containers: container}, "status": {statuses: status,
                    "conditions": [{"type": "PodResizePending", "reason": pending}]}});
                let got = ["requests", "limits"].map(|field| in_use(&pod, field)["cpu"].to_string());
                assert_eq!(got, want, "{what}, in {containers}");
            }
        }
    }
}
