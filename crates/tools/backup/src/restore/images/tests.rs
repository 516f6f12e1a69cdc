use recovery::object::Id;
use recovery::testing::{object, owned_by};
use recovery::workloads::Workload;
use serde_json::{Value, json};
use terminal::command;

use super::digests::Digests;
use super::digests::tests::pod;
use super::later::{Evidence, LaterImages};
use super::places::{SavedStorage, State};
use super::verdict::{announce, decide};
use crate::restore::plan::{ImageVerdict, Plan, Stopped};

/// A workload in `shop` whose container `web` has the `image`, and mounts the `claim` unless that is empty.
fn workload(title: &str, image: &str, claim: &str) -> Workload {
    let volumes: Vec<Value> = match claim {
        "" => Vec::new(),
        claim => vec![json!({"name": "data", "persistentVolumeClaim": {"claimName": claim}})],
    };
    let spec = json!({"containers": [{"name": "web", "image": image}], "volumes": volumes});
    Workload::of(&object(title, json!({"spec": {"replicas": 2, "template": {"spec": spec}}})))
        .unwrap()
        .unwrap()
}

fn claim(name: &str) -> SavedStorage {
    SavedStorage {
        claim: Some(("shop".into(), name.into())),
        key: format!("pvc-{name}"),
        ..SavedStorage::default()
    }
}

fn deleted_with(image: &str) -> Evidence {
    let workload = Box::new(workload("apps/v1 Deployment site", image, "data"));
    Evidence::Workload { workload, when: "when it was deleted".into() }
}

fn update_of(namespace: &str, key: &str) -> Evidence {
    let keys = [key.to_owned()].into();
    Evidence::Update {
        backup: "tuesday".into(),
        namespace: namespace.into(),
        application: "site".into(),
        keys,
    }
}

fn plan_for(workloads: &[Workload], places: &[(SavedStorage, State)], evidence: Vec<Evidence>) -> Plan {
    let later =
        LaterImages { evidence, saved: Some(Digests::from_pods(&[pod("shop", "site:1", "site@sha256:a")])) };
    let created: Vec<Id> = workloads.iter().map(|workload| Id::of(&workload.object)).collect();

    let images =
        decide(workloads, places, &later, &|scope| command!("backup restore monday -n", scope), &created);
    Plan { warnings: announce(images.values()).unwrap(), images, ..Plan::default() }
}

#[test]
fn a_workload_gets_the_saved_images_only_with_the_saved_files() {
    use State::{Changed, Saved};

    let site = workload("apps/v1 Deployment site", "site:1", "data");
    let revision = owned_by(workload("apps/v1 ReplicaSet site-1", "site:1", "data").object, &site.object);
    let workloads = [
        site,
        Workload::of(&revision).unwrap().unwrap(),
        workload("apps/v1 StatefulSet db", "db:1", "rows"),
        workload("apps/v1 Deployment worker", "site:1", ""),
    ];

    for (data, rows, expected) in [
        (Saved, Saved, &["site", "worker", "site-1", "db"][..]),
        (Saved, Changed, &["site", "site-1"]),
        (Changed, Saved, &["db"]),
        (Changed, Changed, &[]),
    ] {
        let plan = plan_for(&workloads, &[(claim("data"), data), (claim("rows"), rows)], Vec::new());

        let pinned = plan.images.iter().filter(|(_, verdict)| matches!(verdict, ImageVerdict::SavedImages));
        let pinned: Vec<&str> = pinned.map(|(id, _)| id.name.as_str()).collect();
        assert_eq!(pinned, expected, "{data:?} {rows:?}");
    }
    assert!(plan_for(&workloads, &[], Vec::new()).images.is_empty());
}

#[test]
fn a_workload_stays_stopped_if_another_image_has_used_its_changed_files() {
    let workloads = [workload("apps/v1 Deployment site", "site:1", "data")];

    for (case, evidence, expected) in [
        ("another tag", vec![deleted_with("site:2")], "stopped"),
        ("another digest", vec![deleted_with("site:1@sha256:b")], "stopped"),
        ("the same image", vec![deleted_with("site:1")], "started"),
        ("the pin of an earlier restore", vec![deleted_with("site:1@sha256:a")], "started"),
        ("an update", vec![update_of("shop", "pvc-data")], "stopped"),
        ("an update that was undone", vec![deleted_with("site:1"), update_of("shop", "pvc-data")], "started"),
        ("an update of other files", vec![update_of("shop", "pvc-rows")], "stopped"),
        ("an update of another namespace", vec![update_of("wiki", "pvc-data")], "stopped"),
        ("nothing is known", Vec::new(), "stopped"),
    ] {
        let plan = plan_for(&workloads, &[(claim("data"), State::Changed)], evidence);

        let outcome = match (plan.stopped().count(), plan.warnings.len()) {
            (1, 0) => "stopped",
            (0, 1) => "warned",
            (0, 0) => "started",
            other => panic!("{case}: {other:?}"),
        };
        assert_eq!(outcome, expected, "{case}");
    }
}

#[test]
fn the_saved_files_need_no_stop_whatever_has_run_since() {
    let workloads = [workload("apps/v1 Deployment site", "site:1", "data")];

    let plan = plan_for(&workloads, &[(claim("data"), State::Saved)], vec![deleted_with("site:2")]);

    assert!(plan.stopped().next().is_none() && plan.warnings.is_empty());
}

#[test]
fn a_stopped_workload_is_named_with_its_last_image_and_both_ways_on() {
    let workloads = [workload("apps/v1 Deployment site", "site:1", "data")];

    let plan = plan_for(&workloads, &[(claim("data"), State::Changed)], vec![deleted_with("site:2")]);

    let Stopped { reason, advice, .. } = plan.stopped().next().unwrap();
    assert!(reason.ends_with("the claim data, and it had the image site:2 when it was deleted"), "{reason}");
    assert!(advice.contains("backup restore monday -n shop --claim data"), "{advice}");
    assert!(advice.ends_with("-n shop scale deployment/site --replicas=2"), "{advice}");
}

#[test]
fn a_workload_writes_to_the_claims_of_its_templates_and_to_writable_host_paths() {
    let spec = json!({
        "containers": [{"volumeMounts": [{"name": "a"}, {"name": "b", "readOnly": true}]}],
        "volumes": [{"name": "a", "hostPath": {"path": "/srv/a"}}, {"name": "b", "hostPath": {"path": "/srv/b"}}]});
    let fields = json!({"spec": {"template": {"spec": spec}, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]}});
    let set = Workload::of(&object("apps/v1 StatefulSet db", fields)).unwrap().unwrap();
    let path = |path: &str| SavedStorage { is_host_path: true, path: path.into(), ..SavedStorage::default() };

    for (place, expected) in [
        (claim("data-db-1"), true),
        (claim("data-db-old-1"), false),
        (path("/srv/a"), true),
        (path("/srv/b"), false),
    ] {
        assert_eq!(place.is_written_by(&set), expected, "{place:?}");
    }
}
