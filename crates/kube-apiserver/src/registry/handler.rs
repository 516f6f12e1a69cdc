//! From an authorized resource request to the code that answers it.

use std::sync::Arc;

use apimachinery::status::Status;
use http::{Method, Response};

use super::list::{self, ListOptions};
use super::selection::Selection;
use super::watching::WatchOptions;
use super::{subresource, verbs};
use crate::http::Body;
use crate::http::call::Call;
use crate::server::Server;

/// Answers a resource request.
pub async fn serve(server: &Arc<Server>, call: &mut Call) -> Result<Response<Body>, Status> {
    let registry = &server.registry;
    let info = &call.info;
    if call.uri.path().contains("//") && info.subresource != "proxy" {
        return Err(Status::no_such_resource());
    }
    let table = registry.table.load_full();
    let Some(entry) = table.find(&info.group, &info.version, &info.resource) else {
        if !info.group.is_empty() && !table.groups().any(|(known, _)| known == info.group) {
            return Ok(crate::discovery::no_such_page());
        }
        return Err(Status::no_such_resource());
    };
    let deprecated = entry.strategy.deprecation_warning();
    let collection = matches!(info.verb.as_str(), "list" | "watch" | "deletecollection");
    if entry.namespaced {
        let everywhere = matches!(info.verb.as_str(), "list" | "watch")
            || info.subresource.is_empty() && !entry.has_verb("get");
        if info.namespace.is_empty() && !everywhere {
            return Err(if info.name.is_empty() {
                Status::no_such_method()
            } else {
                Status::no_such_resource()
            });
        }
    } else if !info.namespace.is_empty() && !entry.rules.is_namespace {
        return Err(Status::no_such_resource());
    }
    call.routed = true;
    if !info.subresource.is_empty() {
        return Box::pin(subresource::serve(server, entry, call)).await;
    }
    if info.verb == "watch" && call.method != Method::GET {
        return Err(Status::no_such_method());
    }
    // A collection takes no name, and a change needs one.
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
    if entry.cache.is_none() {
        return Box::pin(subresource::serve_unstored(server, entry, call)).await;
    }
    let namespace = if entry.namespaced { info.namespace.as_str() } else { "" };
    if collection {
        let selection = Selection::parse(
            entry,
            namespace,
            info.label_selector.as_deref(),
            info.field_selector.as_deref(),
        )?;
        return match info.verb.as_str() {
            "list" => {
                let show = call.show(entry, registry)?;
                let page =
                    Box::pin(registry.list(entry, &selection, &ListOptions::parse(&call.query)?)).await?;
                let response = Box::pin(list::response(show, page)).await;
                registry.cache.messages_made();
                response
            }
            "watch" => {
                let show = call.show(entry, registry)?;
                ListOptions::check(&call.query)?;
                let options = WatchOptions::parse(&call.query)?;
                let mut selection = selection;
                if call.uri.path().contains("/watch/") && !info.name.is_empty() {
                    selection.fields =
                        apimachinery::selector::FieldSelector::equal("metadata.name", &info.name);
                }
                Box::pin(registry.watch(entry, &selection, &options, show.accept, show.include)).await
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
