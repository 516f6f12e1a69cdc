//! Quotas on extended resources that a device class provides.

use api::features::Features;
use apimachinery::object::typed;
use k8s_openapi::api::core::v1::ResourceQuota;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use kube::api::{Api, DeleteParams, PostParams};
use serde_json::json;

use crate::control_plane::ControlPlane;

const LIMITS: [&str; 2] = ["requests.example.com/gpu", "requests.deviceclass.resource.kubernetes.io/gpu"];

#[tokio::test(flavor = "multi_thread")]
async fn claims_and_pods_share_a_quota_on_an_extended_resource() {
    let plane = ControlPlane::start(&[], Features::default()).await;
    plane.start_controllers();
    let post = PostParams::default();
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "example.com/gpu"}});
    Api::<DeviceClass>::all(plane.client.clone()).create(&post, &typed(&class).unwrap()).await.unwrap();
    let slice = json!({"metadata": {"name": "gpus"}, "spec": {"driver": "gpu.example.com", "nodeName": "node",
        "pool": {"name": "node", "generation": 1, "resourceSliceCount": 1}, "devices": [{"name": "a"}, {"name": "b"}]}});
    Api::<ResourceSlice>::all(plane.client.clone()).create(&post, &typed(&slice).unwrap()).await.unwrap();
    let quota = json!({"metadata": {"name": "gpus"}, "spec": {"hard": {LIMITS[0]: "3", LIMITS[1]: "3"}}});
    plane.create::<ResourceQuota>(quota).await;
    plane.usage_becomes("gpus", &LIMITS, "0").await;

    // The claim that the scheduler creates for the pod would exceed the quota if its devices counted twice.
    let container = json!({"name": "c", "image": "i", "resources": {"limits": {"example.com/gpu": "2"}}});
    plane.create_pod("pod", "0", json!({"containers": [container]})).await;
    plane.pods_become(&["pod: node"]).await;
    plane.usage_becomes("gpus", &LIMITS, "2").await;

    let claims = plane.api::<ResourceClaim>();
    let claim = |name: &str| {
        let request = json!({"name": "r", "exactly": {"deviceClassName": "gpu"}});
        typed(&json!({"metadata": {"name": name}, "spec": {"devices": {"requests": [request]}}})).unwrap()
    };
    claims.create(&post, &claim("fits")).await.unwrap();
    plane.usage_becomes("gpus", &LIMITS, "3").await;
    let refused = claims.create(&post, &claim("exceeds")).await.unwrap_err().to_string();
    assert!(
        refused.contains("exceeded quota: gpus") && refused.contains("requests.example.com/gpu=1"),
        "{refused}"
    );

    // The controller's count agrees with that of admission.
    claims.delete("fits", &DeleteParams::default()).await.unwrap();
    plane.usage_becomes("gpus", &LIMITS, "2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_on_an_extended_resource_works_without_the_api_of_claims() {
    let plane = ControlPlane::start(&[("resource.k8s.io/v1", false)], Features::default()).await;
    plane.start_controllers();
    let quota = json!({"metadata": {"name": "gpus"}, "spec": {"hard": {LIMITS[0]: "3", LIMITS[1]: "3"}}});
    plane.create::<ResourceQuota>(quota).await;
    plane.usage_becomes("gpus", &LIMITS, "0").await;
}
