//! Retries, bindings, nominations and preemption.

use serde_json::json;
use tokio::time::sleep;

use super::{AFTER_BACKOFF, Cluster, node, on_node, pod, with};

#[tokio::test(start_paused = true)]
async fn pods_that_share_one_slot_follow_each_other_without_a_back_off() {
    let cluster = Cluster::start().await;
    let names = ["p0", "p1", "p2", "p3", "p4", "p5", "p6", "p7"];
    for name in names {
        cluster.apply("pods", &pod(name, 0)).await;
    }
    for name in names {
        cluster.expect_binding(name, "a");
        cluster.delete("pods", &pod(name, 0)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn freed_room_goes_to_the_higher_priority_even_during_its_back_off() {
    let cluster = Cluster::start().await;
    let first = on_node(&pod("first", 100), "a");
    cluster.apply("pods", &first).await;
    cluster.apply("pods", &pod("low", 0)).await;
    sleep(AFTER_BACKOFF).await;
    cluster.apply("pods", &pod("high", 10)).await;

    cluster.delete("pods", &first).await;
    cluster.expect_binding("high", "a");
}

#[tokio::test(start_paused = true)]
async fn a_refused_binding_is_retried_after_a_back_off() {
    for code in [403, 404, 429] {
        let cluster = Cluster::start().await;
        cluster.apply("pods", &pod("p", 0)).await;
        let binding = cluster.expect("POST pods/p/binding");
        sleep(AFTER_BACKOFF).await;
        binding.fail(code).await;
        cluster.expect_nothing();

        sleep(AFTER_BACKOFF).await;
        cluster.expect_binding("p", "a");
    }
}

#[tokio::test(start_paused = true)]
async fn a_binding_that_may_still_arrive_is_repeated_and_keeps_its_room() {
    let cluster = Cluster::start().await;
    cluster.apply("pods", &pod("p", 0)).await;
    cluster.apply("pods", &pod("rival", 0)).await;

    cluster.expect("POST pods/p/binding").fail(504).await;
    cluster.expect("POST pods/p/binding").answer(&json!({})).await;
    sleep(AFTER_BACKOFF).await;
    cluster.expect_nothing();
}

#[tokio::test(start_paused = true)]
async fn a_binding_outlasts_a_short_outage_without_a_back_off() {
    let cluster = Cluster::start().await;
    cluster.apply("pods", &pod("p", 0)).await;
    cluster.expect("POST pods/p/binding").fail(503).await;
    for code in [500, 503] {
        cluster.expect("POST pods/p/binding").fail(code).await;
        sleep(std::time::Duration::from_millis(300)).await;
    }
    cluster.expect_binding("p", "a");
}

#[tokio::test(start_paused = true)]
async fn a_change_of_a_pod_during_its_binding_counts_for_the_next_attempt() {
    let cluster = Cluster::start().await;
    cluster.apply("pods", &pod("p", 0)).await;
    cluster.apply("nodes", &with(&node("a"), "spec.unschedulable", json!(true))).await;
    cluster.apply("pods", &with(&pod("p", 0), "spec.tolerations", json!([{"operator": "Exists"}]))).await;
    cluster.expect("POST pods/p/binding").fail(403).await;

    sleep(AFTER_BACKOFF).await;
    cluster.expect_binding("p", "a");
}

#[tokio::test(start_paused = true)]
async fn a_binding_waits_until_the_earlier_failure_is_reported() {
    let cluster = Cluster::start().await;
    cluster.server.lock().holds_statuses = true;
    cluster.apply("pods", &on_node(&pod("first", 0), "a")).await;
    cluster.apply("pods", &pod("p", 0)).await;
    cluster.apply("nodes", &node("b")).await;
    sleep(AFTER_BACKOFF).await;

    cluster.expect("PATCH pods/p/status").answer(&pod("p", 0)).await;
    cluster.expect_binding("p", "b");
}

#[tokio::test(start_paused = true)]
async fn the_condition_is_written_again_after_a_server_error() {
    let cluster = Cluster::start().await;
    cluster.server.lock().holds_statuses = true;
    cluster.apply("pods", &on_node(&pod("first", 0), "a")).await;
    cluster.apply("pods", &pod("p", 0)).await;
    cluster.expect("PATCH pods/p/status").fail(503).await;

    sleep(AFTER_BACKOFF).await;
    cluster.expect("PATCH pods/p/status");
}

#[tokio::test(start_paused = true)]
async fn room_that_a_nomination_held_is_offered_to_waiting_pods() {
    let gated = with(&pod("high", 10), "spec.schedulingGates", json!([{"name": "later"}]));
    let nominated = with(&gated, "status.nominatedNodeName", json!("a"));
    for (path, node) in
        [("status.nominatedNodeName", ""), ("status.nominatedNodeName", "b"), ("spec.nodeName", "b")]
    {
        let cluster = Cluster::start().await;
        cluster.apply("pods", &nominated).await;
        cluster.apply("pods", &pod("low", 0)).await;
        sleep(AFTER_BACKOFF).await;
        cluster.expect_nothing();

        cluster.apply("pods", &with(&nominated, path, json!(node))).await;
        cluster.expect_binding("low", "a");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_somebody_else_binds_frees_its_assumed_node() {
    let cluster = Cluster::start().await;
    cluster.apply("pods", &pod("p", 0)).await;
    let _binding = cluster.expect("POST pods/p/binding");
    cluster.apply("pods", &pod("next", 0)).await;
    sleep(AFTER_BACKOFF).await;

    cluster.apply("pods", &on_node(&pod("p", 0), "b")).await;
    cluster.expect_binding("next", "a");
}

#[tokio::test(start_paused = true)]
async fn a_new_label_of_a_namespace_can_satisfy_an_affinity() {
    let cluster = Cluster::start().await;
    let namespace = json!({"metadata": {"name": "default"}});
    cluster.apply("namespaces", &namespace).await;
    cluster.apply("pods", &with(&on_node(&pod("first", 0), "a"), "spec.containers", json!([]))).await;
    let path = "spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution";
    let terms = json!([{"topologyKey": "place", "labelSelector": {},
        "namespaceSelector": {"matchLabels": {"team": "x"}}}]);
    cluster.apply("pods", &with(&pod("p", 0), path, terms)).await;
    sleep(AFTER_BACKOFF).await;
    cluster.expect_nothing();

    cluster.apply("namespaces", &with(&namespace, "metadata.labels.team", json!("x"))).await;
    cluster.expect_binding("p", "a");
}

#[tokio::test(start_paused = true)]
async fn nobody_is_evicted_for_a_pod_that_was_deleted_meanwhile() {
    let cluster = Cluster::start().await;
    cluster.server.lock().holds_statuses = true;
    cluster.apply("pods", &on_node(&pod("low", 0), "a")).await;
    cluster.apply("pods", &pod("high", 10)).await;

    cluster.delete("pods", &pod("high", 10)).await;
    cluster.expect("PATCH pods/high/status").fail(404).await;
    cluster.expect_nothing();
}

#[tokio::test(start_paused = true)]
async fn a_preemptor_takes_no_more_victims_while_the_informer_lags() {
    let cluster = Cluster::start().await;
    let victim = on_node(&pod("victim", 5), "a");
    cluster.apply("pods", &victim).await;
    cluster.apply("pods", &pod("high", 10)).await;
    cluster.expect("DELETE pods/victim").answer(&victim).await;

    cluster.apply("pods", &on_node(&pod("cheaper", 0), "b")).await;
    cluster.apply("nodes", &node("b")).await;
    sleep(AFTER_BACKOFF).await;
    cluster.expect_nothing();

    cluster.delete("pods", &victim).await;
    cluster.expect_binding("high", "a");
}

#[tokio::test(start_paused = true)]
async fn a_higher_priority_takes_over_a_nomination() {
    let cluster = Cluster::start().await;
    let leaving = with(&pod("low", 0), "metadata.deletionTimestamp", json!("2026-01-01T00:00:00Z"));
    cluster.apply("pods", &on_node(&leaving, "a")).await;
    cluster.apply("pods", &pod("medium", 5)).await;
    assert_eq!(cluster.status("medium")["nominatedNodeName"], "a");

    cluster.apply("pods", &pod("high", 10)).await;
    assert_eq!(cluster.status("high")["nominatedNodeName"], "a");
    assert_eq!(cluster.status("medium").get("nominatedNodeName"), Some(&json!(null)));
}
