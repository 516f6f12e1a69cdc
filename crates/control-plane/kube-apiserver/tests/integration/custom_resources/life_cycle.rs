//! The names and conditions of CRDs.

use storage::{Change, Expect, Store, WriteRequest};

use super::*;
use crate::common::{cluster_on, code, engine};

fn definition(group: &str, plural: &str, kind: &str) -> Value {
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {"group": group, "scope": "Namespaced", "names": {"plural": plural, "kind": kind},
            "versions": coloured(json!({"type": "string"}))}})
}

async fn create(cluster: &Cluster, definition: Value) -> String {
    definitions(cluster)
        .create(&PostParams::default(), &object(definition))
        .await
        .unwrap()
        .metadata
        .name
        .unwrap()
}

async fn until_reason(cluster: &Cluster, name: &str, reason: &str) {
    WAIT.until(reason, async || {
        let status = definitions(cluster).get(name).await.unwrap().data["status"].take();
        status["conditions"].as_array().is_some_and(|all| all.iter().any(|c| c["reason"] == reason))
    })
    .await;
}

#[tokio::test]
async fn a_definition_with_a_conflict_keeps_its_names_and_takes_none() {
    let cluster = cluster().await;
    let widgets = create(&cluster, definition(GROUP, "widgets", "Widget")).await;
    create(&cluster, definition(GROUP, "things", "Thing")).await;
    until_reason(&cluster, THINGS, "InitialNamesAccepted").await;
    let short_names =
        || cluster.handle.registry().table.load().find_any(GROUP, "things").unwrap().short_names.clone();

    redefine(&cluster, json!({"spec": {"names": {"shortNames": ["widget"]}}})).await;
    until_reason(&cluster, THINGS, "ShortNamesConflict").await;
    assert!(short_names().is_empty());

    let rival = create(&cluster, definition(GROUP, "rivals", "Thing")).await;
    until_reason(&cluster, &rival, "NotAccepted").await;

    definitions(&cluster).delete(&widgets, &Default::default()).await.unwrap();
    until_reason(&cluster, THINGS, "NoConflicts").await;
    assert_eq!(short_names(), ["widget"]);
}

#[tokio::test]
async fn a_definition_is_established_only_with_a_valid_ca_bundle_and_then_keeps_one() {
    const PLACEHOLDER: &str = "Cg==";
    let cluster = cluster().await;
    let (url, bundle) = webhook(convert);
    let conversion = |bundle: &str| {
        json!({"strategy": "Webhook",
        "webhook": {"conversionReviewVersions": ["v1"], "clientConfig": {"url": url, "caBundle": bundle}}})
    };

    define(&cluster, coloured(json!({"type": "string"})), conversion(PLACEHOLDER)).await;
    until_reason(&cluster, THINGS, "InvalidCABundle").await;
    redefine(&cluster, json!({"spec": {"conversion": conversion(&bundle)}})).await;
    until_reason(&cluster, THINGS, "InitialNamesAccepted").await;

    let patch = Patch::Merge(json!({"spec": {"conversion": conversion(PLACEHOLDER)}}));
    let error = definitions(&cluster).patch(THINGS, &PatchParams::default(), &patch).await.unwrap_err();
    assert!(message(error).contains("unable to load root certificates"));
}

#[tokio::test]
async fn a_definition_in_a_protected_group_reports_its_approval() {
    let cluster = cluster().await;
    for (group, annotation, reason) in [
        ("a.k8s.io", "https://example.com/1", "ApprovedAnnotation"),
        ("b.k8s.io", "unapproved", "UnapprovedAnnotation"),
    ] {
        let mut definition = definition(group, "things", "Thing");
        definition["metadata"]["annotations"] = json!({"api-approved.kubernetes.io": annotation});
        let name = create(&cluster, definition).await;
        until_reason(&cluster, &name, reason).await;
    }
}

#[tokio::test]
async fn every_server_serves_a_definition_as_soon_as_it_is_stored() {
    let data = tempfile::tempdir().unwrap();
    let store = engine(&data);
    let one = cluster_on(store.clone(), |_| {}).await;
    let two = cluster_on(store, |_| {}).await;

    // The others keep the servers busy.
    let groups = (0..10).map(|i| format!("g{i}.example.com")).chain([GROUP.to_owned()]);
    futures::future::join_all(groups.map(|group| create(&one, definition(&group, "things", "Thing")))).await;
    assert!(things(&two, "v1").list(&ListParams::default()).await.unwrap().items.is_empty());
}

#[tokio::test]
async fn missing_replicas_do_not_pass_for_zero() {
    let cluster = cluster().await;
    let version = json!({"name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}},
        "subresources": {"scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}}});
    define(&cluster, json!([version]), Value::Null).await;
    let things = things(&cluster, "v1");
    things.create(&PostParams::default(), &thing("v1", "a", json!({}))).await.unwrap();
    let scale =
        async |patch: Value| things.patch_scale("a", &PatchParams::default(), &Patch::Merge(patch)).await;

    assert_eq!(code(things.get_scale("a").await.unwrap_err()).0, 500);
    assert_eq!(code(scale(json!({})).await.unwrap_err()).0, 400);
    scale(json!({"spec": {"replicas": 0}})).await.unwrap();
    assert_eq!(things.get("a").await.unwrap().data["spec"]["size"], 0);
}

#[tokio::test]
async fn a_definition_from_before_pruning_keeps_the_fields_that_its_schema_omits() {
    let data = tempfile::tempdir().unwrap();
    let store = engine(&data);
    let mut old = definition(GROUP, "things", "Thing");
    old["metadata"]["uid"] = "u".into();
    old["spec"]["preserveUnknownFields"] = true.into();
    old["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"] = json!({"type": "object"});
    let stored = WriteRequest {
        key: format!("/registry/apiextensions.k8s.io/customresourcedefinitions/{THINGS}").into(),
        expect: Expect::Absent,
        change: Change::Put { value: old.to_string().into(), lease: 0 },
    };
    Store::write(&store, stored).await.unwrap();
    let cluster = cluster_on(store, |_| {}).await;
    until_reason(&cluster, THINGS, "Violations").await;

    let things = things(&cluster, "v1");
    things.create(&PostParams::default(), &thing("v1", "a", json!({"spec": {"size": 1}}))).await.unwrap();
    let patched =
        things.patch("a", &PatchParams::default(), &Patch::Merge(json!({"extra": 2}))).await.unwrap();
    assert_eq!(patched.data, json!({"spec": {"size": 1}, "extra": 2}));
}

#[tokio::test]
async fn a_namespaced_resource_is_not_found_by_writes_without_a_namespace() {
    let cluster = cluster().await;
    create(&cluster, definition(GROUP, "things", "Thing")).await;
    let everywhere: Api<DynamicObject> =
        Api::all_with(cluster.client.clone(), &of_kind(GROUP, "v1", "Thing"));

    everywhere.list(&ListParams::default()).await.unwrap();
    let refused = everywhere.create(&PostParams::default(), &thing("v1", "a", json!({}))).await;
    assert_eq!(code(refused.unwrap_err()).0, 404);
}
