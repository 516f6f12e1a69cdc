//! The controller against an API server that the test plays.

use serde_json::{Value, json};

use crate::support::fake_api::FakeApi;

const SET: &str = "/apis/apps/v1/namespaces/default/statefulsets/db";
const REVISE: &str = "POST /apis/apps/v1/namespaces/default/controllerrevisions";

fn set() -> Value {
    json!({"metadata": {"namespace": "default", "name": "db", "uid": "set"}, "spec": {"replicas": 0,
        "selector": {"matchLabels": {"app": "db"}}, "template": {"metadata": {"labels": {"app": "db"}}},
        "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}}]}})
}

fn pod(name: &str, owned: bool) -> (&'static str, Value) {
    let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "set", "controller": true});
    let pod = json!({"metadata": {"namespace": "default", "name": name, "uid": name, "labels": {"app": "db"},
        "ownerReferences": owned.then_some([owner])}});
    ("pods", pod)
}

async fn start(mut objects: Vec<(&'static str, Value)>) -> FakeApi {
    objects.push(("statefulsets", set()));
    objects
        .push(("persistentvolumeclaims", json!({"metadata": {"namespace": "default", "name": "data-db-0"}})));
    let api = FakeApi::with(objects).await;
    tokio::spawn(super::run(api.ctx.clone()));
    api.next(REVISE).await.accept().await;
    api
}

#[tokio::test]
async fn pods_of_other_names_are_released_and_not_adopted() {
    let api = start(vec![pod("db-restore", false), pod("debug", true)]).await;
    let release = api.next("PATCH /api/v1/namespaces/default/pods/debug").await;
    assert_eq!(release.body["metadata"]["ownerReferences"][0]["$patch"], "delete");
}

#[tokio::test]
async fn a_surplus_pod_owns_its_claim_before_it_is_deleted() {
    let api = start(vec![pod("db-0", true)]).await;
    api.next(&format!("GET {SET}")).await.answer(200, &set()).await;
    let claim =
        api.next("PUT /api/v1/namespaces/default/persistentvolumeclaims/data-db-0").await.accept().await;
    assert_eq!(claim["metadata"]["ownerReferences"][0]["uid"], "db-0");
    api.next("DELETE /api/v1/namespaces/default/pods/db-0").await;
}

#[tokio::test]
async fn a_stale_set_gives_no_claim_an_owner() {
    let api = start(vec![pod("db-0", true)]).await;
    let mut live = set();
    live["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    api.next(&format!("GET {SET}")).await.answer(200, &live).await;
    api.next(&format!("PUT {SET}/status")).await;
}

#[tokio::test]
async fn a_pod_that_could_not_be_created_is_in_no_count_of_the_status() {
    let mut set = set();
    set["spec"]["replicas"] = json!(1);
    set["spec"]["volumeClaimTemplates"] = json!([]);
    let api = FakeApi::with(vec![("statefulsets", set)]).await;
    tokio::spawn(super::run(api.ctx.clone()));
    api.next(REVISE).await.accept().await;
    api.next("POST /api/v1/namespaces/default/pods").await.fail(403, "Forbidden").await;
    let status = api.next(&format!("PUT {SET}/status")).await.body["status"].take();
    for count in ["replicas", "currentReplicas", "updatedReplicas"] {
        assert_eq!(status[count], 0, "{count}");
    }
}

#[tokio::test]
async fn a_revision_that_the_cache_lacks_is_not_created_under_a_second_name() {
    let mut counted = set();
    counted["status"] = json!({"replicas": 0, "collisionCount": 0});
    let mut names = Vec::new();
    for set in [set(), counted] {
        let api = FakeApi::with(vec![("statefulsets", set)]).await;
        tokio::spawn(super::run(api.ctx.clone()));
        names.push(api.next(REVISE).await.body["metadata"]["name"].clone());
    }
    assert_eq!(names[0], names[1]);
}

#[tokio::test]
async fn a_pod_that_is_wanted_again_is_not_replaced_while_it_owns_its_claim() {
    let mut set = set();
    set["spec"]["replicas"] = json!(1);
    set["spec"]["podManagementPolicy"] = json!("Parallel");
    let (_, mut outdated) = pod("db-0", true);
    outdated["metadata"]["labels"]["statefulset.kubernetes.io/pod-name"] = json!("db-0");
    outdated["status"] = json!({"phase": "Running"});
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "db-0", "uid": "db-0", "controller": true});
    let claim =
        json!({"metadata": {"namespace": "default", "name": "data-db-0", "ownerReferences": [owner]}});
    let objects = vec![("statefulsets", set.clone()), ("pods", outdated), ("persistentvolumeclaims", claim)];
    let api = FakeApi::with(objects).await;
    tokio::spawn(super::run(api.ctx.clone()));
    api.next(REVISE).await.accept().await;
    api.next(&format!("GET {SET}")).await.answer(200, &set).await;
    let release = api.next("PUT /api/v1/namespaces/default/persistentvolumeclaims/data-db-0").await;
    release.fail(409, "Conflict").await;
    api.next(&format!("PUT {SET}/status")).await;
}

/// CVE-2026-2270
#[test]
fn a_revision_decides_neither_namespace_nor_name_nor_owner_of_a_pod() {
    use super::plan::{Revision, plan};

    let mut set = set();
    set["spec"]["replicas"] = json!(1);
    let metadata = json!({"namespace": "kube-system", "name": "other", "uid": "other"});
    let data = json!({"metadata": metadata, "spec": {"template": {"metadata": metadata}}});
    let forged =
        apimachinery::object::typed(&json!({"metadata": {"name": "r"}, "revision": 1, "data": data}))
            .unwrap();
    let forged = Revision { name: "r", template: crate::support::revisions::template(&forged).unwrap() };
    let set = apimachinery::object::typed(&set).unwrap();
    let (now, pace) = (jiff::Timestamp::UNIX_EPOCH, super::plan::Pace::MaxUnavailable);
    let planned = format!("{:?}", plan(&set, &forged, &forged, &[], None, now, pace).steps);
    assert!(planned.contains("db-0") && !planned.contains("kube-system") && !planned.contains("\"other\""));
}

#[tokio::test]
async fn a_surplus_pod_gets_no_claim_while_the_scale_down_waits_for_another_pod() {
    let mut set = set();
    set["spec"]["replicas"] = json!(1);
    let claim = json!({"metadata": {"namespace": "default", "name": "data-db-1"}});
    let objects =
        vec![("statefulsets", set), pod("db-0", true), pod("db-1", true), ("persistentvolumeclaims", claim)];
    let api = FakeApi::with(objects).await;
    tokio::spawn(super::run(api.ctx.clone()));
    api.next(REVISE).await.accept().await;
    api.next(&format!("PUT {SET}/status")).await;
}

#[tokio::test]
async fn a_rollout_takes_no_ready_pod_while_pods_are_refused() {
    let mut set = set();
    set["spec"]["replicas"] = json!(2);
    set["spec"]["podManagementPolicy"] = json!("Parallel");
    set["spec"]["volumeClaimTemplates"] = json!([]);
    let (_, mut outdated) = pod("db-1", true);
    outdated["metadata"]["labels"]["statefulset.kubernetes.io/pod-name"] = json!("db-1");
    outdated["status"] = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
    let api = FakeApi::with(vec![("statefulsets", set), ("pods", outdated)]).await;
    tokio::spawn(super::run(api.ctx.clone()));
    api.next(REVISE).await.accept().await;
    api.next("POST /api/v1/namespaces/default/pods").await.fail(403, "Forbidden").await;
    api.next(&format!("PUT {SET}/status")).await;
}

#[tokio::test]
async fn a_set_waits_until_the_cache_shows_the_new_owner_of_a_claim() {
    let api = start(vec![pod("db-0", true)]).await;
    api.next(&format!("GET {SET}")).await.answer(200, &set()).await;
    let update = api.next("PUT /api/v1/namespaces/default/persistentvolumeclaims/data-db-0").await;
    update.answer(200, &json!({"metadata": {"resourceVersion": "9"}})).await;
    api.next("DELETE /api/v1/namespaces/default/pods/db-0").await.missing().await;
    let status = api.next(&format!("PUT {SET}/status")).await;
    let mut grown = set();
    grown["spec"]["replicas"] = json!(1);
    api.apply("statefulsets", &grown);
    status.accept().await;
    // Only the requests for another set may follow.
    grown["metadata"] = json!({"namespace": "other", "name": "k", "uid": "k"});
    grown["spec"]["replicas"] = json!(0);
    api.apply("statefulsets", &grown);
    api.next("POST /apis/apps/v1/namespaces/other/controllerrevisions").await.accept().await;
    api.next("PUT /apis/apps/v1/namespaces/other/statefulsets/k/status").await;
}

#[tokio::test]
async fn a_parallel_set_does_not_try_all_of_its_pods_while_they_are_refused() {
    let mut set = set();
    set["spec"]["replicas"] = json!(100);
    set["spec"]["podManagementPolicy"] = json!("Parallel");
    set["spec"]["volumeClaimTemplates"] = json!([]);
    let api = FakeApi::with(vec![("statefulsets", set)]).await;
    tokio::spawn(super::run(api.ctx.clone()));
    api.next(REVISE).await.accept().await;
    for _ in 0..10 {
        api.next("POST /api/v1/namespaces/default/pods").await.fail(403, "Forbidden").await;
    }
    assert_eq!(api.next(&format!("PUT {SET}/status")).await.body["status"]["replicas"], 0);
}

#[tokio::test]
async fn a_foreign_pod_that_holds_a_name_is_no_replica() {
    let mut set = set();
    set["spec"]["replicas"] = json!(1);
    set["spec"]["volumeClaimTemplates"] = json!([]);
    let (_, mut foreign) = pod("db-0", false);
    foreign["metadata"]["labels"]["app"] = json!("other");
    let api = FakeApi::with(vec![("statefulsets", set), ("pods", foreign)]).await;
    tokio::spawn(super::run(api.ctx.clone()));
    api.next(REVISE).await.accept().await;
    api.next("POST /api/v1/namespaces/default/pods").await.fail(409, "AlreadyExists").await;
    assert_eq!(api.next(&format!("PUT {SET}/status")).await.body["status"]["replicas"], 0);
}

#[tokio::test]
async fn a_pod_has_the_name_of_its_set_as_generate_name() {
    let mut set = set();
    set["spec"]["replicas"] = json!(1);
    set["spec"]["volumeClaimTemplates"] = json!([]);
    let api = FakeApi::with(vec![("statefulsets", set)]).await;
    tokio::spawn(super::run(api.ctx.clone()));
    api.next(REVISE).await.accept().await;

    let created = api.next("POST /api/v1/namespaces/default/pods").await;
    assert_eq!(created.body["metadata"]["name"], "db-0");
    assert_eq!(created.body["metadata"]["generateName"], "db-");
}

#[tokio::test]
async fn a_rejected_pod_is_replaced_after_a_pause() {
    let mut set = set();
    set["spec"]["replicas"] = json!(1);
    let mut rejected = pod("db-0", true);
    rejected.1["status"] = json!({"phase": "Failed", "message": "Pod was rejected: no room"});
    let api = FakeApi::with(vec![("statefulsets", set), rejected]).await;

    let began = std::time::Instant::now();
    tokio::spawn(super::run(api.ctx.clone()));
    api.accept_until("DELETE /api/v1/namespaces/default/pods/db-0").await;
    assert!(began.elapsed().as_secs() >= 1);
}
