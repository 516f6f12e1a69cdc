//! Binding and recycling of persistent volumes. No kubelet runs, so the tests set the phases of pods.

use api::features::Features;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use crate::control_plane::{ControlPlane, WAIT};

const RECYCLER: &str = "recycler-for-v";

/// Waits until the object exists and satisfies `condition`.
async fn wait_for<K>(api: &Api<K>, name: &str, condition: impl Fn(&Value) -> bool) -> Value
where
    K: Clone + std::fmt::Debug + serde::Serialize + serde::de::DeserializeOwned,
{
    WAIT.until(name, async || {
        let object = json!(api.get_opt(name).await.unwrap());
        (!object.is_null() && condition(&object), object)
    })
    .await
}

fn phase_is(phase: &'static str) -> impl Fn(&Value) -> bool {
    move |object| object["status"]["phase"] == phase
}

/// Starts with the volume `v`, bound to the claim `first`.
async fn start() -> (ControlPlane, Api<PersistentVolume>) {
    let plane = ControlPlane::with_groups(Features::default()).await;
    plane.start_controllers();
    let volumes: Api<PersistentVolume> = Api::all(plane.client.clone());
    create_volume(&volumes, "v", Value::Null).await;
    create_claim(&plane, "first").await;
    wait_for(&plane.api::<PersistentVolumeClaim>(), "first", phase_is("Bound")).await;
    (plane, volumes)
}

async fn create_volume(volumes: &Api<PersistentVolume>, name: &str, claim: Value) {
    let volume = json!({"metadata": {"name": name}, "spec": {"capacity": {"storage": "1Gi"}, "claimRef": claim,
        "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/nonexistent"}, "persistentVolumeReclaimPolicy": "Recycle"}});
    volumes.create(&PostParams::default(), &apimachinery::object::typed(&volume).unwrap()).await.unwrap();
}

async fn create_claim(plane: &ControlPlane, name: &str) {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    plane.create::<PersistentVolumeClaim>(json!({"metadata": {"name": name}, "spec": spec})).await;
}

async fn finish_recycler(pods: &Api<Pod>, phase: &str) {
    let status = Patch::Merge(json!({"status": {"phase": phase}}));
    pods.patch_status(RECYCLER, &PatchParams::default(), &status).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_is_reused_only_after_its_own_recycler_pod_succeeds() {
    let (plane, volumes) = start().await;
    let (pods, claims) = (plane.api::<Pod>(), plane.api::<PersistentVolumeClaim>());
    plane.create_pod(RECYCLER, "1", json!({})).await;
    finish_recycler(&pods, "Succeeded").await;
    create_claim(&plane, "second").await;
    // The protection controller does not run here.
    let unprotected = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    claims.patch("first", &PatchParams::default(), &unprotected).await.unwrap();
    claims.delete("first", &DeleteParams::default()).await.unwrap();
    for (volume_phase, result) in [("Released", "Failed"), ("Failed", "Succeeded")] {
        let pod = wait_for(&pods, RECYCLER, phase_is("Pending")).await;
        assert_eq!(pod["spec"]["volumes"][0]["hostPath"]["path"], "/nonexistent");
        wait_for(&volumes, "v", phase_is(volume_phase)).await;
        finish_recycler(&pods, result).await;
    }
    wait_for(&claims, "second", phase_is("Bound")).await;
    assert!(pods.get_opt(RECYCLER).await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_whose_claim_is_bound_to_another_is_unbound() {
    let (_plane, volumes) = start().await;
    let bound = wait_for(&volumes, "v", phase_is("Bound")).await;
    create_volume(&volumes, "surplus", bound["spec"]["claimRef"].clone()).await;
    let surplus = wait_for(&volumes, "surplus", phase_is("Available")).await;
    assert_eq!(surplus["spec"]["claimRef"]["name"], "first");
    assert!(surplus["spec"]["claimRef"]["uid"].is_null());
}
