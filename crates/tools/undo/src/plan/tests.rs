use recovery::object::remove;
use recovery::testing::{object, typed};
use serde_json::json;

use super::*;

fn claim(volume: &str) -> Value {
    object("v1 PersistentVolumeClaim data", json!({"spec": {"volumeName": volume}}))
}

fn volume(policy: &str, claim: &str, claim_uid: &str) -> Value {
    let holder = json!({"namespace": "shop", "name": claim, "uid": claim_uid});
    object(
        "v1 PersistentVolume v",
        json!({"spec": {"persistentVolumeReclaimPolicy": policy, "claimRef": holder}}),
    )
}

fn local_volume() -> Value {
    let mut volume = volume("Delete", "data", "data");
    volume["spec"]["hostPath"] = json!({"path": "/volumes/v_shop_data"});
    volume["metadata"]["annotations"] = json!({"pv.kubernetes.io/provisioned-by": "rancher.io/local-path",
        "local.path.provisioner/selected-node": "one"});
    volume
}

fn described(facts: Facts) -> String {
    Plan::new(facts).map_or_else(|error| error.to_string(), |plan| plan.lines().join("\n"))
}

#[test]
fn a_claim_returns_with_its_data_or_the_plan_names_the_loss() {
    let live = |volume| VolumeFacts { live: Some(typed(volume)), ..VolumeFacts::default() };
    let gone = |volume| VolumeFacts { stored: Some(typed(volume)), ..VolumeFacts::default() };
    let trashed = VolumeFacts { files: Some("/trash/v".into()), ..gone(local_volume()) };

    for (present, volume, expected, is_lost) in [
        (Present::Absent, trashed.clone(), "recover  the files", false),
        (Present::Exists(claim("v")), trashed.clone(), "create   persistentvolume/v", false),
        (Present::Exists(claim("")), trashed.clone(), "create   persistentvolume/v", false),
        (Present::Exists(claim("new")), trashed, "/trash/v on the node one", true),
        (Present::Absent, gone(local_volume()), "not in the trash", true),
        (Present::Absent, gone(volume("Retain", "data", "data")), "create   persistentvolume/v", false),
        (Present::Absent, gone(volume("Delete", "data", "data")), "has deleted", true),
        (
            Present::Exists(claim("new")),
            gone(volume("Delete", "data", "data")),
            "backup restore latest -n shop",
            true,
        ),
        (Present::Exists(claim("new")), live(volume("Retain", "data", "data")), "delete it, and run", true),
        (Present::Absent, VolumeFacts::default(), "the history lacks it", true),
        (Present::Absent, live(volume("Retain", "data", "data")), "reserve", false),
        (Present::Absent, live(volume("Retain", "other", "other")), "shop/other", true),
        (Present::Absent, live(volume("Delete", "data", "data")), "still being reclaimed", false),
        (Present::Absent, live(volume("Delete", "data", "")), "create   persistentvolumeclaim/data", false),
    ] {
        let volumes = [("v".to_owned(), volume)].into();
        let text = described(Facts { deleted: vec![(claim("v"), present)], volumes, ..Facts::default() });
        assert!(text.contains(expected) && text.contains("Cannot restore") == is_lost, "{expected}: {text}");
    }
}

#[test]
fn a_recreated_claim_gets_the_deleted_files_once() {
    for (node, receipt, expected) in [
        ("one", None, "into the new claim"),
        ("one", Some("backup/v"), "into the new claim"),
        ("one", Some("v_shop_data"), "keep     persistentvolumeclaim/data"),
        ("two", None, "isopod volume move -n shop data --to one"),
    ] {
        let volume = VolumeFacts {
            stored: Some(typed(local_volume())),
            files: Some("the trash".into()),
            successor: Some(Directory { node: node.into(), name: "new_shop_data".into() }),
            receipt: receipt.map(String::from),
            ..VolumeFacts::default()
        };
        let deleted = vec![(claim("v"), Present::Exists(claim("new")))];

        let text =
            described(Facts { deleted, volumes: [("v".to_owned(), volume)].into(), ..Facts::default() });
        assert!(text.contains(expected) && !text.contains("create"), "{text}");
    }
}

#[test]
fn a_plan_warns_of_a_controller_that_will_overwrite_it() {
    let live = json!({"metadata": {"managedFields": [{"manager": "argocd-controller"}]}, "data": {"a": "2"}});
    let revert =
        Revert { earlier: object("v1 ConfigMap a", json!({})), live: object("v1 ConfigMap a", live) };

    assert!(revert.is_overwritten(revert.live.clone()) && !revert.is_overwritten(revert.desired()));
    let deployer = Deployer::of_object(&revert.live).map(|deployer| (deployer, Id::of(&revert.live)));
    let text = described(Facts { reverts: vec![revert], deployer, ..Facts::default() });
    assert!(
        text.contains("Argo CD deploys configmap/a, and will overwrite this undo")
            && text.contains("repository")
    );
}

#[test]
fn the_advice_for_a_recreated_claim_selects_the_old_one_by_its_time() {
    let volume = VolumeFacts {
        stored: Some(typed(volume("Retain", "data", "data"))),
        claim_deleted: "2026-05-01T22:00:00Z".parse().ok(),
        ..VolumeFacts::default()
    };
    let deleted = vec![(claim("v"), Present::Exists(claim("new")))];
    let text = described(Facts { deleted, volumes: [("v".to_owned(), volume)].into(), ..Facts::default() });

    let time = changes::timeline::local("2026-05-01T21:59:59.999Z".parse().unwrap());
    assert!(text.ends_with(&format!("isopod undo -n shop persistentvolumeclaim/data --to {time}")), "{text}");
}

#[test]
fn a_lost_claim_gets_only_a_volume_that_was_bound_to_it() {
    let mut lost = claim("v");
    lost["status"] = json!({"phase": "Lost"});
    let mut unclaimed = volume("Retain", "", "");
    remove(&mut unclaimed, "/spec", &["claimRef"]);

    for (stored, returns) in [
        (volume("Retain", "data", "data"), true),
        (volume("Retain", "data", "of-an-earlier-tenant"), false),
        (unclaimed, false),
    ] {
        let facts = VolumeFacts { stored: Some(typed(stored)), ..VolumeFacts::default() };
        let recovery = volumes::recovery(&typed(lost.clone()), None, &facts).unwrap();
        assert_eq!(matches!(recovery, Recovery::Recreate(_)), returns, "{recovery:?}");
    }
}

#[test]
fn an_annotation_brings_back_nothing_in_another_tenants_namespace() {
    let binding = |namespace: &str| {
        json!({"kind": "RoleBinding", "metadata": {"namespace": namespace, "name": "a",
            "annotations": {"meta.helm.sh/release-namespace": "shop"}}})
    };
    let mut facts = Facts::default();

    let parts = facts.release_parts_outside("shop", ["", "kube-system", "shop", "other"].map(binding).into());
    assert_eq!(parts, ["", "kube-system"].map(binding));
    assert!(facts.warnings[0].ends_with("isopod undo -n other rolebinding/a"));
}

#[test]
fn a_repeated_undo_completes_its_own_objects_and_leaves_others_alone() {
    let plan = |manager: &str| {
        let stored = object("v1 ConfigMap a", json!({}));
        let live = json!({"metadata": {"uid": "new", "managedFields": [{"manager": manager}]}});
        Plan::new(Facts { deleted: vec![(stored, Present::Exists(live))], ..Facts::default() }).unwrap()
    };
    assert!(!plan(recreate::MANAGER).is_empty());
    assert!(plan("helm").is_empty());
}

#[test]
fn a_secret_is_neither_printed_nor_written_without_its_values() {
    let secret = |data: Value| object("v1 Secret a", json!({"data": data}));
    let reverting = |data: Value| {
        let revert = Revert { earlier: secret(data), live: secret(json!({"k": "lion"})) };
        described(Facts { reverts: vec![revert], ..Facts::default() })
    };
    assert!(reverting(json!({"k": "tiger"})).ends_with(" data.k"));
    assert!(reverting(json!("withheld")).starts_with("cannot undo the change of"));

    let deleted = vec![(secret(json!("withheld")), Present::Absent)];
    let plan = Plan::new(Facts { deleted, ..Facts::default() }).unwrap();
    assert!(plan.is_empty() && plan.losses.len() == 1);
}

#[test]
fn a_revert_brings_back_no_policy_that_would_delete_data() {
    let revert = Revert { earlier: volume("Delete", "old", "old"), live: volume("Retain", "data", "data") };
    assert!(revert.changes().is_empty());

    let set = |replicas: u8, policy: &str| {
        let spec =
            json!({"replicas": replicas, "persistentVolumeClaimRetentionPolicy": {"whenScaled": policy}});
        object("apps/v1 StatefulSet db", json!({"spec": spec}))
    };
    assert_eq!(Revert { earlier: set(1, "Delete"), live: set(3, "Delete") }.desired(), set(1, "Retain"));
    assert_eq!(Revert { earlier: set(3, "Delete"), live: set(1, "Delete") }.desired(), set(3, "Delete"));
}

#[test]
fn a_stateful_set_needs_the_claims_of_all_its_ordinals() {
    let spec = json!({"replicas": 2, "ordinals": {"start": 5}, "volumeClaimTemplates": [claim("")]});
    let set = object("apps/v1 StatefulSet db", json!({"spec": spec, "status": {"replicas": 1}}));

    let needed = recovery::claims::needed_claims(&set);
    let needed: Vec<_> = needed.iter().map(|claim| (&*claim.id.name, claim.would_be_replaced)).collect();
    assert_eq!(needed, [("data-db-5", true), ("data-db-6", false)]);
}

#[test]
fn a_claim_on_an_unreachable_node_keeps_waiting_for_its_volume() {
    let volume = VolumeFacts {
        stored: Some(typed(local_volume())),
        node_error: Some("down".into()),
        ..VolumeFacts::default()
    };
    let volumes = [("v".to_owned(), volume)].into();
    let plan = Plan::new(Facts { deleted: vec![(claim("v"), Present::Absent)], volumes, ..Facts::default() })
        .unwrap();

    assert_eq!(plan.objects, [claim("v")]);
    assert_eq!(plan.losses.len(), 1);
}

#[test]
fn a_deleted_claim_that_is_newer_than_the_requested_time_is_a_loss() {
    let entries =
        [history::Entry { action: history::Action::Deleted, before: Some(claim("v")), ..Default::default() }];
    let mut facts = Facts::default();

    facts.note_later_writes(&entries, &[claim("v")]);
    assert!(facts.losses.is_empty());
    facts.note_later_writes(&entries, &[]);
    assert_eq!(facts.losses.len(), 1);
}

#[test]
fn a_plan_warns_of_a_claim_that_was_not_bound() {
    let plan = described(Facts { deleted: vec![(claim("v"), Present::Absent)], ..Facts::default() });
    assert!(plan.contains("returns without files"), "{plan}");
}

#[test]
fn a_plan_warns_before_it_fills_a_namespace_that_was_made_again() {
    let namespace = object("v1 Namespace shop", json!({}));
    let plan = described(Facts {
        deleted: vec![(namespace.clone(), Present::Exists(namespace))],
        ..Facts::default()
    });
    assert!(plan.contains("Whoever has access to it now"), "{plan}");
}

#[test]
fn a_workload_requires_the_configuration_that_is_not_optional() {
    let pod = json!({"serviceAccountName": "default",
        "volumes": [{"secret": {"secretName": "tls"}}, {"configMap": {"name": "extra", "optional": true}}],
        "initContainers": [{"envFrom": [{"configMapRef": {"name": "settings"}}]}]});
    let workload = object("apps/v1 Deployment web", json!({"spec": {"template": {"spec": pod}}}));

    let required: Vec<String> = recovery::references::required(&workload).iter().map(Id::to_string).collect();
    assert_eq!(required, ["configmap/settings", "secret/tls"]);
}

#[test]
fn a_release_returns_as_it_was_before_helm_began_to_uninstall_it() {
    let record = |status: &str| {
        object(
            "v1 Secret a",
            json!({"type": "helm.sh/release.v1", "metadata": {"labels": {"status": status}}}),
        )
    };
    let entries = ["pending-install", "deployed", "uninstalling"]
        .map(|status| history::Entry { before: Some(record(status)), ..Default::default() });

    assert_eq!(releases::before_uninstall(&record("uninstalling"), entries.into()), Some(record("deployed")));
}

#[test]
fn the_files_on_a_node_that_does_not_answer_are_not_reported_as_lost() {
    let volume = VolumeFacts {
        stored: Some(typed(local_volume())),
        node_error: Some("it is down".into()),
        ..VolumeFacts::default()
    };
    let volumes = [("v".to_owned(), volume)].into();
    let plan = Plan::new(Facts { deleted: vec![(claim("v"), Present::Absent)], volumes, ..Facts::default() })
        .unwrap();

    assert!(plan.lost_claims.is_empty() && !plan.losses.is_empty(), "{:?}", plan.losses);
    assert_eq!(plan.objects[0]["spec"]["volumeName"], "v");
}

#[test]
fn a_half_moved_volume_does_not_pass_for_whole() {
    let volume = VolumeFacts {
        stored: Some(typed(local_volume())),
        files: Some("/volumes/v".into()),
        is_in_transit: true,
        ..VolumeFacts::default()
    };
    let volumes = [("v".to_owned(), volume)].into();
    let plan = Plan::new(Facts { deleted: vec![(claim("v"), Present::Absent)], volumes, ..Facts::default() })
        .unwrap();

    assert!(plan.losses[0].contains("trash restore v"), "{:?}", plan.losses);
}
