//! Quotas while pods are resized and volumes are expanded or modified. The tests write the statuses of kubelet and resizer.

use api::features::Features;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ResourceQuota};
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};

use crate::control_plane::ControlPlane;

async fn with_quota(spec: Value, limit: &str) -> ControlPlane {
    let plane = ControlPlane::start(&[], Features::default()).await;
    plane.start_controllers();
    plane.create::<ResourceQuota>(json!({"metadata": {"name": "quota"}, "spec": spec})).await;
    plane.usage_becomes("quota", &[limit], "0").await;
    plane
}

async fn create_claim(plane: &ControlPlane, name: &str, class: Option<&str>) {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}},
        "volumeAttributesClassName": class});
    plane.create::<PersistentVolumeClaim>(json!({"metadata": {"name": name}, "spec": spec})).await;
}

async fn patch_claim_status(plane: &ControlPlane, name: &str, status: Value) -> Result<(), String> {
    let (claims, patch) = (plane.api::<PersistentVolumeClaim>(), Patch::Merge(json!({"status": status})));
    let patched = claims.patch_status(name, &PatchParams::default(), &patch).await;
    patched.map(drop).map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_that_shrinks_frees_its_quota_once_the_kubelet_has_applied_the_resize() {
    let plane = with_quota(json!({"hard": {"cpu": "4"}}), "cpu").await;
    let (pods, params) = (plane.api::<Pod>(), PatchParams::default());
    let report = async |cpu: &str| {
        let status = json!({"name": "c", "image": "i", "imageID": "", "ready": true, "restartCount": 0,
            "allocatedResources": {"cpu": cpu}, "resources": {"requests": {"cpu": cpu}}});
        let patch = Patch::Merge(json!({"status": {"containerStatuses": [status]}}));
        pods.patch_status("large", &params, &patch).await.unwrap();
    };
    plane.create_pod("large", "3", json!({})).await;
    plane.create_pod("small", "1", json!({})).await;
    plane.pods_become(&["large: node", "small: node"]).await;
    report("3").await;
    let smaller = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "2"}}}]}});
    pods.patch_subresource("resize", "large", &params, &Patch::Strategic(smaller)).await.unwrap();

    // The deletion causes a recount.
    pods.delete("small", &Default::default()).await.unwrap();
    plane.usage_becomes("quota", &["cpu"], "3").await;
    report("2").await;
    plane.usage_becomes("quota", &["cpu"], "2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn storage_that_a_resizer_allocates_is_charged_and_freed() {
    let plane = with_quota(json!({"hard": {"requests.storage": "3Gi"}}), "requests.storage").await;
    create_claim(&plane, "data", None).await;
    let allocate = async |size: &str| {
        patch_claim_status(&plane, "data", json!({"allocatedResources": {"storage": size}})).await
    };
    allocate("3Gi").await.unwrap();
    plane.usage_becomes("quota", &["requests.storage"], "3Gi").await;
    // What a resizer reports is counted even beyond the quota.
    allocate("4Gi").await.unwrap();
    plane.usage_becomes("quota", &["requests.storage"], "4Gi").await;
    allocate("2Gi").await.unwrap();
    plane.usage_becomes("quota", &["requests.storage"], "2Gi").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_counts_for_an_attributes_class_until_its_volume_has_left_it() {
    const CLAIMS: &str = "persistentvolumeclaims";
    let gold = json!({"scopeName": "VolumeAttributesClass", "operator": "In", "values": ["gold"]});
    let spec = json!({"hard": {CLAIMS: "1"}, "scopeSelector": {"matchExpressions": [gold]}});
    let plane = with_quota(spec, CLAIMS).await;
    create_claim(&plane, "data", Some("silver")).await;
    for (current, want) in [("gold", "1"), ("silver", "0")] {
        patch_claim_status(&plane, "data", json!({"currentVolumeAttributesClassName": current}))
            .await
            .unwrap();
        plane.usage_becomes("quota", &[CLAIMS], want).await;
    }
}
