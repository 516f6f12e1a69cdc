//! Compares a stored check with applications whose images have or have not changed since.

use serde_json::json;

use super::*;
use crate::tests::{helm, object, pod, workload};
use crate::{Objects, derive};

const STORED: &str = include_str!("../../released/image-versions.json");

/// The versions of a Deployment with data, whose pod runs `digest`.
fn versions(image: &str, digest: &str, metadata: Value) -> Versions {
    let spec = json!({"containers": [{"name": "main", "image": image, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
        "initContainers": [{"name": "wait", "image": "isopod.local/init:1"}],
        "volumes": [{"name": "data", "hostPath": {"path": "/srv/web"}}]});
    let mut pod = pod("home/web-1-a", "ReplicaSet", "web-1");
    pod["spec"] = spec.clone();
    pod["status"] = json!({"containerStatuses": [
        {"name": "main", "image": image, "imageID": format!("app@{digest}"), "ready": true, "restartCount": 0}]});

    let namespace = pod["metadata"]["namespace"].as_str().unwrap().to_owned();
    let deployment = workload(&format!("Deployment {namespace}/web"), metadata, spec);
    let listing = derive(&Objects::from_values([&deployment, &pod]));
    Checks([(namespace, serde_json::from_str(STORED).unwrap())].into()).versions_of(&listing.applications[0])
}

#[test]
fn a_stored_check_is_written_back_unchanged_and_a_damaged_one_is_empty() {
    let config_map = |text: &str| object("v1 ConfigMap home/versions", json!({"data": {KEY: text}}));

    assert_eq!(json!(StoredCheck::of(&config_map(STORED))), serde_json::from_str::<Value>(STORED).unwrap());
    assert_eq!(StoredCheck::of(&config_map("{")), StoredCheck::default());
}

#[test]
fn only_a_result_about_the_present_image_marks_it() {
    for (case, image, digest, version, waiting) in [
        ("unchanged", "app:1.2", "sha256:old", "1.2.3", "1.2.4 1.3 2.0"),
        ("updated within its tag", "app:1.2@sha256:new", "sha256:old", "1.2.4", "1.3 2.0"),
        ("pulled again", "app:1.2", "sha256:other", "1.2", "1.3 2.0"),
        ("given another tag", "app:1.3", "sha256:other", "1.3", ""),
        ("taken back", "db:5", "sha256:good", "5", ""),
    ] {
        let versions = versions(image, digest, json!({}));
        let [image] = &versions.images[..] else { panic!("{case}: {versions:?}") };

        assert_eq!(image.version.as_deref(), Some(version), "{case}");
        assert_eq!(image.waiting().join(" "), waiting, "{case}");
        assert_eq!(versions.is_waiting, !waiting.is_empty(), "{case}");
        assert_eq!(versions.update_command.is_some(), case == "unchanged", "{case}");
        assert_eq!(versions.checked_at.is_none(), case == "given another tag", "{case}");
    }
}

#[test]
fn an_image_that_was_undone_after_the_check_no_longer_waits() {
    let metadata = json!({"annotations": {FAILED_IMAGES: "app:1.2@sha256:new"}});
    let versions = versions("app:1.2@sha256:old", "sha256:old", metadata);

    assert_eq!(versions.images[0].waiting(), ["1.3", "2.0"]);
    assert_eq!(versions.update_command, None);
}

#[test]
fn a_project_names_its_file_and_its_service() {
    let metadata = json!({"labels": {"compose.isopod.io/project": "home"}});
    let spec = json!({"containers": [{"name": "main", "image": "app:1.2@sha256:old"}]});
    let mut service = workload("Deployment home/my-web", metadata, spec);
    service["spec"]["template"]["metadata"]["annotations"] = json!({crate::compose::SERVICE: "my_web"});
    let settings = json!({crate::compose::SETTINGS: r#"{"origin": "/srv/home/compose.yaml"}"#});
    let namespace = object("v1 Namespace /home", json!({"metadata": {"annotations": settings}}));

    let listing = derive(&Objects::from_values([&service, &namespace]));
    let checks = Checks([("home".to_owned(), serde_json::from_str(STORED).unwrap())].into());

    let place = &checks.versions_of(&listing.applications[0]).images[0].where_to_change[0];
    assert!(place.contains("the service my_web in /srv/home/compose.yaml"), "{place}");
}

#[test]
fn the_advice_for_each_deployer_names_the_place_of_the_tag_and_saves_first() {
    for (metadata, expected) in [
        (json!({}), "deployment/web main=app:1.3"),
        (json!({"labels": {"compose.isopod.io/project": "blog"}}), "the service web in the Compose file"),
        (helm("blog", "home"), "the values of the Helm release blog"),
        (json!({"labels": {"helm.toolkit.fluxcd.io/name": "blog"}}), "the values of the Flux HelmRelease"),
        (
            json!({"labels": {"argocd.argoproj.io/instance": "blog"}}),
            "source of the Argo CD Application blog",
        ),
    ] {
        let versions = versions("app:1.2", "sha256:old", metadata);
        let [place] = &versions.images[0].where_to_change[..] else { panic!("{versions:?}") };
        assert!(place.contains(expected), "{place}");

        let saves = ["isopod compose up", "isopod update -n home "].iter().any(|way| place.contains(way));
        assert_ne!(saves, versions.backup_command.is_some(), "{place}");
    }
}
