//! Table tests of the shared rules: for pods, and for pods on nodes.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, Taint};
use pod_rules::placement::{self, NodeView};
use pod_rules::ports::host_ports;
use pod_rules::{Asks, HostPort, QosClass};
use serde_json::{Value, json};

fn pod(spec: Value) -> Pod {
    serde_json::from_value(json!({"spec": spec})).unwrap()
}

fn container(requests: Value, more: Value) -> Value {
    let mut out = json!({"name": "c", "resources": {"requests": requests}});
    out.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    out
}

#[test]
fn requests_are_the_peak_over_init_and_regular_containers() {
    let c = |cpu: &str| container(json!({"cpu": cpu}), json!({}));
    let sidecar = |cpu: &str| container(json!({"cpu": cpu}), json!({"restartPolicy": "Always"}));
    let cases = [
        ("containers add up", json!({"containers": [c("100m"), c("1")]}), 1100),
        ("a large init container", json!({"containers": [c("1")], "initContainers": [c("2"), c("3")]}), 3000),
        ("a small one", json!({"containers": [c("1")], "initContainers": [c("500m")]}), 1000),
        ("a sidecar runs on", json!({"containers": [c("1")], "initContainers": [sidecar("1")]}), 2000),
        (
            "an init container beside the sidecars before it",
            json!({"containers": [c("1")], "initContainers": [sidecar("1"), c("5"), sidecar("2")]}),
            6000,
        ),
        (
            "an init container before the sidecars",
            json!({"containers": [c("1")], "initContainers": [c("3"), sidecar("1")]}),
            3000,
        ),
        (
            "the pod as a whole",
            json!({"containers": [c("4")], "resources": {"requests": {"cpu": "2"}}}),
            2000,
        ),
        (
            "a limit alone",
            json!({"containers": [{"name": "c", "resources": {"limits": {"cpu": "3"}}}, c("1")]}),
            4000,
        ),
        ("overhead", json!({"containers": [c("1")], "overhead": {"cpu": "250m"}}), 1250),
        (
            "overhead on the pod as a whole",
            json!({"containers": [c("1")], "overhead": {"cpu": "250m"}, "resources": {"requests": {"cpu": "2"}}}),
            2250,
        ),
    ];
    for (what, spec, want) in cases {
        assert_eq!(Asks::requests(&pod(spec)).total().milli_cpu, want, "{what}");
    }
}

#[test]
fn all_kinds_of_resources_count() {
    let amounts = json!({"cpu": "1", "memory": "1Gi", "ephemeral-storage": "1G", "hugepages-2Mi": "4Mi", "x.io/gpu": "2"});
    let total = Asks::requests(&pod(json!({
        "containers": [container(amounts, json!({})), {"name": "d"}],
        "resources": {"requests": {"hugepages-2Mi": "8Mi", "x.io/gpu": "9"}}})))
    .total();
    let found = ["cpu", "memory", "ephemeral-storage", "hugepages-2Mi", "x.io/gpu"].map(|n| total.get(n));
    assert_eq!(found, [1000, 1 << 30, 1_000_000_000, 8 << 20, 2]);
}

#[test]
fn containers_without_requests_are_scored_with_defaults() {
    let asks = Asks::requests(&pod(
        json!({"containers": [{"name": "a"}, container(json!({"cpu": "0"}), json!({}))]}),
    ));
    assert_eq!(asks.total().milli_cpu, 0);
    let scored = asks.total_with_stand_ins();
    assert_eq!((scored.milli_cpu, scored.memory), (100, 400 << 20));
}

#[test]
fn a_resize_under_way_holds_the_larger_amount() {
    let cases =
        [("1", "2", "2", "", 2000), ("3", "2", "2", "Deferred", 3000), ("3", "2", "2", "Infeasible", 2000)];
    for (wanted, actual, allocated, pending, want) in cases {
        let pod: Pod = serde_json::from_value(json!({
            "spec": {"containers": [container(json!({"cpu": wanted}), json!({}))]},
            "status": {
                "conditions": [{"type": "PodResizePending", "status": "True", "reason": pending}],
                "containerStatuses": [{"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                    "allocatedResources": {"cpu": allocated}, "resources": {"requests": {"cpu": actual}}}]}}))
        .unwrap();
        assert_eq!(Asks::requests(&pod).total().milli_cpu, want, "{wanted} {actual} {pending}");
    }
}

#[test]
fn quality_of_service() {
    let full =
        json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1Gi"}});
    let with = |resources: Value| json!({"name": "c", "resources": resources});
    for (what, spec, want) in [
        ("nothing", json!({"containers": [{"name": "c"}]}), "BestEffort"),
        ("zero", json!({"containers": [with(json!({"requests": {"cpu": "0"}}))]}), "BestEffort"),
        ("a device", json!({"containers": [with(json!({"limits": {"x.io/gpu": "1"}}))]}), "BestEffort"),
        ("requests are limits", json!({"containers": [with(full.clone())]}), "Guaranteed"),
        (
            "limits alone",
            json!({"containers": [with(json!({"limits": {"cpu": "1", "memory": "1"}}))]}),
            "Guaranteed",
        ),
        ("one says nothing", json!({"containers": [with(full.clone()), {"name": "d"}]}), "Burstable"),
        (
            "an init container says nothing",
            json!({"containers": [with(full.clone())], "initContainers": [{"name": "i"}]}),
            "Burstable",
        ),
        ("one resource", json!({"containers": [with(json!({"limits": {"cpu": "1"}}))]}), "Burstable"),
        ("the pod as a whole", json!({"containers": [{"name": "c"}], "resources": full}), "Guaranteed"),
    ] {
        assert_eq!(QosClass::from_spec(&pod(spec)).name(), want, "{what}");
    }
}

#[test]
fn host_ports_of_what_runs() {
    let with_port = |port: i32, policy: Value| json!({"name": "c", "restartPolicy": policy, "ports": [{"containerPort": 1, "hostPort": port}]});
    let pod = pod(json!({
        "containers": [with_port(80, Value::Null), {"name": "d", "ports": [{"containerPort": 5}]}],
        "initContainers": [with_port(81, Value::Null), with_port(82, json!("Always"))]}));
    assert_eq!(host_ports(&pod).iter().map(|p| p.port).collect::<Vec<_>>(), [80, 82]);
}

#[test]
fn which_host_ports_conflict() {
    for (a, b, want) in [
        (("", "", 80), ("", "TCP", 80), true),
        (("", "TCP", 80), ("", "TCP", 81), false),
        (("", "TCP", 80), ("", "UDP", 80), false),
        (("0.0.0.0", "TCP", 80), ("1.2.3.4", "TCP", 80), true),
        (("1.2.3.4", "TCP", 80), ("1.2.3.5", "TCP", 80), false),
        (("::", "TCP", 80), ("::", "TCP", 80), true),
        (("::", "TCP", 80), ("1.2.3.4", "TCP", 80), false),
        (("::", "TCP", 80), ("", "TCP", 80), true),
    ] {
        let port =
            |(address, protocol, port): (&str, &str, i32)| HostPort::new(address, protocol, port).unwrap();
        assert_eq!(port(a).conflicts(&port(b)), want, "{a:?} {b:?}");
        assert_eq!(port(b).conflicts(&port(a)), want, "{b:?} {a:?}");
    }
}

#[test]
fn which_nodes_a_pod_selects() {
    let labels: BTreeMap<String, String> =
        [("zone", "a"), ("cpus", "8")].map(|(k, v)| (k.to_owned(), v.to_owned())).into();
    let node = NodeView { name: "n", labels: &labels };
    let term = |key: &str, operator: &str, values: Value| json!([{"matchExpressions": [{"key": key, "operator": operator, "values": values}]}]);
    for (selector, terms, want) in [
        (json!({}), Value::Null, true),
        (json!({"zone": "a"}), Value::Null, true),
        (json!({"zone": "b"}), Value::Null, false),
        (json!({"zone": "b"}), term("zone", "In", json!(["a"])), false),
        (json!({}), term("zone", "In", json!(["a", "b"])), true),
        (json!({}), term("zone", "NotIn", json!(["a"])), false),
        (json!({}), term("rack", "NotIn", json!(["a"])), true),
        (json!({}), term("rack", "Exists", json!([])), false),
        (json!({}), term("rack", "DoesNotExist", json!([])), true),
        (json!({}), term("cpus", "Gt", json!(["7"])), true),
        (json!({}), term("cpus", "Lt", json!(["8"])), false),
        (json!({}), term("zone", "Gt", json!(["1"])), false),
        (
            json!({}),
            json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n"]}]}]),
            true,
        ),
        (
            json!({}),
            json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["m"]}]}]),
            false,
        ),
        // One of several terms is enough, and an empty one matches nothing.
        (json!({}), json!([{}, {"matchExpressions": [{"key": "zone", "operator": "Exists"}]}]), true),
        (json!({}), json!([{}]), false),
        (json!({}), json!([]), false),
    ] {
        let affinity = (!terms.is_null()).then(|| {
            json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}})
        });
        let pod = pod(json!({"containers": [], "nodeSelector": selector, "affinity": affinity}));
        let spec = pod.spec.unwrap();
        let matches =
            placement::node_matches(&spec.node_selector.unwrap_or_default(), spec.affinity.as_ref(), node);
        assert_eq!(matches, want, "{selector} {terms}");
    }
}

#[test]
fn which_taints_are_tolerated() {
    for (taint, toleration, want) in [
        ("a=1:NoSchedule", json!({"key": "a", "value": "1"}), true),
        ("a=1:NoSchedule", json!({"key": "a", "operator": "Equal", "value": "2"}), false),
        ("a=1:NoSchedule", json!({"key": "a", "operator": "Exists"}), true),
        ("a=1:NoSchedule", json!({"key": "a", "operator": "Exists", "effect": "NoExecute"}), false),
        ("a=1:NoSchedule", json!({"operator": "Exists"}), true),
        ("a=:NoSchedule", json!({"value": ""}), false),
        ("a=5:NoSchedule", json!({"key": "a", "operator": "Gt", "value": "4"}), true),
        ("a=5:NoSchedule", json!({"key": "a", "operator": "Lt", "value": "5"}), false),
        ("a=x:NoSchedule", json!({"key": "a", "operator": "Lt", "value": "5"}), false),
        ("a=x:NoSchedule", json!({"key": "a", "operator": "Other"}), false),
    ] {
        let (key, rest) = taint.split_once('=').unwrap();
        let (value, effect) = rest.split_once(':').unwrap();
        let parsed =
            Taint { key: key.into(), value: Some(value.into()), effect: effect.into(), ..Taint::default() };
        let toleration = serde_json::from_value(toleration.clone()).unwrap();
        assert_eq!(placement::tolerates(&toleration, &parsed), want, "{taint} {toleration:?}");
        let left = placement::untolerated(&[toleration], std::slice::from_ref(&parsed), &["NoSchedule"]);
        assert_eq!(left.is_none(), want);
        assert!(placement::untolerated(&[], &[parsed], &["NoExecute"]).is_none());
    }
}
