//! Scheduling on whole clusters: the plugins' combined results, and that cached results never change a later decision.

use std::collections::BTreeSet;
use std::sync::Arc;

use apimachinery::object::Encoded;
use kube_scheduler::pod::Pod;
use kube_scheduler::profile::Profile;
use kube_scheduler::schedule::{Decision, Memory, choose, decide, feasible, reject_early, schedule};
use kube_scheduler::snapshot::Snapshot;
use serde_json::{Value, json};

fn encoded(value: &Value) -> Encoded {
    Encoded::new(serde_json::to_vec(value).unwrap().into(), 1, |_| vec![]).unwrap()
}

fn node(name: &str, labels: Value, more: Value) -> Encoded {
    let mut all = json!({"kubernetes.io/hostname": name});
    all.as_object_mut().unwrap().extend(labels.as_object().unwrap().clone());
    let mut node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "uid": name, "labels": all},
        "spec": {}, "status": {"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "10"}}});
    for (key, value) in more.as_object().unwrap() {
        node["spec"][key] = value.clone();
    }
    encoded(&node)
}

/// A pod on `on`, or on no node.
fn pod(name: &str, app: &str, on: &str, spec: Value) -> Arc<Pod> {
    let mut value = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"app": app}},
        "spec": {"nodeName": on, "containers": [{"name": "c", "image": "i",
            "resources": {"requests": {"cpu": "100m", "memory": "100Mi"}}}]}});
    for (key, part) in spec.as_object().unwrap() {
        value["spec"][key] = part.clone();
    }
    Arc::new(Pod::decode(&encoded(&value)).unwrap())
}

fn spread(key: &str, skew: i64, when: &str) -> Value {
    json!({"topologySpreadConstraints": [{"maxSkew": skew, "topologyKey": key, "whenUnsatisfiable": when,
        "labelSelector": {"matchLabels": {"app": "a"}}}]})
}

fn apart(app: &str, key: &str) -> Value {
    json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": key}]}}})
}

fn together(app: &str, key: &str) -> Value {
    json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": key}]}}})
}

fn prefer(app: &str, kind: &str, weight: i64) -> Value {
    json!({"affinity": {kind: {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": weight,
        "podAffinityTerm": {"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": "zone"}}]}}})
}

/// Two zones: x with nodes a and b, y with c.
fn zones() -> Snapshot {
    let mut snapshot = Snapshot::default();
    for (name, zone) in [("a", "x"), ("b", "x"), ("c", "y")] {
        snapshot.set_node(&node(name, json!({"zone": zone}), json!({}))).unwrap();
    }
    snapshot
}

#[test]
fn affinity_and_spread_filter_nodes() {
    const HOST: &str = "kubernetes.io/hostname";
    let on = |nodes: &[&str], app: &str, spec: Value| -> Vec<Arc<Pod>> {
        nodes.iter().enumerate().map(|(i, n)| pod(&format!("{app}{i}"), app, n, spec.clone())).collect()
    };
    let plain = json!({});
    let cases = [
        ("any", vec![], plain.clone(), "a b c"),
        ("apart by host", on(&["a"], "a", plain.clone()), apart("a", HOST), "b c"),
        ("apart by zone", on(&["a"], "a", plain.clone()), apart("a", "zone"), "c"),
        ("apart by others' wish", on(&["a"], "b", apart("a", "zone")), plain.clone(), "c"),
        ("together", on(&["c"], "b", plain.clone()), together("b", "zone"), "c"),
        ("together with nobody there", vec![], together("b", "zone"), ""),
        ("the first of a group", vec![], together("a", "zone"), "a b c"),
        ("spread by zone", on(&["a"], "a", plain.clone()), spread("zone", 1, "DoNotSchedule"), "c"),
        (
            "spread with some slack",
            on(&["a"], "a", plain.clone()),
            spread("zone", 2, "DoNotSchedule"),
            "a b c",
        ),
        ("spread by a label that is nowhere", vec![], spread("rack", 1, "DoNotSchedule"), ""),
        ("spread by host", on(&["a", "c"], "a", plain.clone()), spread(HOST, 1, "DoNotSchedule"), "b"),
        ("others do not count", on(&["a", "a"], "b", plain), spread(HOST, 1, "DoNotSchedule"), "a b c"),
    ];
    for (what, running, spec, want) in cases {
        let mut snapshot = zones();
        running.into_iter().for_each(|p| snapshot.place(p));
        let found =
            feasible(&Profile::default(), &pod("new", "a", "", spec), &snapshot, &mut Memory::default());
        let names: Vec<&str> =
            found.scores.iter().map(|(slot, _)| snapshot.nodes[*slot].name.as_str()).collect();
        assert_eq!(names.join(" "), want, "{what}");
    }
}

#[test]
fn the_node_with_the_highest_score_is_chosen() {
    let busy = |app: &str, node: &str| pod(&format!("{app}-{node}"), app, node, json!({}));
    let cases = [
        ("the emptiest node", vec![busy("x", "a"), busy("x", "b")], json!({}), "c"),
        ("near a friend", vec![busy("b", "a"), busy("b", "b")], prefer("b", "podAffinity", 50), "a b"),
        ("far from a foe", vec![busy("b", "c")], prefer("b", "podAntiAffinity", 50), "a b"),
        (
            "in the emptier zone",
            vec![busy("a", "a"), busy("z", "c")],
            spread("zone", 1, "ScheduleAnyway"),
            "c",
        ),
    ];
    for (what, running, spec, want) in cases {
        let mut snapshot = zones();
        running.into_iter().for_each(|p| snapshot.place(p));
        let new = pod("new", "a", "", spec);
        let chosen: BTreeSet<String> = (0..6)
            .map(|tie| match schedule(&new, &snapshot, tie) {
                Decision::Node(node) => node,
                Decision::Unschedulable(why) => why.message(),
            })
            .collect();
        let chosen: Vec<String> = chosen.into_iter().collect();
        assert_eq!(chosen.join(" "), want, "{what}");
    }
}

#[test]
fn unschedulable_pods_get_upstreams_messages() {
    let message = |snapshot: &Snapshot, spec: Value| match schedule(&pod("new", "a", "", spec), snapshot, 0) {
        Decision::Node(node) => node,
        Decision::Unschedulable(why) => why.message(),
    };
    let mut snapshot = zones();
    let taint = json!({"taints": [{"key": "k", "effect": "NoSchedule"}]});
    snapshot.set_node(&node("d", json!({}), taint)).unwrap();
    let huge =
        json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "100", "memory": "1Ti"}}}]});
    let only = |name: &str| {
        json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
            {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]}]}}}})
    };
    for (spec, want) in [
        (
            huge,
            "0/4 nodes are available: 1 node(s) had untolerated taint(s), 3 Insufficient cpu, 3 Insufficient memory.",
        ),
        (
            json!({"nodeSelector": {"x": "y"}}),
            "0/4 nodes are available: 1 node(s) had untolerated taint(s), 3 node(s) didn't match Pod's node affinity/selector.",
        ),
        (
            only("d"),
            "0/4 nodes are available: 1 node(s) had untolerated taint(s), 3 node(s) didn't satisfy plugin(s) [NodeAffinity].",
        ),
        (only("a"), "a"),
        (
            json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}),
            "0/4 nodes are available: persistentvolumeclaim \"data\" not found.",
        ),
    ] {
        assert_eq!(message(&snapshot, spec), want);
    }
    assert_eq!(message(&Snapshot::default(), json!({})), "no nodes available to schedule pods");
}

/// A claim of class `local`, and whatever else its pod needs.
fn with_claim(snapshot: &mut Snapshot, mode: &str) -> Value {
    let class =
        json!({"metadata": {"name": "local", "uid": "c"}, "provisioner": "p", "volumeBindingMode": mode});
    snapshot.storage.set_class(&encoded(&class)).unwrap();
    let claim = json!({"metadata": {"name": "data", "namespace": "default", "uid": "u"},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "local",
            "resources": {"requests": {"storage": "1Gi"}}}});
    snapshot.storage.set_claim(&encoded(&claim)).unwrap();
    json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]})
}

#[test]
fn pods_follow_their_volumes() {
    let volume = |node: &str, size: &str| {
        encoded(
            &json!({"metadata": {"name": format!("pv-{node}"), "uid": node}, "status": {"phase": "Available"},
            "spec": {"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "storageClassName": "local",
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                    {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}]}}}}),
        )
    };
    let nodes = |snapshot: &Snapshot, spec: Value| {
        let found =
            feasible(&Profile::default(), &pod("new", "a", "", spec), snapshot, &mut Memory::default());
        let names: Vec<&str> =
            found.scores.iter().map(|(slot, _)| snapshot.nodes[*slot].name.as_str()).collect();
        if names.is_empty() { found.refused.message() } else { names.join(" ") }
    };
    let mut snapshot = zones();
    let spec = with_claim(&mut snapshot, "Immediate");
    assert_eq!(
        nodes(&snapshot, spec),
        "0/3 nodes are available: pod has unbound immediate PersistentVolumeClaims."
    );
    let spec = with_claim(&mut snapshot, "WaitForFirstConsumer");
    assert_eq!(nodes(&snapshot, spec.clone()), "a b c", "a volume can be made anywhere");
    let class = json!({"metadata": {"name": "local", "uid": "c"}, "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer"});
    snapshot.storage.set_class(&encoded(&class)).unwrap();
    assert_eq!(
        nodes(&snapshot, spec.clone()),
        "0/3 nodes are available: 3 node(s) didn't find available persistent volumes to bind."
    );
    snapshot.storage.set_volume(&volume("a", "500Mi")).unwrap();
    snapshot.storage.set_volume(&volume("b", "5Gi")).unwrap();
    assert_eq!(nodes(&snapshot, spec.clone()), "b", "where a large enough one is");
    let bound = json!({"metadata": {"name": "data", "namespace": "default", "uid": "u",
            "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
        "spec": {"storageClassName": "local", "volumeName": "pv-a", "accessModes": ["ReadWriteOncePod"]}});
    snapshot.storage.set_claim(&encoded(&bound)).unwrap();
    assert_eq!(nodes(&snapshot, spec.clone()), "a", "where it is bound");
    snapshot.place(pod("user", "b", "c", spec.clone()));
    let refused = nodes(&snapshot, spec);
    assert!(refused.contains("ReadWriteOncePod access mode already in-use by another pod"), "{refused}");
}

/// A deterministic pseudo-random generator.
struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.0 >> 33) as usize) % sides
    }
}

#[test]
fn cached_decisions_equal_fresh_ones() {
    const HOST: &str = "kubernetes.io/hostname";
    let shapes = [
        json!({}),
        json!({"nodeSelector": {"zone": "x"}}),
        json!({"tolerations": [{"operator": "Exists"}]}),
        json!({"containers": [{"name": "c", "image": "i", "ports": [{"containerPort": 1, "hostPort": 80}],
            "resources": {"requests": {"cpu": "1"}}}]}),
        apart("a", HOST),
        apart("b", "zone"),
        together("c", "zone"),
        prefer("a", "podAffinity", 10),
        prefer("b", "podAntiAffinity", 20),
        spread("zone", 1, "DoNotSchedule"),
        spread(HOST, 2, "ScheduleAnyway"),
    ];
    for seed in 0..20 {
        let mut dice = Dice(seed);
        let (mut snapshot, mut memory, mut running) =
            (Snapshot::default(), Memory::default(), BTreeSet::<String>::new());
        // Half of the clusters have no inter-pod constraints, to exercise the fast path that does not visit every node.
        let shapes = if seed % 2 == 0 { &shapes[..] } else { &shapes[..4] };
        for step in 0..150 {
            let name = format!("n{}", dice.roll(8));
            match dice.roll(10) {
                0 => snapshot.remove_node(&name),
                1..=3 => {
                    let zone = ["x", "y", "z"][dice.roll(3)];
                    let labels = json!({"zone": zone});
                    let taints = match dice.roll(4) {
                        0 => json!([{"key": "k", "effect": "NoSchedule"}]),
                        1 => json!([{"key": "k", "effect": "PreferNoSchedule"}]),
                        _ => json!([]),
                    };
                    let unschedulable = dice.roll(8) == 0;
                    let more = json!({"taints": taints, "unschedulable": unschedulable});
                    snapshot.set_node(&node(&name, labels, more)).unwrap();
                }
                4 => {
                    if let Some(uid) = running.pop_first() {
                        snapshot.displace(&uid);
                    }
                }
                _ => {
                    let shape = shapes[dice.roll(shapes.len())].clone();
                    let uid = format!("p{step}");
                    snapshot.place(pod(&uid, ["a", "b", "c"][dice.roll(3)], &name, shape));
                    running.insert(uid);
                }
            }
            let shape = shapes[dice.roll(shapes.len())].clone();
            let new = pod("new", ["a", "b", "c"][dice.roll(3)], "", shape);
            let profile = Profile::default();
            let kept = feasible(&profile, &new, &snapshot, &mut memory);
            let fresh = feasible(&profile, &new, &snapshot, &mut Memory::default());
            assert_eq!(kept.scores, fresh.scores, "seed {seed}, step {step}, {:?}", new.terms);
            assert_eq!(kept.refused.message(), fresh.refused.message(), "seed {seed}, step {step}");
            if let Some(early) = reject_early(&profile, &new, &snapshot, &mut memory) {
                assert_eq!(early.message(), fresh.refused.message(), "seed {seed}, step {step}");
            }
            let tie = dice.roll(100) as u64;
            let want = choose(&fresh.scores, tie).map(|slot| snapshot.nodes[slot].name.clone());
            let chosen = match decide(&profile, &new, &snapshot, &mut memory, tie) {
                Decision::Node(name) => Some(name),
                Decision::Unschedulable(_) => None,
            };
            assert_eq!(chosen, want, "seed {seed}, step {step}");
        }
    }
}
