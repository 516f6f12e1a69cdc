//! Cluster IPs and node ports with admission, several servers, and requests that never finish.

use std::task::Poll;

use apimachinery::user::{SYSTEM_MASTERS, UserInfo};
use k8s_openapi::api::admissionregistration::v1::{
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use k8s_openapi::api::core::v1::Service;
use storage::{Change, Expect, Store, WriteRequest};

use super::*;
use crate::common::Cluster;

fn services(cluster: &Cluster) -> Api<Service> {
    Api::namespaced(cluster.client.clone(), "default")
}

fn node_port(port: u16) -> Value {
    json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]})
}

async fn create(cluster: &Cluster, name: &str, spec: Value) -> kube::Result<Service> {
    let service = serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
    services(cluster).create(&PostParams::default(), &service).await
}

#[tokio::test]
async fn validating_admission_sees_the_allocated_values() {
    let cluster = cluster().await;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": ["services"]});
    let expression = "has(object.spec.clusterIP) && (object.metadata.name == 'exempt' || !has(object.spec.ports[0].nodePort))";
    let policy = json!({"metadata": {"name": "no-node-ports"},
        "spec": {"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": expression}]}});
    let binding = json!({"metadata": {"name": "b"}, "spec": {"policyName": "no-node-ports", "validationActions": ["Deny"]}});
    let policies: Api<ValidatingAdmissionPolicy> = Api::all(cluster.client.clone());
    let bindings: Api<ValidatingAdmissionPolicyBinding> = Api::all(cluster.client.clone());
    policies.create(&PostParams::default(), &serde_json::from_value(policy).unwrap()).await.unwrap();
    bindings.create(&PostParams::default(), &serde_json::from_value(binding).unwrap()).await.unwrap();
    let is_denied =
        |result: kube::Result<Service>| result.is_err_and(|e| e.to_string().contains("no-node-ports"));

    assert!(is_denied(create(&cluster, "a", node_port(0)).await));
    create(&cluster, "a", json!({"ports": [{"port": 80}]})).await.unwrap();
    for port in [0, 30100] {
        let patch = Patch::Merge(json!({"spec": node_port(port)}));
        assert!(is_denied(services(&cluster).patch("a", &PatchParams::default(), &patch).await));
    }

    // A denied request holds nothing.
    assert!(is_denied(create(&cluster, "b", node_port(30100)).await));
    create(&cluster, "exempt", node_port(30100)).await.unwrap();
}

#[tokio::test]
async fn two_servers_give_a_node_port_to_one_service() {
    let data = tempfile::tempdir().unwrap();
    let store = engine(&data);
    let one = cluster_on(store.clone(), |_| {}).await;
    let two = cluster_on(store, |_| {}).await;

    for _ in 0..10 {
        let (a, b) = tokio::join!(create(&one, "a", node_port(30100)), create(&two, "b", node_port(30100)));
        assert_ne!(a.is_ok(), b.is_ok(), "{a:?} {b:?}");

        let winner = if a.is_ok() { "a" } else { "b" };
        services(&two).delete(winner, &DeleteParams::default()).await.unwrap();
    }
}

/// Also pins the key of a lock, on which servers of different releases must agree.
#[tokio::test]
async fn the_node_port_of_a_crashed_write_is_free_when_its_lease_ends() {
    let data = tempfile::tempdir().unwrap();
    let store = engine(&data);
    let cluster = cluster_on(store.clone(), |_| {}).await;
    let lease = Store::lease_grant(&store, 600).await.unwrap();
    let lock = WriteRequest {
        key: "/registry/isopod-locks/node-ports/30100".into(),
        expect: Expect::Absent,
        change: Change::Put { value: Default::default(), lease },
    };
    Store::write(&store, lock).await.unwrap();
    assert_eq!(code(create(&cluster, "a", node_port(30100)).await.unwrap_err()).0, 422);

    Store::lease_revoke(&store, lease).await.unwrap();
    create(&cluster, "a", node_port(30100)).await.unwrap();
}

#[tokio::test]
async fn a_creation_that_is_dropped_at_any_step_leaks_nothing() {
    let data = tempfile::tempdir().unwrap();
    let range = "10.96.0.0/24".parse().unwrap();
    let cluster = &cluster_on(engine(&data), |config| config.security.service_cidrs = vec![range]).await;

    for steps in 1..12 {
        let name = format!("dropped-{steps}");
        let mut spec = node_port(30100 + steps);
        spec["clusterIP"] = format!("10.96.0.{}", 100 + steps).into();
        let request = http::Request::post("/api/v1/namespaces/default/services")
            .header("content-type", "application/json")
            .body(json!({"metadata": {"name": name}, "spec": spec}).to_string().into())
            .unwrap();

        let mut call = Box::pin(cluster.handle.call(request, UserInfo::new("admin", &[SYSTEM_MASTERS])));
        let mut polls = 0;
        std::future::poll_fn(|context| {
            polls += 1;
            if call.as_mut().poll(context).is_ready() || polls == steps {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
        drop(call);

        let stored_or_free = async {
            while services(cluster).get_opt(&name).await.unwrap().is_none()
                && create(cluster, &format!("next-{steps}"), spec.clone()).await.is_err()
            {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), stored_or_free).await.unwrap();
    }
}
