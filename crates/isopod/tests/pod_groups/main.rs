//! Tests of gang scheduling, extenders, eviction by device taints, quotas on devices and resizes, and volume binding.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod claim_permissions;
mod control_plane;
mod device_quota;
mod device_taints;
mod extenders;
mod features;
mod resize_quota;
mod standalone;
mod volume_binder;

use api::features::Features;
use apimachinery::version::Minor;
use component::accepted::FeatureGates;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use serde_json::json;

use control_plane::{ControlPlane, WAIT};

const TOO_FEW: &str = "pod group is unschedulable, waiting for minCount pods from a gang to be scheduled";
const FULL: &str = "0/1 nodes are available: 1 Insufficient cpu";

#[tokio::test(flavor = "multi_thread")]
async fn a_gang_gets_its_nodes_together_or_not_at_all() {
    let plane = ControlPlane::with_groups(Features::default()).await;
    plane.create_pod("blocker", "2", json!({"priorityClassName": "high"})).await;
    plane.create_group(json!({"gang": {"minCount": 3}})).await;
    plane.create_members(&["a", "b"]).await;
    // The later pod is scheduled while the gang waits for a third member.
    plane.create_pod("lesser", "1", json!({})).await;
    plane.pods_become(&["a: ", "b: ", "blocker: node", "lesser: node"]).await;
    plane.create_members(&["c"]).await;
    // One pod fits, and preempting the lower-priority pod would fit another. That is too few, so it is not preempted.
    let (a, b, c) = (format!("a: {TOO_FEW}"), format!("b: {TOO_FEW}"), format!("c: {FULL}"));
    plane.pods_become(&[&a, &b, "blocker: node", &c, "lesser: node"]).await;
    plane.group_becomes(["False", "Unschedulable", "pod group is unschedulable"]).await;
    plane.api::<Pod>().delete("blocker", &DeleteParams::default()).await.unwrap();
    plane.pods_become(&["a: node", "b: node", "c: node", "lesser: node"]).await;
    plane.group_becomes(["True", "Scheduled", ""]).await;
    // Pods beyond the gang's minimum use the remaining capacity, and the group stays scheduled.
    plane.api::<Pod>().delete("lesser", &DeleteParams::default()).await.unwrap();
    plane.create_members(&["d", "e"]).await;
    plane.pods_become(&["a: node", "b: node", "c: node", "d: node", &format!("e: {FULL}")]).await;
    plane.group_becomes(["True", "Scheduled", ""]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_are_preempted_when_the_whole_gang_then_fits() {
    let plane = ControlPlane::with_groups(Features::default()).await;
    plane.create_pod("lesser", "2", json!({})).await;
    plane.create_pod("least", "1", json!({})).await;
    plane.pods_become(&["least: node", "lesser: node"]).await;
    plane.create_group(json!({"gang": {"minCount": 4}})).await;
    plane.create_members(&["a", "b", "c", "d"]).await;
    plane.pods_become(&["a: node", "b: node", "c: node", "d: node"]).await;
    plane.group_becomes(["True", "Scheduled", ""]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_wait_for_their_group_and_basic_groups_schedule_partially() {
    let plane = ControlPlane::with_groups(Features::default()).await;
    plane.create_pod("blocker", "2", json!({"priorityClassName": "high"})).await;
    plane.create_members(&["a", "b", "c"]).await;
    plane.create_pod("later", "100m", json!({"priorityClassName": "high"})).await;
    plane.pods_become(&["a: ", "b: ", "blocker: node", "c: ", "later: node"]).await;
    plane.create_group(json!({"basic": {}})).await;
    let (b, c) = (format!("b: {FULL}"), format!("c: {FULL}"));
    plane.pods_become(&["a: node", &b, "blocker: node", &c, "later: node"]).await;
    plane.group_becomes(["True", "Scheduled", ""]).await;
    plane.api::<Pod>().delete("blocker", &DeleteParams::default()).await.unwrap();
    plane.pods_become(&["a: node", "b: node", "c: node", "later: node"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduling_group_is_dropped_when_pod_groups_are_disabled() {
    let plane = ControlPlane::start(&[], Features::default()).await;
    plane.create_members(&["a"]).await;
    plane.pods_become(&["a: node"]).await;
    let pod = plane.api::<Pod>().get("a").await.unwrap();
    assert!(pod.spec.unwrap().scheduling_group.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_group_stays_until_its_last_pod_has_ended() {
    let plane = ControlPlane::with_groups(Features::default()).await;
    plane.start_controllers();
    plane.create_group(json!({"basic": {}})).await;
    plane.create_members(&["a"]).await;
    plane.pods_become(&["a: node"]).await;
    let groups = plane.api::<PodGroup>();
    groups.delete("group", &DeleteParams::default()).await.unwrap();
    let group = groups.get("group").await.unwrap();
    assert!(group.metadata.deletion_timestamp.is_some(), "{group:?}");
    plane.api::<Pod>().delete("a", &DeleteParams::default()).await.unwrap();
    WAIT.until("the group to go", async || {
        let group = groups.get_opt("group").await.unwrap();
        (group.is_none(), group)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_whose_pods_run_together_are_gangs_if_that_is_switched_on() {
    let plane = ControlPlane::with_groups(Features::default()).await;
    plane.start_controllers_with(FeatureGates::of("WorkloadWithJob=true").emulating(Minor::PREVIOUS));
    plane.create_pod("blocker", "2", json!({})).await;
    plane.pods_become(&["blocker: node"]).await;
    let container = json!({"name": "c", "image": "i", "resources": {"requests": {"cpu": "1"}}});
    let job = json!({"metadata": {"name": "job"}, "spec": {"parallelism": 3, "completions": 3,
        "completionMode": "Indexed", "template": {"spec": {"containers": [container], "restartPolicy": "Never"}}}});
    plane.create::<Job>(job).await;
    let pods = || async {
        let lines = plane.pods().await;
        let rest = |line: &String| line.split_once(": ").map(|(_, rest)| rest.to_owned());
        let mut found: Vec<String> =
            lines.iter().filter(|l| l.starts_with("job-")).filter_map(rest).collect();
        found.sort();
        found
    };
    for (want, then) in [([FULL, TOO_FEW, TOO_FEW], true), (["node"; 3], false)] {
        WAIT.until(&format!("{want:#?}"), async || {
            let found = pods().await;
            (found == want, found)
        })
        .await;
        if then {
            plane.api::<Pod>().delete("blocker", &DeleteParams::default()).await.unwrap();
        }
    }
    let groups = plane.api::<PodGroup>().list(&ListParams::default()).await.unwrap();
    let owners = groups.items[0].metadata.owner_references.as_ref().unwrap();
    assert_eq!(owners.iter().map(|o| &*o.kind).collect::<Vec<_>>(), ["Job", "Workload"]);
    let more = Patch::Merge(json!({"spec": {"parallelism": 4}}));
    let refused = plane.api::<Job>().patch("job", &PatchParams::default(), &more).await.unwrap_err();
    assert!(refused.to_string().contains("gang-scheduled PodGroup"), "{refused}");
}
