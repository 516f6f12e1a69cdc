//! Pods.

pub mod annotations;
pub mod binding;
pub mod container;
pub mod defaults;
pub(crate) mod pod_level;
pub mod scheduling;
pub mod update;
pub mod validation;
pub mod volume;

use apimachinery::codec::partial::Mask;
use apimachinery::quantity::Quantity;
use serde_json::{Value, json};

pub use crate::disabled_fields::drop_disabled;
use crate::value::{Read, Write, quantity};

/// Every pod is bound once and has its status patched several times; neither concerns the bulk of it.
pub const PARTIAL_UPDATES: &[(&str, Mask)] = &[("binding", UNREAD), ("status", UNREAD)];

const UNREAD: Mask = Mask(&[("metadata", Mask(&[("managedFields", Mask::ALL)])), ("spec", UNREAD_OF_SPEC)]);

const UNREAD_OF_SPEC: Mask = Mask(&[
    ("affinity", Mask::ALL),
    ("containers", UNREAD_OF_CONTAINER),
    ("initContainers", UNREAD_OF_CONTAINER),
    ("securityContext", Mask::ALL),
    ("tolerations", Mask::ALL),
    ("topologySpreadConstraints", Mask::ALL),
    ("volumes", Mask::ALL),
]);

const UNREAD_OF_CONTAINER: Mask = Mask(&[
    ("args", Mask::ALL),
    ("command", Mask::ALL),
    ("env", Mask::ALL),
    ("envFrom", Mask::ALL),
    ("lifecycle", Mask::ALL),
    ("livenessProbe", Mask::ALL),
    ("ports", Mask::ALL),
    ("readinessProbe", Mask::ALL),
    ("securityContext", Mask::ALL),
    ("startupProbe", Mask::ALL),
    ("volumeMounts", Mask::ALL),
]);

pub fn prepare_for_create(pod: &mut Value) {
    let qos = qos_class(pod);
    pod.put("status", json!({"phase": "Pending", "qosClass": qos}));
    if !pod.list("spec.schedulingGates").is_empty() {
        pod.put(
            "status.conditions",
            json!([{"type": "PodScheduled", "status": "False", "reason": "SchedulingGated", "lastProbeTime": null,
                "lastTransitionTime": pod.at("metadata.creationTimestamp"),
                "message": "Scheduling is blocked due to non-empty scheduling gates"}]),
        );
    }
    if let Some(spec) = pod.find_mut("spec") {
        drop_disabled(spec);
    }
    resolve_label_keys(pod);
    annotations::copy_app_armor_to_fields(pod);
}

/// Writes the values that `matchLabelKeys` and `mismatchLabelKeys` stand for into the selectors beside them.
fn resolve_label_keys(pod: &mut Value) {
    if !pod.has("spec.affinity") && !pod.has("spec.topologySpreadConstraints") {
        return;
    }
    let labels = pod.at("metadata.labels").clone();
    for kind in ["podAffinity", "podAntiAffinity"] {
        let required = format!("spec.affinity.{kind}.requiredDuringSchedulingIgnoredDuringExecution");
        for term in pod.list_mut(&required) {
            resolve_term(term, &labels);
        }
        let preferred = format!("spec.affinity.{kind}.preferredDuringSchedulingIgnoredDuringExecution");
        for weighted in pod.list_mut(&preferred) {
            if let Some(term) = weighted.find_mut("podAffinityTerm") {
                resolve_term(term, &labels);
            }
        }
    }
    for constraint in pod.list_mut("spec.topologySpreadConstraints") {
        resolve_term(constraint, &labels);
    }
}

fn resolve_term(term: &mut Value, labels: &Value) {
    if !term.has("labelSelector") {
        return;
    }
    let mut added = vec![];
    for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        for key in term.list(list).iter().filter_map(Value::as_str) {
            if let Some(value) = labels.get(key) {
                added.push(json!({"key": key, "operator": operator, "values": [value]}));
            }
        }
    }
    if !added.is_empty() {
        let mut all = term.list("labelSelector.matchExpressions").to_vec();
        // Must be idempotent, because defaulting runs again after admission.
        added.retain(|a| !all.contains(a));
        all.extend(added);
        term.put("labelSelector.matchExpressions", all);
    }
}

pub fn prepare_for_status_update(new: &mut Value, old: &Value) {
    new.remove("metadata.deletionTimestamp");
    new.copy_from(old, "metadata.deletionTimestamp");
    new.copy_from(old, "metadata.ownerReferences");
    if new.text("status.qosClass").is_empty() {
        new.copy_from(old, "status.qosClass");
    }
    if new.int("status.observedGeneration") == 0 {
        new.copy_from(old, "status.observedGeneration");
    }
    // Without these, which older clients do not know, a pod's claims could not be released.
    for path in ["status.resourceClaimStatuses", "status.extendedResourceClaimStatus"] {
        if !new.has(path) {
            new.copy_from(old, path);
        }
    }
    keep_condition_generations(new, old);
}

/// Conditions sent without an observed generation keep the one they had: older clients do not know the field.
fn keep_condition_generations(new: &mut Value, old: &Value) {
    let mut known: Vec<(&str, i64)> =
        old.list("status.conditions").iter().map(|c| (c.text("type"), c.int("observedGeneration"))).collect();
    for condition in new.list_mut("status.conditions") {
        let kind = condition.text("type");
        let Some(at) = known.iter().position(|(t, _)| *t == kind) else { continue };
        let (_, generation) = known.remove(at);
        if generation != 0 && condition.int("observedGeneration") == 0 {
            condition.put("observedGeneration", generation);
        }
    }
}

/// `ephemeralcontainers` updates only ephemeral containers, and `resize` only resources.
pub fn prepare_for_subresource(subresource: &str, new: &mut Value, old: &Value) {
    let requested = new.at("spec").clone();
    match subresource {
        "ephemeralcontainers" => {
            new.copy_from(old, "spec");
            new.copy_from(
                &json!({"spec": {"ephemeralContainers": requested.at("ephemeralContainers")}}),
                "spec.ephemeralContainers",
            );
        }
        "resize" => {
            let same_shape = ["containers", "initContainers"].iter().all(|list| {
                let (a, b) = (requested.list(list), old.at("spec").list(list));
                a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.text("name") == b.text("name"))
            });
            // Anything else is left for validation to refuse.
            if same_shape {
                new.copy_from(old, "spec");
                new.copy_from(&json!({"spec": {"resources": requested.at("resources")}}), "spec.resources");
                for list in ["containers", "initContainers"] {
                    let path = format!("spec.{list}");
                    for (container, requested) in new.list_mut(&path).zip(requested.list(list)) {
                        container.copy_from(requested, "resources");
                        container.copy_from(requested, "resizePolicy");
                    }
                }
            }
        }
        _ => {}
    }
    if let Some(spec) = new.find_mut("spec") {
        drop_disabled(spec);
    }
    new.copy_from(old, "status");
    for path in [
        "metadata.selfLink",
        "metadata.deletionTimestamp",
        "metadata.labels",
        "metadata.annotations",
        "metadata.finalizers",
        "metadata.ownerReferences",
    ] {
        new.copy_from(old, path);
    }
}

pub fn graceful_deletion(pod: &Value, requested: Option<i64>) -> Option<i64> {
    let period = requested.unwrap_or_else(|| pod.int("spec.terminationGracePeriodSeconds"));
    let unscheduled = pod.text("spec.nodeName").is_empty();
    let finished = matches!(pod.text("status.phase"), "Failed" | "Succeeded");
    Some(match period {
        _ if unscheduled || finished => 0,
        p if p < 0 => 1,
        p => p,
    })
}

pub fn fields(pod: &Value) -> Vec<(&'static str, String)> {
    let (spec, status) = (pod.at("spec"), pod.at("status"));
    let address = match status.text("podIP") {
        "" => status.list("podIPs").first().map_or("", |ip| ip.text("ip")),
        address => address,
    };
    let fields = [
        ("spec.nodeName", spec.text("nodeName")),
        ("spec.restartPolicy", spec.text("restartPolicy")),
        ("spec.schedulerName", spec.text("schedulerName")),
        ("spec.serviceAccountName", spec.text("serviceAccountName")),
        ("status.phase", status.text("phase")),
        ("status.podIP", address),
        ("status.nominatedNodeName", status.text("nominatedNodeName")),
        ("spec.hostNetwork", if spec.flag("hostNetwork") { "true" } else { "false" }),
    ];
    fields.iter().map(|(path, value)| (*path, (*value).to_owned())).collect()
}

/// `Guaranteed`, `Burstable` or `BestEffort`, from the cpu and memory of all containers, or from pod-level resources if
/// set.
pub fn qos_class(pod: &Value) -> &'static str {
    if pod_level::is_set(pod) {
        return class(std::iter::once(pod.at("spec.resources")));
    }
    let containers = pod.list("spec.containers").iter().chain(pod.list("spec.initContainers"));
    class(containers.map(|c| c.at("resources")))
}

fn positive(value: &Value) -> Option<Quantity> {
    quantity(value).filter(|q| q.sign() > 0)
}

fn class<'a>(resources: impl Iterator<Item = &'a Value>) -> &'static str {
    let (mut any, mut guaranteed) = (false, true);
    let mut requests = [None::<Quantity>, None];
    let mut limits = [None::<Quantity>, None];
    for r in resources {
        for (i, name) in ["cpu", "memory"].into_iter().enumerate() {
            let request = positive(r.at("requests").get_or_null(name));
            let limit = positive(r.at("limits").get_or_null(name));
            any |= request.is_some() || limit.is_some();
            guaranteed &= limit.is_some();
            for (sum, q) in [(&mut requests[i], request), (&mut limits[i], limit)] {
                if let Some(q) = q {
                    *sum = Some(match sum.take() {
                        Some(s) => s + q,
                        None => q,
                    });
                }
            }
        }
    }
    match (any, guaranteed && requests.iter().zip(&limits).all(|(r, l)| r.is_none() || r == l)) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qos_class_derives_from_cpu_and_memory() {
        let spec = |containers: Value| json!({"spec": {"containers": containers}});
        let full =
            json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1Gi"}});
        for (pod, want) in [
            (spec(json!([{}])), "BestEffort"),
            (json!({"spec": {"resources": {}, "containers": [{"resources": full}]}}), "Guaranteed"),
            (spec(json!([{"resources": {"requests": {"cpu": "0"}}}])), "BestEffort"),
            (spec(json!([{"resources": full}])), "Guaranteed"),
            (spec(json!([{"resources": full}, {}])), "Burstable"),
            (spec(json!([{"resources": {"requests": {"memory": "1"}}}])), "Burstable"),
            (spec(json!([{"resources": {"limits": {"nvidia.com/gpu": "1"}}}])), "BestEffort"),
        ] {
            assert_eq!(qos_class(&pod), want, "{pod}");
        }
    }

    #[test]
    fn a_status_without_claims_keeps_the_stored_ones() {
        let old = json!({"status": {"resourceClaimStatuses": [{"name": "gpu"}]}});
        let mut new = json!({"status": {}});
        prepare_for_status_update(&mut new, &old);
        assert_eq!(new, old);
    }

    #[test]
    fn subresources_update_only_their_own_fields() {
        let old = json!({"metadata": {"name": "a"}, "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}, "status": {"phase": "Running"}});
        let mut new = json!({"metadata": {"name": "a", "labels": {"x": "y"}}, "spec": {"nodeName": "m",
            "containers": [{"name": "c", "image": "j", "resources": {"limits": {"cpu": "1"}}}],
            "ephemeralContainers": [{"name": "e"}]}});
        let mut resized = new.clone();
        prepare_for_subresource("resize", &mut resized, &old);
        assert_eq!(
            resized,
            json!({"metadata": {"name": "a"}, "spec": {"nodeName": "n",
            "containers": [{"name": "c", "image": "i", "resources": {"limits": {"cpu": "1"}}}]}, "status": {"phase": "Running"}})
        );
        prepare_for_subresource("ephemeralcontainers", &mut new, &old);
        assert_eq!(new.list("spec.ephemeralContainers").len(), 1);
        assert_eq!(new.text("spec.nodeName"), "n");
    }
}
