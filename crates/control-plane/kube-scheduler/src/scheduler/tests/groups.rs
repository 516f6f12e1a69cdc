//! The room and the devices that a pod group holds between its attempts.

use serde_json::{Value, json};
use tokio::time::sleep;

use super::{AFTER_BACKOFF, Cluster, Server, metadata, node, on_node, pod, with};

async fn with_two_nodes() -> Cluster {
    let cluster = Cluster::start_with(Server { serves_groups: true, ..Server::default() }).await;
    cluster.apply("nodes", &node("b")).await;
    cluster
}

fn member(name: &str) -> Value {
    with(&pod(name, 10), "spec.schedulingGroup.podGroupName", json!("g"))
}

#[tokio::test(start_paused = true)]
async fn a_shared_claim_stays_allocated_while_a_member_is_being_bound() {
    let entries = json!([{"name": "c", "resourceClaimName": "shared"}]);
    let user = |name| with(&member(name), "spec.resourceClaims", entries.clone());
    let term = json!({"matchExpressions": [{"key": "place", "operator": "In", "values": ["a"]}]});
    let claim = json!({"metadata": metadata("shared"), "spec": {}, "status": {
        "allocation": {"nodeSelector": {"nodeSelectorTerms": [term]}},
        "reservedFor": [pod_rules::claims::consumer_group("g", "g")]}});
    let group = json!({"metadata": metadata("g"), "spec": {"resourceClaims": entries}});
    let cluster = with_two_nodes().await;
    cluster.apply("resourceclaims", &claim).await;

    cluster.apply("pods", &user("first")).await;
    cluster.apply("pods", &user("second")).await;
    cluster.apply("podgroups", &group).await;
    let _binding = cluster.expect("POST pods/first/binding");

    cluster.apply("pods", &user("later")).await;
    cluster.expect_message("later", "resourceclaim not available");
    cluster.expect_nothing();
}

#[tokio::test(start_paused = true)]
async fn a_gang_that_no_longer_fits_after_its_preemption_gives_up_its_room() {
    let cluster = with_two_nodes().await;
    let spec = json!({"priority": 10, "schedulingPolicy": {"gang": {"minCount": 2}}});
    let victim = on_node(&pod("victim", 0), "b");
    cluster.apply("podgroups", &json!({"metadata": metadata("g"), "spec": spec})).await;
    cluster.apply("pods", &victim).await;
    cluster.apply("pods", &member("first")).await;
    cluster.apply("pods", &member("second")).await;
    cluster.expect("DELETE pods/victim").answer(&victim).await;

    cluster.apply("pods", &pod("low", 0)).await;
    sleep(AFTER_BACKOFF).await;
    cluster.expect_nothing();

    cluster.delete("nodes", &node("b")).await;
    sleep(AFTER_BACKOFF).await;
    cluster.expect_binding("low", "a");
}

#[tokio::test(start_paused = true)]
async fn a_group_preempts_for_the_members_that_its_first_attempt_left_over() {
    let cluster = with_two_nodes().await;
    let spec = json!({"priority": 10, "schedulingPolicy": {"gang": {"minCount": 1}}});
    cluster.apply("pods", &on_node(&pod("victim", 0), "b")).await;
    cluster.apply("pods", &member("first")).await;
    cluster.apply("pods", &member("second")).await;
    cluster.apply("podgroups", &json!({"metadata": metadata("g"), "spec": spec})).await;
    cluster.expect("POST pods/first/binding").answer(&json!({})).await;

    sleep(AFTER_BACKOFF).await;
    cluster.expect("DELETE pods/victim");
}
