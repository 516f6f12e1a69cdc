use serde_json::{Value, json};

use super::clean::{for_creation, returning_status};
use super::managers::hand_back;
use super::*;
use crate::object::{Id, LAST_APPLIED, name};
use crate::testing::{object, owned_by, with_api};
use crate::wait::Wait;

#[test]
fn data_comes_before_the_workloads_and_operators_that_would_replace_it() {
    let database = object("example.org/v1 Database database", json!({}));
    let selection = select(vec![
        object("v1 ResourceQuota quota", json!({})),
        database.clone(),
        owned_by(object("example.org/v1 Shard shard", json!({})), &database),
        owned_by(object("apps/v1 StatefulSet set", json!({})), &database),
        owned_by(object("v1 Secret password", json!({})), &database),
        object("v1 PersistentVolumeClaim claim", json!({})),
        object("v1 PersistentVolume volume", json!({})),
        object("v1 Namespace shop", json!({})),
    ]);

    let names: Vec<&str> = selection.objects.iter().map(name).collect();
    assert_eq!(names, ["shop", "volume", "password", "claim", "set", "shard", "database", "quota"]);
}

#[test]
fn generated_and_finished_objects_are_left_out() {
    let pod = |phase: &str| object("v1 Pod db-0", json!({"status": {"phase": phase}}));
    let claim = |name: &str| object(&format!("v1 PersistentVolumeClaim {name}"), json!({}));
    let mut pulling = pod("Running");
    pulling["metadata"]["labels"] = json!({"isopod.io/update": "a"});

    for (stored, reason) in [
        (pod("Running"), None),
        (pulling, Some(Reason::Generated)),
        (pod("Succeeded"), Some(Reason::Finished)),
        (owned_by(pod("Running"), &object("apps/v1 StatefulSet db", json!({}))), Some(Reason::Generated)),
        (owned_by(claim("db-0-scratch"), &pod("Running")), Some(Reason::Generated)),
        (owned_by(claim("data-db-0"), &pod("Running")), None),
        (object("v1 Endpoints manual", json!({})), None),
        (object("v1 ConfigMap kube-root-ca.crt", json!({})), Some(Reason::Generated)),
    ] {
        let id = Id::of(&stored);
        assert_eq!(select(vec![stored]).skipped.pop().map(|(_, reason)| reason), reason, "{id}");
    }
}

#[test]
fn a_finished_job_is_created_suspended() {
    let job =
        object("batch/v1 Job a", json!({"status": {"conditions": [{"type": "Failed", "status": "True"}]}}));
    assert_eq!(for_creation(&job)["spec"]["suspend"], true);
}

#[test]
fn a_claim_keeps_its_volume_and_what_was_last_applied() {
    let annotations = json!({"pv.kubernetes.io/bound-by-controller": "yes", LAST_APPLIED: "{}"});
    let fields = json!({"metadata": {"annotations": annotations}, "spec": {"volumeName": "v"}});
    let created = for_creation(&object("v1 PersistentVolumeClaim a", fields));

    assert_eq!(created["spec"]["volumeName"], "v");
    assert_eq!(created["metadata"]["annotations"], json!({LAST_APPLIED: "{}"}));
}

#[test]
fn fields_return_to_their_managers() {
    let managed = |entries: Value| json!({"metadata": {"managedFields": entries}});
    let status = |manager: &str| json!({"manager": manager, "subresource": "status"});

    let mut live = managed(json!([{"manager": MANAGER}, status("new")]));
    hand_back(&managed(json!([{"manager": "helm"}, status("old")])), &mut live, MANAGER);
    assert_eq!(live, managed(json!([{"manager": "helm"}, status("new")])));

    let mut live = managed(json!([{"manager": MANAGER}]));
    hand_back(&json!({}), &mut live, MANAGER);
    assert_eq!(live, managed(json!([{}])));
}

#[test]
fn a_copy_shares_no_ports_accounts_or_releases_with_its_original() {
    let subjects = |first: &str| json!([{"namespace": first}, {"namespace": "other"}]);
    let mut record = object("v1 ConfigMap release", json!({}));
    record["metadata"]["labels"] = json!({"owner": "helm"});
    let mut objects = vec![
        record,
        object("v1 Secret release", json!({"type": "helm.sh/release.v1"})),
        object("v1 Service web", json!({"spec": {"ports": [{"port": 80, "nodePort": 30080}]}})),
        object("rbac.authorization.k8s.io/v1 RoleBinding a", json!({"subjects": subjects("shop")})),
    ];
    move_to_namespace(&mut objects, "shop", "copy");

    assert_eq!(objects[0]["metadata"]["namespace"], "copy");
    assert_eq!(objects[0]["spec"]["ports"], json!([{"port": 80}]));
    assert_eq!(objects[1]["subjects"], subjects("copy"));
}

#[test]
fn a_webhook_comes_after_its_server() {
    let webhook = object("admissionregistration.k8s.io/v1 ValidatingWebhookConfiguration a", json!({}));
    let server = object("apps/v1 Deployment b", json!({}));

    assert_eq!(select(vec![webhook.clone(), server.clone()]).objects, [server, webhook]);
}

#[test]
fn a_custom_resource_returns_with_its_status_and_its_copy_without() {
    let fields = json!({"metadata": {"managedFields": [{"subresource": "status"}]},
        "status": {"primary": "db-2", "observedGeneration": 7}});
    let database = object("example.org/v1 Database db", fields);
    assert_eq!(returning_status(&database), Some(json!({"primary": "db-2", "observedGeneration": 0})));

    let mut copy = vec![owned_by(object("v1 PersistentVolumeClaim db-2", json!({})), &database), database];
    move_to_namespace(&mut copy, "shop", "copy");
    assert_eq!(copy[0]["metadata"]["ownerReferences"], json!([]));
    assert_eq!(returning_status(&copy[1]), None);
}

#[test]
fn the_address_of_a_pod_is_never_restored_but_that_of_an_outside_machine_is() {
    let pod = json!({"ip": "10.42.0.7", "targetRef": {"kind": "Pod", "name": "db-0"}});
    let machine = json!({"ip": "192.0.2.7"});
    let subsets = json!([{"addresses": [pod]}, {"addresses": [pod, machine], "notReadyAddresses": [pod]}]);
    let metadata = json!({"annotations": {"leader": "db-0"}});

    let created =
        clean::for_creation(&object("v1 Endpoints db", json!({"metadata": metadata, "subsets": subsets})));
    assert_eq!(created["subsets"], json!([{"addresses": [machine], "notReadyAddresses": []}]));
    assert_eq!(created["metadata"]["annotations"]["leader"], "db-0");

    let slice = object("discovery.k8s.io/v1 EndpointSlice db", json!({"endpoints": [pod, machine]}));
    assert_eq!(clean::for_creation(&slice)["endpoints"], json!([machine]));
}

#[test]
fn an_object_that_its_operator_has_replaced_meanwhile_is_no_conflict() {
    for (kind, is_owner_back, is_done) in
        [("Service", true, true), ("Service", false, false), ("Secret", true, false)]
    {
        let owner = object("apps/v1 Deployment operator", json!({}));
        let stored = owned_by(object(&format!("v1 {kind} pg"), json!({})), &owner);
        let with_uid = |mut object: Value, uid: &str| {
            object["metadata"]["uid"] = uid.into();
            object["metadata"]["ownerReferences"] = Value::Null;
            object
        };

        // The operator replaces the object right after its creation.
        let mut replacement = None;
        let answer = move |method: &str, path: &str, body: Value| match method {
            "GET" if path.ends_with("/v1") => {
                let resources = [kind, "Deployment"]
                    .map(|kind| json!({"kind": kind, "name": "objects", "namespaced": true}));
                Ok(json!({"resources": resources}))
            }
            "GET" if path.ends_with("/operator") => is_owner_back.then(|| owner.clone()).ok_or(404),
            "GET" => replacement.clone().ok_or(404),
            "POST" => {
                replacement = Some(with_uid(body.clone(), "the operator's"));
                let mut created = with_uid(body, "created");
                created["metadata"]["managedFields"] =
                    json!([{"manager": create::MANAGER, "operation": "Update"}]);
                Ok(created)
            }
            _ => Err(409),
        };

        let report = with_api(answer, |api| create(api, &[stored]).wait());
        assert_eq!((report.failed.is_empty(), report.created.len()), (is_done, is_done.into()), "{kind}");
    }
}
