//! A client can wait for its cache to reach the resource version in the answer to its write.

use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, WatchEvent, WatchParams};
use serde_json::{Value, json};

use crate::common::cluster;
use crate::common::raw::ADMIN;

const PODS: &str = "/api/v1/namespaces/default/pods";
const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

fn pod(node: &str, labels: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "labels": labels},
        "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]}})
}

#[tokio::test]
async fn every_write_answers_with_the_version_of_its_last_watch_event() {
    let cluster = cluster().await;
    let pods: Api<Pod> = Api::namespaced(cluster.client.clone(), "default");
    let from = pods.list(&Default::default()).await.unwrap().metadata.resource_version.unwrap();
    let mut watch =
        pods.watch(&WatchParams::default().timeout(120).disable_bookmarks(), &from).await.unwrap().boxed();

    let (pending, bound) = (pod("", json!({})), pod("n", json!({})));
    let finalizers = |list: Value| json!({"metadata": {"finalizers": list}});
    // The method, the end of the path, the body's type, the body, and the events that the write causes.
    let writes = [
        ("POST", "", JSON, pending.clone(), "added"),
        ("PATCH", "/p?fieldManager=test", APPLY, pod("", json!({"a": "1"})), "modified"),
        ("PUT", "/p/status", JSON, pod("", json!({"a": "2"})), "modified"),
        ("DELETE", "/p", JSON, Value::Null, "deleted"),
        ("POST", "", JSON, pending.clone(), "added"),
        ("DELETE", "", JSON, Value::Null, "deleted"),
        ("POST", "", JSON, pending, "added"),
        ("PATCH", "/p", MERGE, finalizers(json!(["example.com/a"])), "modified"),
        ("DELETE", "/p", JSON, Value::Null, "modified"),
        ("PATCH", "/p", MERGE, finalizers(Value::Null), "deleted"),
        ("POST", "", JSON, bound.clone(), "added"),
        ("DELETE", "/p", JSON, Value::Null, "modified"),
        ("DELETE", "/p?gracePeriodSeconds=0", JSON, Value::Null, "modified deleted"),
        ("POST", "", JSON, bound, "added"),
        ("DELETE", "/p?gracePeriodSeconds=0", JSON, Value::Null, "modified deleted"),
    ];

    for (method, end, content_type, body, events) in writes {
        let line = format!("{method} {PODS}{end}");
        let reply = cluster.send(ADMIN, &line, &[("content-type", content_type)], &body).await;
        assert!(reply.code < 300, "{line}: {}", reply.text);

        let mut version = None;
        for expected in events.split(' ') {
            let (kind, pod) = match watch.next().await.unwrap().unwrap() {
                WatchEvent::Added(pod) => ("added", pod),
                WatchEvent::Modified(pod) => ("modified", pod),
                WatchEvent::Deleted(pod) => ("deleted", pod),
                other => panic!("{line}: {other:?}"),
            };
            assert_eq!(kind, expected, "{line}");
            version = pod.metadata.resource_version;
        }

        let answer = reply.json();
        let object = answer["items"].get(0).unwrap_or(&answer);
        assert_eq!(object["metadata"]["resourceVersion"], json!(version), "{line}");
    }
}
