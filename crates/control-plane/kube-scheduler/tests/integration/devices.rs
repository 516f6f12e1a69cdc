//! Table tests of device allocation: claims, and the devices they get on a node.

use std::sync::Arc;

use apimachinery::object::Encoded;
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use kube_scheduler::devices::extended::with_classes;
use kube_scheduler::devices::{self, inventory::Inventory};
use kube_scheduler::node::Node;
use kube_scheduler::pod::Pod;
use kube_scheduler::profile::Profile;
use kube_scheduler::schedule::{Memory, feasible};
use kube_scheduler::snapshot::Snapshot;
use serde_json::{Value, json};

const DRIVER: &str = "gpu.example.com";

/// A cluster with node `n` and its pool of these devices, and a class for the driver's devices.
fn inventory(devices: Value) -> Inventory {
    let mut inventory = Inventory::default();
    slice(
        &mut inventory,
        "s",
        json!({"driver": DRIVER, "nodeName": "n", "devices": devices,
        "pool": {"name": "n", "generation": 1, "resourceSliceCount": 1}}),
    );
    for (name, spec) in [
        (
            "gpu",
            json!({"selectors": [{"cel": {"expression": format!("device.driver == '{DRIVER}'")}}],
            "config": [{"opaque": {"driver": DRIVER, "parameters": {"a": "class"}}}]}),
        ),
        ("any", json!({})),
        ("none", json!({"selectors": [{"cel": {"expression": "false"}}]})),
    ] {
        let class = json!({"metadata": {"name": name}, "spec": spec});
        inventory.put_class(apimachinery::object::typed(&class).unwrap());
    }
    inventory
}

fn slice(inventory: &mut Inventory, name: &str, spec: Value) {
    let slice = json!({"metadata": {"name": name}, "spec": spec});
    inventory.put_slice(name, apimachinery::object::typed(&slice).unwrap());
}

fn claim(name: &str, spec: Value) -> ResourceClaim {
    let meta = json!({"name": name, "namespace": "default", "uid": name});
    apimachinery::object::typed(&json!({"metadata": meta, "spec": {"devices": spec}})).unwrap()
}

fn pod(claims: &[ResourceClaim]) -> Pod {
    let entry = |c: &ResourceClaim| json!({"name": c.metadata.name, "resourceClaimName": c.metadata.name});
    let claims: Vec<Value> = claims.iter().map(entry).collect();
    Pod {
        namespace: "default".into(),
        name: "p".into(),
        uid: "p".into(),
        device_claims: apimachinery::object::typed(&json!(claims)).unwrap(),
        ..Pod::default()
    }
}

fn node(name: &str) -> Node {
    let labels = [("zone".to_owned(), "a".to_owned())].into();
    Node { name: name.into(), labels, known: true, ..Node::default() }
}

/// Allocates the claims on a node, or returns why that fails.
fn allocate(
    inventory: &mut Inventory,
    claims: &[ResourceClaim],
    on: &str,
) -> Result<Vec<AllocationResult>, String> {
    claims.iter().for_each(|claim| inventory.keep(claim.clone()));
    let reason = |r: kube_scheduler::schedule::Rejection| r.reasons.join(", ");
    let own = devices::of_pod(&Profile::default(), &pod(claims), inventory).map_err(reason)?.unwrap();
    let found = devices::allocate(inventory, &own, &node(on)).map_err(reason)?;
    Ok(found.claims.into_iter().filter_map(|(_, allocation)| allocation).collect())
}

/// `request=device` for everything that was allocated.
fn names(allocations: &[AllocationResult]) -> String {
    let results = allocations.iter().flat_map(|a| a.devices.iter()).flat_map(|d| d.results.iter().flatten());
    results.map(|r| format!("{}={}", r.request, r.device)).collect::<Vec<_>>().join(" ")
}

#[test]
fn claims_get_the_devices_that_they_ask_for() {
    const NONE: &str = "cannot allocate all claims";
    let select = |text: &str| json!([{"cel": {"expression": text}}]);
    let model = |m: &str| select(&format!("device.attributes['{DRIVER}'].model == '{m}'"));
    let request = |name: &str, more: Value| {
        let mut exactly = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
        exactly.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({"name": name, "exactly": exactly})
    };
    let numa = |kind: &str| json!([{"requests": [], kind: format!("{DRIVER}/numa")}]);
    let device = |name: &str, model: &str, numa: i64, more: Value| {
        let mut device =
            json!({"name": name, "attributes": {"model": {"string": model}, "numa": {"int": numa}}});
        device.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        device
    };
    let taint = json!({"taints": [{"key": "broken", "effect": "NoSchedule"}]});
    let all = json!([
        device("a", "small", 0, json!({})),
        device("b", "small", 1, json!({})),
        device("c", "large", 1, json!({})),
        device("d", "tainted", 0, taint),
    ]);
    for (what, requests, constraints, want) in [
        ("one", json!([request("r", json!({}))]), json!([]), "r=a"),
        ("two", json!([request("r", json!({"count": 2}))]), json!([]), "r=a r=b"),
        ("too many", json!([request("r", json!({"count": 4}))]), json!([]), NONE),
        ("by model", json!([request("r", json!({"selectors": model("large")}))]), json!([]), "r=c"),
        (
            "the second is left for who needs it",
            json!([request("x", json!({})), request("y", json!({"selectors": model("small"), "count": 2}))]),
            json!([]),
            "x=c y=a y=b",
        ),
        ("alike", json!([request("r", json!({"count": 2}))]), numa("matchAttribute"), "r=b r=c"),
        ("different", json!([request("r", json!({"count": 2}))]), numa("distinctAttribute"), "r=a r=b"),
        ("three different", json!([request("r", json!({"count": 3}))]), numa("distinctAttribute"), NONE),
        (
            "all",
            json!([request(
                "r",
                json!({"allocationMode": "All", "count": null, "selectors": model("small")})
            )]),
            json!([]),
            "r=a r=b",
        ),
        (
            "a class without devices",
            json!([request("r", json!({"deviceClassName": "none"}))]),
            json!([]),
            NONE,
        ),
        (
            "tolerated",
            json!([request(
                "r",
                json!({"selectors": model("tainted"),
                "tolerations": [{"key": "broken", "operator": "Exists"}]})
            )]),
            json!([]),
            "r=d",
        ),
        ("not tolerated", json!([request("r", json!({"selectors": model("tainted")}))]), json!([]), NONE),
        (
            "the first that there is",
            json!([{"name": "r", "firstAvailable": [
                {"name": "best", "deviceClassName": "gpu", "selectors": model("huge")},
                {"name": "good", "deviceClassName": "gpu", "selectors": model("large")},
                {"name": "poor", "deviceClassName": "gpu"}]}]),
            json!([]),
            "r/good=c",
        ),
        (
            "an unknown class",
            json!([request("r", json!({"deviceClassName": "x"}))]),
            json!([]),
            "request r: device class x does not exist",
        ),
        (
            "a selector that fails",
            json!([request(
                "r",
                json!({"selectors": select(&format!("device.attributes['{DRIVER}'].x == 1"))})
            )]),
            json!([]),
            "claim default/c: selector #0: CEL runtime error: no such key: x",
        ),
    ] {
        let claim = claim("c", json!({"requests": requests, "constraints": constraints}));
        let found = allocate(&mut inventory(all.clone()), &[claim], "n");
        assert_eq!(found.map(|f| names(&f)).unwrap_or_else(|e| e), want, "{what}");
    }
}

#[test]
fn devices_in_use_are_left_alone() {
    let one = json!({"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu"}}],
        "config": [{"opaque": {"driver": DRIVER, "parameters": {"a": "claim"}}}]});
    let mut inventory = inventory(json!([{"name": "a"}, {"name": "b"}]));
    let both = [claim("c1", one.clone()), claim("c2", one.clone())];
    let found = allocate(&mut inventory, &both, "n").unwrap();
    assert_eq!(names(&found), "r=a r=b");
    let config = found[0].devices.as_ref().unwrap().config.as_ref().unwrap();
    let sources: Vec<&str> = config.iter().map(|c| c.source.as_str()).collect();
    assert_eq!(sources, ["FromClass", "FromClaim"]);
    let term = &found[0].node_selector.as_ref().unwrap().node_selector_terms[0];
    assert_eq!(term.match_fields.as_ref().unwrap()[0].values.as_deref(), Some(&["n".to_owned()][..]));

    // Assumed, but not yet written.
    inventory.assume(&both[0], &found[0]);
    assert_eq!(names(&allocate(&mut inventory, &[claim("c3", one.clone())], "n").unwrap()), "r=b");
    let again = allocate(&mut inventory, &both[..1], "n");
    assert_eq!(again.unwrap_err(), "resource claim default/c1 is in the process of being allocated");
    inventory.settle(&both[0]);
    // Written.
    let mut written = both[0].clone();
    written.metadata.resource_version = Some("5".into());
    written.status.get_or_insert_default().allocation = Some(found[0].clone());
    inventory.keep(written.clone());
    assert_eq!(names(&allocate(&mut inventory, &[claim("c3", one)], "n").unwrap()), "r=b");
    // The pod can run only where its allocated devices are.
    assert_eq!(allocate(&mut inventory, &[written.clone()], "n").map(|f| f.len()), Ok(0));
    let on_other_node = allocate(&mut inventory, &[written], "m");
    assert_eq!(on_other_node.unwrap_err(), "resourceclaim not available on the node");
    // Admin access is allowed to devices that are already allocated.
    let admin =
        json!({"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu", "adminAccess": true}}]});
    let seen = allocate(&mut inventory, &[claim("c4", admin)], "n").unwrap();
    assert_eq!(names(&seen), "r=a");
    assert_eq!(seen[0].devices.as_ref().unwrap().results.as_ref().unwrap()[0].admin_access, Some(true));
}

#[test]
fn a_claim_for_all_devices_waits_for_each_device_that_is_large_enough() {
    let ask = |mode: &str, amount: &str| {
        json!({"requests": [{"name": "r", "exactly": {"deviceClassName": "any", "allocationMode": mode,
            "capacity": {"requests": {"memory": amount}}}}]})
    };
    let device = |name: &str, size: &str| json!({"name": name, "allowMultipleAllocations": true, "capacity": {"memory": {"value": size}}});
    let mut shared = inventory(json!([device("a", "10"), device("b", "10"), device("small", "1")]));
    let first = [claim("first", ask("ExactCount", "8"))];
    let found = allocate(&mut shared, &first, "n").unwrap();
    shared.assume(&first[0], &found[0]);

    assert_eq!(
        allocate(&mut shared, &[claim("five", ask("All", "5"))], "n").unwrap_err(),
        "cannot allocate all claims"
    );
    assert_eq!(names(&allocate(&mut shared, &[claim("two", ask("All", "2"))], "n").unwrap()), "r=a r=b");
}

#[test]
fn a_configuration_is_listed_once_and_names_no_requests_if_it_is_for_all() {
    let exactly = |name: &str, class: &str| json!({"name": name, "exactly": {"deviceClassName": class}});
    let alternatives = json!({"name": "z", "firstAvailable": [
        {"name": "absent", "deviceClassName": "none"}, {"name": "present", "deviceClassName": "gpu"}]});
    let lists =
        [json!(["x", "y"]), json!(["x", "y", "z"]), json!(["x", "y", "z/present"]), json!(["z/absent"])];
    let config =
        lists.map(|requests| json!({"requests": requests, "opaque": {"driver": DRIVER, "parameters": {}}}));

    for (class, of_class) in [("gpu", json!(null)), ("any", json!(["y", "z/present"]))] {
        let spec =
            json!({"requests": [exactly("x", class), exactly("y", "gpu"), alternatives], "config": config});
        let mut inventory = inventory(json!([{"name": "a"}, {"name": "b"}, {"name": "c"}]));
        let found = allocate(&mut inventory, &[claim("c", spec)], "n").unwrap();

        let listed = found[0].devices.iter().flat_map(|devices| devices.config.iter().flatten());
        let requests: Vec<Value> = listed.map(|config| json!(config.requests)).collect();
        assert_eq!(requests, [of_class, json!(["x", "y"]), json!(null), json!(null)], "{class}");
    }
}

#[test]
fn devices_are_shared_and_cut_as_their_pool_allows() {
    let ask = |amount: &str| {
        json!({"requests": [{"name": "r", "exactly": {"deviceClassName": "any",
            "capacity": {"requests": {"memory": amount}}}}]})
    };
    let mut shared = inventory(json!([{"name": "a", "allowMultipleAllocations": true,
        "capacity": {"memory": {"value": "10Gi"}}}]));
    let claims = [claim("c1", ask("6Gi")), claim("c2", ask("4Gi"))];
    let found = allocate(&mut shared, &claims, "n").unwrap();
    let result = &found[0].devices.as_ref().unwrap().results.as_ref().unwrap()[0];
    assert!(result.share_id.is_some());
    assert_eq!(result.consumed_capacity.as_ref().unwrap()["memory"].0, "6Gi");
    shared.assume(&claims[0], &found[0]);
    assert!(allocate(&mut shared, &[claim("c3", ask("5Gi"))], "n").is_err());
    assert!(allocate(&mut shared, &[claim("c3", ask("4Gi"))], "n").is_ok());

    // A whole device and its halves consume the same memory counter.
    let takes = |amount: &str| json!([{"counterSet": "set", "counters": {"memory": {"value": amount}}}]);
    let mut cut = Inventory::default();
    cut.put_class(apimachinery::object::typed(&json!({"metadata": {"name": "any"}, "spec": {}})).unwrap());
    let pool = json!({"name": "n", "generation": 1, "resourceSliceCount": 2});
    let devices = json!([{"name": "half-1", "consumesCounters": takes("4")},
        {"name": "half-2", "consumesCounters": takes("4")}, {"name": "whole", "consumesCounters": takes("8")}]);
    slice(&mut cut, "s1", json!({"driver": DRIVER, "nodeName": "n", "pool": pool, "devices": devices}));
    let half = json!({"requests": [{"name": "r", "exactly": {"deviceClassName": "any"}}]});
    let incomplete = allocate(&mut cut, &[claim("c", half.clone())], "n");
    assert_eq!(incomplete.unwrap_err(), "cannot allocate all claims", "a slice is missing");
    slice(
        &mut cut,
        "s2",
        json!({"driver": DRIVER, "nodeName": "n", "pool": pool,
        "sharedCounters": [{"name": "set", "counters": {"memory": {"value": "8"}}}]}),
    );
    let all = [claim("c1", half.clone()), claim("c2", half.clone())];
    assert_eq!(names(&allocate(&mut cut, &all, "n").unwrap()), "r=half-1 r=half-2");
    let three = [claim("c1", half.clone()), claim("c2", half.clone()), claim("c3", half)];
    assert!(allocate(&mut cut, &three, "n").is_err());
}

#[test]
fn a_selector_that_fails_on_one_node_keeps_the_pod_from_all() {
    let mut snapshot = Snapshot::default();
    snapshot.devices = inventory(json!([{"name": "a", "attributes": {"ok": {"bool": true}}}]));
    let pool = json!({"name": "m", "generation": 1, "resourceSliceCount": 1});
    slice(
        &mut snapshot.devices,
        "m",
        json!({"driver": DRIVER, "nodeName": "m", "pool": pool, "devices": [{"name": "b"}]}),
    );
    for name in ["n", "m"] {
        let node =
            json!({"metadata": {"name": name, "uid": name}, "status": {"allocatable": {"pods": "10"}}});
        let node = Encoded::new(serde_json::to_vec(&node).unwrap().into(), 1, |_| vec![]).unwrap();
        snapshot.set_node(&node).unwrap();
    }
    let selector = json!({"cel": {"expression": format!("device.attributes['{DRIVER}'].ok")}});
    let request = json!({"name": "r", "exactly": {"deviceClassName": "gpu", "selectors": [selector]}});
    let claim = claim("c", json!({"requests": [request]}));
    snapshot.devices.keep(claim.clone());
    let found = feasible(&Profile::default(), &Arc::new(pod(&[claim])), &snapshot, &mut Memory::default());
    assert_eq!(found.scores, []);
    assert_eq!(
        found.refused.message(),
        "running \"DynamicResources\" filter plugin: claim default/c: selector #0: CEL runtime error: no such key: ok"
    );
}

#[test]
fn pods_wait_for_claims_that_are_still_to_be_made() {
    let entry = json!([{"name": "gpu", "resourceClaimTemplateName": "t"}]);
    let mut pod = pod(&[]);
    pod.device_claims = apimachinery::object::typed(&entry).unwrap();
    let why = devices::of_pod(&Profile::default(), &pod, &Inventory::default()).unwrap_err();
    assert_eq!(why.reasons, ["pod \"default/p\": ResourceClaim not created yet"]);
    assert!(!why.resolvable);
}

#[test]
fn device_classes_offer_extended_resources_where_nodes_have_none() {
    let encoded =
        |value: &Value| Encoded::new(serde_json::to_vec(value).unwrap().into(), 1, |_| vec![]).unwrap();
    let mut snapshot = Snapshot::default();
    snapshot.devices = inventory(json!([{"name": "a"}, {"name": "b"}]));
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "example.com/gpu"}});
    snapshot.devices.put_class(apimachinery::object::typed(&class).unwrap());
    // A device plugin on one node, devices for claims on another, and nothing on the third.
    for (name, gpus) in [("plugin", "1"), ("n", "0"), ("bare", "0")] {
        let allocatable = json!({"cpu": "4", "memory": "8Gi", "pods": "10", "example.com/gpu": gpus});
        let node = json!({"metadata": {"name": name, "uid": name}, "status": {"allocatable": allocatable}});
        snapshot.set_node(&encoded(&node)).unwrap();
    }
    let asking = |resource: &str, count: &str| {
        let pod = json!({"metadata": {"name": "p", "namespace": "default", "uid": "p"}, "spec": {"containers": [
            {"name": "c", "resources": {"requests": {"cpu": "1", resource: count}}}]}});
        Arc::new(Pod::decode(&encoded(&pod)).unwrap())
    };
    let profile = Profile::default();
    for (resource, count, want) in [
        ("example.com/gpu", "1", "plugin n"),
        ("example.com/gpu", "2", "n"),
        ("example.com/gpu", "3", ""),
        ("deviceclass.resource.kubernetes.io/gpu", "2", "n"),
        ("example.com/other", "1", ""),
    ] {
        let pod = with_classes(asking(resource, count), &snapshot.devices);
        let found = feasible(&profile, &pod, &snapshot, &mut Memory::default());
        let nodes: Vec<&str> = found.scores.iter().map(|(slot, _)| &*snapshot.nodes[*slot].name).collect();
        assert_eq!(nodes.join(" "), want, "{count} of {resource}");
    }

    let pod = with_classes(asking("example.com/gpu", "2"), &snapshot.devices);
    let own = devices::of_pod(&profile, &pod, &snapshot.devices).unwrap().unwrap();
    let found = devices::allocate(&snapshot.devices, &own, snapshot.node("n").unwrap()).unwrap();
    let (claim, allocation) = &found.claims[0];
    assert_eq!(claim.metadata.generate_name.as_deref(), Some("p-extended-resources-"));
    assert_eq!(names(&[allocation.clone().unwrap()]), "container-0-request-1=a container-0-request-1=b");
    assert_eq!(found.extended[0].container_name, "c");
    let here = devices::allocate(&snapshot.devices, &own, snapshot.node("plugin").unwrap()).unwrap();
    assert!(here.is_empty(), "the node's own");

    // A claim left by an earlier attempt must be deleted first.
    let mut left = (**claim).clone();
    left.metadata.name = Some("p-extended-resources-1".into());
    snapshot.devices.keep(left);
    let own = devices::of_pod(&profile, &pod, &snapshot.devices).unwrap().unwrap();
    assert!(devices::allocate(&snapshot.devices, &own, snapshot.node("n").unwrap()).is_err());
    let stale = devices::misplaced(&own, &pod, &[]).unwrap();
    assert_eq!(stale.metadata.name.as_deref(), Some("p-extended-resources-1"));
}

#[test]
fn a_search_that_times_out_rejects_only_its_node() {
    let devices = |count: usize| -> Value { (0..count).map(|n| json!({"name": format!("d{n}")})).collect() };
    let mut inventory = inventory(devices(11));
    let pool = json!({"name": "m", "generation": 1, "resourceSliceCount": 1});
    slice(
        &mut inventory,
        "m",
        json!({"driver": DRIVER, "nodeName": "m", "devices": devices(12), "pool": pool}),
    );
    let requests: Value =
        (0..12).map(|n| json!({"name": format!("r{n}"), "exactly": {"deviceClassName": "any"}})).collect();
    let claim = claim("c", json!({"requests": requests}));
    inventory.keep(claim.clone());

    let file = json!({"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
        "profiles": [{"pluginConfig": [{"name": "DynamicResources", "args": {"filterTimeout": "50ms"}}]}]});
    let configuration = kube_scheduler::Configuration::parse(file.to_string().as_bytes(), "test").unwrap();
    let own = devices::of_pod(&configuration.profiles[0], &pod(&[claim]), &inventory).unwrap().unwrap();

    let rejection = devices::allocate(&inventory, &own, &node("n")).unwrap_err();
    assert_eq!(rejection.reasons, ["timed out trying to allocate devices"]);
    assert!(!rejection.aborts);
    assert!(devices::allocate(&inventory, &own, &node("m")).is_ok());
}

#[test]
fn a_claim_for_more_devices_than_it_can_hold_is_told_the_limit() {
    let request = |name: &str| json!({"name": name, "exactly": {"deviceClassName": "any", "count": 17}});
    let claim = claim("c", json!({"requests": [request("x"), request("y")]}));
    let error = allocate(&mut inventory(json!([])), &[claim], "n").unwrap_err();
    assert_eq!(error, "claim default/c: number of requested devices 34 exceeds the claim limit of 32");
}

#[test]
fn the_timeout_covers_selectors() {
    let mut inventory = inventory(json!([{"name": "d"}]));
    let request = json!({"name": "r", "exactly": {"deviceClassName": "none", "allocationMode": "All"}});
    let claim = claim("c", json!({"requests": [request]}));
    inventory.keep(claim.clone());

    let profile = Profile { device_search_timeout: std::time::Duration::from_nanos(1), ..Profile::default() };
    let own = devices::of_pod(&profile, &pod(&[claim]), &inventory).unwrap().unwrap();
    let rejection = devices::allocate(&inventory, &own, &node("n")).unwrap_err();
    assert_eq!(rejection.reasons, ["timed out trying to allocate devices"]);
}

#[test]
fn a_claim_that_a_pod_names_twice_is_allocated_once() {
    let claim = claim("c", json!({"requests": [{"name": "r", "exactly": {"deviceClassName": "any"}}]}));
    let found = allocate(&mut inventory(json!([{"name": "d"}])), &[claim.clone(), claim], "n").unwrap();
    assert_eq!(names(&found), "r=d");
}

#[test]
fn many_claims_do_not_overflow_the_stack() {
    let allocate_many = |spec: Value| {
        let claims: Vec<_> = (0..10_000).map(|n| claim(&format!("c{n}"), spec.clone())).collect();
        let mut inventory = inventory(json!([{"name": "d", "allowMultipleAllocations": true}]));
        allocate(&mut inventory, &claims, "n").map(|found| found.len())
    };
    assert_eq!(allocate_many(json!({})), Ok(10_000));

    let one_share = json!({"requests": [{"name": "r", "exactly": {"deviceClassName": "any"}}]});
    assert_eq!(allocate_many(one_share).unwrap_err(), "the pod's claims request more than 256 devices");
}
