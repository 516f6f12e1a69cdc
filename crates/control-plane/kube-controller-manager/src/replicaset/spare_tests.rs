//! What a set, and those who read its status, make of spares.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use apimachinery::clock::Clock;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::kind::Status;
use super::plan::{self, Pods, Replicas};
use super::ready_times::ReadyTimes;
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
    if state == "unready-with-files" {
        pod["spec"]["volumes"] = json!([{"name": "files", "emptyDir": {}}]);
    }
    if state == "evicted" {
        pod["metadata"]["deletionTimestamp"] = json!(since);
    }
    pod
}

async fn read_pods(set: &ReplicaSet, pods: &str) -> Pods {
    let informer = FakeApi::with(Vec::new()).await.ctx.client.informer::<Pod>();
    let owned = Vec::from_iter(pods.split(", ").map(|text| encoded(&pod(text))));
    Pods::of(set, &informer, &owned)
}

/// The controller has seen each pod become ready, and all clocks agree.
async fn decide(set: Value, pods: &str) -> (String, Status) {
    let set: ReplicaSet = apimachinery::object::typed(&set).unwrap();
    let informer = FakeApi::with(Vec::new()).await.ctx.client.informer::<Pod>();
    let owned: Vec<_> = pods.split(", ").map(|text| encoded(&pod(text))).collect();

    let mut times = Vec::from_iter(pods.spares.pods().filter_map(|pod| pod.ready_since()));
    times.sort();
    for time in times {
        pods.ready_times.observe(pods.spares.pods().filter(|pod| pod.ready_since() <= Some(time)), time);
    }
    (next_action(&set, &pods, NOW), plan::status(&set, &pods, None, NOW))
}

fn next_action(set: &ReplicaSet, pods: &Pods, now: Timestamp) -> String {
    match plan::replicas(set, pods, now, Vec::new) {
        Replicas::Enough => "nothing".to_owned(),
        Replicas::Create(count) => format!("create {count}"),
        Replicas::CreateSpares(names) => format!("spare for {}", names.join(" ")),
        Replicas::Delete(pods) => {
            pods.iter().fold("delete".to_owned(), |text, pod| format!("{text} {}", pod.metadata.name))
        }
    }
}

/// Each step has the seconds since the first one, the pods of one replica, and the action.
async fn check_steps(steps: &[(u64, &str, &str)]) {
    let set: ReplicaSet = serde_json::from_value(set(1)).unwrap();
    let mut ready_times = ReadyTimes::default();
    for (seconds, text, action) in steps {
        let now = NOW + Duration::from_secs(*seconds);
        let mut pods = read_pods(&set, text).await;
        ready_times.observe(pods.spares.pods(), now);
        pods.ready_times = ready_times.clone();

        assert_eq!(next_action(&set, &pods, now), *action, "after {seconds} s: {text}");
    }
}

async fn check(replicas: i32, pods: &str, action: &str) {
    assert_eq!(decide(set(replicas), pods).await.0, action, "{replicas} replicas: {pods}");
}

#[tokio::test]
async fn a_stranded_pod_gets_one_spare_and_is_never_deleted_for_it() {
    check(3, "a stranded 0, b unready 900, c stranded 0", "spare for a c").await;
    check(1, "a stranded 900, a1 unready 900", "nothing").await;
    check(1, "a stranded 900, a1 ready 900", "nothing").await;
    check(1, "a stranded 90, a1 evicted 0", "spare for a").await;
}

#[tokio::test]
async fn a_spare_becomes_an_ordinary_pod_when_the_original_is_evicted() {
    check(1, "a evicted 0, a1 ready 300", "nothing").await;
    check(1, "a1 stranded 0", "spare for a").await;
    check(1, "a2 ready 70, a1 ready 90", "delete a2").await;
}

#[tokio::test]
async fn a_spare_on_another_silent_node_gets_a_spare_too() {
    check(1, "a stranded 90, a1 stranded 0", "spare for a").await;
    check(1, "a ready 60, a1 stranded 90, a2 ready 80", "delete a1 a2").await;
}

#[tokio::test]
async fn an_original_that_works_again_stays_and_its_own_spare_goes() {
    check(2, "a1 ready 200, a ready 60, b ready 5", "delete a1").await;
    check(1, "a ready 0, a1 unready 30", "delete a1").await;
    check(2, "a ready 60, a1 ready 90, b stranded 80, b1 ready 70", "delete a1").await;
}

#[tokio::test]
async fn a_rebooted_original_has_time_to_start_and_yields_only_to_a_working_spare() {
    check(1, "a unready 599, a1 ready 599", "nothing").await;
    check(1, "a unready 90000, a1 ready 30", "nothing").await;
    check(1, "a unready 600, a1 ready 600", "delete a").await;
    check(1, "a unready 600, a1 unready 600", "delete a1").await;
}

#[tokio::test]
async fn an_original_with_an_empty_dir_never_yields_to_its_spare() {
    check(1, "a unready-with-files 9000, a1 ready 9000", "nothing").await;
}

#[tokio::test]
async fn an_original_whose_readiness_still_flaps_after_ten_minutes_yields_to_a_steady_spare() {
    check(1, "a unready 0, a1 ready 600", "delete a").await;

    let pods = "a unready 0, a1 ready 600";
    check_steps(&[(0, pods, "nothing"), (60, pods, "delete a")]).await;
}

#[tokio::test]
async fn a_spare_stays_for_a_minute_whether_the_nodes_clock_is_behind_or_ahead() {
    for pods in ["a ready 90000, a1 ready 100", "a ready 70, a1 ready 100", "a ready -90000, a1 ready 100"] {
        check_steps(&[(0, pods, "nothing"), (59, pods, "nothing"), (60, pods, "delete a1")]).await;
    }
}

#[tokio::test]
async fn a_relapse_restarts_the_minute_even_if_the_controller_has_missed_it() {
    let ready = "a ready 0, a1 ready 100";
    let stranded = "a stranded 0, a1 ready 100";
    check_steps(&[(0, ready, "nothing"), (30, stranded, "nothing"), (60, ready, "nothing")]).await;
    check_steps(&[(0, ready, "nothing"), (60, "a ready -50, a1 ready 100", "nothing")]).await;
}

#[tokio::test]
async fn the_replicas_end_up_spread_as_before_although_the_spares_have_been_ready_for_longer() {
    check(3, "a ready 60, a1 ready 300, b ready 60, b1 ready 300, c ready 900", "delete a1 b1").await;
}

#[tokio::test]
async fn a_flapping_node_keeps_its_pod_and_one_spare() {
    check(1, "a ready 59, a1 ready 900", "nothing").await;
    check(1, "a unready 0, a1 ready 599", "nothing").await;
    check(1, "a stranded 0, a1 ready 900", "nothing").await;
}

#[tokio::test]
async fn a_spare_that_a_budget_has_counted_stays_until_the_evicted_pod_is_replaced() {
    check(2, "a ready 60, a1 ready 90, b evicted 0", "create 1").await;
    check(2, "a ready 70, a1 ready 100, c unready 10", "nothing").await;
    check(2, "a ready 80, a1 ready 110, c ready 0", "delete a1").await;
    check(2, "a ready 600, a1 ready 630, c unready 540", "delete a1").await;
}

#[tokio::test]
async fn scaling_treats_a_pod_and_its_spare_as_one_replica() {
    check(1, "a stranded 90, a1 ready 80, b ready 5", "delete a a1").await;
    check(1, "a stranded 90, a1 ready 80, b unready 5", "delete b").await;
    check(1, "a stranded 0, b ready 5", "delete a").await;
    check(0, "a stranded 90, a1 ready 80", "delete a a1").await;
    check(2, "a stranded 90, a1 ready 80", "create 1").await;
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
async fn a_spare_stays_until_the_original_is_available() {
    let mut set = set(1);
    set["spec"]["minReadySeconds"] = json!(120);

    let (action, status) = decide(set, "a ready 100, a1 ready 200").await;
    assert_eq!((action.as_str(), status.available), ("nothing", 1));
}

#[tokio::test]
async fn a_rollout_keeps_a_pod_and_its_spare_until_a_new_pod_is_available() {
    let targets = Targets { replicas: 1, rolling: true, max_surge: 1, max_unavailable: 0 };
    for pods in ["a stranded 9, a1 unready 9", "a stranded 9, a1 ready 5", "a ready 0, a1 ready 5"] {
        let old = Size { wanted: 1, available: decide(set(1), pods).await.1.available };
        for (available, action) in [(0, "nothing"), (1, "delete a a1")] {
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
async fn a_restarted_controller_removes_the_spare_of_a_pod_that_has_returned() {
    let objects = vec![("replicasets", set(1)), ("pods", pod("a ready 60")), ("pods", pod("a1 ready 900"))];
    let api = FakeApi::with(objects).await;

    let minutes = AtomicU64::new(0);
    let mut ctx = api.ctx.clone();
    ctx.clock =
        Clock::from_fn(move || NOW + Duration::from_secs(60 * minutes.fetch_add(1, Ordering::Relaxed)));
    tokio::spawn(super::run_replica_sets(ctx));
    api.next("DELETE /api/v1/namespaces/n/pods/a1").await;
}

#[tokio::test]
async fn a_template_cannot_make_its_pods_spares() {
    let mut set = set(1);
    set["spec"]["template"]["metadata"]["annotations"] = json!({"isopod.io/spare-for": "a", "other": "kept"});
    let api = FakeApi::with(vec![("replicasets", set)]).await;

    tokio::spawn(super::run_replica_sets(api.ctx.clone()));
    assert_eq!(api.next(CREATE).await.body["metadata"]["annotations"], json!({"other": "kept"}));
}
