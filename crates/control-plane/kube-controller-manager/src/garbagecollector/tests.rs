//! The collector against an API server that the test plays.

use client::{Delta, Resource};
use serde_json::{Value, json};

use super::resources::Resources;
use crate::support::discovery::{Discovered, Discovery};
use crate::support::fake_api::{FakeApi, Request, encoded};

struct Cluster {
    api: FakeApi,
    /// The one version in which widgets are served.
    version: &'static str,
}

impl Cluster {
    async fn start(objects: Vec<(&'static str, Value)>, unlisted: Option<&'static str>) -> Cluster {
        let api = FakeApi::with(objects).await;
        unlisted.into_iter().for_each(|plural| api.withhold(plural));
        tokio::spawn(super::run(api.ctx.clone()));
        Cluster { api, version: "v1" }
    }

    /// Answers discovery, and returns any other request.
    async fn step(&self) -> Option<Request> {
        let resource = |plural: &str, kind: &str| {
            json!({"resource": plural, "responseKind": {"kind": kind}, "scope": "Namespaced",
                "verbs": ["delete", "get", "list", "watch"]})
        };
        let request = self.api.request().await;
        let (name, version, resources) = match request.line.as_str() {
            "GET /api" => ("", "v1", vec![resource("secrets", "Secret"), resource("pods", "Pod")]),
            "GET /apis" => ("example.com", self.version, vec![resource("widgets", "Widget")]),
            _ => return Some(request),
        };
        let group =
            json!({"metadata": {"name": name}, "versions": [{"version": version, "resources": resources}]});
        request.answer(200, &json!({"items": [group]})).await;
        None
    }

    async fn request(&self) -> Request {
        loop {
            if let Some(request) = self.step().await {
                return request;
            }
        }
    }

    async fn expect(&self, line: &str) -> Request {
        let request = self.request().await;
        assert_eq!(request.line, line, "{}", request.body);
        request
    }
}

const SECRET: &str = "/api/v1/namespaces/a/secrets/s";

fn secret(namespace: &str) -> Value {
    let owner = json!({"apiVersion": "example.com/v1", "kind": "Widget", "name": "w", "uid": "w"});
    json!({"metadata": {"namespace": namespace, "name": "s", "uid": namespace, "ownerReferences": [owner]}})
}

fn widget_in(version: &str, namespace: &str) -> String {
    format!("GET /apis/example.com/{version}/namespaces/{namespace}/widgets/w")
}

#[tokio::test]
async fn an_owner_is_not_absent_because_its_version_is_no_longer_served() {
    let mut cluster = Cluster::start(vec![("secrets", secret("a"))], None).await;
    loop {
        cluster.expect(&format!("GET {SECRET}")).await.answer(200, &secret("a")).await;
        let request = cluster.request().await;
        if request.line == widget_in("v2", "a") {
            return;
        }
        assert_eq!(request.line, widget_in("v1", "a"));
        cluster.version = "v2";
        request.fail(404, "NotFound").await;
    }
}

#[tokio::test]
async fn an_owner_that_is_absent_from_one_namespace_is_still_looked_for_in_another() {
    let cluster = Cluster::start(vec![("secrets", secret("b"))], None).await;
    cluster.expect("GET /api/v1/namespaces/b/secrets/s").await.answer(200, &secret("b")).await;
    cluster.expect(&widget_in("v1", "b")).await.missing().await;
    cluster.expect("DELETE /api/v1/namespaces/b/secrets/s").await.accept().await;
    cluster.api.apply("secrets", &secret("a"));
    cluster.expect(&format!("GET {SECRET}")).await.answer(200, &secret("a")).await;
    cluster.expect(&widget_in("v1", "a")).await;
}

#[tokio::test]
async fn orphaning_waits_for_the_last_list_while_other_garbage_is_collected() {
    let widget = json!({"metadata": {"namespace": "a", "name": "w", "uid": "w", "finalizers": ["orphan"],
        "deletionTimestamp": "2026-01-01T00:00:00Z"}});
    let cluster =
        Cluster::start(vec![("widgets", widget.clone()), ("pods", secret("b"))], Some("secrets")).await;
    cluster.expect("GET /api/v1/namespaces/b/pods/s").await.answer(200, &secret("b")).await;
    cluster.expect(&widget_in("v1", "b")).await.missing().await;
    let deletion = cluster.expect("DELETE /api/v1/namespaces/b/pods/s").await;
    cluster.api.delete("pods", &secret("b"));
    deletion.accept().await;
    cluster.api.list("secrets", &[secret("a")]);
    loop {
        let request = cluster.request().await;
        match request.line.strip_suffix(SECRET) {
            Some("GET ") => request.answer(200, &secret("a")).await,
            Some(method) => {
                assert_eq!((method, &request.body["metadata"]["ownerReferences"]), ("PATCH ", &json!([])));
                return;
            }
            None => {
                assert_eq!(
                    request.line,
                    widget_in("v1", "a"),
                    "the owner went before its dependent was released"
                );
                request.answer(200, &widget).await;
            }
        }
    }
}

fn definition(established: &str, served: bool) -> std::sync::Arc<apimachinery::object::Encoded> {
    encoded(&json!({"metadata": {"name": "widgets.example.com"}, "spec": {"versions": [{"served": served}]},
        "status": {"conditions": [{"type": "Established", "status": established}]}}))
}

#[tokio::test]
async fn a_definition_holds_up_deletions_only_while_it_can_have_objects() {
    let resources = Resources::default();
    let updated = |new| Delta::Updated { old: definition("False", true), new };
    for (case, delta, want) in [
        ("its names conflict", Delta::Added(definition("False", true)), false),
        ("it is established", updated(definition("True", true)), true),
        ("it serves no version", updated(definition("True", false)), false),
        ("it serves a version again", updated(definition("True", true)), true),
        ("it is deleted", Delta::Deleted(definition("True", true)), false),
    ] {
        resources.definition_changed(&delta);
        assert_eq!(resources.are_listing(), want, "{case}");
    }
}

#[tokio::test]
async fn a_new_definition_counts_as_unlisted_until_discovery_shows_it() {
    let (api, resources) = (FakeApi::with(Vec::new()).await, Resources::default());
    let mut discovery = Discovery::default();
    resources.definition_changed(&Delta::Added(definition("True", true)));
    resources.update(&api.ctx.client, &discovery);
    assert!(resources.are_listing());
    let resource = Resource::new("example.com", "v1", "widgets");
    discovery.resources.push(Discovered {
        resource,
        kind: "Widget".to_owned(),
        namespaced: true,
        verbs: Vec::new(),
    });
    resources.update(&api.ctx.client, &discovery);
    assert!(!resources.are_listing());
}

#[tokio::test]
async fn breaking_a_cycle_does_not_delete_an_object_that_got_another_owner_meanwhile() {
    let waiting = |name: &str, owners: Value| {
        json!({"metadata": {"namespace": "a", "name": name, "uid": name, "ownerReferences": owners,
            "finalizers": ["foregroundDeletion"], "deletionTimestamp": "2026-01-01T00:00:00Z"}})
    };
    let widget = waiting("w", json!([{"apiVersion": "v1", "kind": "Secret", "name": "s", "uid": "a"}]));
    let mut secret = secret("a");
    secret["metadata"]["ownerReferences"][0]["blockOwnerDeletion"] = json!(true);
    let cluster = Cluster::start(vec![("widgets", widget.clone()), ("secrets", secret.clone())], None).await;
    loop {
        let request = cluster.request().await;
        match request.line.strip_suffix(SECRET) {
            Some("GET ") => request.answer(200, &secret).await,
            Some("PATCH ") => request.answer(200, &json!({"metadata": {"resourceVersion": "7"}})).await,
            Some(_) => {
                return assert_eq!(
                    request.body["preconditions"],
                    json!({"uid": "a", "resourceVersion": "7"})
                );
            }
            None => request.answer(200, &widget).await,
        }
    }
}
