//! Behaviour of single kinds that the recorded answers do not cover.

use serde_json::{Value, json};
use storage::{Change, Expect, KeyRange, RangeRequest, WriteRequest};

use crate::common::raw::ADMIN;
use crate::common::{WAIT, cluster, cluster_on, engine, previous_cluster};

const PODS: &str = "/api/v1/namespaces/default/pods";

#[tokio::test]
async fn features_that_are_new_in_this_version_are_off_under_emulation() {
    for (cluster, is_on) in [(cluster().await, true), (previous_cluster().await, false)] {
        let named = |spec: Value| json!({"metadata": {"name": "a"}, "spec": spec});

        let autoscalers = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
        let metric = json!({"metric": {"name": "queue"}, "target": {"type": "Value", "value": "1"}});
        let spec = json!({"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"},
            "maxReplicas": 2, "metrics": [{"type": "External", "external": metric}]});
        assert_eq!(cluster.add(autoscalers, named(spec)).await["metadata"]["generation"] == 1, is_on);
        let reply = cluster.merge(&format!("{autoscalers}/a"), json!({"spec": {"minReplicas": 0}})).await;
        assert_eq!((reply.code == 200, reply.json()["metadata"]["generation"] == 2), (is_on, is_on));

        let driver = named(json!({"preventPodSchedulingIfMissing": true}));
        let driver = cluster.add("/apis/storage.k8s.io/v1/csidrivers", driver).await;
        assert_eq!(driver["spec"]["preventPodSchedulingIfMissing"] == true, is_on);

        let container = json!({"name": "c", "image": "i", "resources": {"limits": {"cpu": "1"}}});
        let spec = json!({"containers": [container], "resources": {"limits": {"memory": "1Gi"}}});
        let pod = cluster.add(PODS, named(spec)).await;
        assert_eq!(pod["spec"]["resources"]["requests"], json!({"cpu": "1", "memory": "1Gi"}));
        assert_eq!(pod["status"]["qosClass"] == "Guaranteed", is_on);
        let reply = cluster.merge(&format!("{PODS}/a"), json!({"spec": {"resources": null}})).await;
        assert_eq!(reply.json()["spec"]["resources"] == pod["spec"]["resources"], is_on);

        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [container]}});
        let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
        let set = cluster.add("/apis/apps/v1/namespaces/default/statefulsets", named(spec)).await;
        assert_eq!(set["spec"]["updateStrategy"]["rollingUpdate"]["maxUnavailable"] == 1, is_on);

        let watch = format!(
            "GET {PODS}?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds=1"
        );
        let reply = cluster.send(ADMIN, &watch, &[("accept-encoding", "gzip")], &Value::Null).await;
        assert_eq!(reply.headers.get("vary").is_some_and(|vary| vary == "Accept-Encoding"), is_on);
    }
}

#[tokio::test]
async fn alpha_fields_are_not_stored() {
    let cluster = cluster().await;
    let spec = json!({"containers": [{"name": "c", "image": "i"}], "volumes": [{"name": "v", "emptyDir": {"mode": 448}}]});
    let pod = json!({"metadata": {"name": "a"}, "spec": spec});
    let reply = cluster.send(ADMIN, &format!("POST {PODS}?fieldValidation=Strict"), &[], &pod).await;
    assert_eq!(reply.json()["spec"]["volumes"][0]["emptyDir"], json!({}), "{}", reply.text);
    assert!(reply.headers["warning"].to_str().unwrap().contains("emptyDir.mode was dropped"));

    let reply = cluster
        .merge(&format!("{PODS}/a/status"), json!({"status": {"volumeHealth": [{"name": "v"}]}}))
        .await;
    assert_eq!((reply.code, &reply.json()["status"]["volumeHealth"]), (200, &Value::Null));
}

#[tokio::test]
async fn a_failed_expansion_can_be_retried_with_any_size_above_the_capacity() {
    let cluster = cluster().await;
    let class =
        json!({"metadata": {"name": "c"}, "provisioner": "example.com/p", "allowVolumeExpansion": true});
    cluster.add("/apis/storage.k8s.io/v1/storageclasses", class).await;
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let claim = |size: &str| {
        json!({"metadata": {"name": "a"}, "spec": {"storageClassName": "c", "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": size}}}})
    };
    cluster.add(claims, claim("9Ti")).await;

    let status = json!({"phase": "Bound", "capacity": {"storage": "1Gi"}, "allocatedResources": {"storage": "9Ti"},
        "allocatedResourceStatuses": {"storage": "ControllerResizeInfeasible"},
        "conditions": [{"type": "Unused", "status": "True"}]});
    let stored = cluster.merge(&format!("{claims}/a/status"), json!({"status": status})).await.json();
    assert_eq!(stored["status"]["allocatedResources"]["storage"], "9Ti");
    assert_eq!(stored["status"]["conditions"][0]["type"], "Unused");
    for (size, code) in [("1Gi", 422), ("9Gi", 200)] {
        assert_eq!(cluster.merge(&format!("{claims}/a"), claim(size)).await.code, code, "{size}");
    }
}

#[tokio::test]
async fn a_definition_shows_its_versions_and_keeps_observed_generations() {
    let cluster = cluster().await;
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let spec = json!({"group": "example.com", "scope": "Cluster", "names": {"kind": "A", "plural": "as"}, "versions": [version]});
    cluster.add(definitions, json!({"metadata": {"name": "as.example.com"}, "spec": spec})).await;
    WAIT.until("the definition's row", async || cluster.rows(definitions).await[0][7] == true).await;
    assert_eq!(cluster.rows(definitions).await[0][2], "v1(storage)");

    let path = format!("{definitions}/as.example.com/status");
    let condition = json!({"type": "StorageMigrating", "status": "True", "observedGeneration": 1});
    let reply =
        cluster.merge(&path, json!({"status": {"observedGeneration": 1, "conditions": [condition]}})).await;
    assert_eq!(reply.code, 200, "{}", reply.text);

    // The server restores its own conditions.
    WAIT.until("the definition's row", async || cluster.rows(definitions).await[0][7] == true).await;
    let stored = cluster.send(ADMIN, &format!("GET {path}"), &[], &Value::Null).await.json();
    assert_eq!(stored["status"]["observedGeneration"], 1);
    assert_eq!(stored["status"]["conditions"][0]["observedGeneration"], 1);
}

#[tokio::test]
async fn only_the_storage_class_that_claims_get_is_shown_as_the_default() {
    let cluster = cluster().await;
    let classes = "/apis/storage.k8s.io/v1/storageclasses";
    for name in ["b", "a"] {
        let metadata =
            json!({"name": name, "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}});
        cluster.add(classes, json!({"metadata": metadata, "provisioner": "example.com/p"})).await;
    }
    let rows = cluster.rows(classes).await;
    assert_eq!([&rows[0][0], &rows[1][0]], ["a (default)", "b"]);
}

#[tokio::test]
async fn resource_slices_are_selected_by_their_pool() {
    let cluster = cluster().await;
    let slices = "/apis/resource.k8s.io/v1/resourceslices";
    for name in ["a", "b"] {
        let spec = json!({"driver": "example.com", "allNodes": true, "pool": {"name": name, "resourceSliceCount": 1}});
        cluster.add(slices, json!({"metadata": {"name": name}, "spec": spec})).await;
    }
    let rows = cluster.rows(&format!("{slices}?fieldSelector=spec.pool.name%3Db")).await;
    assert!(rows.len() == 1 && rows[0][0] == "b", "{rows:?}");
}

#[tokio::test]
async fn resource_metrics_are_served_in_both_versions() {
    let cluster = cluster().await;
    for version in ["metrics.k8s.io/v1", "metrics.k8s.io/v1beta1"] {
        let line = format!("GET /apis/{version}/nodes");
        WAIT.until(&line, async || cluster.code_of(ADMIN, &line).await == 200).await;
        assert_eq!(cluster.send(ADMIN, &line, &[], &Value::Null).await.json()["apiVersion"], version);
    }
}

#[tokio::test]
async fn an_empty_patch_rewrites_an_object_of_an_older_version_once() {
    const KEY: &str = "/registry/priorityclasses/a";
    let cluster = cluster().await;
    let store = &cluster.handle.registry().store;
    let old = json!({"kind": "PriorityClass", "apiVersion": "scheduling.k8s.io/v1beta1", "value": 1,
        "metadata": {"name": "a", "uid": "1", "creationTimestamp": "2020-01-01T00:00:00Z"}});
    let change = Change::Put { value: old.to_string().into(), lease: 0 };
    store.write(WriteRequest { key: KEY.into(), expect: Expect::Anything, change }).await.unwrap();

    let path = "/apis/scheduling.k8s.io/v1/priorityclasses/a";
    let first = cluster.merge(path, json!({})).await.json();
    let stored = store.range(RangeRequest::new(KeyRange::key(bytes::Bytes::from(KEY)))).await.unwrap();
    let stored: Value = serde_json::from_slice(&stored.kvs[0].value).unwrap();
    assert_eq!(stored["apiVersion"], "scheduling.k8s.io/v1", "{first}");
    assert_eq!(cluster.merge(path, json!({})).await.json(), first);
}

#[tokio::test]
async fn only_a_beta_device_taint_rule_can_be_replaced_without_its_resource_version() {
    let data = tempfile::tempdir().unwrap();
    let beta = ("resource.k8s.io/v1beta2".to_owned(), true);
    let cluster = cluster_on(engine(&data), |config| config.runtime_config.push(beta)).await;
    let rule =
        json!({"metadata": {"name": "a"}, "spec": {"taint": {"key": "broken", "effect": "NoSchedule"}}});
    cluster.add("/apis/resource.k8s.io/v1/devicetaintrules", rule.clone()).await;

    for (version, code) in [("v1", 422), ("v1beta2", 200)] {
        let line = format!("PUT /apis/resource.k8s.io/{version}/devicetaintrules/a");
        let reply = cluster.send(ADMIN, &line, &[], &rule).await;
        assert_eq!(reply.code, code, "{}", reply.text);
    }
}

#[tokio::test]
async fn a_malformed_patch_is_refused_before_its_object_is_looked_up() {
    let cluster = cluster().await;
    for (media_type, want) in [
        ("application/merge-patch+json", "invalid JSON patch"),
        ("application/apply-patch+yaml", "error encoding patch: yaml: line 1"),
    ] {
        let request =
            http::Request::patch(format!("{PODS}/absent?fieldManager=m")).header("content-type", media_type);
        let error = cluster.client.request_text(request.body(b"a: [".to_vec()).unwrap()).await.unwrap_err();

        let kube::Error::Api(status) = error else { panic!("{error}") };
        assert!(status.code == 400 && status.message.starts_with(want), "{}", status.message);
    }
}
