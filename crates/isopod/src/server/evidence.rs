//! Serves the nodes' evidence to those who may read logs and metrics.

use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::status::Status;
use bytes::Bytes;
use client::{Informers, JsonApi};
use evidence::{Evidence, Kind, Node, Query};
use futures::FutureExt as _;
use in_process::Local;
use jiff::Timestamp;
use kube_apiserver::Handle;
use kube_apiserver::interfaces::{Objects as _, RequestInfo};
use kube_apiserver::registry::access::Access;
use kube_apiserver::server::Asked;
use tokio_util::sync::CancellationToken;

use super::identities::administrator;

pub fn serve(handle: &Handle, shutdown: CancellationToken) {
    let local = Local::new(handle.clone(), Informers::new(shutdown.clone()));
    let admin = Arc::new(JsonApi::new(administrator(&local).kube()));

    // The client refers to the API server, which would never be dropped if its route owned the client.
    let weak = Arc::downgrade(&admin);
    erased::spawn(async move {
        shutdown.cancelled().await;
        drop(admin);
    });

    let reader = move |asked: Asked| {
        let admin = weak.upgrade();
        async move {
            let admin = admin.ok_or_else(|| Status::internal("the server is stopping"))?;
            let body = serde_json::to_vec(&answer(&admin, &asked).await?).map_err(Status::internal)?;
            Ok(("application/json", Bytes::from(body)))
        }
        .boxed()
    };
    handle.add_reader(evidence::PATH, Box::new(reader));
}

async fn answer(admin: &JsonApi, asked: &Asked) -> Result<Evidence, Status> {
    if asked.method != http::Method::GET {
        return Err(Status::no_such_method());
    }
    let mut query = Query::parse(&asked.query)?;
    let objects = Access(asked.server.registry.clone());

    // What a deleted namespace has left needs the permission for all namespaces.
    let mut scope = String::new();
    if let Some(namespace) = objects.get("", "namespaces", "", &query.namespace) {
        query.pods_since = query.pods_since.max(created(&namespace).unwrap_or(Timestamp::MAX));
        scope = query.namespace.clone();
    }

    let refusals = restrict(asked, &mut query, scope).await;
    let mut found = Evidence::default();
    if query.failures || query.usage {
        let nodes = objects.list("", "nodes", None).iter().map(|object| node(object)).collect();
        let may_list_nodes = asked.allows(&request("list", "nodes")).await;
        found = evidence::gather(admin, nodes, &query, may_list_nodes).await;
    }

    found.gaps.extend(refusals);
    Ok(found)
}

/// Takes out of the query what the caller may not read, and returns a sentence for each such part.
async fn restrict(asked: &Asked, query: &mut Query, namespace: String) -> Vec<String> {
    let (verb, name) = match query.object.kind {
        Kind::Pod => ("get", query.object.name.clone()),
        _ => ("list", String::new()),
    };
    let pods =
        |verb| RequestInfo { namespace: namespace.clone(), name: name.clone(), ..request(verb, "pods") };
    let logs = RequestInfo { subresource: "log".into(), ..pods("get") };
    let metrics = RequestInfo { group: "metrics.k8s.io".into(), version: "v1beta1".into(), ..pods(verb) };

    let mut refusals = vec![];
    if query.failures && !asked.allows(&logs).await {
        query.failures = false;
        refusals.push("you may not read the logs of these pods".to_owned());
    }
    if query.usage && !asked.allows(&metrics).await {
        query.usage = false;
        refusals.push("you may not read the metrics of these pods".to_owned());
    }
    refusals
}

fn request(verb: &str, resource: &str) -> RequestInfo {
    RequestInfo {
        verb: verb.to_owned(),
        is_resource: true,
        version: "v1".to_owned(),
        resource: resource.to_owned(),
        ..RequestInfo::default()
    }
}

fn created(object: &Encoded) -> Option<Timestamp> {
    object.to_value().ok()?["metadata"]["creationTimestamp"].as_str()?.parse().ok()
}

fn node(object: &Encoded) -> Node {
    let value = object.to_value().unwrap_or_default();
    let mut conditions = value["status"]["conditions"].as_array().into_iter().flatten();
    // A kubelet that reports itself as not ready still answers.
    let is_ready =
        conditions.any(|condition| condition["type"] == "Ready" && condition["status"] != "Unknown");
    Node { name: object.name().to_owned(), is_ready }
}
