//! DeviceTaintRules: keep pods off devices, and evict pods that use them.

use api::features::Features;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use k8s_openapi::api::resource::v1beta2::DeviceTaintRule;
use kube::api::{Api, DeleteParams, Patch, PatchParams};
use serde_json::json;

use crate::control_plane::{ControlPlane, WAIT};
use crate::features::create_for_all;

async fn create_user(plane: &ControlPlane, name: &str) {
    let request = json!({"name": "gpu", "exactly": {"deviceClassName": "gpu"}});
    let claim = json!({"metadata": {"name": name}, "spec": {"devices": {"requests": [request]}}});
    plane.create::<ResourceClaim>(claim).await;
    plane
        .create_pod(name, "1", json!({"resourceClaims": [{"name": "gpu", "resourceClaimName": name}]}))
        .await;
}

async fn rule_reports(rules: &Api<DeviceTaintRule>, status: &str, reason: &str, start: &str) {
    WAIT.until(&format!("{status} {reason} {start}"), async || {
        let conditions = rules.get("rule").await.unwrap().status.and_then(|status| status.conditions);
        let found = conditions.unwrap_or_default().into_iter().find(|c| c.type_ == "EvictionInProgress");
        let matches = found
            .as_ref()
            .is_some_and(|c| c.status == status && c.reason == reason && c.message.starts_with(start));
        (matches, found)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_evicts_from_its_devices_and_keeps_others_off_them() {
    try_a_rule(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_work_where_only_their_beta_version_is_served() {
    try_a_rule(false).await;
}

async fn try_a_rule(serves_v1: bool) {
    let versions = [("resource.k8s.io/v1beta2", true), ("resource.k8s.io/v1/devicetaintrules", serves_v1)];
    let plane = ControlPlane::start(&versions, Features::default()).await;
    plane.start_controllers();
    create_for_all::<DeviceClass>(&plane, json!({"metadata": {"name": "gpu"}, "spec": {}})).await;
    let slice = json!({"metadata": {"name": "slice"}, "spec": {"driver": "gpu.example.com", "nodeName": "node",
        "pool": {"name": "node", "generation": 1, "resourceSliceCount": 1},
        "devices": [{"name": "gpu-0"}, {"name": "gpu-1"}]}});
    create_for_all::<ResourceSlice>(&plane, slice).await;
    create_user(&plane, "a").await;
    plane.pods_become(&["a: node"]).await;

    // Without effect, a rule only reports what it would do.
    let rule = json!({"metadata": {"name": "rule"}, "spec": {"deviceSelector": {"driver": "gpu.example.com"},
        "taint": {"key": "example.com/broken", "effect": "None"}}});
    create_for_all::<DeviceTaintRule>(&plane, rule).await;
    let rules: Api<DeviceTaintRule> = Api::all(plane.client.clone());
    assert!(rules.get("rule").await.unwrap().spec.taint.time_added.is_some());
    let forecast =
        "2 published devices selected. 1 allocated device selected. 1 pod would be evicted in 1 namespace";
    rule_reports(&rules, "False", "NoEffect", forecast).await;
    plane.pods_become(&["a: node"]).await;

    let effect = Patch::Merge(json!({"spec": {"taint": {"effect": "NoExecute"}}}));
    rules.patch("rule", &PatchParams::default(), &effect).await.unwrap();
    plane.pods_become(&[]).await;
    create_user(&plane, "b").await;
    plane.pods_become(&["b: 0/1 nodes are available: 1 cannot allocate all claims"]).await;
    rule_reports(&rules, "False", "Completed", "1 pod evicted since starting the controller.").await;

    rules.delete("rule", &DeleteParams::default()).await.unwrap();
    plane.pods_become(&["b: node"]).await;
    plane.api::<Pod>().delete("b", &DeleteParams::default()).await.unwrap();
}
