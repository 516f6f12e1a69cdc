//! The controller against an API server that the test plays.

use serde_json::{Value, json};

use crate::support::fake_api::FakeApi;

const CREATE: &str = "POST /api/v1/namespaces/n/pods";
const STATUS: &str = "PUT /apis/apps/v1/namespaces/n/replicasets/s/status";

fn set() -> Value {
    json!({"metadata": {"namespace": "n", "name": "s", "uid": "s"},
        "spec": {"replicas": 1, "selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}}}})
}

#[tokio::test]
async fn a_finished_pod_is_not_adopted_to_be_deleted_with_the_set() {
    let finished = json!({"metadata": {"namespace": "n", "name": "p", "labels": {"a": "b"}}, "status": {"phase": "Succeeded"}});
    let api = FakeApi::with(vec![("replicasets", set()), ("pods", finished)]).await;
    tokio::spawn(super::run_replica_sets(api.ctx.clone()));
    api.next(CREATE).await;
}

#[tokio::test]
async fn no_pod_is_replaced_until_the_cache_has_reached_the_last_one_created() {
    let api = FakeApi::with(vec![("replicasets", set())]).await;
    tokio::spawn(super::run_replica_sets(api.ctx.clone()));
    let create = api.next(CREATE).await;
    let mut pod = create.body.clone();
    (pod["metadata"]["name"], pod["metadata"]["resourceVersion"]) = (json!("p"), json!("9"));
    create.answer(201, &pod).await;
    let status = api.next(STATUS).await;
    // An older pod of the set, which is taken for the expected one.
    (pod["metadata"]["resourceVersion"], pod["status"]) = (json!("5"), json!({"phase": "Failed"}));
    api.apply("pods", &pod);
    status.accept().await;
    api.next(STATUS).await;
}

#[tokio::test]
async fn a_rejected_pod_is_replaced_after_a_pause() {
    let owner =
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "s", "uid": "s", "controller": true});
    let rejected = json!({"metadata": {"namespace": "n", "name": "p", "labels": {"a": "b"}, "ownerReferences": [owner]},
        "status": {"phase": "Failed", "message": "Pod was rejected: no room"}});
    let api = FakeApi::with(vec![("replicasets", set()), ("pods", rejected)]).await;

    let began = std::time::Instant::now();
    tokio::spawn(super::run_replica_sets(api.ctx.clone()));
    api.accept_until(CREATE).await;
    assert!(began.elapsed().as_secs() >= 1);
}
