//! An object that cannot be read is an error for all who would act on its absence.

use std::time::Duration;

use futures::{FutureExt, StreamExt};
use kube_apiserver::{SourceEvent, Wanted};
use serde_json::{Value, json};
use storage::{Change, Expect, Store, WriteRequest};

use super::configuration;
use crate::common::raw::{ADMIN, ALICE};
use crate::common::{Cluster, cluster_on, engine};

const DEFAULT: &str = "/api/v1/namespaces/default";

async fn write(cluster: &Cluster, store: &etcd::Engine, key: &str, change: Change) {
    let key = format!("/registry/{key}").into();
    store.write(WriteRequest { key, expect: Expect::Anything, change }).await.unwrap();
    while !cluster.handle.registry().cache.catch_up().await.unwrap() {}
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_depend_on_an_unreadable_object_fail() {
    let data = tempfile::tempdir().unwrap();
    let store = engine(&data);
    let cluster = cluster_on(store.clone(), |_| {}).await;
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let service = json!({"metadata": {"name": "s"}, "spec": {"type": "NodePort", "ports": [{"port": 80}]}});
    let create_pod = format!("POST {DEFAULT}/pods?dryRun=All");
    let create_service = format!("POST {DEFAULT}/services?dryRun=All");
    let get_map = format!("GET {DEFAULT}/configmaps/x?resourceVersion=0");
    let none = Value::Null;
    for (key, line, body, otherwise) in [
        ("validatingwebhookconfigurations/x", create_pod.as_str(), &pod, 201),
        ("mutatingwebhookconfigurations/x", create_pod.as_str(), &pod, 201),
        ("validatingadmissionpolicies/x", create_pod.as_str(), &pod, 201),
        ("validatingadmissionpolicybindings/x", create_pod.as_str(), &pod, 201),
        ("mutatingadmissionpolicies/x", create_pod.as_str(), &pod, 201),
        ("resourcequotas/default/x", create_pod.as_str(), &pod, 201),
        ("limitranges/default/x", create_pod.as_str(), &pod, 201),
        ("priorityclasses/x", create_pod.as_str(), &pod, 201),
        ("services/specs/other/x", create_service.as_str(), &service, 201),
        ("configmaps/default/x", get_map.as_str(), &none, 404),
        ("configmaps/default/x", "GET /api/v1/configmaps?watch=true&timeoutSeconds=1", &none, 200),
        (
            "apiextensions.k8s.io/customresourcedefinitions/as.example.com",
            "GET /apis/example.com/v1/as/a",
            &none,
            404,
        ),
        ("apiregistration.k8s.io/apiservices/v1.example.com", "GET /apis/example.com/v1/as/a", &none, 404),
    ] {
        write(&cluster, &store, key, Change::Put { value: "damaged".into(), lease: 0 }).await;
        let reply = cluster.send(ADMIN, line, &[], body).await;
        assert!(reply.code == 500 && reply.text.contains(key), "{key}: {} {}", reply.code, reply.text);
        write(&cluster, &store, key, Change::Delete).await;
        assert_eq!(cluster.send(ADMIN, line, &[], body).await.code, otherwise, "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_informer_gets_no_list_until_the_missing_key_is_back() {
    let data = tempfile::tempdir().unwrap();
    let store = engine(&data);
    {
        let cluster = cluster_on(store.clone(), |c| c.encryption = configuration("{secretbox: <ba>}")).await;
        cluster.add(&format!("{DEFAULT}/secrets"), json!({"metadata": {"name": "s"}})).await;
    }
    let cluster = cluster_on(store, |c| c.encryption = configuration("{secretbox: <a>}")).await;
    let wanted = Wanted { version: "v1".into(), resource: "secrets".into(), ..Wanted::default() };
    let mut events = Box::pin(cluster.handle.list_watch(wanted));
    assert!(events.next().now_or_never().is_none());

    let with_key = configuration("{secretbox: <ab>}").unwrap();
    cluster.handle.encryption().unwrap().reconfigure(&with_key.text).await.unwrap();
    match tokio::time::timeout(Duration::from_secs(60), events.next()).await.unwrap() {
        Some(SourceEvent::Replace { items, .. }) => assert_eq!(items.len(), 1),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_unreadable_object_is_deleted_unsafely_and_only_with_permission() {
    const UNSAFELY: &str = "ignoreStoreReadErrorWithClusterBreakingPotential=true";
    let data = tempfile::tempdir().unwrap();
    let store = engine(&data);
    let secrets = format!("{DEFAULT}/secrets");
    {
        let cluster = cluster_on(store.clone(), |c| c.encryption = configuration("{secretbox: <ba>}")).await;
        cluster.add(&secrets, json!({"metadata": {"name": "lost"}})).await;
    }
    let cluster = cluster_on(store, |c| c.encryption = configuration("{secretbox: <a>}")).await;
    cluster.add(&secrets, json!({"metadata": {"name": "whole"}})).await;

    let rule = |verb: &str| json!([{"apiGroups": [""], "resources": ["secrets"], "verbs": [verb]}]);
    cluster.grant(rule("delete")).await;
    assert_eq!(cluster.code_of(ALICE, &format!("DELETE {secrets}/lost?{UNSAFELY}")).await, 403);
    cluster.grant(rule("unsafe-delete-ignore-read-errors")).await;

    for (token, line, code) in [
        (ALICE, format!("DELETE {secrets}/lost"), 500),
        (ALICE, format!("DELETE {secrets}/whole?{UNSAFELY}"), 409),
        (ALICE, format!("DELETE {secrets}/none?{UNSAFELY}"), 404),
        (ALICE, format!("DELETE {secrets}/lost?{UNSAFELY}&uid=1"), 422),
        (ADMIN, format!("DELETE {secrets}?{UNSAFELY}"), 422),
        (ALICE, format!("DELETE {secrets}/lost?{UNSAFELY}&dryRun=All"), 200),
        (ADMIN, format!("GET {secrets}"), 500),
        (ALICE, format!("DELETE {secrets}/lost?{UNSAFELY}"), 200),
    ] {
        assert_eq!(cluster.code_of(token, &line).await, code, "{line}");
    }
    assert_eq!(cluster.rows(&secrets).await.len(), 1);
}
