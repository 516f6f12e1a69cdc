//! Updates of a pod's status. Its fast path must not differ from the general one.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use apimachinery::clock::Clock;
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

use crate::common::{Cluster, client, cluster, cluster_on, code, engine};

async fn create(cluster: &Cluster, name: &str, mut spec: Value) -> Api<Pod> {
    spec["containers"] = json!([{"name": "c", "image": "i"}]);
    let pod =
        json!({"metadata": {"name": name, "annotations": {"a": ",\"spec\":{,\"status\":{ä"}}, "spec": spec});
    let pods = Api::namespaced(cluster.client.clone(), "default");
    pods.create(&PostParams::default(), &serde_json::from_value(pod).unwrap()).await.unwrap();
    pods
}

async fn patch(pods: &Api<Pod>, name: &str, status: Value) -> Result<(), u16> {
    let patch = Patch::Strategic(json!({"status": status}));
    pods.patch_status(name, &PatchParams::default(), &patch).await.map(drop).map_err(|error| code(error).0)
}

#[tokio::test]
async fn status_patches_give_the_same_result_with_a_partly_decoded_spec() {
    let cluster = cluster().await;
    let post = PostParams::default();
    let account = serde_json::from_value(json!({"metadata": {"name": "a"}})).unwrap();
    let accounts: Api<ServiceAccount> = Api::namespaced(cluster.client.clone(), "default");
    accounts.create(&post, &account).await.unwrap();
    let pods: Api<Pod> = Api::namespaced(cluster.client.clone(), "default");
    let rules = json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [7]}}]);
    let pod = json!({"metadata": {"name": "p", "labels": {"a": "b"}}, "spec": {
        "nodeName": "n", "serviceAccountName": "a", "restartPolicy": "Never", "hostNetwork": true,
        "resourceClaims": [{"name": "claim", "resourceClaimTemplateName": "t"}],
        "initContainers": [{"name": "init", "image": "i"}],
        "containers": [{"name": "c", "image": "i", "restartPolicy": "Never", "restartPolicyRules": rules,
            "resources": {"limits": {"example.com/gpu": "1"}}}]}});
    pods.create(&post, &serde_json::from_value(pod).unwrap()).await.unwrap();
    let state = |state: Value| json!({"status": {"containerStatuses": [{"name": "c", "state": state}]}});
    let health = |list: &str, name: &str| json!({"status": {list: [{"name": name, "allocatedResourcesStatus": [{"name": "example.com/gpu"}]}]}});
    let cases = [
        (json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}}), true),
        (json!({"status": {"podIP": "10.0.0.1", "phase": "Running"}}), true),
        (json!({"status": {"phase": "Running"}}), true),
        (json!({"status": {"phase": 1}}), false),
        (json!({"metadata": {"labels": {"a": null, "c": "d"}}}), true),
        (json!({"metadata": {"uid": "other"}}), false),
        (json!({"metadata": {"resourceVersion": "1"}}), false),
        (json!({"status": {"resourceClaimStatuses": [{"name": "claim"}]}}), true),
        (json!({"status": {"resourceClaimStatuses": [{"name": "other"}]}}), false),
        (health("containerStatuses", "c"), true),
        (health("initContainerStatuses", "init"), false),
        (state(json!({"terminated": {"exitCode": 7}})), true),
        (state(json!({"running": {}})), true),
        (state(json!({"terminated": {"exitCode": 1}})), true),
        (state(json!({"running": {}})), false),
    ];
    let comparable = |result: kube::Result<Pod>| {
        let mut pod = result.map_err(|error| error.to_string())?;
        pod.metadata.resource_version = None;
        let managers = pod.metadata.managed_fields.as_mut().unwrap();
        managers.iter_mut().for_each(|entry| entry.time = None);
        managers.sort_by_key(|entry| entry.subresource.clone());
        Ok::<Pod, String>(pod)
    };
    for (patch, accepted) in cases {
        // A patch that names the spec gets the whole object.
        let mut with_spec = patch.clone();
        with_spec["spec"] = json!({});
        let whole = pods.patch_status("p", &PatchParams::default().dry_run(), &Patch::Merge(with_spec)).await;
        let partial = pods.patch_status("p", &PatchParams::default(), &Patch::Merge(&patch)).await;
        assert_eq!(partial.is_ok(), accepted, "{patch}: {partial:?}");
        assert_eq!(comparable(partial), comparable(whole), "{patch}");
    }
    let fields = "spec.nodeName=n,spec.serviceAccountName=a,spec.restartPolicy=Never,spec.hostNetwork=true,\
                  spec.schedulerName=default-scheduler,status.podIP=10.0.0.1";
    assert_eq!(pods.list(&ListParams::default().fields(fields)).await.unwrap().items.len(), 1);
}

#[tokio::test]
async fn random_status_patches_give_the_same_bytes_on_the_fast_path() {
    let (data, now) = (tempfile::tempdir().unwrap(), jiff::Timestamp::now());
    let cluster = cluster_on(engine(&data), |config| config.clock = Clock::from_fn(move || now)).await;
    let statuses = json!([
        {}, null, {"$patch": "replace", "reason": "r"}, {"$retainKeys": ["phase"]}, {"unknown": 1},
        {"conditions": [{"type": "PodScheduled", "status": "False", "message": "\"ä\"\n", "observedGeneration": 1, "lastProbeTime": null}]},
        {"conditions": [{"type": "PodScheduled", "status": "True", "message": "", "observedGeneration": null}]},
        {"conditions": [{"type": "a/b", "lastTransitionTime": "2026-01-01T01:00:00+01:00"}]},
        {"conditions": [{"type": "Ready"}], "$setElementOrder/conditions": [{"type": "a/b"}, {"type": "Ready"}]},
        {"conditions": [{"type": "a/b", "$patch": "delete"}]}, {"conditions": [{"type": "not valid"}]},
        {"conditions": null}, {"conditions": []}, {"nominatedNodeName": "n"}, {"nominatedNodeName": null},
        {"phase": "Running", "qosClass": null}, {"phase": "Pending"}, {"qosClass": "Guaranteed"}, {"qosClass": null},
        {"podIP": "10.0.0.1"}, {"podIP": null, "podIPs": null}, {"hostIPs": [{"ip": "10.0.0.2"}]},
        {"observedGeneration": 1}, {"observedGeneration": 0}, {"containerStatuses": null},
        {"containerStatuses": [{"name": "c", "allocatedResources": {"memory": "1024Mi"}}]},
    ]);
    let send = async |path: &str, kind: &str, patch: Value| {
        let request = http::Request::patch(path).header("content-type", format!("application/{kind}"));
        let response = cluster.client.request_text(request.body(patch.to_string().into()).unwrap()).await;
        // The resource version is the first field of the metadata.
        response.map(|pod| pod.split_once("\"annotations\"").unwrap().1.to_owned()).map_err(code)
    };
    let mut random = StdRng::seed_from_u64(1);
    for name in (0..20).map(|i| format!("p{i}")) {
        create(&cluster, &name, json!({})).await;
        let path = |manager| format!("/api/v1/namespaces/default/pods/{name}/status?fieldManager={manager}");
        let applied = json!({"apiVersion": "v1", "kind": "Pod", "status": {"conditions": [{"type": "a/b", "status": "True"}]}});
        send(&path("z"), "apply-patch+yaml", applied).await.unwrap();
        for _ in 0..20 {
            let status = statuses.as_array().unwrap().choose(&mut random).unwrap();
            let kind = ["merge-patch+json", "strategic-merge-patch+json"].choose(&mut random).unwrap();
            let path = path(["a", "b", "z"].choose(&mut random).unwrap());
            // A patch that names the kind takes no fast path.
            let general =
                send(&format!("{path}&dryRun=All"), kind, json!({"kind": "Pod", "status": status})).await;
            assert_eq!(send(&path, kind, json!({"status": status})).await, general, "{kind} {status}");
        }
    }
}

#[tokio::test]
async fn similar_patches_of_two_pods_do_not_affect_each_other() {
    let (data, start) = (tempfile::tempdir().unwrap(), jiff::Timestamp::now());
    let elapsed = Arc::new(AtomicI64::new(0));
    let seconds = elapsed.clone();
    let clock = Clock::from_fn(move || start + SignedDuration::from_secs(seconds.load(Ordering::Relaxed)));
    let cluster = cluster_on(engine(&data), |config| config.clock = clock).await;
    let send = async |method: &str, path: &str, kind: &str, body: &Value| {
        let request =
            http::Request::builder().method(method).uri(format!("/api/v1/namespaces/default/pods{path}"));
        let request = request.header("content-type", format!("application/{kind}"));
        let response = cluster.client.request_text(request.body(body.to_string().into()).unwrap()).await;
        // The resource version is the first field of the metadata.
        response.map(|pod| pod.split_once("\"creationTimestamp\"").unwrap().1.to_owned()).map_err(code)
    };
    let condition = |message: &str| json!({"conditions": [{"type": "PodScheduled", "message": message}]});
    let nominated = json!({"nominatedNodeName": "n"});
    let claims = json!({"resourceClaimStatuses": [{"name": "claim"}]});
    let usual = json!({"creator": "a", "node": "", "claim": "claim", "before": "Ready", "manager": "m",
        "kind": "strategic-merge-patch+json", "seconds": 0, "status": condition("full")});
    // The second of two pods differs from the first in one respect.
    let cases = [
        (condition("full"), "manager", json!("m")),
        (condition("full"), "manager", json!("other")),
        (condition("full"), "creator", json!("other")),
        (condition("full"), "kind", json!("merge-patch+json")),
        (condition("full"), "seconds", json!(1)),
        (condition("full"), "status", condition("other")),
        (condition("full"), "before", json!("other")),
        (nominated, "node", json!("n")),
        (claims, "claim", json!("other")),
    ];
    for (i, (status, field, value)) in cases.into_iter().enumerate() {
        let mut pods = [usual.clone(), usual.clone()];
        pods.iter_mut().for_each(|pod| pod["status"] = status.clone());
        pods[1][field] = value;
        elapsed.store(0, Ordering::Relaxed);
        let text = |j: usize, field: &str| pods[j][field].as_str().unwrap();
        for j in 0..2 {
            let pod = json!({"metadata": {"name": format!("p{i}-{j}")}, "spec": {
                "nodeName": text(j, "node"), "containers": [{"name": "c", "image": "i"}],
                "resourceClaims": [{"name": text(j, "claim"), "resourceClaimTemplateName": "t"}]}});
            send("POST", "", "json", &pod).await.unwrap();
            // Equal managed fields, which would otherwise differ with the spec.
            let managed = json!([{"manager": text(j, "creator"), "operation": "Update", "apiVersion": "v1",
                "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:dnsPolicy": {}}}}]);
            let (path, patch) = (format!("/p{i}-{j}"), json!({"metadata": {"managedFields": managed}}));
            send("PATCH", &path, "merge-patch+json", &patch).await.unwrap();
            let patch = json!({"status": {"conditions": [{"type": "Ready", "message": text(j, "before")}]}});
            send("PATCH", &format!("{path}/status"), "merge-patch+json", &patch).await.unwrap();
        }
        for (j, pod) in pods.iter().enumerate() {
            elapsed.store(pod["seconds"].as_i64().unwrap(), Ordering::Relaxed);
            let path = format!("/p{i}-{j}/status?fieldManager={}", text(j, "manager"));
            let (kind, status) = (text(j, "kind"), &pod["status"]);
            // A patch that names the kind takes no fast path.
            let general = json!({"kind": "Pod", "status": status});
            let general = send("PATCH", &format!("{path}&dryRun=All"), kind, &general).await;
            assert_eq!(general.is_ok(), j == 0 || !matches!(field, "node" | "claim"), "{field}: {general:?}");
            assert_eq!(send("PATCH", &path, kind, &json!({"status": status})).await, general, "{field}");
        }
    }
}

#[tokio::test]
async fn concurrent_status_patches_all_take_effect() {
    let cluster = cluster().await;
    let pods = create(&cluster, "p", json!({})).await;
    let patches = (0..6).map(|i| patch(&pods, "p", json!({"conditions": [{"type": format!("c{i}")}]})));
    futures::future::try_join_all(patches).await.unwrap();
    assert_eq!(pods.get("p").await.unwrap().status.unwrap().conditions.unwrap().len(), 6);
}

#[tokio::test]
async fn a_node_patches_the_status_of_its_own_pods_only() {
    let cluster = cluster().await;
    let as_node = Api::namespaced(client(&cluster.handle, Some("node-token")), "default");
    for (name, node, want) in
        [("own", "node1", Ok(())), ("other", "node2", Err(403)), ("pending", "", Err(403))]
    {
        create(&cluster, name, json!({"nodeName": node})).await;
        for status in [json!({"phase": "Running"}), json!({"podIP": "10.0.0.1"})] {
            assert_eq!(patch(&as_node, name, status).await, want, "{name}");
        }
    }
}

#[tokio::test]
async fn a_repeated_patch_is_admitted_again() {
    let (data, now) = (tempfile::tempdir().unwrap(), jiff::Timestamp::now());
    let cluster = cluster_on(engine(&data), |config| config.clock = Clock::from_fn(move || now)).await;
    let as_node = Api::namespaced(client(&cluster.handle, Some("node-token")), "default");
    let pods = create(&cluster, "a", json!({})).await;
    create(&cluster, "b", json!({})).await;
    assert_eq!(patch(&pods, "a", json!({"phase": "Failed"})).await, Ok(()));
    assert_eq!(patch(&as_node, "b", json!({"phase": "Failed"})).await, Err(403));
}

#[tokio::test]
async fn a_repeated_patch_checks_its_preconditions_again() {
    let (data, now) = (tempfile::tempdir().unwrap(), jiff::Timestamp::now());
    let cluster = cluster_on(engine(&data), |config| config.clock = Clock::from_fn(move || now)).await;
    let patches = [
        r#"{"metadata":{"uid":"UID"},"status":{"phase":"Failed"}}"#,
        r#"{"metadata":{"resourceVersion":"VERSION"},"status":{"phase":"Failed"}}"#,
        r#"{"status":{"phase":"Failed"},"metadata":{"uid":"UID"}}"#,
        r#"{"status":{"phase":"Failed"},"met\u0061data":{"uid":"UID"}}"#,
    ];
    for (i, patch) in patches.into_iter().enumerate() {
        let names = ["a", "b"].map(|name| format!("{name}{i}"));
        create(&cluster, &names[1], json!({})).await;
        let first = create(&cluster, &names[0], json!({})).await.get(&names[0]).await.unwrap().metadata;
        let patch =
            patch.replace("UID", &first.uid.unwrap()).replace("VERSION", &first.resource_version.unwrap());
        for (name, succeeds) in names.iter().zip([true, false]) {
            let request = http::Request::patch(format!("/api/v1/namespaces/default/pods/{name}/status"))
                .header("content-type", "application/strategic-merge-patch+json");
            let response = cluster.client.request_text(request.body(patch.clone().into()).unwrap()).await;
            assert_eq!(response.is_ok(), succeeds, "{patch}: {response:?}");
        }
    }
}

#[tokio::test]
async fn a_bound_pod_has_no_nominated_node() {
    let cluster = cluster().await;
    let pods = create(&cluster, "p", json!({})).await;
    patch(&pods, "p", json!({"nominatedNodeName": "n"})).await.unwrap();
    let binding = json!({"metadata": {"name": "p"}, "target": {"name": "n"}});
    let _: Value = pods.create_subresource("binding", "p", &PostParams::default(), &binding).await.unwrap();
    assert_eq!(pods.get("p").await.unwrap().status.unwrap().nominated_node_name, None);
    assert_eq!(patch(&pods, "p", json!({"nominatedNodeName": "n"})).await, Err(422));
}

#[tokio::test]
async fn a_rule_to_restart_all_containers_lets_terminated_ones_run_again() {
    let cluster = cluster().await;
    for (name, action, want) in [("all", "RestartAllContainers", Ok(())), ("one", "Restart", Err(422))] {
        let init = json!({"name": "init", "image": "i", "restartPolicy": "Never",
            "restartPolicyRules": [{"action": action, "exitCodes": {"operator": "In", "values": [7]}}]});
        let pods = create(&cluster, name, json!({"restartPolicy": "Never", "initContainers": [init]})).await;
        let state = |state: &str| json!({"containerStatuses": [{"name": "c", "state": {state: {}}}]});
        patch(&pods, name, state("terminated")).await.unwrap();
        assert_eq!(patch(&pods, name, state("running")).await, want, "{action}");
    }
}
