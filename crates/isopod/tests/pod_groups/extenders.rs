//! Scheduler extenders, configured as GPU sharing projects do it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api::features::Features;
use fixtures::{Answer, Service};
use serde_json::{Value, json};

use crate::control_plane::ControlPlane;

const GPU_MEMORY: &str = "example.com/gpu-memory";

/// Serves `respond` over HTTP until the test's runtime ends, and returns the URL.
fn extender(respond: impl Fn(Value) -> Value + Send + Sync + 'static) -> String {
    let server = Service::http(move |request| Answer::json(&respond(request.json())));
    format!("{}/scheduler", server.url)
}

/// A control plane whose scheduler `extended` has these extenders.
async fn start(extenders: Value) -> ControlPlane {
    let plane = ControlPlane::start(&[], Features::default()).await;
    plane.start_scheduler(json!({"profiles": [{"schedulerName": "extended"}], "extenders": extenders}));
    plane
}

async fn create_pod(plane: &ControlPlane, name: &str) {
    plane.create_pod(name, "1", json!({"schedulerName": "extended"})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_need_not_offer_a_resource_that_only_the_extender_checks() {
    let url = extender(|request| json!({"NodeNames": request["NodeNames"]}));
    let plane = start(json!([{"urlPrefix": url, "filterVerb": "filter", "nodeCacheCapable": true,
        "managedResources": [{"name": GPU_MEMORY, "ignoredByScheduler": true}]}]))
    .await;
    for (name, resource) in [("a", GPU_MEMORY), ("b", "example.com/other")] {
        let containers = json!([{"name": "c", "image": "i", "resources": {"limits": {resource: "3000"}}}]);
        plane.create_pod(name, "0", json!({"schedulerName": "extended", "containers": containers})).await;
    }
    plane.pods_become(&["a: node", "b: 0/1 nodes are available: 1 Insufficient example.com/other"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zero_timeout_and_an_unused_list_of_names_are_ignored() {
    let url = extender(|request| json!({"Nodes": request["Nodes"], "NodeNames": []}));
    let plane = start(json!([{"urlPrefix": url, "filterVerb": "filter", "httpTimeout": "0s"}])).await;
    create_pod(&plane, "a").await;
    plane.pods_become(&["a: node"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ignorable_extenders_filter_last_and_a_rejected_node_counts_once() {
    let optional = extender(|_| json!({"FailedNodes": {"node": "optional"}}));
    let required = extender(
        |_| json!({"FailedNodes": {"node": "busy"}, "FailedAndUnresolvableNodes": {"node": "no GPU"}}),
    );
    let plane = start(json!([{"urlPrefix": optional, "filterVerb": "filter", "ignorable": true},
        {"urlPrefix": required, "filterVerb": "filter"}]))
    .await;
    create_pod(&plane, "a").await;
    plane.pods_become(&["a: 0/1 nodes are available: 1 no GPU"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_that_an_extender_rejected_without_a_reason_is_retried_when_pods_change() {
    let accepts = Arc::new(AtomicBool::new(false));
    let url = extender({
        let accepts = accepts.clone();
        move |request| match accepts.load(Ordering::Relaxed) {
            true => json!({"Nodes": request["Nodes"]}),
            false => json!({}),
        }
    });
    let plane = start(json!([{"urlPrefix": url, "filterVerb": "filter"}])).await;
    create_pod(&plane, "a").await;
    let message = "a: 0/1 nodes are available: preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling.";
    plane.pods_become(&[message]).await;
    accepts.store(true, Ordering::Relaxed);
    plane.create_pod("b", "1", json!({})).await;
    plane.pods_become(&["a: node", "b: node"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_extender_can_add_victims_of_the_same_node() {
    let plane = ControlPlane::start(&[], Features::default()).await;
    plane.create_pod("large", "4", json!({})).await;
    let holder = plane.create_pod("holder", "0", json!({})).await.metadata.uid;
    plane.pods_become(&["holder: node", "large: node"]).await;
    let url = extender(move |mut request| {
        let victims = request["NodeNameToMetaVictims"]["node"]["Pods"].as_array_mut().unwrap();
        victims.push(json!({"UID": holder}));
        json!({"NodeNameToMetaVictims": request["NodeNameToMetaVictims"]})
    });
    plane.start_scheduler(json!({"profiles": [{"schedulerName": "extended"}],
        "extenders": [{"urlPrefix": url, "preemptVerb": "preempt", "nodeCacheCapable": true}]}));
    plane.create_pod("urgent", "1", json!({"schedulerName": "extended", "priorityClassName": "high"})).await;
    plane.pods_become(&["urgent: node"]).await;
}
