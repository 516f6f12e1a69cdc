use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

use super::fields::BIND_COMPLETED;
use super::plan::*;
use super::recycler_pod::{Templates, has_succeeded};
use crate::VolumeSettings;
use crate::support::fake_api::FakeApi;

fn volume_with(annotations: Value, more: Value) -> PersistentVolume {
    let mut volume = json!({"metadata": {"name": "v", "annotations": annotations},
        "spec": {"capacity": {"storage": "4Gi"}, "accessModes": ["ReadWriteOnce"]}});
    volume["spec"].as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    apimachinery::object::typed(&volume).unwrap()
}

fn claim_for(volume: &str, annotations: Value) -> PersistentVolumeClaim {
    let claim = json!({"metadata": {"name": "c", "uid": "u", "annotations": annotations}, "status": {"phase": "Pending"},
        "spec": {"volumeName": volume, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}}});
    apimachinery::object::typed(&claim).unwrap()
}

#[test]
fn a_volume_without_claim_is_released_unless_nobody_can_delete_it() {
    for (policy, provisioned, deleting, phase, want) in [
        ("Retain", false, false, "Bound", Some("Released")),
        ("Delete", true, false, "Bound", Some("Released")),
        ("Delete", false, false, "Bound", Some("Failed")),
        ("Delete", false, true, "Bound", Some("Released")),
        ("Delete", false, false, "Failed", None),
    ] {
        let annotations =
            if provisioned { json!({"pv.kubernetes.io/provisioned-by": "p"}) } else { json!({}) };
        let deleted = deleting.then_some("2026-01-01T00:00:00Z");
        let volume = apimachinery::object::typed(
            &json!({"metadata": {"annotations": annotations, "deletionTimestamp": deleted},
            "spec": {"persistentVolumeReclaimPolicy": policy, "claimRef": {"uid": "u"}}, "status": {"phase": phase}}),
        );
        let volume: PersistentVolume = volume.unwrap();
        assert_eq!(
            next_phase(&volume, volume_action(&volume, None)),
            want,
            "{policy} {provisioned} {deleting} {phase}"
        );
    }
}

#[test]
fn the_newest_default_class_counts() {
    let class = |name: &str, default: &str, day: u8| -> StorageClass {
        apimachinery::object::typed(&json!({"provisioner": "p", "metadata": {"name": name,
            "creationTimestamp": format!("2026-01-{day:02}T00:00:00Z"),
            "annotations": {"storageclass.kubernetes.io/is-default-class": default}}}))
        .unwrap()
    };
    let mut classes = vec![class("plain", "false", 9), class("old", "true", 1)];
    assert_eq!(default_class(&classes), Some("old"));
    classes.extend([class("b", "true", 2), class("a", "true", 2)]);
    assert_eq!(default_class(&classes), Some("a"));
    assert_eq!(default_class(&classes[..1]), None);
}

#[test]
fn the_smallest_matching_volume_is_chosen() {
    let volume = |name: &str, size: &str, class: &str, claim: Value| -> PersistentVolume {
        apimachinery::object::typed(
            &json!({"metadata": {"name": name}, "spec": {"capacity": {"storage": size},
            "accessModes": ["ReadWriteOnce"], "storageClassName": class, "claimRef": claim}}),
        )
        .unwrap()
    };
    let claim = |size: &str, class: &str| -> PersistentVolumeClaim {
        apimachinery::object::typed(&json!({"metadata": {"name": "c", "namespace": "n", "uid": "u"}, "spec": {
            "accessModes": ["ReadWriteOnce"], "storageClassName": class, "resources": {"requests": {"storage": size}}}}))
        .unwrap()
    };
    let mut volumes = vec![
        volume("large", "10Gi", "", Value::Null),
        volume("small", "1Gi", "", Value::Null),
        volume("fast", "2Gi", "fast", Value::Null),
        volume("taken", "2Gi", "", json!({"name": "other", "namespace": "n", "uid": "x"})),
    ];
    let name = |size: &str, class: &str, volumes: &[PersistentVolume]| {
        find(&claim(size, class), volumes.iter(), false).and_then(|v| v.metadata.name.clone())
    };
    assert_eq!(name("500Mi", "", &volumes).as_deref(), Some("small"));
    assert_eq!(name("2Gi", "", &volumes).as_deref(), Some("large"));
    assert_eq!(name("1Gi", "fast", &volumes).as_deref(), Some("fast"));
    assert_eq!(name("20Gi", "", &volumes), None);
    volumes.push(volume("reserved", "5Gi", "", json!({"name": "c", "namespace": "n"})));
    assert_eq!(name("500Mi", "", &volumes).as_deref(), Some("reserved"));
}

#[test]
fn a_named_volume_must_satisfy_the_claim() {
    let beta = json!({"volume.beta.kubernetes.io/storage-class": "fast"});
    for (annotations, spec, want) in [
        (json!({}), json!({}), None),
        (beta, json!({"storageClassName": "fast"}), None),
        (json!({}), json!({"storageClassName": "fast"}), Some("VolumeMismatch")),
        (json!({}), json!({"storageClassName": "fast", "claimRef": {"name": "c"}}), None),
        (json!({}), json!({"capacity": {"storage": "1Gi"}}), Some("VolumeMismatch")),
        (json!({}), json!({"volumeAttributesClassName": "gold"}), Some("VolumeMismatch")),
        (json!({}), json!({"volumeMode": "Block"}), Some("VolumeMismatch")),
        (json!({}), json!({"accessModes": ["ReadOnlyMany"]}), Some("VolumeMismatch")),
        (json!({}), json!({"claimRef": {"name": "c", "uid": "x"}}), Some("FailedBinding")),
        (json!({BIND_COMPLETED: "yes"}), json!({"claimRef": {"uid": "x"}}), Some("ClaimMisbound")),
        (json!({BIND_COMPLETED: "yes"}), json!({}), None),
    ] {
        let error = binding_error(&claim_for("v", annotations), Some(&volume_with(json!({}), spec.clone())));
        assert_eq!(error.map(|(reason, _)| reason), want, "{spec}");
    }
}

#[test]
fn delayed_binding_takes_only_reserved_volumes() {
    let claim = claim_for("", json!({"volume.kubernetes.io/selected-node": "n"}));
    for (spec, want) in [(json!({}), false), (json!({"claimRef": {"name": "c"}}), true)] {
        let volume = volume_with(json!({}), spec);
        assert_eq!(find(&claim, std::iter::once(&volume), true).is_some(), want);
    }
}

#[test]
fn capacity_and_attributes_class_are_copied_only_when_binding() {
    let mut claim = claim_for("v", json!({}));
    let gold = volume_with(json!({}), json!({"volumeAttributesClassName": "gold"}));
    let status = claim_status(&claim, Some(&gold));
    assert_eq!(status.current_volume_attributes_class_name.as_deref(), Some("gold"));
    claim.status = Some(status.clone());
    let grown = volume_with(json!({}), json!({"capacity": {"storage": "9Gi"}}));
    assert_eq!(claim_status(&claim, Some(&grown)), status);
    assert_eq!(claim_status(&claim, None).capacity, None);
}

#[test]
fn a_volume_follows_the_binding_of_its_claim() {
    for (bound_to, policy, want) in [
        (Some("v"), "Delete", VolumeAction::AwaitClaim),
        (Some(""), "Delete", VolumeAction::AwaitClaim),
        (Some("other"), "Delete", VolumeAction::Release),
        (Some("other"), "Recycle", VolumeAction::Unbind),
        (None, "Recycle", VolumeAction::Recycle),
    ] {
        let spec = json!({"persistentVolumeReclaimPolicy": policy, "claimRef": {"uid": "u"}});
        let volume = volume_with(json!({"pv.kubernetes.io/provisioned-by": "p"}), spec);
        let claim = bound_to.map(|name| claim_for(name, json!({})));
        assert_eq!(volume_action(&volume, claim.as_ref()), want, "{bound_to:?} {policy}");
    }
}

#[test]
fn the_recycler_deadline_depends_on_type_and_size() {
    let settings = VolumeSettings::default();
    let templates = Templates::load(&settings).unwrap();
    for (spec, want) in [
        (json!({"nfs": {"server": "s", "path": "/p"}}), Some(300)),
        (json!({"hostPath": {"path": "/p"}}), Some(120)),
        (json!({"local": {"path": "/p"}}), None),
    ] {
        let pod = templates.pod_for(&volume_with(json!({}), spec), &settings);
        assert_eq!(pod.and_then(|pod| pod.spec?.active_deadline_seconds), want);
    }
}

#[test]
fn only_the_created_recycler_pod_can_succeed() {
    for (metadata, phase, want) in [
        (json!({"uid": "own"}), "Running", Some(false)),
        (json!({"uid": "own"}), "Succeeded", Some(true)),
        (json!({"uid": "own"}), "Failed", None),
        (json!({"uid": "other"}), "Succeeded", None),
        (json!({"uid": "own", "deletionTimestamp": "2026-01-01T00:00:00Z"}), "Succeeded", None),
    ] {
        let pod: Pod =
            apimachinery::object::typed(&json!({"metadata": metadata, "status": {"phase": phase}})).unwrap();
        assert_eq!(has_succeeded(Some(&pod), "own").ok(), want, "{metadata} {phase}");
    }
}

/// Runs the binder until it has reported that a claim waits for its first consumer.
async fn with_waiting_claim(event_renewal: Duration) -> FakeApi {
    let class = json!({"metadata": {"name": "late"}, "provisioner": "p", "volumeBindingMode": "WaitForFirstConsumer"});
    let claim = json!({"metadata": {"namespace": "default", "name": "data", "uid": "u"},
        "spec": {"storageClassName": "late"}, "status": {"phase": "Pending"}});
    let api = FakeApi::with(vec![("storageclasses", class), ("persistentvolumeclaims", claim)]).await;
    tokio::spawn(super::run_with(api.ctx.clone(), event_renewal));
    assert!(api.event().await.starts_with("Normal WaitForFirstConsumer"));
    api
}

#[tokio::test]
async fn a_waiting_claim_names_a_pod_that_is_created_later() {
    let api = with_waiting_claim(super::EVENT_RENEWAL).await;
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
    let pod = json!({"metadata": {"namespace": "default", "name": "web"},
        "spec": {"containers": [], "volumes": [volume]}});
    api.apply("pods", &pod);
    let mut request = api.request().await;
    // Repeats of the first event.
    while request.line.starts_with("PATCH") {
        request.accept().await;
        request = api.request().await;
    }
    assert_eq!(
        request.accept_event().await,
        "Normal WaitForPodScheduled waiting for pod web to be scheduled"
    );
}

#[tokio::test]
async fn a_pending_claim_renews_its_event() {
    let api = with_waiting_claim(Duration::from_millis(20)).await;
    for count in 2..5 {
        assert_eq!(api.request().await.accept().await["count"], count);
    }
}
