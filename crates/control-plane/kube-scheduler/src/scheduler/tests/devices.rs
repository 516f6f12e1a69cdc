//! What may change while a pod's devices are reserved and prepared.

use pod_rules::claims::FINALIZER;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{AFTER_BACKOFF, Cluster, metadata, node, pod, with};

const CLAIMS: &str = "resourceclaims";
const RESERVE: &str = "PUT resourceclaims/p/status";
const RELEASE: &str = "PATCH resourceclaims/p/status";

fn claim(name: &str, count: usize) -> Value {
    let request = json!({"name": "r", "exactly": {"deviceClassName": "gpu", "count": count}});
    let claim = json!({"metadata": metadata(name), "spec": {"devices": {"requests": [request]}}});
    with(&claim, "metadata.finalizers", json!([FINALIZER]))
}

/// A pod that uses the claim of the same name.
fn user(name: &str) -> Value {
    with(&pod(name, 0), "spec.resourceClaims", json!([{"name": "c", "resourceClaimName": name}]))
}

fn slice(node: &str, count: usize) -> Value {
    let device = |n| json!({"name": format!("d{n}"), "bindingConditions": ["Attached"]});
    let devices: Vec<Value> = (0..count).map(device).collect();
    json!({"metadata": {"name": node}, "spec": {"driver": "example.com", "nodeName": node, "devices": devices,
        "pool": {"name": node, "generation": 1, "resourceSliceCount": 1}}})
}

async fn with_devices(count: usize) -> Cluster {
    let cluster = Cluster::start().await;
    cluster.apply("deviceclasses", &json!({"metadata": {"name": "gpu"}, "spec": {}})).await;
    cluster.apply("resourceslices", &slice("a", count)).await;
    cluster
}

/// The scheduler is writing the only device to the claim `p`. Also returns the claim after that write.
async fn reserving() -> (Cluster, Value) {
    let cluster = with_devices(1).await;
    cluster.apply(CLAIMS, &claim("p", 1)).await;
    cluster.apply("pods", &user("p")).await;
    let status = cluster.server.lock().unanswered[0].body["status"].clone();
    (cluster, with(&claim("p", 1), "status", status))
}

#[tokio::test(start_paused = true)]
async fn a_node_with_one_device_too_few_does_not_hide_the_others() {
    let cluster = with_devices(23).await;
    cluster.apply("nodes", &node("b")).await;
    cluster.apply("resourceslices", &slice("b", 24)).await;
    cluster.apply(CLAIMS, &claim("p", 24)).await;
    cluster.apply("pods", &user("p")).await;
    assert_eq!(cluster.expect(RESERVE).body["status"]["allocation"]["devices"]["results"][0]["pool"], "b");
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_bound_once_its_device_is_ready() {
    let (cluster, reserved) = reserving().await;
    cluster.expect(RESERVE).answer(&reserved).await;
    cluster.expect_nothing();

    let attached = json!({"type": "Attached", "status": "True", "reason": "", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let devices = json!([{"driver": "example.com", "pool": "a", "device": "d0", "conditions": [attached]}]);
    cluster.apply(CLAIMS, &with(&reserved, "status.devices", devices)).await;
    cluster.expect_binding("p", "a");
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_not_bound_if_its_claim_was_deallocated_during_the_wait() {
    let (cluster, reserved) = reserving().await;
    cluster.expect(RESERVE).answer(&reserved).await;
    cluster.apply(CLAIMS, &with(&reserved, "status", json!({}))).await;
    cluster.expect(RELEASE);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_pod_stops_waiting_for_its_device() {
    let (cluster, reserved) = reserving().await;
    cluster.expect(RESERVE).answer(&reserved).await;
    cluster.delete("pods", &user("p")).await;
    cluster.expect(RELEASE);
}

#[tokio::test(start_paused = true)]
async fn a_replaced_claim_does_not_get_the_devices_of_its_predecessor() {
    let (cluster, _) = reserving().await;
    cluster.expect(RESERVE).fail(409).await;
    let successor = with(&claim("p", 2), "metadata.uid", json!("successor"));
    cluster.expect("GET resourceclaims/p").answer(&successor).await;
    cluster.expect(RELEASE);
}

#[tokio::test(start_paused = true)]
async fn a_late_response_does_not_bring_a_deleted_claim_back() {
    let (cluster, reserved) = reserving().await;
    cluster.apply(CLAIMS, &reserved).await;
    cluster.delete("pods", &user("p")).await;
    cluster.delete(CLAIMS, &reserved).await;
    cluster.expect(RESERVE).answer(&reserved).await;
    cluster.expect(RELEASE).fail(404).await;

    cluster.apply(CLAIMS, &claim("next", 1)).await;
    cluster.apply("pods", &user("next")).await;
    cluster.expect("PUT resourceclaims/next/status");
}

#[tokio::test(start_paused = true)]
async fn a_device_stays_taken_if_a_failed_write_took_effect() {
    let (cluster, reserved) = reserving().await;
    cluster.expect(RESERVE).fail(504).await;
    cluster.expect(RELEASE).answer(&with(&reserved, "status.reservedFor", json!([]))).await;

    cluster.apply(CLAIMS, &claim("next", 1)).await;
    cluster.apply("pods", &user("next")).await;
    cluster.expect_nothing();
}

#[tokio::test(start_paused = true)]
async fn a_device_that_never_became_ready_is_deallocated_until_that_succeeds() {
    let (_, reserved) = reserving().await;
    let overdue = with(&reserved, "status.allocation.allocationTimestamp", json!("2001-01-01T00:00:00Z"));
    let cluster = with_devices(1).await;
    cluster.apply(CLAIMS, &overdue).await;
    cluster.apply("pods", &user("p")).await;
    cluster.expect(RESERVE).fail(500).await;

    sleep(AFTER_BACKOFF).await;
    assert_eq!(cluster.expect(RESERVE).body["status"]["allocation"], Value::Null);
}
