//! Pod admission: whether a bound pod fits this node. Pods that bypassed the scheduler, or were scheduled on incomplete
//! information, are rejected here and fail.

use k8s_openapi::api::core::v1::{Pod, Taint};
use pod_rules::placement::{NodeView, node_matches, tolerates, untolerated};
use pod_rules::ports::host_ports;
use pod_rules::{Asks, HostPort};

use super::pressure::Pressure;
use super::quantity::{self, Resources};
use super::spec::{self, Qos};

/// The operating system of this node's containers.
const OS: &str = "linux";

/// The resources that an admitted pod holds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Claims {
    ports: Vec<HostPort>,
    pub requests: pod_rules::Resources,
    pub is_burstable: bool,
}

/// Why a pod is rejected.
#[derive(Debug, PartialEq)]
pub struct Refusal {
    pub reason: String,
    pub message: String,
}

pub fn claims(pod: &Pod) -> Claims {
    Claims {
        ports: host_ports(pod),
        requests: Asks::requests(pod).total(),
        is_burstable: spec::qos(pod) == Qos::Burstable,
    }
}

/// Whether two pods want the same host port.
pub fn conflict(a: &Claims, b: &Claims) -> bool {
    a.ports.iter().any(|port| b.ports.iter().any(|other| port.conflicts(other)))
}

/// Rejects non-critical pods while the node is under pressure. Under memory pressure alone, it admits pods that are not
/// BestEffort or that tolerate the taint.
pub fn admit_under(pressure: Pressure, pod: &Pod) -> Result<(), Refusal> {
    let conditions = pressure.names();
    if conditions.is_empty() || spec::is_critical(pod) {
        return Ok(());
    }
    if conditions == ["MemoryPressure"] {
        let taint = Taint {
            key: "node.kubernetes.io/memory-pressure".to_owned(),
            effect: "NoSchedule".to_owned(),
            ..Taint::default()
        };
        let mut tolerations = spec::spec(pod).tolerations.iter().flatten();
        if spec::qos(pod) != Qos::BestEffort || tolerations.any(|t| tolerates(t, &taint)) {
            return Ok(());
        }
    }
    let message = format!("Pod was rejected: The node had condition: [{}]. ", conditions.join(" "));
    Err(Refusal { reason: "Evicted".into(), message })
}

/// Rejects a pod that a `NoExecute` taint of the node would evict: by naming the node, it would run there until then.
pub fn admit_tainted(taints: &[Taint], pod: &Pod) -> Result<(), Refusal> {
    let tolerations = spec::spec(pod).tolerations.as_deref().unwrap_or_default();
    if untolerated(tolerations, taints, &["NoExecute"]).is_none() {
        return Ok(());
    }
    let text = "Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate";
    Err(Refusal { reason: "TaintToleration".into(), message: format!("Pod was rejected: {text}") })
}

#[derive(Debug, PartialEq, thiserror::Error)]
#[error(
    "Node didn't have enough resource: {name}, requested: {requested}, used: {used}, capacity: {capacity}"
)]
pub struct InsufficientResource {
    name: String,
    requested: i64,
    used: i64,
    capacity: i64,
}

/// Checks a request against what other pods have left of a resource.
pub fn check_room(name: &str, requested: i64, used: i64, capacity: i64) -> Result<(), InsufficientResource> {
    if requested <= 0 || used + requested <= capacity {
        return Ok(());
    }
    Err(InsufficientResource { name: name.to_owned(), requested, used, capacity })
}

/// Checks a pod against the node and the pods admitted before it.
pub fn admit(
    pod: &Pod,
    wanted: &Claims,
    others: &[Claims],
    allocatable: &Resources,
    node: Option<NodeView<'_>>,
) -> Result<(), Refusal> {
    let refuse = |reason: &str, message: String| {
        Err(Refusal { reason: reason.into(), message: format!("Pod was rejected: {message}") })
    };
    // Checks that do not depend on other pods come first.
    let system = pod.metadata.labels.as_ref().and_then(|l| l.get("kubernetes.io/os"));
    if system.is_some_and(|name| name != OS) {
        let text = "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return refuse("PodOSSelectorNodeLabelDoesNotMatch", text.into());
    }
    if spec::spec(pod).os.as_ref().is_some_and(|os| os.name != OS) {
        let text = "Failed to admit pod as the OS field doesn't match node OS";
        return refuse("PodOSNotSupported", text.into());
    }
    if let Err(error) = super::security_context::check_apparmor(pod, crate::host::machine::apparmor_enabled) {
        return refuse("AppArmor", error.to_string());
    }
    let room = quantity::of(Some(allocatable), "pods").unwrap_or(i64::MAX);
    let count = others.len() as i64;
    if count + 1 > room {
        return refuse(
            "OutOfpods",
            format!("Node didn't have enough resource: pods, requested: 1, used: {count}, capacity: {room}"),
        );
    }
    // The node may not advertise other resources yet, as when a device plugin has not registered.
    let known = pod_rules::Resources::from_typed(Some(allocatable));
    let others_known = known.extended.keys().map(|name| &**name);
    let names = ["cpu", "memory", "ephemeral-storage"].into_iter().filter(|n| allocatable.contains_key(*n));
    for name in names.chain(others_known) {
        let (requested, capacity) = (wanted.requests.get(name), known.get(name));
        let used: i64 = others.iter().map(|c| c.requests.get(name)).sum();
        if let Err(error) = check_room(name, requested, used, capacity) {
            return refuse(&format!("OutOf{name}"), error.to_string());
        }
    }
    if others.iter().any(|o| conflict(wanted, o)) {
        let text = "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
        return refuse("NodePorts", text.into());
    }
    if let Some(node) = node {
        let spec = spec::spec(pod);
        let selector = spec.node_selector.clone().unwrap_or_default();
        if !node_matches(&selector, spec.affinity.as_ref(), node) {
            let text = "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
            return refuse("NodeAffinity", text.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    use serde_json::json;

    fn pod(port: i32, ip: &str, cpu: &str) -> Pod {
        apimachinery::object::typed(&json!({"spec": {"containers": [{
            "name": "a", "ports": [{"containerPort": 1, "hostPort": port, "hostIP": ip}],
            "resources": {"requests": {"cpu": cpu}},
        }]}}))
        .unwrap()
    }

    #[test]
    fn a_pod_must_tolerate_the_no_execute_taints_of_its_node() {
        for (effect, tolerated, fits) in
            [("NoExecute", "other", false), ("NoExecute", "reserved", true), ("NoSchedule", "other", true)]
        {
            let taint = Taint { key: "reserved".into(), effect: effect.into(), ..Taint::default() };
            let spec = json!({"containers": [], "tolerations": [{"key": tolerated, "operator": "Exists"}]});
            let pod: Pod = apimachinery::object::typed(&json!({"spec": spec})).unwrap();
            assert_eq!(admit_tainted(&[taint], &pod).is_ok(), fits, "{effect} {tolerated}");
        }
    }

    #[test]
    fn nodes_under_pressure_reject_pods() {
        let (memory, disk) = (
            Pressure { memory: true, ..Pressure::default() },
            Pressure { memory: true, disk: true, pids: false },
        );
        let best_effort: Pod =
            apimachinery::object::typed(&json!({"spec": {"containers": [{"name": "a"}]}})).unwrap();
        let mut tolerant = best_effort.clone();
        let toleration = json!([{"key": "node.kubernetes.io/memory-pressure", "operator": "Exists"}]);
        tolerant.spec.as_mut().unwrap().tolerations = apimachinery::object::typed(&toleration).unwrap();
        let mut critical = best_effort.clone();
        critical.spec.as_mut().unwrap().priority = Some(2_000_000_000);
        for (pod, pressure, fits) in [
            (&best_effort, Pressure::default(), true),
            (&best_effort, memory, false),
            (&tolerant, memory, true),
            (&tolerant, disk, false),
            (&pod(80, "", "1"), memory, true),
            (&pod(80, "", "1"), disk, false),
            (&critical, disk, true),
        ] {
            assert_eq!(admit_under(pressure, pod).is_ok(), fits, "{pressure:?} {pod:?}");
        }
        let refusal = admit_under(disk, &best_effort).unwrap_err();
        let message = "Pod was rejected: The node had condition: [MemoryPressure DiskPressure]. ";
        assert_eq!((refusal.reason.as_str(), refusal.message.as_str()), ("Evicted", message));
    }

    #[test]
    fn only_pods_that_fit_the_node_are_admitted() {
        let allocatable: Resources = [("cpu", "2"), ("memory", "1Gi"), ("pods", "3")]
            .map(|(k, v)| (k.to_owned(), k8s_openapi::apimachinery::pkg::api::resource::Quantity(v.into())))
            .into();
        let check = |p: &Pod, others: &[&Pod]| {
            let others: Vec<Claims> = others.iter().map(|o| claims(o)).collect();
            admit(p, &claims(p), &others, &allocatable, None).map_err(|r| r.reason)
        };
        let one = pod(80, "", "1");
        assert_eq!(check(&one, &[]), Ok(()));
        assert_eq!(check(&one, &[&pod(81, "", "1")]), Ok(()));
        assert_eq!(check(&one, &[&pod(81, "", "1100m")]), Err("OutOfcpu".into()));
        assert_eq!(check(&one, &[&pod(80, "1.2.3.4", "0")]), Err("NodePorts".into()));
        assert_eq!(check(&pod(80, "4.3.2.1", "0"), &[&pod(80, "1.2.3.4", "0")]), Ok(()));
        for (os, label, want) in [
            ("linux", "linux", Ok(())),
            ("windows", "linux", Err("PodOSNotSupported".into())),
            ("windows", "windows", Err("PodOSSelectorNodeLabelDoesNotMatch".into())),
        ] {
            let mut one = one.clone();
            one.metadata.labels = Some([("kubernetes.io/os".to_owned(), label.to_owned())].into());
            one.spec.as_mut().unwrap().os = Some(k8s_openapi::api::core::v1::PodOS { name: os.to_owned() });
            assert_eq!(check(&one, &[]), want);
        }
        let labels = [("zone".to_owned(), "a".to_owned())].into();
        let node = NodeView { name: "n", labels: &labels };
        for (zone, fits) in [("a", true), ("b", false)] {
            let mut one = one.clone();
            one.spec.as_mut().unwrap().affinity = apimachinery::object::typed(&json!({"nodeAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
                    {"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]}]}}}))
            .unwrap();
            let admitted = admit(&one, &claims(&one), &[], &allocatable, Some(node));
            assert_eq!(
                admitted.map_err(|r| r.reason),
                if fits { Ok(()) } else { Err("NodeAffinity".into()) }
            );
        }
        let none = pod(0, "", "0");
        assert_eq!(check(&none, &[&none, &none, &none]), Err("OutOfpods".into()));
    }
}
