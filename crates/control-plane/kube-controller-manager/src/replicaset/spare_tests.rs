//! What a set, and those who read its status, make of spares.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::kind::Status;
use super::plan::{self, Pods, Replicas};
use crate::deployment::math::{Size, Targets, old_sizes};
use crate::support::fake_api::{FakeApi, encoded};

const CREATE: &str = "POST /api/v1/namespaces/n/pods";
const STATUS: &str = "PUT /apis/apps/v1/namespaces/n/replicasets/s/status";
const NOW: Timestamp = Timestamp::constant(1_700_000_000, 0);

fn set(replicas: i32) -> Value {
    json!({"metadata": {"namespace": "n", "name": "s", "uid": "s"}, "spec": {"replicas": replicas,
        "selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}}}})
}

/// Reads a name, a state, and the age of both in seconds. The pods `a1` and `a2` are spares for `a`.
fn pod(text: &str) -> Value {
    let words: Vec<&str> = text.split(' ').collect();
    let [name, state, seconds] = words[..] else { panic!("{text}") };
    let since = NOW - jiff::SignedDuration::from_secs(seconds.parse().unwrap());

    let status = if state == "ready" { "True" } else { "False" };
    let reason = if state == "stranded" { "ReplacedEarly" } else { "" };
    let owner =
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "s", "uid": "s", "controller": true});
    let mut pod = json!({
        "metadata": {"namespace": "n", "name": name, "uid": name, "labels": {"a": "b"},
            "creationTimestamp": since, "ownerReferences": [owner]},
        "spec": {"nodeName": name},
        "status": {"phase": "Running",
            "conditions": [{"type": "Ready", "status": status, "reason": reason, "lastTransitionTime": since}]}});

    if name.len() > 1 {
        pod["metadata"]["annotations"] = json!({"isopod.io/spare-for": &name[..1]});
    }
    if state == "evicted" {
        pod["metadata"]["deletionTimestamp"] = json!(since);
    }
    pod
}

async fn decide(set: Value, pods: &str) -> (String, Status) {
    let set: ReplicaSet = apimachinery::object::typed(&set).unwrap();
    let informer = FakeApi::with(Vec::new()).await.ctx.client.informer::<Pod>();
    let owned: Vec<_> = pods.split(", ").map(|text| encoded(&pod(text))).collect();

    let pods = Pods::of(&set, &informer, &owned);
    (next_action(&set, &pods), plan::status(&set, &pods, None, NOW))
}

fn next_action(set: &ReplicaSet, pods: &Pods) -> String {
    match plan::replicas(set, pods, NOW, Vec::new) {
        Replicas::Enough => "nothing".to_owned(),
        Replicas::Create(count) => format!("create {count}"),
        Replicas::CreateSpares(names) => format!("spare for {}", names.join(" ")),
        Replicas::Delete(pods) | Replicas::DeleteCopies(pods) => {
            pods.iter().fold("delete".to_owned(), |text, pod| format!("{text} {}", pod.metadata.name))
        }
    }
}

async fn check(replicas: i32, pods: &str, action: &str) {
    assert_eq!(decide(set(replicas), pods).await.0, action, "{replicas} replicas: {pods}");
}

#[tokio::test]
async fn a_stranded_pod_gets_one_spare() {
    check(3, "a stranded 0, b unready 900, c stranded 0", "spare for a c").await;
    check(1, "a stranded 90, a1 evicted 0", "spare for a").await;
}

#[tokio::test]
async fn the_original_is_deleted_once_its_spare_is_ready_and_not_before() {
    check(1, "a stranded 900, a1 unready 900", "nothing").await;
    check(1, "a unready 900, a1 unready 900", "nothing").await;
    check(1, "a stranded 9, a1 ready 0", "delete a").await;
    check(1, "a unready 0, a1 ready 0", "delete a").await;
    check(2, "a stranded 9, a1 ready 0, b stranded 9, b1 unready 9", "delete a").await;
}

#[tokio::test]
async fn an_original_that_is_ready_before_its_spare_stays() {
    check(1, "a ready 0, a1 unready 30", "delete a1").await;
    check(1, "a ready 0, a1 stranded 60, a2 unready 30", "delete a1 a2").await;
}

#[tokio::test]
async fn a_replica_never_moves_back_whatever_the_clock_of_the_returned_node_says() {
    for pods in ["a ready 0, a1 ready 100", "a ready 90000, a1 ready 100", "a ready -90000, a1 ready 100"] {
        check(1, pods, "delete a").await;
    }
    check(1, "a evicted 30, a1 unready 0", "nothing").await;
}

#[tokio::test]
async fn a_spare_becomes_an_ordinary_pod_when_the_original_is_deleted() {
    check(1, "a evicted 0, a1 ready 300", "nothing").await;
    check(1, "a1 stranded 0", "spare for a").await;
    check(1, "a2 ready 0, a1 stranded 90", "delete a1").await;
    check(1, "a2 ready 70, a1 ready 90", "delete a1").await;
}

#[tokio::test]
async fn a_spare_on_another_silent_node_gets_a_spare_too() {
    check(1, "a stranded 90, a1 stranded 0", "spare for a").await;
    check(1, "a stranded 90, a1 stranded 60, a2 ready 0", "delete a a1").await;
}

#[tokio::test]
async fn scaling_treats_a_pod_and_its_spare_as_one_replica() {
    check(1, "a stranded 90, a1 unready 80, b ready 5", "delete a a1").await;
    check(1, "a stranded 0, b ready 5", "delete a").await;
    check(0, "a stranded 90, a1 unready 80", "delete a a1").await;
    check(2, "a stranded 90, a1 unready 80", "create 1").await;
}

#[tokio::test]
async fn the_status_that_autoscalers_read_counts_each_replica_once() {
    for (pods, ready) in [
        ("a stranded 0", 0),
        ("a stranded 9, a1 unready 9", 0),
        ("a stranded 9, a1 ready 5", 1),
        ("a ready 0, a1 ready 5", 1),
    ] {
        let (_, status) = decide(set(1), pods).await;
        assert_eq!([status.replicas, status.fully_labeled, status.ready], [1, 1, ready], "{pods}");
    }
}

#[tokio::test]
async fn two_copies_do_not_serve_together_for_min_ready_seconds() {
    let mut set = set(1);
    set["spec"]["minReadySeconds"] = json!(120);

    assert_eq!(decide(set, "a ready 0, a1 ready 5").await.0, "delete a");
}

#[tokio::test]
async fn a_rollout_keeps_a_replica_that_is_moving_until_a_new_pod_is_available() {
    let targets = Targets { replicas: 1, rolling: true, max_surge: 1, max_unavailable: 0 };
    for (pods, deletion) in
        [("a stranded 9, a1 unready 9", "delete a a1"), ("a evicted 5, a1 ready 5", "delete a1")]
    {
        let old = Size { wanted: 1, available: decide(set(1), pods).await.1.available };
        for (available, action) in [(0, "nothing"), (1, deletion)] {
            check(old_sizes(targets, &[old], Size { wanted: 1, available })[0], pods, action).await;
        }
    }
}

#[tokio::test]
async fn a_spare_that_a_quota_refuses_is_retried_and_is_no_failure_of_the_set() {
    let api = FakeApi::with(vec![("replicasets", set(1)), ("pods", pod("a stranded 0"))]).await;
    tokio::spawn(super::run_replica_sets(api.ctx.clone()));

    let create = api.next(CREATE).await;
    assert_eq!(create.body["metadata"]["annotations"], json!({"isopod.io/spare-for": "a"}));
    create.fail(403, "Forbidden").await;

    let written = api.next(STATUS).await.accept().await;
    assert!(written["status"]["conditions"][0].is_null());
    api.next(CREATE).await;
}

#[tokio::test]
async fn a_restarted_controller_with_an_outdated_cache_does_not_delete_the_spare_that_took_over() {
    let at_version = |text: &str, version: &str| {
        let mut pod = pod(text);
        pod["metadata"]["resourceVersion"] = json!(version);
        pod
    };
    let cached = [at_version("a ready 0", "5"), at_version("a1 unready 9", "6")];
    let objects = [("replicasets", set(1))].into_iter().chain(cached.map(|pod| ("pods", pod)));
    let api = FakeApi::with(objects.collect()).await;
    tokio::spawn(super::run_replica_sets(api.ctx.clone()));

    let deletion = api.next("DELETE /api/v1/namespaces/n/pods/a1").await;
    assert_eq!(deletion.body["preconditions"], json!({"uid": "a1", "resourceVersion": "6"}));
    deletion.fail(409, "Conflict").await;

    let status = api.next(STATUS).await;
    assert!(status.body["status"]["conditions"][0].is_null());
    api.apply("pods", &at_version("a1 ready 0", "7"));
    let mut written = status.body.clone();
    written["metadata"]["resourceVersion"] = json!("8");
    status.answer(200, &written).await;

    api.apply("replicasets", &written);
    api.next("DELETE /api/v1/namespaces/n/pods/a").await;
}

#[tokio::test]
async fn a_template_cannot_make_its_pods_spares() {
    let mut set = set(1);
    set["spec"]["template"]["metadata"]["annotations"] = json!({"isopod.io/spare-for": "a", "other": "kept"});
    let api = FakeApi::with(vec![("replicasets", set)]).await;

    tokio::spawn(super::run_replica_sets(api.ctx.clone()));
    assert_eq!(api.next(CREATE).await.body["metadata"]["annotations"], json!({"other": "kept"}));
}
