//! The quota usage of one object, shared by admission and the quota controller. Pure.

mod claims;

use std::collections::{BTreeMap, BTreeSet};

use crate::quantity::{Format, Quantity};
use jiff::Timestamp;
use serde_json::Value;

pub use self::claims::{ClaimContext, extended_resource_names};
use crate::pod_resources::{Amounts, CLASS_RESOURCE_PREFIX, amounts, in_use, items};

const POD_RESOURCES: [&str; 10] = [
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "pods",
];
/// If a quota tracks one of these, every container must specify it.
const MUST_BE_SET: [&str; 6] =
    ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];
/// Resources that are also counted under their plain name.
const PLAIN_COUNTS: [&str; 4] = ["configmaps", "resourcequotas", "replicationcontrollers", "secrets"];
const CLASS_SUFFIX: &str = ".storageclass.storage.k8s.io/";
/// The suffix after a device class name in a quota on its devices.
const DEVICES_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";
/// The usage of a request for all devices: the maximum per claim.
const DEVICES_MAX: i64 = 32;

fn one() -> Quantity {
    Quantity::new(1, Format::DecimalSi)
}

fn count(n: usize) -> Quantity {
    Quantity::new(i64::try_from(n).unwrap_or(i64::MAX), Format::DecimalSi)
}

/// `count/pods` or `count/deployments.apps`.
pub fn count_name(group: &str, resource: &str) -> String {
    if group.is_empty() { format!("count/{resource}") } else { format!("count/{resource}.{group}") }
}

fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

fn is_extended(name: &str) -> bool {
    !is_native(name) && !name.starts_with("requests.") || name.starts_with(CLASS_RESOURCE_PREFIX)
}

fn is_extended_request(name: &str) -> bool {
    name.strip_prefix("requests.").is_some_and(is_extended)
}

/// Whether a quota on `name` counts objects of this resource.
pub fn tracks(group: &str, resource: &str, name: &str) -> bool {
    if name == count_name(group, resource) {
        return true;
    }
    match (group, resource) {
        ("", "pods") => {
            POD_RESOURCES.contains(&name)
                || name.starts_with("hugepages-")
                || name.starts_with("requests.hugepages-")
                || is_extended_request(name)
        }
        ("", "services") => matches!(name, "services" | "services.nodeports" | "services.loadbalancers"),
        ("", "persistentvolumeclaims") => {
            matches!(name, "persistentvolumeclaims" | "requests.storage") || name.contains(CLASS_SUFFIX)
        }
        ("", other) => PLAIN_COUNTS.contains(&other) && name == other,
        ("resource.k8s.io", "resourceclaims") => name.ends_with(DEVICES_SUFFIX) || is_extended_request(name),
        _ => false,
    }
}

/// The devices that a claim may use, by class; for a request with subrequests, the maximum per class.
fn devices(claim_spec: &Value) -> Amounts {
    let mut total = Amounts::new();
    for request in items(&claim_spec["devices"], "requests") {
        let mut most = BTreeMap::new();
        let exactly = Some(&request["exactly"]).filter(|exactly| exactly.is_object());
        for wanted in exactly.into_iter().chain(items(request, "firstAvailable")) {
            let Some(class) = wanted["deviceClassName"].as_str() else { continue };
            let number = match wanted["allocationMode"].as_str() {
                Some("All") => DEVICES_MAX,
                _ => wanted["count"].as_i64().unwrap_or(1),
            };
            let known = most.entry(class).or_insert(0);
            *known = number.max(*known);
        }
        for (class, number) in most {
            let amount = Quantity::new(number, Format::DecimalSi);
            let sum = total.entry(format!("{class}{DEVICES_SUFFIX}"));
            *sum.or_insert(Quantity::new(0, Format::DecimalSi)) += amount;
        }
    }
    total
}

/// Whether the object is in one of a quota's scopes (an entry of `scopeSelector.matchExpressions`, or a scope as one
/// with the operator `Exists`).
pub fn in_scope(
    group: &str,
    resource: &str,
    object: &Value,
    scope: &str,
    operator: &str,
    values: &[String],
) -> bool {
    let spec = &object["spec"];
    if (group, resource) == ("", "persistentvolumeclaims") && scope == "VolumeAttributesClass" {
        let classes = attributes_classes(object);
        return match classes.is_empty() {
            true => selected(None, operator, values),
            false => classes.into_iter().any(|class| selected(Some(class), operator, values)),
        };
    }
    if (group, resource) != ("", "pods") {
        return false;
    }
    let terminating = spec["activeDeadlineSeconds"].as_i64().is_some_and(|s| s >= 0);
    match scope {
        "Terminating" => terminating,
        "NotTerminating" => !terminating,
        "BestEffort" => is_best_effort(spec),
        "NotBestEffort" => !is_best_effort(spec),
        "PriorityClass" => {
            selected(spec["priorityClassName"].as_str().filter(|c| !c.is_empty()), operator, values)
        }
        "CrossNamespacePodAffinity" => crosses_namespaces(&spec["affinity"]),
        _ => false,
    }
}

/// The VolumeAttributesClasses that a claim has, asks for, or is being changed to.
pub fn attributes_classes(claim: &Value) -> BTreeSet<&str> {
    let names = [
        &claim["spec"]["volumeAttributesClassName"],
        &claim["status"]["currentVolumeAttributesClassName"],
        &claim["status"]["modifyVolumeStatus"]["targetVolumeAttributesClassName"],
    ];
    names.into_iter().filter_map(Value::as_str).filter(|name| !name.is_empty()).collect()
}

/// Whether all scopes of a quota hold for the object.
pub fn scopes_match(group: &str, resource: &str, quota: &Value, object: &Value) -> bool {
    let spec = &quota["spec"];
    let plain = items(spec, "scopes")
        .all(|s| in_scope(group, resource, object, s.as_str().unwrap_or_default(), "Exists", &[]));
    plain
        && items(&spec["scopeSelector"], "matchExpressions").all(|e| {
            let text = |field: &str| e[field].as_str().unwrap_or_default();
            let values: Vec<String> =
                items(e, "values").filter_map(|v| v.as_str().map(str::to_owned)).collect();
            in_scope(group, resource, object, text("scopeName"), text("operator"), &values)
        })
}

fn selected(value: Option<&str>, operator: &str, values: &[String]) -> bool {
    let listed = value.is_some_and(|v| values.iter().any(|x| x == v));
    match operator {
        "In" => listed,
        "NotIn" => !listed,
        "DoesNotExist" => value.is_none(),
        _ => value.is_some(),
    }
}

fn is_best_effort(spec: &Value) -> bool {
    let counts = |list: &Value| {
        amounts(list).iter().any(|(name, amount)| (name == "cpu" || name == "memory") && !amount.is_zero())
    };
    let sets = |v: &Value| counts(&v["resources"]["requests"]) || counts(&v["resources"]["limits"]);
    // Pod-level resources alone decide the QoS class of a pod that has them.
    if spec["resources"].is_object() {
        return !sets(spec);
    }
    !items(spec, "containers").chain(items(spec, "initContainers")).any(sets)
}

fn crosses_namespaces(affinity: &Value) -> bool {
    let crosses =
        |term: &Value| items(term, "namespaces").next().is_some() || !term["namespaceSelector"].is_null();
    ["podAffinity", "podAntiAffinity"].iter().any(|kind| {
        let affinity = &affinity[*kind];
        items(affinity, "requiredDuringSchedulingIgnoredDuringExecution").any(crosses)
            || items(affinity, "preferredDuringSchedulingIgnoredDuringExecution")
                .any(|t| crosses(&t["podAffinityTerm"]))
    })
}

fn compute(requests: &Amounts, limits: &Amounts) -> Amounts {
    let mut out = Amounts::new();
    for name in ["cpu", "memory", "ephemeral-storage"] {
        if let Some(amount) = requests.get(name) {
            out.insert(name.to_owned(), *amount);
            out.insert(format!("requests.{name}"), *amount);
        }
        if let Some(amount) = limits.get(name) {
            out.insert(format!("limits.{name}"), *amount);
        }
    }
    for (name, amount) in requests {
        if name.starts_with("hugepages-") {
            out.insert(name.clone(), *amount);
            out.insert(format!("requests.{name}"), *amount);
        }
        if is_extended(name) {
            out.insert(format!("requests.{name}"), *amount);
        }
    }
    out
}

/// Whether a pod counts against quota: it is not terminal, and not long past its deletion.
fn pod_counts(pod: &Value, now: Timestamp) -> bool {
    if matches!(pod["status"]["phase"].as_str(), Some("Failed" | "Succeeded")) {
        return false;
    }
    let meta = &pod["metadata"];
    let deleted = meta["deletionTimestamp"].as_str().and_then(|t| t.parse::<Timestamp>().ok());
    match (deleted, meta["deletionGracePeriodSeconds"].as_i64()) {
        (Some(deleted), Some(grace)) => now.as_second() <= deleted.as_second() + grace,
        _ => true,
    }
}

/// An object's usage, by quota resource name.
pub fn usage(group: &str, resource: &str, object: &Value, now: Timestamp) -> Amounts {
    let mut out = Amounts::from([(count_name(group, resource), one())]);
    let spec = &object["spec"];
    match (group, resource) {
        ("", "pods") if pod_counts(object, now) => {
            out.insert("pods".into(), one());
            out.extend(compute(&in_use(object, "requests"), &in_use(object, "limits")));
        }
        ("", "services") => {
            out.insert("services".into(), one());
            let ports = items(spec, "ports");
            match spec["type"].as_str() {
                Some("NodePort") => {
                    out.insert("services.nodeports".into(), count(ports.len()));
                }
                Some("LoadBalancer") => {
                    let all = spec["allocateLoadBalancerNodePorts"].as_bool().unwrap_or(true);
                    let given = |p: &&Value| p["nodePort"].as_u64().is_some_and(|n| n != 0);
                    let ports = if all { ports.len() } else { ports.filter(given).count() };
                    out.insert("services.nodeports".into(), count(ports));
                    out.insert("services.loadbalancers".into(), one());
                }
                _ => {}
            }
        }
        ("", "persistentvolumeclaims") => {
            out.insert("persistentvolumeclaims".into(), one());
            let annotation = &object["metadata"]["annotations"]["volume.beta.kubernetes.io/storage-class"];
            let class = annotation.as_str().or_else(|| spec["storageClassName"].as_str()).unwrap_or_default();
            let mut storage = amounts(&spec["resources"]["requests"]).get("storage").copied();
            if let Some(allocated) = amounts(&object["status"]["allocatedResources"]).get("storage") {
                storage = Some(storage.map_or(*allocated, |s| s.max(*allocated)));
            }
            if let Some(storage) = storage {
                out.insert("requests.storage".into(), storage);
            }
            if !class.is_empty() {
                out.insert(format!("{class}{CLASS_SUFFIX}persistentvolumeclaims"), one());
                if let Some(storage) = storage {
                    out.insert(format!("{class}{CLASS_SUFFIX}requests.storage"), storage);
                }
            }
        }
        ("resource.k8s.io", "resourceclaims") => out.extend(devices(spec)),
        ("", other) if PLAIN_COUNTS.contains(&other) => {
            out.insert(other.to_owned(), one());
        }
        _ => {}
    }
    out
}

/// The resources that a quota requires a pod to specify, and the containers that omit them.
pub fn missing(group: &str, resource: &str, object: &Value, tracked: &[&str]) -> Option<String> {
    let spec = &object["spec"];
    if (group, resource) != ("", "pods") || spec["resources"].as_object().is_some_and(|r| !r.is_empty()) {
        return None;
    }
    let mut required: Vec<&str> = tracked.iter().copied().filter(|t| MUST_BE_SET.contains(t)).collect();
    required.sort_unstable();
    let mut lines: Vec<String> = Vec::new();
    for name in required {
        let mut without: Vec<&str> = items(spec, "containers")
            .chain(items(spec, "initContainers"))
            .filter(|c| {
                let resources = &c["resources"];
                !compute(&amounts(&resources["requests"]), &amounts(&resources["limits"])).contains_key(name)
            })
            .filter_map(|c| c["name"].as_str())
            .collect();
        if !without.is_empty() {
            without.sort_unstable();
            lines.push(format!("{name} for: {}", without.join(",")));
        }
    }
    (!lines.is_empty()).then(|| format!("must specify {}", lines.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn shown(group: &str, resource: &str, object: Value) -> String {
        let now = "2030-01-01T00:00:00Z".parse().unwrap();
        let usage = usage(group, resource, &object, now);
        usage.iter().map(|(k, v)| format!("{k}={v}")).collect::<Vec<_>>().join(",")
    }

    #[test]
    fn computes_usage_per_resource() {
        let container = json!({"resources": {"requests": {"cpu": "1", "example.com/gpu": "2"}, "limits": {"memory": "1Gi"}}});
        for (group, resource, object, want) in [
            ("apps", "deployments", json!({}), "count/deployments.apps=1"),
            ("", "configmaps", json!({}), "configmaps=1,count/configmaps=1"),
            (
                "",
                "pods",
                json!({"spec": {"containers": [container]}}),
                "count/pods=1,cpu=1,limits.memory=1Gi,pods=1,requests.cpu=1,requests.example.com/gpu=2",
            ),
            (
                "",
                "pods",
                json!({"spec": {"containers": [{"resources": {"requests": {"deviceclass.resource.kubernetes.io/gpu": "1"}}}]}}),
                "count/pods=1,pods=1,requests.deviceclass.resource.kubernetes.io/gpu=1",
            ),
            ("", "pods", json!({"status": {"phase": "Succeeded"}}), "count/pods=1"),
            (
                "",
                "pods",
                json!({"metadata": {"deletionTimestamp": "2029-01-01T00:00:00Z", "deletionGracePeriodSeconds": 30}}),
                "count/pods=1",
            ),
            (
                "",
                "services",
                json!({"spec": {"type": "LoadBalancer", "ports": [{}, {}]}}),
                "count/services=1,services=1,services.loadbalancers=1,services.nodeports=2",
            ),
            (
                "",
                "services",
                json!({"spec": {"type": "ClusterIP", "ports": [{}]}}),
                "count/services=1,services=1",
            ),
            (
                "",
                "persistentvolumeclaims",
                json!({"spec": {"storageClassName": "gold", "resources": {"requests": {"storage": "1Gi"}}}}),
                "count/persistentvolumeclaims=1,gold.storageclass.storage.k8s.io/persistentvolumeclaims=1,\
              gold.storageclass.storage.k8s.io/requests.storage=1Gi,persistentvolumeclaims=1,requests.storage=1Gi",
            ),
            (
                "resource.k8s.io",
                "resourceclaims",
                json!({"spec": {"devices": {"requests": [
                    {"exactly": {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 2}},
                    {"firstAvailable": [{"deviceClassName": "gpu", "count": 1}, {"deviceClassName": "gpu", "count": 3},
                        {"deviceClassName": "nic", "allocationMode": "All"}]}]}}}),
                "count/resourceclaims.resource.k8s.io=1,gpu.deviceclass.resource.k8s.io/devices=5,\
                 nic.deviceclass.resource.k8s.io/devices=32",
            ),
        ] {
            assert_eq!(shown(group, resource, object), want);
        }
    }

    #[test]
    fn matches_pods_against_quota_scopes() {
        let pod =
            json!({"spec": {"activeDeadlineSeconds": 5, "priorityClassName": "high", "containers": [{}]}});
        for (scope, operator, values, want) in [
            ("Terminating", "Exists", vec![], true),
            ("NotTerminating", "Exists", vec![], false),
            ("BestEffort", "Exists", vec![], true),
            ("NotBestEffort", "Exists", vec![], false),
            ("PriorityClass", "Exists", vec![], true),
            ("PriorityClass", "In", vec!["high".to_owned()], true),
            ("PriorityClass", "NotIn", vec!["high".to_owned()], false),
            ("PriorityClass", "DoesNotExist", vec![], false),
            ("CrossNamespacePodAffinity", "Exists", vec![], false),
        ] {
            assert_eq!(in_scope("", "pods", &pod, scope, operator, &values), want, "{scope} {operator}");
        }
        assert!(!in_scope("", "services", &json!({}), "Terminating", "Exists", &[]));
    }

    #[test]
    fn a_claim_is_in_the_scope_of_every_attributes_class_that_it_refers_to() {
        let changing = json!({"spec": {"volumeAttributesClassName": "a"}, "status": {
            "currentVolumeAttributesClassName": "b", "modifyVolumeStatus": {"targetVolumeAttributesClassName": "c"}}});
        let classless = json!({"spec": {"volumeAttributesClassName": ""}});
        for (operator, value, want) in [
            ("In", "a", [true, false]),
            ("In", "b", [true, false]),
            ("In", "c", [true, false]),
            ("In", "d", [false, false]),
            ("NotIn", "a", [true, true]),
            ("Exists", "", [true, false]),
            ("DoesNotExist", "", [false, true]),
        ] {
            let got = [&changing, &classless].map(|claim| {
                in_scope(
                    "",
                    "persistentvolumeclaims",
                    claim,
                    "VolumeAttributesClass",
                    operator,
                    &[value.into()],
                )
            });
            assert_eq!(got, want, "{operator} {value}");
        }
    }

    #[test]
    fn reports_missing_requests_and_limits() {
        let pod = json!({"spec": {"containers": [{"name": "b"}, {"name": "a"}, {"name": "c", "resources": {"requests": {"cpu": "1"}}}]}});
        assert_eq!(
            missing("", "pods", &pod, &["requests.cpu", "pods", "limits.memory"]).unwrap(),
            "must specify limits.memory for: a,b,c; requests.cpu for: a,b"
        );
        assert!(missing("", "pods", &pod, &["pods"]).is_none());
    }

    #[test]
    fn pod_level_resources_alone_decide_the_best_effort_scope() {
        let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
        for (pod_level, container, want) in
            [(cpu("1"), json!({}), false), (json!({}), cpu("1"), true), (Value::Null, cpu("1"), false)]
        {
            let pod = json!({"spec": {"resources": pod_level, "containers": [{"resources": container}]}});
            assert_eq!(in_scope("", "pods", &pod, "BestEffort", "Exists", &[]), want, "{pod}");
        }
    }
}
