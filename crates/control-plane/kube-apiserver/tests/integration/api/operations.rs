//! Every verb on the kinds that became stable in v1.37, which is what their conformance tests "API operations" describe.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt as _;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams, WatchEvent, WatchParams};
use kube::core::{DynamicObject, GroupVersionKind};
use kube::discovery::{self, Scope};
use serde_json::{Value, json};

use crate::common::raw::ADMIN;
use crate::common::{cluster, code};

/// `condition` is a valid type of condition, if the kind has a status.
async fn all_verbs_work(group: &str, kind: &str, spec: Value, condition: Option<&str>) {
    let cluster = cluster().await;
    let client = cluster.client.clone();

    let groups = client.list_api_groups().await.unwrap().groups;
    let listed = groups.into_iter().find(|listed| listed.name == group).unwrap();
    assert_eq!(listed.preferred_version.unwrap().version, "v1");
    let (resource, abilities) =
        discovery::pinned_kind(&client, &GroupVersionKind::gvk(group, "v1", kind)).await.unwrap();
    assert_eq!(abilities.subresources.len(), usize::from(condition.is_some()));
    let api: Api<DynamicObject> = match abilities.scope {
        Scope::Cluster => Api::all_with(client, &resource),
        Scope::Namespaced => Api::namespaced_with(client, "default", &resource),
    };

    for name in ["a", "b", "c"] {
        let object = json!({"apiVersion": resource.api_version, "kind": kind,
            "metadata": {"name": name, "labels": {"test": "verbs"}}, "spec": spec});
        api.create(&PostParams::default(), &serde_json::from_value(object).unwrap()).await.unwrap();
    }
    assert_eq!(api.get("a").await.unwrap().types.unwrap().api_version, format!("{group}/v1"));
    let labelled = ListParams::default().labels("test=verbs");
    let list = api.list(&labelled).await.unwrap();
    assert_eq!(list.items.len(), 3);
    let version = list.metadata.resource_version.unwrap();
    let mut events = api.watch(&WatchParams::default().disable_bookmarks(), &version).await.unwrap().boxed();

    let annotated = |step: &str| json!({"apiVersion": resource.api_version, "kind": kind, "metadata": {"annotations": {step: "done"}}});
    let params = PatchParams::apply("test");
    api.patch("a", &params, &Patch::Merge(annotated("merge"))).await.unwrap();
    api.patch("a", &params, &Patch::Strategic(annotated("strategic"))).await.unwrap();
    let mut object = api.patch("a", &params, &Patch::Apply(annotated("apply"))).await.unwrap();
    object.metadata.annotations.as_mut().unwrap().insert("update".into(), "done".into());
    api.replace("a", &PostParams::default(), &object).await.unwrap();
    for count in 1..=4 {
        let event = tokio::time::timeout(Duration::from_secs(30), events.next()).await.unwrap();
        let Some(Ok(WatchEvent::Modified(seen))) = event else { panic!("{event:?}") };
        assert_eq!(seen.metadata.annotations.unwrap().len(), count);
        assert_eq!(seen.types.unwrap().api_version, resource.api_version);
    }

    if let Some(condition) = condition {
        let status = json!({"conditions": [{"type": condition, "status": "True", "reason": "Tested",
            "message": "m", "lastTransitionTime": "2026-01-01T00:00:00Z"}]});
        api.patch_status("a", &params, &Patch::Merge(json!({"status": status}))).await.unwrap();

        let mut object = api.get("b").await.unwrap();
        object.data["status"] = status.clone();
        let line = format!("PUT {}/b/status", api.resource_url());
        let reply = cluster.send(ADMIN, &line, &[], &json!(object)).await;
        assert_eq!(reply.code, 200, "{}", reply.text);
        for name in ["a", "b"] {
            assert_eq!(api.get_status(name).await.unwrap().data["status"], status);
        }
    }

    assert_eq!(cluster.rows(api.resource_url()).await[0][0], "a");
    let protobuf = [("accept", "application/vnd.kubernetes.protobuf")];
    let reply = cluster.send(ADMIN, &format!("GET {}", api.resource_url()), &protobuf, &Value::Null).await;
    assert!(reply.code == 200 && reply.text.starts_with("k8s\0"), "{}", reply.text);

    api.delete("a", &DeleteParams::default()).await.unwrap();
    assert_eq!(code(api.get("a").await.unwrap_err()).0, 404);
    api.delete_collection(&DeleteParams::default(), &labelled).await.unwrap();
    assert!(api.list(&labelled).await.unwrap().items.is_empty());
}

#[tokio::test]
async fn all_verbs_work_on_cluster_trust_bundles() {
    let authority = fixtures::Certificate::ca("ca");
    all_verbs_work("certificates.k8s.io", "ClusterTrustBundle", json!({"trustBundle": authority.pem}), None)
        .await;
}

#[tokio::test]
async fn all_verbs_work_on_pod_certificate_requests() {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let stub = rcgen::CertificateParams::default().serialize_request(&key).unwrap();
    let spec = json!({"signerName": "example.com/a", "podName": "p", "podUID": "1", "nodeName": "n", "nodeUID": "2",
        "serviceAccountName": "default", "serviceAccountUID": "3", "stubPKCS10Request": STANDARD.encode(stub.der())});
    all_verbs_work("certificates.k8s.io", "PodCertificateRequest", spec, Some("Denied")).await;
}

#[tokio::test]
async fn all_verbs_work_on_device_taint_rules() {
    let spec = json!({"taint": {"key": "example.com/hot", "effect": "NoSchedule"}});
    all_verbs_work("resource.k8s.io", "DeviceTaintRule", spec, Some("EvictionInProgress")).await;
}

#[tokio::test]
async fn all_verbs_work_on_storage_version_migrations() {
    let spec = json!({"resource": {"group": "apps", "resource": "deployments"}});
    all_verbs_work("storagemigration.k8s.io", "StorageVersionMigration", spec, Some("Running")).await;
}
