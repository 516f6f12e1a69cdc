//! Server-side apply by managers that use different versions of a resource.

use super::*;

#[tokio::test]
async fn a_built_in_field_stays_while_a_manager_of_another_version_owns_it() {
    const KIND: &str = "HorizontalPodAutoscaler";
    let cluster = cluster().await;
    let apply = async |manager: &str, version: &str, mut spec: Value| {
        spec["maxReplicas"] = 3.into();
        spec["scaleTargetRef"] = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        let config = json!({"apiVersion": format!("autoscaling/{version}"), "kind": KIND, "spec": spec});
        let api: Api<DynamicObject> =
            Api::namespaced_with(cluster.client.clone(), "default", &of_kind("autoscaling", version, KIND));
        api.patch("web", &PatchParams::apply(manager), &Patch::Apply(config)).await
    };
    let metric = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 30}}});

    apply("old", "v1", json!({"targetCPUUtilizationPercentage": 30})).await.unwrap();
    apply("new", "v2", json!({"metrics": [metric]})).await.unwrap();
    let kept = apply("old", "v1", json!({})).await.unwrap();
    assert_eq!(kept.data["spec"]["targetCPUUtilizationPercentage"], 30);

    let conflict = apply("old", "v1", json!({"targetCPUUtilizationPercentage": 40})).await.unwrap_err();
    assert!(message(conflict).ends_with(r#"conflict with "new": .spec.metrics"#));
}

/// Between v1, which has `colour`, and v2, which has `color`.
fn rename(_: &str, request: &Value) -> Value {
    let mut object = request["objects"][0].clone();
    assert!(object.as_object().unwrap().len() > 2, "the webhook got a blank object");

    let to = request["desiredAPIVersion"].as_str().unwrap();
    let (old, new) = if to.ends_with("/v1") { ("color", "colour") } else { ("colour", "color") };
    if let Some(value) = object.as_object_mut().unwrap().remove(old) {
        object[new] = value;
    }
    object["apiVersion"] = to.into();
    json!({"convertedObjects": [object], "result": {"status": "Success"}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ownership_follows_a_field_that_a_webhook_renames() {
    let cluster = cluster().await;
    let (url, bundle) = webhook(rename);
    let v1 = coloured(json!({"type": "string"}))[0].take();
    let v2 = json!({"name": "v2", "served": true, "storage": false,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {"color": {"type": "string"}}}}});
    let conversion = json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"],
        "clientConfig": {"url": url, "caBundle": bundle}}});
    define(&cluster, json!([v1, v2]), conversion).await;
    let apply = async |manager: &str, version: &str, fields: Value| {
        let mut config = thing(version, "a", fields);
        config.metadata.labels = Some([(manager.to_owned(), "yes".to_owned())].into());
        things(&cluster, version)
            .patch("a", &PatchParams::apply(manager), &Patch::Apply(config))
            .await
            .unwrap()
    };

    apply("one", "v1", json!({"colour": "red"})).await;
    apply("two", "v2", json!({"color": "red"})).await;
    assert_eq!(apply("one", "v1", json!({})).await.data, json!({"colour": "red"}));

    // The last owner changes its version and drops the field.
    let dropped = apply("two", "v1", json!({})).await;
    assert_eq!(dropped.data, json!({}));
    assert_eq!(dropped.metadata.labels.unwrap().len(), 2);

    // An update takes the field from its owner in the other version.
    apply("two", "v2", json!({"color": "red"})).await;
    let patch = Patch::Merge(json!({"colour": "blue"}));
    let updated = things(&cluster, "v1").patch("a", &PatchParams::default(), &patch).await.unwrap();
    assert!(!json!(updated.metadata.managed_fields).to_string().contains("f:color"));
}
