//! A request does no more than what was authorized.

use apimachinery::user::UserInfo;
use futures::FutureExt;
use kube_apiserver::Body;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::common::raw::{ADMIN, ALICE, NODE};
use crate::common::{Cluster, cluster};

const DEFAULT: &str = "/api/v1/namespaces/default";
const APPLY: &[(&str, &str)] = &[("content-type", "application/apply-patch+yaml")];

fn named(kind: &str, name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}})
}

/// Serves `widgets.example.com` at the cluster scope, with one object `w`.
async fn add_widgets(cluster: &Cluster) {
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let spec = json!({"group": "example.com", "scope": "Cluster", "versions": [version],
        "names": {"plural": "widgets", "kind": "Widget"}});
    let definition = json!({"metadata": {"name": "widgets.example.com"}, "spec": spec});
    cluster.add("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    while cluster.code_of(ADMIN, "GET /apis/example.com/v1/widgets").await == 404 {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "w"}});
    cluster.add("/apis/example.com/v1/widgets", widget).await;
}

/// CVE-2019-11247
#[tokio::test]
async fn rights_in_a_namespace_reach_nothing_of_the_cluster_scope() {
    let cluster = cluster().await;
    add_widgets(&cluster).await;
    cluster.add("/api/v1/namespaces", named("Namespace", "other")).await;
    cluster.grant(json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}])).await;
    for line in [
        "GET /api/v1/namespaces/default/namespaces",
        "GET /api/v1/namespaces/default/namespaces/other",
        "GET /api/v1/namespaces/default/namespaces/other/status",
        "DELETE /api/v1/namespaces/default/namespaces/other",
        "GET /api/v1/watch/namespaces/default/namespaces?timeoutSeconds=1",
        "GET /api/v1/namespaces/default/nodes",
        "GET /apis/example.com/v1/namespaces/default/widgets",
        "DELETE /apis/example.com/v1/namespaces/default/widgets/w",
        "GET /apis/metrics.k8s.io/v1beta1/namespaces/default/nodes",
    ] {
        assert_eq!(cluster.code_of(ALICE, line).await, 404, "{line}");
    }
    assert_eq!(cluster.code_of(ALICE, "GET /api/v1/namespaces/default").await, 200);
}

/// CVE-2022-3162
#[tokio::test]
async fn odd_path_segments_reach_no_other_object() {
    let cluster = cluster().await;
    cluster.add(&format!("{DEFAULT}/secrets"), named("Secret", "hidden")).await;
    for (path, want) in [
        ("/api/v1/namespaces/../configmaps", 200),
        ("/api/v1/namespaces/%2E%2E/configmaps", 200),
        ("/api/v1/namespaces/..%2Fsecrets%2Fdefault/configmaps", 404),
        ("/api/v1/namespaces/default/configmaps/..", 400),
        ("/api/v1/namespaces/default/configmaps/a%25b", 400),
        ("/api/v1/namespaces/default/configmaps/..%2F..%2Fsecrets%2Fdefault%2Fhidden", 404),
        ("/api/v1/namespaces//secrets", 404),
        ("/api/v1/namespaces/default/status/more", 404),
        ("/api/v1/watch/secrets/hidden?timeoutSeconds=1", 404),
    ] {
        let reply = cluster.send(ADMIN, &format!("GET {path}"), &[], &Value::Null).await;
        assert_eq!((reply.code, reply.text.contains("Opaque")), (want, false), "{path}: {}", reply.text);
    }
}

#[tokio::test]
async fn creating_by_update_or_apply_needs_the_verb_create() {
    let cluster = cluster().await;
    cluster
        .grant(json!([{"verbs": ["patch", "update"], "apiGroups": [""], "resources": ["limitranges"]}]))
        .await;
    let write = async |method: &str, name: &str| {
        let line = format!("{method} {DEFAULT}/limitranges/{name}?fieldManager=m");
        let headers = if method == "PATCH" { APPLY } else { &[] };
        cluster.send(ALICE, &line, headers, &named("LimitRange", name)).await
    };
    for method in ["PUT", "PATCH"] {
        let reply = write(method, "a").await;
        assert_eq!(reply.code, 403, "{method}");
        assert!(reply.text.contains("cannot create resource"), "{}", reply.text);
    }
    let rule = json!({"verbs": ["create"], "apiGroups": [""], "resources": ["limitranges"], "resourceNames": ["a", "b"]});
    cluster.grant(json!([rule])).await;
    for (method, name, want) in
        [("PUT", "a", 201), ("PATCH", "b", 201), ("PATCH", "a", 200), ("PUT", "c", 403)]
    {
        assert_eq!(write(method, name).await.code, want, "{method} {name}");
    }
}

#[tokio::test]
async fn a_body_names_the_object_of_the_url() {
    let cluster = cluster().await;
    cluster.add_pod("p", "").await;
    let template =
        json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let controller = json!({"metadata": {"name": "r"}, "spec": {"template": template}});
    cluster.add(&format!("{DEFAULT}/replicationcontrollers"), controller).await;
    let scale = |metadata: Value| json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": metadata, "spec": {"replicas": 2}});
    let elsewhere = |name: &str| json!({"name": name, "namespace": "kube-system"});
    for (method, path, body) in [
        ("PATCH", "secrets/new", named("Secret", "another")),
        ("PATCH", "secrets/new", json!({"apiVersion": "v1", "kind": "Secret", "metadata": elsewhere("new")})),
        ("PUT", "limitranges/new", named("LimitRange", "another")),
        ("PATCH", "pods/p/status", named("Pod", "another")),
        ("PATCH", "replicationcontrollers/r/scale", scale(json!({"name": "another"}))),
        ("PATCH", "replicationcontrollers/r/scale", scale(elsewhere("r"))),
        ("POST", "bindings", json!({"metadata": elsewhere("p"), "target": {"name": "n"}})),
        ("POST", "pods/p/binding", json!({"metadata": {"name": "another"}, "target": {"name": "n"}})),
        ("POST", "pods/p/eviction", json!({"metadata": {"name": "another"}})),
    ] {
        let headers = if method == "PATCH" { APPLY } else { &[] };
        let line = format!("{method} {DEFAULT}/{path}?fieldManager=m");
        let reply = cluster.send(ADMIN, &line, headers, &body).await;
        assert_eq!(reply.code, 400, "{line} {body}: {}", reply.text);
    }
}

#[tokio::test]
async fn a_node_sees_no_pod_of_another_node_whatever_the_path() {
    let cluster = cluster().await;
    cluster.add_pod("foreign", "node2").await;
    cluster.add("/api/v1/namespaces", named("Namespace", "watch")).await;
    cluster.add("/api/v1/namespaces/watch/serviceaccounts", named("ServiceAccount", "default")).await;
    let spec = json!({"nodeName": "node2", "containers": [{"name": "c", "image": "i"}]});
    cluster
        .add("/api/v1/namespaces/watch/pods", json!({"metadata": {"name": "foreign"}, "spec": spec}))
        .await;
    let own = "fieldSelector=spec.nodeName=node1";
    for (path, want) in [
        (format!("watch/namespaces/default/pods/foreign?{own}"), 403),
        (format!("watch/pods?{own}"), 403),
        (format!("namespaces/watch/pods?watch=1&{own},metadata.name=foreign"), 200),
        (format!("pods?{own}&fieldSelector=spec.nodeName=node2"), 200),
        (format!("pods?fieldSelector=&{own}"), 403),
        ("pods?fieldSelector=metadata.name!=a%5C,spec.nodeName=node1".to_owned(), 403),
        (format!("namespaces/default/pods/foreign?{own}"), 403),
    ] {
        let reply =
            cluster.send(NODE, &format!("GET /api/v1/{path}&timeoutSeconds=1"), &[], &Value::Null).await;
        assert_eq!((reply.code, reply.text.contains("node2")), (want, false), "{path}: {}", reply.text);
    }
}

#[tokio::test]
async fn a_role_for_one_name_deletes_no_collection_and_escalates_no_new_role() {
    let cluster = cluster().await;
    let rbac = "rbac.authorization.k8s.io";
    cluster
        .grant(json!([
            {"verbs": ["list", "deletecollection"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["a"]},
            {"verbs": ["create"], "apiGroups": [rbac], "resources": ["roles"]},
            {"verbs": ["escalate"], "apiGroups": [rbac], "resources": ["roles"], "resourceNames": ["a"]}]))
        .await;
    for (method, want) in [("GET", 200), ("DELETE", 403)] {
        let line = format!("{method} {DEFAULT}/secrets?fieldSelector=metadata.name=a");
        assert_eq!(cluster.code_of(ALICE, &line).await, want, "{line}");
    }
    let role = json!({"metadata": {"name": "a"}, "rules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}]});
    let line = format!("POST /apis/{rbac}/v1/namespaces/default/roles");
    assert_eq!(cluster.send(ALICE, &line, &[], &role).await.code, 403);
}

#[tokio::test]
async fn impersonating_a_name_beyond_ascii_does_not_act_as_the_caller() {
    let cluster = cluster().await;
    let headers = [("impersonate-user", "jörg"), ("impersonate-group", "büro")];
    let line = "POST /apis/authentication.k8s.io/v1/selfsubjectreviews";
    let user = cluster.send(ADMIN, line, &headers, &json!({})).await.json()["status"]["userInfo"].take();
    assert_eq!(user, json!({"username": "jörg", "groups": ["büro", "system:authenticated"]}));
}

#[tokio::test]
async fn anonymous_health_checks_are_authorized_like_any_request() {
    let cluster = cluster().await;
    for (line, want) in [("GET /readyz", 200), ("GET /readyz/etcd", 403), ("POST /healthz", 403)] {
        assert_eq!(cluster.code_of("", line).await, want, "{line}");
    }
}

#[tokio::test]
async fn an_eviction_whose_precondition_fails_changes_nothing() {
    let cluster = cluster().await;
    let version = cluster.add_pod("p", "node1").await["metadata"]["resourceVersion"].take();
    let evict = async |preconditions: Value| {
        let eviction = json!({"metadata": {"name": "p"}, "deleteOptions": {"preconditions": preconditions}});
        cluster.send(ADMIN, &format!("POST {DEFAULT}/pods/p/eviction"), &[], &eviction).await.code
    };
    assert_eq!(evict(json!({"uid": "another"})).await, 409);
    let pod = cluster.send(ADMIN, &format!("GET {DEFAULT}/pods/p"), &[], &Value::Null).await.json();
    assert_eq!(pod["metadata"]["resourceVersion"], version);
    assert_eq!(evict(json!({"resourceVersion": version})).await, 201);
}

/// Empty caches would hide admission webhooks, and tell the garbage collector that owners are gone.
#[tokio::test]
async fn a_starting_server_answers_once_it_knows_what_is_stored() {
    let first = cluster().await;
    add_widgets(&first).await;
    let own = fixtures::Draft::default().self_signed();
    let store = first.handle.registry().store.clone();
    let mut config = kube_apiserver::Config::new(store, own.pem.into(), own.key_pem.into());
    (config.bind_address, config.secure_port) = ([127, 0, 0, 1].into(), 0);
    config.security.advertise_address = [192, 0, 2, 2].into();
    let (handle, prepared) = kube_apiserver::prepare(config).await.unwrap();
    let get = async |path: &str| loop {
        let request = http::Request::get(path).body(Body::Empty).unwrap();
        let code = handle.call(request, UserInfo::new("admin", &["system:masters"])).await.status();
        if code != 503 {
            return code;
        }
    };
    let mut early = [
        "/apis/example.com/v1/widgets/w",
        "/apis/example.com/v1",
        "/api/v1/namespaces/default?resourceVersion=0",
    ]
    .map(|path| Box::pin(get(path)));
    for request in &mut early {
        assert_eq!(request.now_or_never(), None);
    }
    let stop = CancellationToken::new();
    tokio::spawn(prepared.run(stop.clone()));
    let _stop = stop.drop_guard();
    for request in early {
        assert_eq!(request.await, 200);
    }
}

/// CVE-2020-8552
#[tokio::test]
async fn what_a_client_makes_up_becomes_no_label_of_a_metric() {
    let cluster = cluster().await;
    for path in
        ["/made-up", "/healthz/made-up", "/api/v1/made-up", "/api/v1/nodes/n/made-up", "/api/v1/nodes"]
    {
        cluster.send(ADMIN, &format!("GET {path}"), &[("user-agent", "made-up/1")], &Value::Null).await;
    }
    let metrics = cluster.send(ADMIN, "GET /metrics", &[], &Value::Null).await.text;
    assert!(metrics.contains("apiserver_request_total{"));
    assert_eq!(metrics.lines().find(|line| line.contains("made-up")), None);
}

#[tokio::test]
async fn a_definition_does_not_replace_a_built_in_resource() {
    const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let cluster = cluster().await;
    add_widgets(&cluster).await;
    for (group, plural) in
        [("rbac.authorization.k8s.io", "clusterroles"), ("apiextensions.k8s.io", "customresourcedefinitions")]
    {
        let name = format!("{plural}.{group}");
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
        let spec = json!({"group": group, "scope": "Cluster", "versions": [version], "names": {"plural": plural, "kind": "Other"}});
        let metadata = json!({"name": name, "annotations": {"api-approved.kubernetes.io": "unapproved"}});
        cluster.add(DEFINITIONS, json!({"metadata": metadata, "spec": spec})).await;
        let read = format!("GET {DEFINITIONS}/{name}");
        let accepted = loop {
            let reply = cluster.send(ADMIN, &read, &[], &Value::Null).await;
            assert_eq!(reply.code, 200);
            if let Some(reason) = reply.json()["status"]["conditions"][0]["reason"].as_str() {
                break reason.to_owned();
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        };
        assert_eq!(accepted, "PluralConflict");
        assert_eq!(cluster.code_of(ADMIN, &format!("DELETE {DEFINITIONS}/{name}")).await, 200);
        while cluster.code_of(ADMIN, &read).await == 200 {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        for kept in ["rbac.authorization.k8s.io/v1/clusterroles/view", "example.com/v1/widgets/w"] {
            assert_eq!(
                cluster.code_of(ADMIN, &format!("GET /apis/{kept}")).await,
                200,
                "{kept} after {name}"
            );
        }
    }
}

#[tokio::test]
async fn preconditions_of_a_deletion_hold_in_the_query_and_when_empty() {
    let cluster = cluster().await;
    let secret = cluster.add(&format!("{DEFAULT}/secrets"), named("Secret", "s")).await;
    let own = format!("?uid={}", secret["metadata"]["uid"].as_str().unwrap());
    for (query, body, want) in [
        ("?uid=other", Value::Null, 409),
        ("?resourceVersion=1", Value::Null, 409),
        ("", json!({"preconditions": {"uid": ""}}), 409),
        ("", json!({"preconditions": {"resourceVersion": ""}}), 409),
        (own.as_str(), Value::Null, 200),
    ] {
        let reply = cluster.send(ADMIN, &format!("DELETE {DEFAULT}/secrets/s{query}"), &[], &body).await;
        assert_eq!(reply.code, want, "{query} {body}");
    }
}

#[tokio::test]
async fn a_policy_on_the_resource_bindings_is_enforced() {
    let cluster = cluster().await;
    cluster.add_pod("p", "").await;
    let base = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolic";
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["bindings"]});
    let spec = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "object.target.name == 'open'"}]});
    cluster.add(&format!("{base}ies"), json!({"metadata": {"name": "b"}, "spec": spec})).await;
    let spec = json!({"policyName": "b", "validationActions": ["Deny"]});
    cluster.add(&format!("{base}ybindings"), json!({"metadata": {"name": "b"}, "spec": spec})).await;
    for (node, want) in [("closed", 422), ("open", 201)] {
        let binding = json!({"metadata": {"name": "p"}, "target": {"name": node}});
        let reply = cluster.send(ADMIN, &format!("POST {DEFAULT}/bindings"), &[], &binding).await;
        assert_eq!(reply.code, want, "{}", reply.text);
    }
}
