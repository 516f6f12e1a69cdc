//! Feature-gated pod group behaviour: topology-aware scheduling, group preemption and shared devices.

use api::features::Features;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceClaimTemplate, ResourceSlice};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use kube::api::{Api, DeleteParams, ListParams, PostParams};
use serde_json::{Value, json};

use crate::control_plane::{ControlPlane, WAIT};

#[tokio::test(flavor = "multi_thread")]
async fn a_group_is_scheduled_to_the_topology_domain_that_fits_it() {
    let plane = ControlPlane::with_groups(Features { topology: true, ..Features::default() }).await;
    for name in ["b1", "b2"] {
        plane.add_node(name, "2", json!({"rack": "b"})).await;
    }
    // Together the racks have room for six, rack a alone for three.
    plane.add_node("a1", "3", json!({"rack": "a"})).await;
    let constraints = json!({"topology": [{"key": "rack"}]});
    let group = json!({"metadata": {"name": "group"},
        "spec": {"schedulingPolicy": {"gang": {"minCount": 4}}, "schedulingConstraints": constraints}});
    plane.create::<PodGroup>(group).await;
    plane.create_members(&["a", "b", "c", "d"]).await;
    plane.group_becomes(["True", "Scheduled", ""]).await;
    WAIT.until("two pods on each node", async || {
        let pods = plane.pods().await;
        let mut nodes: Vec<&str> = pods.iter().filter_map(|pod| Some(pod.split_once(": ")?.1)).collect();
        nodes.sort_unstable();
        (nodes == ["b1", "b1", "b2", "b2"], pods)
    })
    .await;
    // Later pods join the group's domain, although another has room.
    plane.create_members(&["e"]).await;
    WAIT.until("the fifth pod to be refused", async || {
        let pods = plane.pods().await;
        (pods[4].contains("2 node(s) were outside the topology domain"), pods)
    })
    .await;
    plane.api::<Pod>().delete("a", &DeleteParams::default()).await.unwrap();
    WAIT.until("the fifth pod to be bound", async || {
        let pods = plane.pods().await;
        (pods[3].starts_with("e: b"), pods)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_fits_in_no_domain_waits_until_one_has_room() {
    let plane = ControlPlane::with_groups(Features { topology: true, ..Features::default() }).await;
    plane.add_node("a1", "2", json!({"rack": "a"})).await;
    plane.add_node("b1", "2", json!({"rack": "b"})).await;
    let on_b = json!({"nodeSelector": {"rack": "b"}});
    plane.create_pod("blocker", "1", on_b).await;
    plane.pods_become(&["blocker: b1"]).await;
    let constraints = json!({"topology": [{"key": "rack"}]});
    let group = json!({"metadata": {"name": "group"},
        "spec": {"schedulingPolicy": {"gang": {"minCount": 2}}, "schedulingConstraints": constraints}});
    plane.create::<PodGroup>(group).await;
    for name in ["x", "y"] {
        let more = json!({"schedulingGroup": {"podGroupName": "group"}, "nodeSelector": {"rack": "b"}});
        plane.create_pod(name, "1", more).await;
    }
    let why = "0/2 placements are available, first placement status: pod group is unschedulable";
    plane.group_becomes(["False", "Unschedulable", why]).await;
    plane.api::<Pod>().delete("blocker", &DeleteParams::default()).await.unwrap();
    plane.pods_become(&["x: b1", "y: b1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_evict_and_are_evicted_as_a_whole() {
    let plane = ControlPlane::with_groups(Features { preemption: true, ..Features::default() }).await;
    let together = json!({"metadata": {"name": "victims"},
        "spec": {"schedulingPolicy": {"basic": {}}, "disruptionMode": {"all": {}}}});
    let victims: PodGroup = plane.create(together).await;
    assert_eq!(victims.spec.priority, Some(0));
    for name in ["v1", "v2"] {
        plane.create_pod(name, "1", json!({"schedulingGroup": {"podGroupName": "victims"}})).await;
    }
    plane.create_pod("alone", "1", json!({})).await;
    plane.pods_become(&["alone: node", "v1: node", "v2: node"]).await;
    // One CPU is free and three are needed: two pods must be preempted, and the group's pods only together.
    let group = json!({"metadata": {"name": "group"},
        "spec": {"schedulingPolicy": {"gang": {"minCount": 3}}, "priorityClassName": "high"}});
    plane.create::<PodGroup>(group).await;
    plane.create_members(&["a", "b", "c"]).await;
    plane.pods_become(&["a: node", "alone: node", "b: node", "c: node"]).await;
    plane.group_becomes(["True", "Scheduled", ""]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_pod_is_preempted_for_a_group_that_still_would_not_fit() {
    let plane = ControlPlane::with_groups(Features { preemption: true, ..Features::default() }).await;
    plane.create_pod("lesser", "1", json!({})).await;
    plane.create_pod("same", "1", json!({"priorityClassName": "high"})).await;
    plane.pods_become(&["lesser: node", "same: node"]).await;
    let group = json!({"metadata": {"name": "group"},
        "spec": {"schedulingPolicy": {"gang": {"minCount": 4}}, "priorityClassName": "high"}});
    plane.create::<PodGroup>(group).await;
    plane.create_members(&["a", "b", "c", "d"]).await;
    plane.group_becomes(["False", "Unschedulable", "pod group is unschedulable"]).await;
    let pods = plane.pods().await;
    assert!(pods.contains(&"lesser: node".to_owned()), "{pods:#?}");
}

pub async fn create_for_all<K>(plane: &ControlPlane, object: Value)
where
    K: kube::Resource<DynamicType = ()>
        + Clone
        + std::fmt::Debug
        + serde::Serialize
        + serde::de::DeserializeOwned,
{
    let api: Api<K> = Api::all(plane.client.clone());
    api.create(&PostParams::default(), &apimachinery::object::typed(&object).unwrap()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_gets_its_own_claims_though_its_group_comes_later() {
    let plane = ControlPlane::with_groups(Features::default()).await;
    plane.start_controllers();
    let request = json!({"name": "gpu", "exactly": {"deviceClassName": "gpu"}});
    let template =
        json!({"metadata": {"name": "one-gpu"}, "spec": {"spec": {"devices": {"requests": [request]}}}});
    plane.create::<ResourceClaimTemplate>(template).await;
    let claims = json!([{"name": "gpu", "resourceClaimTemplateName": "one-gpu"}]);
    let more = json!({"schedulingGroup": {"podGroupName": "group"}, "resourceClaims": claims});
    plane.create_pod("a", "1", more).await;
    // The controller must create the claim whether it syncs the pod before or after its group exists.
    plane.pods_become(&["a: "]).await;
    plane.create_group(json!({"basic": {}})).await;
    let claims = plane.api::<ResourceClaim>();
    WAIT.until("a claim", async || claims.list(&ListParams::default()).await.unwrap().items.pop()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pods_of_a_group_share_a_device() {
    let plane = ControlPlane::with_groups(Features { devices: true, ..Features::default() }).await;
    plane.start_controllers();
    create_for_all::<DeviceClass>(&plane, json!({"metadata": {"name": "gpu"}, "spec": {}})).await;
    let slice = json!({"metadata": {"name": "slice"}, "spec": {"driver": "gpu.example.com", "nodeName": "node",
        "pool": {"name": "node", "generation": 1, "resourceSliceCount": 1}, "devices": [{"name": "gpu-0"}]}});
    create_for_all::<ResourceSlice>(&plane, slice).await;
    let request = json!({"name": "gpu", "exactly": {"deviceClassName": "gpu"}});
    let template =
        json!({"metadata": {"name": "one-gpu"}, "spec": {"spec": {"devices": {"requests": [request]}}}});
    plane.create::<ResourceClaimTemplate>(template).await;
    let claims = json!([{"name": "gpu", "resourceClaimTemplateName": "one-gpu"}]);
    let group = json!({"metadata": {"name": "group"},
        "spec": {"schedulingPolicy": {"gang": {"minCount": 2}}, "resourceClaims": claims}});
    plane.create::<PodGroup>(group).await;
    // There is one device, so that two pods only have it if they share it.
    for name in ["a", "b"] {
        let more = json!({"schedulingGroup": {"podGroupName": "group"}, "resourceClaims": claims});
        plane.create_pod(name, "1", more).await;
    }
    plane.pods_become(&["a: node", "b: node"]).await;
    let reserved = || async {
        let all = plane.api::<ResourceClaim>().list(&ListParams::default()).await.unwrap().items;
        let consumers = all.into_iter().map(|claim| claim.status.unwrap_or_default().reserved_for);
        consumers.map(|list| list.unwrap_or_default().into_iter().map(|c| c.resource).collect()).collect()
    };
    let all: Vec<Vec<String>> = reserved().await;
    assert_eq!(all, [["podgroups"]]);
    // The claim belongs to the group until the group is deleted.
    for name in ["a", "b"] {
        plane.api::<Pod>().delete(name, &DeleteParams::default()).await.unwrap();
    }
    plane.api::<PodGroup>().delete("group", &DeleteParams::default()).await.unwrap();
    WAIT.until("the claim to be released", async || {
        let all = reserved().await;
        (all == [Vec::<String>::new()], all)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_is_not_reported_unschedulable_before_its_claim_is_generated() {
    let plane = ControlPlane::start(&[], Features::default()).await;
    let claims = json!({"resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "absent"}]});
    let mut pod = plane.create_pod("a", "1", claims).await;
    plane.create_pod("b", "1", json!({})).await;
    plane.pods_become(&["a: ", "b: node"]).await;
    // No claim is needed after all. This update conflicts with any write of the scheduler.
    pod.status.as_mut().unwrap().resource_claim_statuses =
        apimachinery::object::typed(&json!([{"name": "gpu"}])).unwrap();
    plane.api::<Pod>().replace_status("a", &PostParams::default(), &pod).await.unwrap();
    plane.pods_become(&["a: node", "b: node"]).await;
}
