//! Requests and stored objects that are older than their CRD's configuration.

use apimachinery::user::{SYSTEM_MASTERS, UserInfo};
use kube_apiserver::Body;

use super::*;

fn versions(properties: Value) -> Value {
    json!([{"name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}}}])
}

async fn set_properties(cluster: &Cluster, properties: Value) {
    redefine(cluster, json!({"spec": {"versions": versions(properties)}})).await;
}

/// A cluster with the Thing `a`.
async fn cluster_with(properties: Value, fields: Value) -> (Cluster, Api<DynamicObject>) {
    let cluster = cluster().await;
    define(&cluster, versions(properties), Value::Null).await;
    let things = things(&cluster, "v1");
    things.create(&PostParams::default(), &thing("v1", "a", fields)).await.unwrap();
    (cluster, things)
}

async fn patch(things: &Api<DynamicObject>, fields: Value) -> DynamicObject {
    things.patch("a", &PatchParams::default(), &Patch::Merge(fields)).await.unwrap()
}

#[tokio::test]
async fn a_watch_ends_when_the_spec_of_its_definition_changes() {
    let (cluster, things) = cluster_with(json!({"size": {"type": "integer", "default": 1}}), json!({})).await;
    let mut watch = things.watch(&WatchParams::default(), "0").await.unwrap().boxed();
    std::assert_matches!(watch.next().await, Some(Ok(WatchEvent::Added(_))));

    redefine(&cluster, json!({"metadata": {"labels": {"a": "b"}}})).await;
    patch(&things, json!({"size": 2})).await;
    std::assert_matches!(watch.next().await, Some(Ok(WatchEvent::Modified(_))));

    set_properties(&cluster, json!({"backup": {"type": "string"}})).await;
    assert_eq!(patch(&things, json!({"backup": "daily"})).await.data["backup"], "daily");
    assert!(watch.next().await.is_none());
}

#[tokio::test]
async fn a_watch_sees_the_objects_of_a_deleted_definition_go() {
    let (cluster, things) = cluster_with(json!({}), json!({})).await;
    let mut watch = things.watch(&WatchParams::default(), "0").await.unwrap().boxed();
    std::assert_matches!(watch.next().await, Some(Ok(WatchEvent::Added(_))));

    definitions(&cluster).delete(THINGS, &Default::default()).await.unwrap();
    std::assert_matches!(watch.next().await, Some(Ok(WatchEvent::Deleted(_))));
}

/// Sends a request whose body arrives only after `meanwhile`, and returns the status code.
async fn delayed(
    cluster: &Cluster,
    request: http::request::Builder,
    body: Value,
    meanwhile: impl Future,
) -> u16 {
    let (reading, is_reading) = tokio::sync::oneshot::channel();
    let (resume, resumed) = tokio::sync::oneshot::channel();
    let body = Body::stream(futures::stream::once(async move {
        reading.send(()).unwrap();
        resumed.await.unwrap();
        Ok(bytes::Bytes::from(body.to_string()))
    }));

    let calling = cluster.handle.call(request.body(body).unwrap(), UserInfo::new("admin", &[SYSTEM_MASTERS]));
    let interfering = async {
        is_reading.await.unwrap();
        meanwhile.await;
        resume.send(()).unwrap();
    };
    tokio::join!(calling, interfering).0.status().as_u16()
}

#[tokio::test]
async fn a_write_that_waited_keeps_a_field_that_was_defined_meanwhile() {
    let (cluster, things) = cluster_with(json!({"size": {"type": "integer"}}), json!({})).await;
    let request = http::Request::patch(format!("{}/a", things.resource_url()))
        .header("content-type", "application/merge-patch+json");
    let meanwhile = async {
        set_properties(&cluster, json!({"size": {"type": "integer"}, "backup": {"type": "string"}})).await;
        patch(&things, json!({"backup": "daily"})).await;
    };

    assert_eq!(delayed(&cluster, request, json!({"size": 2}), meanwhile).await, 200);
    assert_eq!(things.get("a").await.unwrap().data, json!({"size": 2, "backup": "daily"}));
}

#[tokio::test]
async fn a_creation_that_waited_does_not_outlive_its_definition() {
    let (cluster, things) = cluster_with(json!({}), json!({})).await;
    let request = http::Request::post(things.resource_url()).header("content-type", "application/json");
    let meanwhile = async {
        definitions(&cluster).delete(THINGS, &Default::default()).await.unwrap();
        WAIT.until("the definition to go", async || {
            definitions(&cluster).get_opt(THINGS).await.unwrap().is_none()
        })
        .await;
    };

    assert_eq!(delayed(&cluster, request, json!(thing("v1", "late", json!({}))), meanwhile).await, 404);
}

#[tokio::test]
async fn an_unchanged_write_stores_new_defaults_once() {
    // The name `action` sorts before `apiVersion`, with which stored objects usually begin.
    let (cluster, things) = cluster_with(json!({}), json!({})).await;
    set_properties(&cluster, json!({"action": {"type": "string", "default": "Retain"}})).await;

    let first = patch(&things, json!({"action": "Retain"})).await;
    let second = patch(&things, json!({"action": "Retain"})).await;
    assert_eq!(first.metadata.resource_version, second.metadata.resource_version);

    set_properties(&cluster, json!({"action": {"type": "string", "default": "Delete"}})).await;
    assert_eq!(things.get("a").await.unwrap().data["action"], "Retain");
}

#[tokio::test]
async fn a_field_that_is_removed_from_the_definition_is_not_served() {
    let (cluster, things) = cluster_with(json!({"size": {"type": "integer"}}), json!({"size": 1})).await;
    set_properties(&cluster, json!({})).await;

    assert_eq!(things.get("a").await.unwrap().data, json!({}));
    assert_eq!(things.list(&ListParams::default()).await.unwrap().items[0].data, json!({}));
    let mut watch = things.watch(&WatchParams::default(), "0").await.unwrap().boxed();
    std::assert_matches!(watch.next().await, Some(Ok(WatchEvent::Added(thing))) if thing.data == json!({}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn field_selectors_fail_while_objects_cannot_be_converted() {
    let cluster = cluster().await;
    let (url, bundle) = webhook(|_, _| json!({"result": {"status": "Failure"}}));
    let v1 = coloured(json!({"type": "string"}))[0].take();
    let v2 = json!({"name": "v2", "served": true, "storage": false, "schema": v1["schema"],
        "selectableFields": [{"jsonPath": ".colour"}]});
    let conversion = json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"],
        "clientConfig": {"url": url, "caBundle": bundle}}});
    define(&cluster, json!([v1, v2]), conversion).await;
    let converted = things(&cluster, "v2");
    let mut watch = converted.watch(&WatchParams::default().fields("colour=red"), "0").await.unwrap().boxed();

    let red = thing("v1", "a", json!({"colour": "red"}));
    things(&cluster, "v1").create(&PostParams::default(), &red).await.unwrap();

    let error = converted.list(&ListParams::default().fields("colour=red")).await.unwrap_err();
    assert!(message(error).contains("conversion webhook"));
    std::assert_matches!(watch.next().await, Some(Ok(WatchEvent::Error(_))));
    assert!(watch.next().await.is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn definitions_are_followed_while_a_clean_up_hangs() {
    let (cluster, things) = cluster_with(json!({}), json!({})).await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (_, bundle) = webhook(convert);
    let conversion = json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"],
        "clientConfig": {"url": format!("https://{}", silent.local_addr().unwrap()), "caBundle": bundle}}});
    let mut v1 = versions(json!({}))[0].take();
    let mut v2 = v1.clone();
    v1["storage"] = false.into();
    v2["name"] = "v2".into();
    redefine(&cluster, json!({"spec": {"versions": [v1, v2], "conversion": conversion}})).await;
    definitions(&cluster).delete(THINGS, &Default::default()).await.unwrap();
    let _converting = silent.accept().await.unwrap();

    redefine(&cluster, json!({"spec": {"conversion": {"strategy": "None", "webhook": null}}})).await;
    // The clean-up may already have removed the object, or the whole resource.
    if let Err(error) = things.get("a").await {
        std::assert_matches!(&error, kube::Error::Api(status) if status.code == 404);
    }
    WAIT.until("the definition to go", async || {
        definitions(&cluster).get_opt(THINGS).await.unwrap().is_none()
    })
    .await;
}

#[tokio::test]
async fn applies_with_empty_metadata_and_unchanged_writes_do_not_undo_each_other() {
    let embedded = json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true});
    let (_cluster, things) = cluster_with(json!({"template": embedded}), json!({})).await;
    let metadata = json!({"name": "a", "labels": {}, "finalizers": []});
    let config = json!({"apiVersion": format!("{GROUP}/v1"), "kind": "Thing", "metadata": metadata,
        "template": {"apiVersion": "v1", "kind": "Pod", "metadata": metadata}});
    let apply =
        async || things.patch("a", &PatchParams::apply("chart"), &Patch::Apply(&config)).await.unwrap();

    let first = apply().await.metadata.resource_version;
    assert_eq!(patch(&things, json!({})).await.metadata.resource_version, first);
    assert_eq!(apply().await.metadata.resource_version, first);
}

#[tokio::test]
async fn the_metric_series_of_a_deleted_definition_are_dropped() {
    let (cluster, _) = cluster_with(json!({}), json!({})).await;
    let has_series = async |resource: &str| {
        let request = http::Request::get("/metrics").body(Body::Empty).unwrap();
        let response = cluster.handle.call(request, UserInfo::new("admin", &[SYSTEM_MASTERS])).await;
        let text = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
        let label = format!("resource={resource:?}");
        String::from_utf8_lossy(&text)
            .lines()
            .any(|line| line.starts_with("apiserver_request_total") && line.contains(&label))
    };
    assert!(has_series("things").await);

    definitions(&cluster).delete(THINGS, &Default::default()).await.unwrap();
    WAIT.until("the series to go", async || !has_series("things").await).await;
    assert!(has_series("customresourcedefinitions").await);
}

#[tokio::test]
async fn duplicates_are_tolerated_only_while_the_stored_object_has_some() {
    let list = |kind: &str| json!({"list": {"type": "array", "items": {"type": "integer"}, "x-kubernetes-list-type": kind}});
    let (cluster, things) = cluster_with(list("atomic"), json!({"list": [1, 1]})).await;
    set_properties(&cluster, list("set")).await;

    patch(&things, json!({"list": [1, 1, 2]})).await;
    patch(&things, json!({"list": [1, 2]})).await;
    let refused = things.patch("a", &PatchParams::default(), &Patch::Merge(json!({"list": [2, 2]}))).await;
    assert!(message(refused.unwrap_err()).contains("Duplicate value"));
}

#[tokio::test]
async fn embedded_resources_get_defaults_for_their_type_and_known_metadata() {
    let text = |default: &str| json!({"type": "string", "default": default});
    let metadata = json!({"name": "web", "colour": "red"});
    let properties = json!({
        "parts": {"type": "object", "x-kubernetes-embedded-resource": true, "properties": {
            "apiVersion": text("v1"), "kind": text("Pod"), "metadata": {"type": "object", "default": metadata}}},
        "whole": {"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true,
            "default": {"apiVersion": "v1", "kind": "Pod", "metadata": metadata}},
    });
    let (_cluster, things) = cluster_with(properties, json!({"parts": {}})).await;

    let read = things.get("a").await.unwrap().data;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"}});
    assert_eq!(read["parts"], pod);
    assert_eq!(read["whole"], pod);
}
