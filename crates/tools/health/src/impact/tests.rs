//! Each case changes a few fields of one small cluster, and asks about its machine `a`.

use std::convert::Infallible;
use std::time::Duration;

use jiff::Timestamp;
use kube::client::Body;
use membership::members::Server;
use serde_json::{Value, json};

use super::read::Answers;
use super::{ApiImpact, Facts, Reader, Recovery, notes};

const NOW: Timestamp = Timestamp::constant(1_700_000_000, 0);
const ADDRESS_A: &str = "192.0.2.1";
const ADDRESS_B: &str = "192.0.2.2";
const POOL_ADDRESS: &str = "192.0.2.200";

fn node(name: &str, address: &str) -> Value {
    json!({"kind": "Node", "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {"conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": address}]}})
}

fn slice(namespace: &str, service: &str, nodes: &[&str]) -> Value {
    json!({"kind": "EndpointSlice", "metadata": {"namespace": namespace, "labels": {"kubernetes.io/service-name": service}},
        "endpoints": Vec::from_iter(nodes.iter().map(|node| json!({"nodeName": node})))})
}

fn published(kind: &str, namespace: &str, name: &str, addresses: &[&str]) -> Value {
    json!({"kind": kind, "metadata": {"namespace": namespace, "name": name},
        "spec": {"rules": [{"http": {"paths": [{"backend": {"service": {"name": "web"}}}]}}]},
        "status": {"loadBalancer": {"ingress": Vec::from_iter(addresses.iter().map(|ip| json!({"ip": ip})))}}})
}

type Change = (&'static str, Value);

/// The Service `shop/web` has one pod, on `a`. In `servers`, `-` marks one that is down and `?` a learner.
fn cluster(servers: &str, changes: &[Change]) -> Facts {
    let mut objects = json!({"a": node("a", ADDRESS_A), "b": node("b", ADDRESS_B), "slice": slice("shop", "web", &["a"]),
        "pod": {"apiVersion": "v1", "kind": "Pod", "spec": {"nodeName": "a", "containers": [{"name": "web"}]},
            "metadata": {"namespace": "shop", "name": "web", "ownerReferences": [{"kind": "ReplicaSet", "controller": true}]}}});
    objects["slice"]["endpoints"][0]["targetRef"] = json!({"namespace": "shop", "name": "web"});
    for (path, value) in changes {
        let field = path.split('.').fold(&mut objects, |object, key| match key.parse::<usize>() {
            Ok(index) => &mut object[index],
            Err(_) => &mut object[key],
        });
        *field = value.clone();
    }

    let server = |word: &str| Server {
        name: word[..1].into(),
        answers: !word.contains('-'),
        votes: !word.contains('?'),
        ..Server::default()
    };
    let mut answers = Answers::default();
    answers.servers = Some(servers.split_whitespace().map(server).collect());
    answers.add("sites", Ok(objects.as_object().unwrap().values().cloned().collect()));

    let facts = answers.into_facts();
    assert!(facts.unknown.is_empty(), "{:?}", facts.unknown);
    facts
}

fn sites(servers: &str, changes: &[Change]) -> String {
    let sites = cluster(servers, changes).impact_of("a").sites;
    Vec::from_iter(sites.iter().map(|site| format!("{site} {:?}", site.recovery))).join(", ")
}

fn second_replica() -> Change {
    ("second", slice("shop", "web", &["b"]))
}

/// Gives the pod a volume that `nodes` can mount.
fn volume_on(nodes: &[&str]) -> Vec<Change> {
    let claim = json!({"namespace": "shop", "name": "data", "uid": "claim"});
    let term =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": nodes}]});
    let volume = json!({"kind": "PersistentVolume", "metadata": {"name": "disk"}, "status": {"phase": "Bound"},
        "spec": {"claimRef": claim, "csi": {"driver": "lvm"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
    vec![
        ("pod.spec.volumes", json!([{"persistentVolumeClaim": {"claimName": "data"}}])),
        ("claim", json!({"kind": "PersistentVolumeClaim", "metadata": claim})),
        ("volume", volume),
    ]
}

#[test]
fn the_quorum_counts_only_voters_that_answer() {
    for (servers, want) in [
        ("a", ApiImpact::LosesOnlyServer),
        ("b", ApiImpact::Unaffected),
        ("a b", ApiImpact::LosesQuorum { left: 1, voters: 2 }),
        ("a b c", ApiImpact::KeepsQuorum { left: 2, voters: 3 }),
        ("a b c-", ApiImpact::LosesQuorum { left: 1, voters: 3 }),
        ("a b c?", ApiImpact::LosesQuorum { left: 1, voters: 2 }),
        ("a b c d-", ApiImpact::LosesQuorum { left: 2, voters: 4 }),
        ("a b c d?-", ApiImpact::KeepsQuorum { left: 2, voters: 3 }),
        ("a? b", ApiImpact::Unaffected),
        ("a- b c", ApiImpact::Unaffected),
        ("a b-", ApiImpact::HasNoQuorum),
    ] {
        assert_eq!(cluster(servers, &[]).impact_of("a").api, want, "{servers}");
    }
}

#[test]
fn with_an_external_datastore_the_api_needs_one_server() {
    for (running, want) in [
        (&["a"][..], ApiImpact::LosesOnlyServer),
        (&["a", "c"], ApiImpact::DependsOnDatastore),
        (&[], ApiImpact::Unknown),
    ] {
        let role = ("a.metadata.labels", json!({"node-role.kubernetes.io/control-plane": ""}));
        let facts = cluster("", &[role, ("api", slice("default", "kubernetes", running))]);
        assert_eq!(["a", "b"].map(|machine| facts.impact_of(machine).api), [want, ApiImpact::Unaffected]);
    }
}

#[test]
fn a_pod_moves_only_with_a_controller_another_node_and_the_api() {
    let owner = "pod.metadata.ownerReferences.0.kind";
    for (path, value, want) in [
        (owner, json!("ReplicaSet"), Recovery::Moves),
        (owner, json!("StatefulSet"), Recovery::NotReplaced),
        (owner, json!("Database"), Recovery::Unknown),
        ("pod.metadata.ownerReferences", json!([]), Recovery::NotReplaced),
        ("pod.spec.tolerations", json!([{"operator": "Exists"}]), Recovery::NotReplaced),
        ("pod.spec.tolerations", json!([{"operator": "Exists", "tolerationSeconds": 300}]), Recovery::Moves),
        ("pod.spec.nodeSelector", json!({"kubernetes.io/hostname": "a"}), Recovery::NoOtherNode),
        (
            "pod.metadata.managedFields",
            json!([{"fieldsV1": {"f:spec": {"f:nodeName": {}}}}]),
            Recovery::NoOtherNode,
        ),
        ("pod.spec.volumes", json!([{"persistentVolumeClaim": {"claimName": "unread"}}]), Recovery::Unknown),
        ("b.spec.unschedulable", json!(true), Recovery::NoOtherNode),
        ("b.spec.taints", json!([{"key": "gpu", "effect": "NoSchedule"}]), Recovery::NoOtherNode),
        ("b.status.conditions", json!([]), Recovery::NoOtherNode),
    ] {
        assert_eq!(
            sites("b", &[(path, value.clone())]),
            format!("Service shop/web {want:?}"),
            "{path}: {value}"
        );
    }
    assert_eq!(sites("a b", &[]), "Service shop/web NeedsApi");
}

#[test]
fn only_files_that_no_other_node_has_pin_a_pod() {
    let host_path = |path: &str| {
        vec![
            ("pod.spec.volumes", json!([{"name": "files", "hostPath": {"path": path}}])),
            ("pod.spec.containers.0.volumeMounts", json!([{"name": "files", "mountPath": "/files"}])),
        ]
    };
    for (changes, want) in [
        (volume_on(&["a"]), (Recovery::NeedsVolume, 1)),
        (volume_on(&["a", "b"]), (Recovery::Moves, 0)),
        (host_path("/srv/shop/"), (Recovery::NeedsVolume, 1)),
        (host_path("/etc/localtime"), (Recovery::Moves, 0)),
    ] {
        let impact = cluster("b", &changes).impact_of("a");
        assert_eq!((impact.sites[0].recovery, impact.volumes.len()), want, "{changes:?}");
    }
}

#[test]
fn a_volume_is_shown_with_the_age_of_its_own_backup() {
    for (saved, hours, want) in [
        ("disk", 1, "(backup 60 minutes old)"),
        ("disk", 30, "(backup 30 hours old)"),
        ("disk", 100, "(backup 4 days old)"),
        ("other", 1, "(no current backup)"),
    ] {
        let status = json!({"lastBackup": NOW - Duration::from_secs(hours * 3600), "volumes": [saved]});
        let mut changes = volume_on(&["a"]);
        changes.push(("backups", json!({"kind": "ConfigMap", "data": {"status": status.to_string()}})));

        let lines = cluster("b", &changes).impact_of("a").lines(NOW);
        assert_eq!(lines[1], format!("Volumes that only it has: shop/data {want}."));
    }
}

#[test]
fn only_a_working_replica_on_another_machine_is_redundancy() {
    assert_eq!(sites("a b c", &[second_replica()]), "");
    assert_eq!(sites("b- c d", &[second_replica()]), "Service shop/web NoOtherNode");

    for change in [
        ("second.endpoints.0.nodeName", json!("a")),
        ("second.endpoints.0.conditions", json!({"ready": true, "serving": false})),
        ("second.endpoints.0.conditions", json!({"serving": true, "terminating": true})),
    ] {
        assert_eq!(sites("b", &[second_replica(), change.clone()]), "Service shop/web Moves", "{change:?}");
    }
}

#[test]
fn an_ingress_stops_with_its_backend_its_only_address_or_its_only_proxy() {
    let ingress = |addresses: &[&str]| ("ingress", published("Ingress", "shop", "site", addresses));
    assert_eq!(sites("b", &[ingress(&[ADDRESS_B])]), "Ingress shop/site Moves");
    assert_eq!(sites("a", &[ingress(&[ADDRESS_A]), second_replica()]), "Ingress shop/site PartOfMachine");

    for (proxies, want) in
        [(&["a"][..], "the Ingress proxy PartOfMachine, Ingress shop/site PartOfMachine"), (&["a", "b"], "")]
    {
        let front = ("front", published("Service", "kube-system", "isopod-ingress", &[POOL_ADDRESS]));
        let proxies = ("proxies", slice("kube-system", "isopod-ingress", proxies));
        assert_eq!(sites("a", &[ingress(&[POOL_ADDRESS]), second_replica(), front, proxies]), want);
    }
}

#[test]
fn a_route_stops_with_its_gateway_or_a_backend_that_gets_traffic() {
    for (address, weight, want) in [
        (ADDRESS_B, 1, "route edge/site Moves"),
        (ADDRESS_A, 1, "route edge/site PartOfMachine"),
        (ADDRESS_B, 0, "Service shop/web Moves"),
    ] {
        let metadata = json!({"namespace": "edge", "name": "site"});
        let gateway =
            json!({"kind": "Gateway", "metadata": metadata, "status": {"addresses": [{"value": address}]}});
        let route = json!({"kind": "TCPRoute", "metadata": metadata, "spec": {"parentRefs": [{"name": "site"}],
            "rules": [{"backendRefs": [{"namespace": "shop", "name": "web", "weight": weight}]}]}});
        assert_eq!(sites("b", &[("gateway", gateway), ("route", route)]), want);
    }
}

#[test]
fn a_load_balancer_loses_the_machines_own_address_but_not_one_from_a_pool() {
    for (addresses, lost) in [(&[ADDRESS_A, ADDRESS_B][..], vec![ADDRESS_A]), (&[POOL_ADDRESS], vec![])] {
        let changes = [("service", published("Service", "shop", "web", addresses)), second_replica()];
        assert_eq!(sites("b", &changes[..1]), "load balancer shop/web Moves");
        assert_eq!(sites("b", &changes), "");
        assert_eq!(Vec::from_iter(cluster("b", &changes).impact_of("a").addresses), lost);
    }
}

#[test]
fn host_ports_and_the_only_dns_server_stop_but_an_unused_proxy_is_no_loss() {
    for (path, value, want) in [
        (
            "pod.spec.containers.0.ports",
            json!([{"hostPort": 25}, {"containerPort": 80}]),
            "host port 25/TCP PartOfMachine",
        ),
        ("dns", slice("kube-system", "kube-dns", &["a"]), "cluster DNS PartOfMachine"),
        ("dns", slice("kube-system", "kube-dns", &["a", "b"]), ""),
        ("proxies", slice("kube-system", "isopod-ingress", &["a"]), ""),
    ] {
        assert_eq!(sites("a", &[second_replica(), (path, value)]), want);
    }
}

#[test]
fn the_notes_of_a_big_cluster_are_short_and_begin_with_the_worst() {
    let mut facts = cluster("z", &[]);
    for number in 0..1000 {
        let machine = format!("node-{}", number % 50);
        let endpoints = serde_json::from_value(json!([{"nodeName": machine}])).unwrap();
        facts.endpoints.insert(format!("shop/{number}"), endpoints);
        facts.nodes.insert(machine, facts.nodes["b"].clone());
    }

    let lines =
        notes(&Vec::from_iter(facts.machines().into_iter().map(|machine| facts.impact_of(machine))), NOW);
    assert_eq!(lines[0], "If z stops:");
    assert!(lines[3].ends_with("and 16 more."), "{lines:#?}");
    assert_eq!(lines[8..], ["isopod status -o json lists 48 more machines."]);
}

#[test]
fn the_plan_of_the_only_machine_has_just_its_volumes() {
    let mut changes = vec![("b", Value::Null)];
    assert!(cluster("a", &changes).impact_of("a").lines(NOW).is_empty());

    changes.extend(volume_on(&["a"]));
    let lines = cluster("a", &changes).impact_of("a").lines(NOW);
    assert_eq!(lines, ["Volumes that only it has: shop/data (no current backup)."]);
}

#[test]
fn the_json_keeps_its_names() {
    let want = json!({"machine": "a", "api": {"outcome": "losesQuorum", "left": 1, "voters": 2},
        "sites": [{"kind": "service", "name": "shop/web", "recovery": "needsVolume"}],
        "volumes": [{"name": "shop/data", "hostPath": null, "backup": {"time": null, "remark": "backups are off"}}],
        "pods": {"needsVolume": 1}, "addresses": [], "unknown": []});
    assert_eq!(json!(cluster("a b", &volume_on(&["a"])).impact_of("a")), want);
}

#[test]
fn a_machine_that_the_cluster_does_not_know_is_not_called_harmless() {
    let impact = cluster("a", &[]).impact_of("stranger");
    assert_eq!((impact.api, impact.unknown.len()), (ApiImpact::Unknown, 1));
}

#[tokio::test(start_paused = true)]
async fn an_api_that_hangs_delays_the_answer_once_and_leaves_it_unknown() {
    let hang = |_: http::Request<Body>| std::future::pending::<Result<http::Response<Body>, Infallible>>();
    let client = kube::Client::new(tower::service_fn(hang), "default");
    let agent = Reader::Agent { node: "a".into(), kubelet: client.clone(), kube_proxy: client.clone() };

    for (reader, api) in [
        (Reader::Administrator { client, servers: None }, ApiImpact::Unknown),
        (agent, ApiImpact::Unaffected),
    ] {
        let began = tokio::time::Instant::now();
        let impact = Facts::read(&reader, Duration::from_secs(3)).await.impact_of("a");
        assert_eq!((began.elapsed().as_secs(), impact.api), (3, api));

        let text = impact.lines(NOW).join("\n");
        assert!(text.contains("gave no answer") && !text.contains("No site"), "{text}");
    }
}
