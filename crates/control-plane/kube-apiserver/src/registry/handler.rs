//! Routes an authorized resource request to the function for its verb or subresource.

use std::sync::Arc;

use apimachinery::status::Status;
use apimachinery::validation::path_segment_name;
use bytes::Bytes;
use http::{Method, Response};

use super::list::{self, ListOptions};
use super::redefinition::definition_changed;
use super::selection::Selection;
use super::watching::WatchOptions;
use super::{Entry, subresource, verbs};
use crate::http::call::Call;
use crate::http::{Body, request_info};
use crate::interfaces::RequestInfo;
use crate::server::Server;

/// Refuses a request whose path does not exist for the resource. Such a request was authorized as something other than
/// the handler would do: for example, access to a cluster-scoped object by the roles of a namespace, or a write to a
/// subresource as a watch.
fn check_path(entry: &Entry, info: &RequestInfo) -> Result<(), Status> {
    let route = &info.route;
    if route.below_namespace && !entry.namespaced
        || route.verb_in_path && (info.verb != "watch" || !info.subresource.is_empty())
        || route.tail.len() > 1 && info.subresource != "proxy"
    {
        return Err(Status::no_such_resource());
    }

    if entry.namespaced && !route.below_namespace {
        let is_read = matches!(info.verb.as_str(), "list" | "watch");
        if route.name_in_path || !is_read && entry.strategy.is_unstructured() {
            return Err(Status::no_such_resource());
        }
        if !is_read && entry.has_verb("get") {
            return Err(Status::no_such_method());
        }
    }

    match path_segment_name(&info.name) {
        wrong if wrong.is_empty() => Ok(()),
        wrong => {
            Err(Status::bad_request(format!("Name parameter invalid: {:?}: {}", info.name, wrong.join(";"))))
        }
    }
}

/// Answers a request for a resource. A request for a custom resource starts over if its CRD changes before the request
/// takes effect.
pub async fn serve(server: &Arc<Server>, call: &mut Call) -> Result<Response<Body>, Status> {
    if call.info.route.has_empty_segment {
        return Err(Status::no_such_resource());
    }

    let mut has_waited = false;
    loop {
        let info = &call.info;
        let Some(entry) = server.registry.current_entry(&info.group, &info.version, &info.resource).await?
        else {
            if has_waited {
                return not_served(server, info);
            }
            Box::pin(server.registry.wait_for_definition(&info.group, &info.resource)).await?;
            has_waited = true;
            continue;
        };
        if entry.origin.is_none() {
            return serve_entry(server, &entry, call).await;
        }

        let body = if call.method == Method::GET { Bytes::new() } else { call.take_body().await? };
        let warnings = call.notes.warnings.len();
        call.body = Body::full(body.clone());
        match serve_entry(server, &entry, call).await {
            Err(status) if entry.is_outdated() && status == definition_changed() => {
                call.body = Body::full(body);
                call.notes.warnings.truncate(warnings);
            }
            answer => return answer,
        }
    }
}

/// The 404 for a resource that this server does not serve: `Ok` with a plain page if the whole API group is unknown,
/// and otherwise `Err` with a Status.
fn not_served(server: &Server, info: &RequestInfo) -> Result<Response<Body>, Status> {
    let registry = &server.registry;
    if !info.group.is_empty() && !registry.table.load().groups().any(|(known, _)| known == info.group) {
        return Ok(crate::discovery::no_such_page());
    }
    Err(Status::no_such_resource())
}

/// Checks that the resource `entry` has the request's verb, and calls the function for that verb.
async fn serve_entry(
    server: &Arc<Server>,
    entry: &Arc<Entry>,
    call: &mut Call,
) -> Result<Response<Body>, Status> {
    let registry = &server.registry;
    let info = &call.info;
    let deprecated = entry.strategy.deprecation_warning();
    let collection = matches!(info.verb.as_str(), "list" | "watch" | "deletecollection");
    check_path(entry, info)?;
    call.routed = true;

    if !info.subresource.is_empty() {
        return Box::pin(subresource::serve(server, entry, call)).await;
    }

    if info.verb == "watch" && call.method != Method::GET {
        return Err(Status::no_such_method());
    }

    // An object is created at its collection's path, and is changed at its own path.
    let misplaced = match info.verb.as_str() {
        "create" => !info.name.is_empty(),
        "update" | "patch" => info.name.is_empty(),
        _ => false,
    };
    if misplaced || !entry.has_verb(&info.verb) || call.method == Method::HEAD {
        call.routed = false;
        return Err(Status::no_such_method());
    }
    call.check_route(entry)?;

    if !deprecated.is_empty() {
        call.notes.warnings.push(deprecated.to_owned());
        call.deprecated = true;
        call.notes.annotations.insert("k8s.io/deprecated".to_owned(), "true".to_owned());
    }

    // Resources such as TokenReview are answered, but never stored.
    if entry.cache.is_none() {
        return Box::pin(subresource::serve_unstored(server, entry, call)).await;
    }

    let namespace = if entry.namespaced { info.namespace.as_str() } else { "" };
    if collection {
        let (labels, fields) = request_info::selectors(info, &call.query)?;
        let selection = Selection::parse(entry, namespace, labels.as_deref(), fields.as_deref())?;
        return match info.verb.as_str() {
            "list" => {
                let show = call.show(entry, registry)?;
                let page =
                    Box::pin(registry.list(entry, &selection, &ListOptions::parse(&call.query)?)).await?;
                let newest = page.items.iter().map(|object| object.resource_version).max();
                registry.check_definition(entry, newest.unwrap_or(0)).await?;
                let response = Box::pin(list::response(show, page)).await;
                registry.cache.messages_made();
                response
            }
            "watch" => {
                let show = call.show(entry, registry)?;
                ListOptions::check(&call.query)?;
                let options = WatchOptions::parse(&call.query)?;
                let account = call.account.clone();
                Box::pin(registry.watch(entry, &selection, &options, show.accept, show.include, account))
                    .await
            }
            _ => Box::pin(verbs::delete_collection(registry, entry, call, &selection)).await,
        };
    }

    match info.verb.as_str() {
        "get" => verbs::get(registry, entry, call).await,
        "create" => Box::pin(verbs::create(registry, entry, call)).await,
        "update" => Box::pin(verbs::update(registry, entry, call, "")).await,
        "patch" => Box::pin(verbs::patch(registry, entry, call, "")).await,
        "delete" => Box::pin(verbs::delete(registry, entry, call)).await,
        _ => Err(Status::no_such_method()),
    }
}
