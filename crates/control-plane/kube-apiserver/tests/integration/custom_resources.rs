//! Custom resources: validation rules, webhooks and selectable fields.

mod apply_versions;
mod life_cycle;
mod redefinition;

use std::time::Duration;

use fixtures::{Answer, Service};
use futures::StreamExt;
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams, WatchEvent, WatchParams};
use kube::core::{DynamicObject, GroupVersionKind};
use kube::discovery::ApiResource;
use serde_json::{Value, json};

use crate::common::{Cluster, WAIT, cluster};

const GROUP: &str = "stable.example.com";

fn of_kind(group: &str, version: &str, kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind))
}

fn object(value: Value) -> DynamicObject {
    serde_json::from_value(value).unwrap()
}

/// A definition of Things with these versions, written and served.
async fn define(cluster: &Cluster, versions: Value, conversion: Value) {
    let definitions: Api<DynamicObject> = Api::all_with(
        cluster.client.clone(),
        &of_kind("apiextensions.k8s.io", "v1", "CustomResourceDefinition"),
    );
    let first = versions[0]["name"].as_str().unwrap().to_owned();
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("things.{GROUP}")}, "spec": {"group": GROUP, "scope": "Namespaced",
        "names": {"plural": "things", "kind": "Thing"}, "versions": versions, "conversion": conversion}});
    definitions.create(&PostParams::default(), &object(definition)).await.unwrap();
    let things = things(cluster, &first);
    WAIT.until("the resource", async || things.list(&ListParams::default()).await).await;
}

fn things(cluster: &Cluster, version: &str) -> Api<DynamicObject> {
    Api::namespaced_with(cluster.client.clone(), "default", &of_kind(GROUP, version, "Thing"))
}

fn thing(version: &str, name: &str, rest: Value) -> DynamicObject {
    let mut value =
        json!({"apiVersion": format!("{GROUP}/{version}"), "kind": "Thing", "metadata": {"name": name}});
    for (k, v) in rest.as_object().unwrap() {
        value[k] = v.clone();
    }
    object(value)
}

fn message(error: kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => panic!("{other}"),
    }
}

/// A webhook server: `answer` builds the response of a review from its path and request. Returns the URL and certificate.
fn webhook(answer: fn(&str, &Value) -> Value) -> (String, String) {
    let server = Service::https(move |received| {
        let mut review = received.json();
        let request = review.as_object_mut().unwrap().remove("request").unwrap();
        review["response"] = answer(received.path.split('?').next().unwrap(), &request);
        review["response"]["uid"] = request["uid"].clone();
        Answer::json(&review)
    });
    (server.url.clone(), server.ca_bundle())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn validation_rules_are_enforced() {
    let cluster = cluster().await;
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object",
        "properties": {"min": {"type": "integer"}, "max": {"type": "integer"}, "name": {"type": "string", "maxLength": 8}},
        "x-kubernetes-validations": [
            {"rule": "self.min <= self.max", "messageExpression": "'%d is more than %d'.format([self.min, self.max])"},
            {"rule": "!has(oldSelf.name) || self.name == oldSelf.name", "message": "name is immutable", "fieldPath": ".name"}]}}});
    let version = |schema: Value| json!([{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]);
    define(&cluster, version(schema.clone()), Value::Null).await;
    let things = things(&cluster, "v1");
    let post = PostParams::default();
    things
        .create(&post, &thing("v1", "good", json!({"spec": {"min": 1, "max": 2, "name": "a"}})))
        .await
        .unwrap();
    let bad =
        things.create(&post, &thing("v1", "bad", json!({"spec": {"min": 3, "max": 2}}))).await.unwrap_err();
    assert_eq!(
        message(bad),
        "Thing.stable.example.com \"bad\" is invalid: spec: Invalid value: 3 is more than 2"
    );
    let patch = Patch::Merge(json!({"spec": {"name": "b"}}));
    let bad = things.patch("good", &PatchParams::default(), &patch).await.unwrap_err();
    assert_eq!(
        message(bad),
        "Thing.stable.example.com \"good\" is invalid: spec.name: Invalid value: name is immutable"
    );

    // Ratcheting: a stricter rule accepts unchanged values.
    let definitions: Api<DynamicObject> = Api::all_with(
        cluster.client.clone(),
        &of_kind("apiextensions.k8s.io", "v1", "CustomResourceDefinition"),
    );
    let mut stricter = schema.clone();
    stricter["properties"]["spec"]["x-kubernetes-validations"] = json!([{"rule": "self.min > 5"}]);
    let patch = Patch::Merge(json!({"spec": {"versions": version(stricter)}}));
    let name = format!("things.{GROUP}");
    definitions.patch(&name, &PatchParams::default(), &patch).await.unwrap();
    let dry = PostParams { dry_run: true, ..PostParams::default() };
    let probe = thing("v1", "probe", json!({"spec": {"min": 1, "max": 2}}));
    WAIT.until("the stricter rule", async || things.create(&dry, &probe).await.is_err()).await;
    let labelled = Patch::Merge(json!({"metadata": {"labels": {"a": "b"}}}));
    things.patch("good", &PatchParams::default(), &labelled).await.unwrap();
    let changed = Patch::Merge(json!({"spec": {"max": 3}}));
    let bad = things.patch("good", &PatchParams::default(), &changed).await.unwrap_err();
    assert!(message(bad).contains("failed rule: self.min > 5"));

    // Rules are checked when they are written.
    let mut wrong = schema;
    wrong["properties"]["spec"]["x-kubernetes-validations"] = json!([{"rule": "self.min == 'a'"}]);
    let patch = Patch::Merge(json!({"spec": {"versions": version(wrong)}}));
    let bad = message(definitions.patch(&name, &PatchParams::default(), &patch).await.unwrap_err());
    assert!(bad.contains("found no matching overload for '_==_' applied to '(int, string)'"), "{bad}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_webhooks_add_is_pruned() {
    let cluster = cluster().await;
    let (url, bundle) = webhook(|_, request| {
        use base64::Engine;
        assert_eq!(request["object"]["kind"], "Thing");
        let patch = json!([{"op": "add", "path": "/data/known", "value": "yes"},
            {"op": "add", "path": "/data/unknown", "value": "yes"}]);
        let patch = base64::engine::general_purpose::STANDARD.encode(patch.to_string());
        json!({"allowed": true, "patchType": "JSONPatch", "patch": patch})
    });
    let schema = json!({"type": "object", "properties": {"data": {"type": "object", "properties": {"known": {"type": "string"}}}}});
    let versions =
        json!([{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]);
    define(&cluster, versions, Value::Null).await;
    let kind = of_kind("admissionregistration.k8s.io", "v1", "MutatingWebhookConfiguration");
    let configurations: Api<DynamicObject> = Api::all_with(cluster.client.clone(), &kind);
    let configuration = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": "w"}, "webhooks": [{"name": "w.example.com", "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "clientConfig": {"url": url, "caBundle": bundle},
        "rules": [{"operations": ["CREATE"], "apiGroups": [GROUP], "apiVersions": ["v1"], "resources": ["things"]}]}]});
    configurations.create(&PostParams::default(), &object(configuration)).await.unwrap();
    let made =
        things(&cluster, "v1").create(&PostParams::default(), &thing("v1", "a", json!({"data": {}}))).await;
    assert_eq!(made.unwrap().data["data"], json!({"known": "yes"}));
}

/// Between v1, which has `hostPort`, and v2, which has `host` and `port`.
fn convert(_: &str, request: &Value) -> Value {
    let to = request["desiredAPIVersion"].as_str().unwrap();
    let converted: Vec<Value> = request["objects"]
        .as_array()
        .unwrap()
        .iter()
        .map(|object| {
            let mut object = object.clone();
            let members = object.as_object_mut().unwrap();
            if to.ends_with("/v1") {
                let text =
                    |v: Option<Value>| v.and_then(|v| v.as_str().map(str::to_owned)).unwrap_or_default();
                let (host, port) = (text(members.remove("host")), text(members.remove("port")));
                members.insert("hostPort".into(), format!("{host}:{port}").into());
            } else if let Some((host, port)) = members
                .remove("hostPort")
                .and_then(|v| v.as_str()?.split_once(':').map(|(h, p)| (h.to_owned(), p.to_owned())))
            {
                members.insert("host".into(), host.into());
                members.insert("port".into(), port.into());
            }
            object["apiVersion"] = to.into();
            object
        })
        .collect();
    json!({"convertedObjects": converted, "result": {"status": "Success"}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn field_selectors_work_in_every_version() {
    let cluster = cluster().await;
    let (url, bundle) = webhook(convert);
    let schema = |fields: &[&str]| {
        let properties: serde_json::Map<String, Value> =
            fields.iter().map(|f| ((*f).to_owned(), json!({"type": "string"}))).collect();
        json!({"openAPIV3Schema": {"type": "object", "properties": properties}})
    };
    let versions = json!([
        {"name": "v1", "served": true, "storage": false, "schema": schema(&["hostPort"]),
         "selectableFields": [{"jsonPath": ".hostPort"}]},
        {"name": "v2", "served": true, "storage": true, "schema": schema(&["host", "port"]),
         "selectableFields": [{"jsonPath": ".host"}, {"jsonPath": ".port"}]}]);
    let conversion = json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"],
        "clientConfig": {"url": url, "caBundle": bundle}}});
    define(&cluster, versions, conversion).await;
    let (v1, v2) = (things(&cluster, "v1"), things(&cluster, "v2"));
    let watch = |api: Api<DynamicObject>, fields: &'static str| async move {
        let params = WatchParams::default().fields(fields).timeout(20);
        api.watch(&params, "0").await.unwrap().boxed()
    };
    let mut watches = [watch(v1.clone(), "hostPort=host1:80").await, watch(v2.clone(), "host=host1").await];
    for (name, host, port) in [("a", "host1", "80"), ("b", "host1", "8080"), ("c", "host2", "80")] {
        v2.create(&PostParams::default(), &thing("v2", name, json!({"host": host, "port": port})))
            .await
            .unwrap();
    }
    for (api, fields, want) in [
        (&v2, "host=host1", &["a", "b"][..]),
        (&v2, "host=host1,port=80", &["a"]),
        (&v1, "hostPort=host1:80", &["a"]),
        (&v1, "hostPort!=host1:80", &["b", "c"]),
        (&v1, "hostPort=host1:8080,metadata.name=b", &["b"]),
    ] {
        let found = api.list(&ListParams::default().fields(fields)).await.unwrap();
        let names: Vec<String> = found.items.into_iter().map(|t| t.metadata.name.unwrap()).collect();
        assert_eq!(names, want, "{fields}");
    }
    v2.patch("a", &PatchParams::default(), &Patch::Merge(json!({"port": "81"}))).await.unwrap();
    let mut seen: Vec<Vec<String>> = Vec::new();
    for (watch, count) in watches.iter_mut().zip([2, 3]) {
        let mut events = Vec::new();
        while events.len() < count {
            let event =
                tokio::time::timeout(Duration::from_secs(10), watch.next()).await.unwrap().unwrap().unwrap();
            let (kind, object) = match event {
                WatchEvent::Added(o) => ("added", o),
                WatchEvent::Modified(o) => ("modified", o),
                WatchEvent::Deleted(o) => ("deleted", o),
                _ => continue,
            };
            events.push(format!("{kind} {}", object.metadata.name.unwrap()));
        }
        seen.push(events);
    }
    assert_eq!(seen, [vec!["added a", "deleted a"], vec!["added a", "added b", "modified a"]]);
    let wrong = v1.list(&ListParams::default().fields("host=host1")).await.unwrap_err();
    assert!(message(wrong).contains("field label not supported: host"));
}

/// A rule on v2 matches requests in v1 too: the webhook gets v2, and what it changes comes back as v1.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_match_versions_that_a_webhook_converts() {
    let cluster = cluster().await;
    let (url, bundle) = webhook(|path, request| {
        use base64::Engine;
        if path == "/convert" {
            return convert(path, request);
        }
        assert_eq!(request["requestKind"]["version"], "v1");
        assert_eq!(request["object"]["apiVersion"], format!("{GROUP}/v2"));
        let patch = json!([{"op": "replace", "path": "/port", "value": "443"}]).to_string();
        let patch = base64::engine::general_purpose::STANDARD.encode(patch);
        json!({"allowed": true, "patchType": "JSONPatch", "patch": patch})
    });
    let schema = |fields: &[&str]| {
        let properties: serde_json::Map<String, Value> =
            fields.iter().map(|f| ((*f).to_owned(), json!({"type": "string"}))).collect();
        json!({"openAPIV3Schema": {"type": "object", "properties": properties}})
    };
    let versions = json!([{"name": "v1", "served": true, "storage": true, "schema": schema(&["hostPort"])},
        {"name": "v2", "served": true, "storage": false, "schema": schema(&["host", "port"])}]);
    let client = |path: &str| json!({"url": format!("{url}/{path}"), "caBundle": bundle});
    let conversion = json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"],
        "clientConfig": client("convert")}});
    define(&cluster, versions, conversion).await;
    let admission = |kind: &str| -> Api<DynamicObject> {
        let kind = of_kind("admissionregistration.k8s.io", "v1", kind);
        Api::all_with(cluster.client.clone(), &kind)
    };
    let rules = json!([{"operations": ["CREATE"], "apiGroups": [GROUP], "apiVersions": ["v2"], "resources": ["things"]}]);
    let configuration = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": "w"}, "webhooks": [{"name": "w.example.com", "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "clientConfig": client("admit"), "rules": rules}]});
    let post = PostParams::default();
    admission("MutatingWebhookConfiguration").create(&post, &object(configuration)).await.unwrap();
    let policy = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicy",
        "metadata": {"name": "p"}, "spec": {"matchConstraints": {"resourceRules": rules},
        "validations": [{"expression": "object.host != 'forbidden'"}]}});
    admission("ValidatingAdmissionPolicy").create(&post, &object(policy)).await.unwrap();
    let binding = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicyBinding",
        "metadata": {"name": "b"}, "spec": {"policyName": "p", "validationActions": ["Deny"]}});
    admission("ValidatingAdmissionPolicyBinding").create(&post, &object(binding)).await.unwrap();
    let things = things(&cluster, "v1");
    let made = things.create(&post, &thing("v1", "a", json!({"hostPort": "host:80"}))).await.unwrap();
    assert_eq!(made.data["hostPort"], "host:443");
    let denied =
        things.create(&post, &thing("v1", "b", json!({"hostPort": "forbidden:80"}))).await.unwrap_err();
    assert!(message(denied).contains("failed expression: object.host != 'forbidden'"));
}

/// Two versions without a conversion: each validates with its own schema, and prunes stored fields that it does not define.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_have_schemas_of_their_own() {
    let cluster = cluster().await;
    let versions = |stored: &str| {
        let version = |name: &str, properties: Value, required: Value| {
            let spec = json!({"type": "object", "properties": properties, "required": required});
            json!({"name": name, "served": true, "storage": name == stored,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}})
        };
        json!([
            version(
                "v1",
                json!({"name": {"type": "string"}, "old": {"type": "integer"}}),
                json!(["name", "old"])
            ),
            version(
                "v2",
                json!({"name": {"type": "string"}, "new": {"type": "string", "default": "x"}}),
                json!(["name"])
            ),
        ])
    };
    define(&cluster, versions("v1"), Value::Null).await;
    let (v1, v2) = (things(&cluster, "v1"), things(&cluster, "v2"));
    let post = PostParams::default();
    let spec = |thing: DynamicObject| (thing.types.unwrap().api_version, thing.data["spec"].clone());
    let said = |version: &str, spec: Value| (format!("{GROUP}/{version}"), spec);

    v1.create(&post, &thing("v1", "a", json!({"spec": {"name": "a", "old": 5}}))).await.unwrap();
    assert_eq!(spec(v1.get("a").await.unwrap()), said("v1", json!({"name": "a", "old": 5})));
    // Defaults are those of the version that is stored.
    assert_eq!(spec(v2.get("a").await.unwrap()), said("v2", json!({"name": "a"})));
    // Fields unknown to v1 are not stored.
    let made = v2.create(&post, &thing("v2", "b", json!({"spec": {"name": "b", "new": "y"}}))).await.unwrap();
    assert_eq!(spec(made), said("v2", json!({"name": "b"})));
    let strict = |kind: &str, value: Value| {
        let request = http::Request::builder()
            .method("PATCH")
            .uri(format!("/apis/{GROUP}/{kind}/namespaces/default/things/a?fieldValidation=Strict"))
            .header("content-type", "application/merge-patch+json")
            .body(serde_json::to_vec(&value).unwrap())
            .unwrap();
        cluster.client.request::<DynamicObject>(request)
    };
    // Stored fields unknown to v2 are not the client's, so strict validation passes.
    let labelled = strict("v2", json!({"metadata": {"labels": {"a": "b"}}})).await.unwrap();
    // The field that v2 defaults is unknown to v1, so all managed fields are dropped.
    assert_eq!(labelled.metadata.managed_fields, None);
    // That write pruned the field.
    assert_eq!(spec(v1.get("a").await.unwrap()), said("v1", json!({"name": "a"})));

    let definitions: Api<DynamicObject> = Api::all_with(
        cluster.client.clone(),
        &of_kind("apiextensions.k8s.io", "v1", "CustomResourceDefinition"),
    );
    let patch = Patch::Merge(json!({"spec": {"versions": versions("v2")}}));
    definitions.patch(&format!("things.{GROUP}"), &PatchParams::default(), &patch).await.unwrap();
    let probe = thing("v2", "probe", json!({"spec": {"name": "p", "new": "z"}}));
    let dry = PostParams { dry_run: true, ..PostParams::default() };
    let has_switched = async || v2.create(&dry, &probe).await.unwrap().data["spec"]["new"] == "z";
    WAIT.until("the new storage version", has_switched).await;

    // Stored as v1 still.
    assert_eq!(spec(v2.get("a").await.unwrap()), said("v2", json!({"name": "a"})));
    let path = format!("/apis/{GROUP}/v1/namespaces/default/things");
    let list = cluster.client.request_text(http::Request::get(path).body(Vec::new()).unwrap()).await.unwrap();
    let list: Value = serde_json::from_str(&list).unwrap();
    assert_eq!(
        (&list["metadata"]["continue"], &list["items"][1]["apiVersion"]),
        (&json!(""), &json!(format!("{GROUP}/v1")))
    );
    let listed: Vec<_> = v2.list(&ListParams::default()).await.unwrap().items.into_iter().map(spec).collect();
    assert_eq!(listed, [said("v2", json!({"name": "a"})), said("v2", json!({"name": "b"}))]);
    let watch = v2.watch(&WatchParams::default().timeout(20), "0").await.unwrap();
    let mut watch = std::pin::pin!(watch);
    let Some(Ok(WatchEvent::Added(seen))) = watch.next().await else { panic!("no event") };
    assert_eq!(seen.types.unwrap().api_version, format!("{GROUP}/v2"));
    // A no-op update rewrites it, and the next one does not.
    let nothing = Patch::Merge(json!({}));
    let before = v2.get("a").await.unwrap().metadata.resource_version;
    let rewritten = v2.patch("a", &PatchParams::default(), &nothing).await.unwrap();
    assert_ne!(rewritten.metadata.resource_version, before);
    let same = v2.patch("a", &PatchParams::default(), &nothing).await.unwrap();
    assert_eq!(same.metadata.resource_version, rewritten.metadata.resource_version);
    // Required only in v1: present during v1 validation, although the object is stored as v2.
    let made = v1.create(&post, &thing("v1", "c", json!({"spec": {"name": "c", "old": 1}}))).await.unwrap();
    assert_eq!(spec(made), said("v1", json!({"name": "c"})));
    let apply = PatchParams::apply("test").force();
    let config = Patch::Apply(thing("v1", "c", json!({"spec": {"name": "d", "old": 2}})));
    assert_eq!(spec(v1.patch("c", &apply, &config).await.unwrap()), said("v1", json!({"name": "d"})));
    let lacking = v1.patch("c", &PatchParams::default(), &Patch::Merge(json!({"spec": {"name": "e"}}))).await;
    assert_eq!(
        message(lacking.unwrap_err()),
        "Thing.stable.example.com \"c\" is invalid: spec.old: Required value"
    );
    let config = Patch::Apply(thing("v2", "c", json!({"spec": {"name": "d"}})));
    let undeclared = v2.patch("c", &apply, &config).await;
    assert_eq!(message(undeclared.unwrap_err()), ".spec.new: field not declared in schema");
    v1.delete("c", &Default::default()).await.unwrap();
}

/// Request bodies are decoded as upstream does: nulls, numbers, duplicate fields, mismatched kinds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_are_read_without_types() {
    let cluster = cluster().await;
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": {"type": "object", "properties": {
        "i": {"type": "integer"}, "n": {"type": "number"}, "s": {"type": "string"}, "x": {"x-kubernetes-int-or-string": true},
        "d": {"type": "string", "default": "z"}, "nullable": {"type": "string", "nullable": true},
        "none": {"type": "object"},
        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}},
        "status": {"type": "object", "properties": {"n": {"type": "integer"}}}}}});
    let version = json!([{"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}}]);
    define(&cluster, version, Value::Null).await;
    let send = |method: &str, path: &str, content: &str, body: String| {
        let uri = format!("/apis/{GROUP}/v1/namespaces/default/things{path}");
        let request = http::Request::builder()
            .method(method)
            .uri(uri)
            .header("content-type", content)
            .body(body.into_bytes());
        cluster.client.request_text(request.unwrap())
    };
    let body = |name: &str, spec: &str| {
        format!(
            r#"{{"apiVersion":"{GROUP}/v1","kind":"Thing","metadata":{{"name":"{name}"}},"spec":{spec}}}"#
        )
    };
    for (i, (spec, want)) in [
        (
            r#"{"s":null,"d":null,"nullable":null,"free":{"a":null}}"#,
            r#"{"d":"z","free":{"a":null},"nullable":null}"#,
        ),
        (r#"{"i":3.0,"n":1e20,"x":3.0}"#, r#"{"d":"z","i":3,"n":100000000000000000000,"x":3}"#),
        (r#"{"n":9223372036854775808}"#, r#"{"d":"z","n":9223372036854776000}"#),
        (r#"{"none":{"a":1}}"#, r#"{"d":"z","none":{}}"#),
    ]
    .into_iter()
    .enumerate()
    {
        let name = format!("a{i}");
        let want = format!(r#""spec":{want}}}"#);
        let made = send("POST", "", "application/json", body(&name, spec)).await.unwrap();
        assert!(made.contains(&want), "{made}");
        let read = send("GET", &format!("/{name}"), "", String::new()).await.unwrap();
        assert!(read.contains(&want), "{read}");
    }
    let merge = "application/merge-patch+json";
    let json = "application/json-patch+json";
    let strict = "?dryRun=All&fieldValidation=Strict";
    for (method, path, content, sent, want) in [
        (
            "POST",
            "?dryRun=All".to_owned(),
            "application/json",
            body("b", r#"{"i":9223372036854775808}"#),
            "Thing.stable.example.com \"b\" is invalid: [spec.i: Invalid value: \"number\": spec.i in body must be of type \
             integer: \"number\", <nil>: Invalid value: \"\": Checked value must be of type integer (default format) in \
             spec.i]",
        ),
        (
            "POST",
            strict.to_owned(),
            "application/json",
            body("b", r#"{"free":{"a":1,"a":2},"u":1}"#),
            "strict decoding error: duplicate field \"spec.free.a\", unknown field \"spec.u\"",
        ),
        (
            "PATCH",
            format!("/a0{strict}"),
            merge,
            r#"{"spec":{"free":{"b":1,"b":2}}}"#.to_owned(),
            "strict decoding error: duplicate field \"spec.free.b\"",
        ),
        ("PATCH", "/a0".to_owned(), merge, r#"{"kind":null}"#.to_owned(), "Object 'Kind' is missing in '"),
        (
            "PATCH",
            "/a0".to_owned(),
            json,
            r#"[{"op":"remove","path":"/kind"}]"#.to_owned(),
            "Object 'Kind' is missing in '",
        ),
        (
            "PATCH",
            "/a0".to_owned(),
            merge,
            r#"{"apiVersion":null}"#.to_owned(),
            "Object 'apiVersion' is missing in 'object has no apiVersion field'",
        ),
        (
            "PATCH",
            "/a0".to_owned(),
            merge,
            r#"{"apiVersion":"other/v1","kind":"Foo"}"#.to_owned(),
            "Foo.other \"a0\" is invalid: [kind: Invalid value: \"Foo\": must be Thing, apiVersion: Invalid value: \
             \"other/v1\": must be stable.example.com/v1]",
        ),
        (
            "POST",
            String::new(),
            "application/json",
            r#"{"apiVersion":"stable.example.com/v1"}"#.to_owned(),
            "the object provided is unrecognized (must be of type Thing): Object 'Kind' is missing in \
             '{\"apiVersion\":\"stable.example.com/v1\"}' ({\"apiVersion\":\"stable.example. ...)",
        ),
        (
            "POST",
            String::new(),
            "application/yaml",
            "kind: ''\n".to_owned(),
            "the object provided is unrecognized (must be of type Thing): Object 'Kind' is missing in 'kind: ''\n' (",
        ),
        (
            "POST",
            String::new(),
            "application/json",
            r#"{"apiVersion":"a/b/c","kind":"Thing"}"#.to_owned(),
            "the object provided is unrecognized (must be of type Thing): unexpected GroupVersion string: a/b/c (",
        ),
        (
            "POST",
            String::new(),
            "application/json",
            r#"{"kind":"Thing"}"#.to_owned(),
            "the API version in the data () does not match the expected API version (stable.example.com/v1)",
        ),
        (
            "PATCH",
            "/a0?fieldManager=a&force=true".to_owned(),
            "application/apply-patch+yaml",
            body("a0", r#"{"s":5}"#),
            "failed to create typed patch object (/a0; stable.example.com/v1, Kind=Thing): .spec.s: expected \
             string, got &value.valueUnstructured{Value:5}",
        ),
    ] {
        let error = message(send(method, &path, content, sent.clone()).await.unwrap_err());
        assert!(error.contains(want), "{sent}: {error}");
    }
    // A status update validates only the status.
    let status = r#"{"status":{"n":1.5}}"#.to_owned();
    let error = message(send("PATCH", "/a0/status", merge, status).await.unwrap_err());
    assert_eq!(
        error,
        "Thing.stable.example.com \"a0\" is invalid: [status.n: Invalid value: \"number\": n in body must be of type integer: \
         \"number\", status: Invalid value: \"\": Checked value must be of type integer (default format) in n]"
    );
    // What declares nothing is owned although it is dropped.
    let applied = send(
        "PATCH",
        "/c?fieldManager=a",
        "application/apply-patch+yaml",
        body("c", r#"{"none":{"a":{"b":1}}}"#),
    );
    let applied: Value = serde_json::from_str(&applied.await.unwrap()).unwrap();
    assert_eq!(applied["spec"], json!({"d": "z", "none": {}}));
    assert_eq!(
        applied["metadata"]["managedFields"][0]["fieldsV1"],
        json!({"f:spec": {"f:none": {"f:a": {".": {}, "f:b": {}}}}})
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_report_type_checking_warnings() {
    let cluster = cluster().await;
    let kind = of_kind("admissionregistration.k8s.io", "v1", "ValidatingAdmissionPolicy");
    let policies: Api<DynamicObject> = Api::all_with(cluster.client.clone(), &kind);
    let policy = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicy",
        "metadata": {"name": "p"}, "spec": {"matchConstraints": {"resourceRules": [{"operations": ["CREATE"],
        "apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"]}]},
        "validations": [{"expression": "object.spec.replicas > 1"}, {"expression": "object.replicas > 1",
            "messageExpression": "'wants replicas > 1, got ' + object.spec.replicas"}]}});
    policies.create(&PostParams::default(), &object(policy)).await.unwrap();
    let read = async || {
        let policy = policies.get("p").await.unwrap();
        policy.data["status"]["typeChecking"]["expressionWarnings"].as_array().cloned()
    };
    let warnings = WAIT.until("the warnings", read).await;
    assert_eq!(
        Value::from(warnings),
        json!([
            {"fieldRef": "spec.validations[1].expression",
             "warning": "apps/v1, Kind=Deployment: compilation failed: ERROR: <input>:1:7: undefined field 'replicas'\n | object.replicas > 1\n | ......^\n"},
            {"fieldRef": "spec.validations[1].messageExpression",
             "warning": "apps/v1, Kind=Deployment: compilation failed: ERROR: <input>:1:28: found no matching overload for '_+_' applied to '(string, int)'\n | 'wants replicas > 1, got ' + object.spec.replicas\n | ...........................^\n"}
        ])
    );
}

/// A CRD and its endpoints are removed once its objects are deleted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_crds_are_removed() {
    let cluster = cluster().await;
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let versions = json!([{"name": "v1", "served": true, "storage": true, "schema": schema}]);
    define(&cluster, versions, json!({"strategy": "None"})).await;
    let things = things(&cluster, "v1");
    things.create(&PostParams::default(), &thing("v1", "a", json!({}))).await.unwrap();
    let definitions: Api<DynamicObject> = Api::all_with(
        cluster.client.clone(),
        &of_kind("apiextensions.k8s.io", "v1", "CustomResourceDefinition"),
    );
    let name = format!("things.{GROUP}");
    definitions.delete(&name, &Default::default()).await.unwrap();
    let is_gone = async || {
        definitions.get_opt(&name).await.unwrap().is_none()
            && things.list(&ListParams::default()).await.is_err()
    };
    WAIT.until("the definition to go", is_gone).await;
}

#[tokio::test]
async fn deprecated_versions_return_a_warning() {
    let cluster = cluster().await;
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let version =
        |name: &str| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema});
    let mut versions = json!([version("v1"), version("v1beta2"), version("v1beta1"), version("v2")]);
    versions[1]["deprecated"] = true.into();
    versions[2]["deprecated"] = true.into();
    versions[2]["deprecationWarning"] = "gone soon".into();
    define(&cluster, versions, Value::Null).await;
    for (version, want) in [
        ("v1", None),
        (
            "v1beta2",
            Some("299 - \"stable.example.com/v1beta2 Thing is deprecated; use stable.example.com/v2 Thing\""),
        ),
        ("v1beta1", Some("299 - \"gone soon\"")),
    ] {
        let path = format!("/apis/{GROUP}/{version}/namespaces/default/things");
        let request = http::Request::get(path).body(kube::client::Body::empty()).unwrap();
        let answer = cluster.client.send(request).await.unwrap();
        assert_eq!(answer.headers().get("warning").map(|w| w.to_str().unwrap()), want, "{version}");
    }
}

const THINGS: &str = "things.stable.example.com";

fn definitions(cluster: &Cluster) -> Api<DynamicObject> {
    Api::all_with(cluster.client.clone(), &of_kind("apiextensions.k8s.io", "v1", "CustomResourceDefinition"))
}

fn coloured(colour: Value) -> Value {
    json!([{"name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {"colour": colour}}}}])
}

async fn redefine(cluster: &Cluster, patch: Value) {
    definitions(cluster).patch(THINGS, &PatchParams::default(), &Patch::Merge(patch)).await.unwrap();
}

#[tokio::test]
async fn selectors_see_fields_and_defaults_that_are_newer_than_the_objects() {
    let cluster = cluster().await;
    define(&cluster, coloured(json!({"type": "string"})), json!({"strategy": "None"})).await;
    let things = things(&cluster, "v1");
    for (name, rest) in [("a", json!({"colour": "blue"})), ("b", json!({})), ("c", json!({"colour": "red"}))]
    {
        things.create(&PostParams::default(), &thing("v1", name, rest)).await.unwrap();
    }
    let mut versions = coloured(json!({"type": "string", "default": "blue"}));
    versions[0]["selectableFields"] = json!([{"jsonPath": ".colour"}]);
    redefine(&cluster, json!({"spec": {"versions": versions}})).await;
    let others = ListParams::default().fields("colour!=blue");
    WAIT.until("the list", async || things.list(&others).await.is_ok()).await;

    things.delete_collection(&Default::default(), &others).await.unwrap();
    let left = things.list(&ListParams::default()).await.unwrap().items;
    assert_eq!(left.into_iter().filter_map(|thing| thing.metadata.name).collect::<Vec<_>>(), ["a", "b"]);
}

#[tokio::test]
async fn a_definition_that_serves_no_version_takes_its_objects_along() {
    let cluster = cluster().await;
    let versions = coloured(json!({"type": "string"}));
    define(&cluster, versions.clone(), json!({"strategy": "None"})).await;
    let things = things(&cluster, "v1");
    things.create(&PostParams::default(), &thing("v1", "a", json!({}))).await.unwrap();
    let mut unserved = versions.clone();
    unserved[0]["served"] = false.into();
    redefine(&cluster, json!({"spec": {"versions": unserved}})).await;
    definitions(&cluster).delete(THINGS, &Default::default()).await.unwrap();
    WAIT.until("the definition to go", async || {
        definitions(&cluster).get_opt(THINGS).await.unwrap().is_none()
    })
    .await;

    define(&cluster, versions, json!({"strategy": "None"})).await;
    assert!(things.list(&ListParams::default()).await.unwrap().items.is_empty());
}

#[tokio::test]
async fn a_terminating_definition_goes_with_its_last_finalizer() {
    let cluster = cluster().await;
    define(&cluster, coloured(json!({"type": "string"})), json!({"strategy": "None"})).await;
    let held = thing("v1", "a", json!({"metadata": {"name": "a", "finalizers": ["example.com/hold"]}}));
    things(&cluster, "v1").create(&PostParams::default(), &held).await.unwrap();
    definitions(&cluster).delete(THINGS, &Default::default()).await.unwrap();
    redefine(&cluster, json!({"metadata": {"finalizers": null}})).await;
    assert!(definitions(&cluster).get_opt(THINGS).await.unwrap().is_none());
}
