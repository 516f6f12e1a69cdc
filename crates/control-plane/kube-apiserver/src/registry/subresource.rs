//! Subresources, and the kinds that are computed rather than stored.

use std::sync::Arc;

use api::core_v1::pod;
use apimachinery::status::Status;
use http::{Method, Response, StatusCode};
use serde_json::{Value, json};

use super::output::Show;
use super::write::{Change, Write};
use super::{Entry, Registry, component_status, eviction, meta, verbs, views};
use crate::admission::versions::VersionsOf;
use crate::aggregate::aggregate;
use crate::encode::decoding::{self, Shape};
use crate::encode::patching::{self, PatchKind};
use crate::http::Body;
use crate::http::call::Call;
use crate::http::negotiation::View;
use crate::http::respond;
use crate::interfaces::{AdmissionRequest, Operation};
use crate::proxy;
use crate::server::Server;
use crate::tokens::claims;

/// Answers a request for a subresource.
pub async fn serve(
    server: &Arc<Server>,
    entry: &Arc<Entry>,
    call: &mut Call,
) -> Result<Response<Body>, Status> {
    let registry = &server.registry;
    let info = &call.info;
    let Some(sub) = entry.subresource(&info.subresource) else {
        call.routed = false;
        return Err(Status::no_such_resource());
    };
    // OPTIONS has no verb.
    let proxies_options = sub.name == "proxy" && call.method == Method::OPTIONS;
    if !proxies_options && !sub.verbs.contains(&info.verb) {
        return Err(Status::no_such_method());
    }
    call.check_route(entry)?;
    let name = sub.name.as_str();
    match (entry.resource.as_str(), name) {
        (_, "scale") => return Box::pin(scale(registry, entry, call)).await,
        ("pods", "binding") => return Box::pin(bind_one(registry, entry, call)).await,
        ("pods", "eviction") => return Box::pin(eviction::evict(registry, entry, call)).await,
        ("serviceaccounts", "token") => return Box::pin(token(registry, entry, call)).await,
        ("pods", "log") => return Box::pin(proxy::log(registry, &server.kubelets, call)).await,
        ("pods", "exec" | "attach" | "portforward") => {
            return Box::pin(proxy::stream(registry, &server.kubelets, call)).await;
        }
        ("pods" | "services" | "nodes", "proxy") => {
            return Box::pin(proxy::forward(registry, &server.kubelets, call)).await;
        }
        _ => {}
    }
    match call.info.verb.as_str() {
        "get" => verbs::get(registry, entry, call).await,
        "update" => Box::pin(verbs::update(registry, entry, call, name)).await,
        "patch" => Box::pin(verbs::patch(registry, entry, call, name)).await,
        _ => Err(Status::no_such_method()),
    }
}

/// Kinds without objects in the store: bindings, reviews, componentstatuses.
pub async fn serve_unstored(
    server: &Arc<Server>,
    entry: &Arc<Entry>,
    call: &mut Call,
) -> Result<Response<Body>, Status> {
    let registry = &server.registry;
    match (entry.group.as_str(), entry.resource.as_str(), call.info.verb.as_str()) {
        ("", "bindings", "create") => {
            let body = call.decode(Shape::builtin("", "v1", "Binding")).await?;
            verbs::check_namespace(&call.info, &body)?;
            let table = registry.table.load_full();
            let pods = table.find("", "v1", "pods").ok_or_else(Status::no_such_resource)?;
            call.info.name = meta::text(&body, "name").to_owned();
            bind(registry, pods, entry, call, body).await
        }
        ("", "componentstatuses", "list") => {
            let (labels, fields) = (call.info.label_selector.as_deref(), call.info.field_selector.as_deref());
            let found = component_status::list(&server.control_plane(), entry, labels, fields).await?;
            let show = call.show(entry, registry)?;
            if show.accept.view != View::Whole {
                return views::list(&show, found.iter().map(views::computed).collect(), &json!({})).await;
            }
            let list =
                json!({"kind": "ComponentStatusList", "apiVersion": "v1", "metadata": {}, "items": found});
            Ok(respond::value(StatusCode::OK, &list, show.accept))
        }
        ("", "componentstatuses", "get") => {
            let found = component_status::get(&server.control_plane(), &call.info.name).await?;
            let show = call.show(entry, registry)?;
            match show.accept.view {
                View::Whole => Ok(respond::value(StatusCode::OK, &found, show.accept)),
                View::Table | View::Metadata => {
                    views::response(&show, StatusCode::OK, &views::computed(&found))
                }
            }
        }
        (_, _, "create") => {
            let accept = call.accept(false)?;
            let mut object = call.decode(entry.shape()).await?;
            if entry.namespaced {
                verbs::check_namespace(&call.info, &object)?;
            } else {
                meta::clear(&mut object, "namespace");
            }
            if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
                meta::wipe_system_fields(metadata);
            }
            let policy = registry.policy()?;
            let mut owned = object.clone();
            let user = call.user.clone();
            let mut write = call.write(registry, entry, &user, "")?;
            super::ownership::created(&write.owner(), &mut owned);
            let (namespace, name) = (call.info.namespace.clone(), meta::text(&object, "name").to_owned());
            let admission =
                connect(&mut write, Operation::Create, &namespace, &name, &entry.kind, &mut object);
            let admitted = Box::pin(admission).await;
            call.absorb(&mut write);
            admitted?;
            let mut answer =
                policy.reviews.review(&call.user, &entry.resource, &call.info.namespace, object).await?;
            // The answer about a user's rules is of its own.
            let repeats = entry.resource != "selfsubjectrulesreviews";
            if repeats && !owned["metadata"]["managedFields"].is_null() {
                meta::set(&mut answer, "managedFields", owned["metadata"]["managedFields"].take());
            }
            Ok(respond::value(StatusCode::CREATED, &answer, accept))
        }
        _ => Err(Status::no_such_method()),
    }
}

const SCALE_KIND: (&str, &str, &str) = ("autoscaling", "v1", "Scale");

/// What is wrong with a scale as a whole.
fn check_scale(scale: &Value, name: &str) -> Result<(), Status> {
    let mut metadata = scale["metadata"].clone();
    // Whose fields these are is not the scale's to say.
    if let Some(metadata) = metadata.as_object_mut() {
        metadata.remove("managedFields");
    }
    let mut errors = api::meta::validate(&metadata, true, api::meta::subdomain_name);
    let finalizers = metadata["finalizers"].as_array().map(Vec::as_slice).unwrap_or_default();
    api::meta::known_finalizers(&mut errors, finalizers);
    errors.extend(negative_replicas(scale));
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid("Scale", "autoscaling", name, errors)) }
}

fn negative_replicas(scale: &Value) -> Option<apimachinery::status::FieldError> {
    let replicas = &scale["spec"]["replicas"];
    let path = apimachinery::field_path::Path::new("spec").child("replicas");
    let why = "must be greater than or equal to 0";
    let wrong = replicas.as_i64().is_some_and(|n| n < 0);
    wrong.then(|| apimachinery::status::FieldError::invalid(&path, replicas.clone(), why))
}

async fn scale(registry: &Registry, entry: &Arc<Entry>, call: &mut Call) -> Result<Response<Body>, Status> {
    let scale = entry.strategy.scale().ok_or_else(Status::no_such_resource)?;
    let kind_of_scale = Shape::builtin(SCALE_KIND.0, SCALE_KIND.1, SCALE_KIND.2);
    let show = call.show(entry, registry)?;
    let shown = |object: &apimachinery::object::Encoded| -> Result<Value, Status> {
        let whole = Show { accept: Default::default(), ..show };
        Ok(scale.of(&whole.value(object)?))
    };
    // The controller of a custom resource may take a missing number for any default, so it must not pass for zero.
    let lacks_replicas = |object: &Value| !api::value::Read::has(object, scale.spec_replicas);
    if call.info.verb == "get" {
        let object = verbs::read_one(registry, entry, &call.info, &call.query).await?;
        let object = show.value(&object)?;
        if lacks_replicas(&object) {
            return Err(Status::internal(format!(
                "the spec replicas field \".{}\" does not exist",
                scale.spec_replicas
            )));
        }
        return Ok(respond::value(StatusCode::OK, &scale.of(&object), show.accept));
    }
    type Computed<'a> = Box<dyn Fn(&Value) -> Result<Value, Status> + Send + Sync + 'a>;
    let wanted: Computed<'_> = if call.info.verb == "update" {
        let sent = call.decode(kind_of_scale).await?;
        verbs::check_name(&call.info, &sent)?;
        Box::new(move |_| Ok(sent.clone()))
    } else {
        let kind = verbs::patch_kind(call, entry)?;
        call.check_patch_options(kind)?;
        let body = call.take_body().await?;
        if kind == PatchKind::Apply {
            let force = call.query.flag("force");
            let (applied, strict_errors) = decoding::decode_apply(&body, call.strictness()?, kind_of_scale)?;
            call.report_strict_errors(call.strictness()?, strict_errors)?;
            verbs::check_namespace(&call.info, &applied)?;
            if !meta::text(&applied, "name").is_empty() {
                verbs::check_name(&call.info, &applied)?;
            }
            if let Some(error) = negative_replicas(&applied) {
                return Err(Status::invalid("Scale", "autoscaling", &call.info.name, vec![error]));
            }
            let mut config = json!({"apiVersion": entry.api_version(), "kind": entry.kind,
                "metadata": {"name": call.info.name}});
            for precondition in ["uid", "resourceVersion"] {
                if !meta::text(&applied, precondition).is_empty() {
                    meta::set(&mut config, precondition, meta::text(&applied, precondition));
                }
            }
            if applied["spec"].get("replicas").is_some_and(|r| !r.is_null()) {
                scale.apply(&applied, &mut config);
            }
            let change = Change::Apply { config, force };
            let written = verbs::change_stored(registry, entry, call, "scale", change).await;
            // Field owners are reported in the applier's version.
            let written = written.map_err(|status| {
                let own = format!("using {}", entry.api_version());
                Status { message: status.message.replace(&own, "using autoscaling/v1"), ..status }
            })?;
            return Ok(respond::value(StatusCode::OK, &shown(&written.object)?, show.accept));
        }
        patching::check_syntax(&body)?;
        Box::new(move |old| patching::apply_patch(old, &body, kind, kind_of_scale))
    };
    let info = call.info.clone();
    let prefix = registry.cache_of(entry)?.prefix().to_owned();
    let compute = |old: &Value| {
        let mut object = old.clone();
        entry.strategy.to_request(&mut object);
        let mut new = wanted(&scale.of(&object))?;
        if info.verb == "patch" && lacks_replicas(&object) && new["spec"]["replicas"].is_null() {
            return Err(Status::bad_request(format!(
                "the spec replicas field \".{}\" cannot be empty",
                scale.spec_replicas
            )));
        }
        let version = meta::text(&new, "resourceVersion");
        if !version.is_empty() && version != "0" {
            meta::set(&mut object, "resourceVersion", version);
        }
        let (uid, old_uid) = (meta::text(&new, "uid"), meta::text(old, "uid"));
        if !uid.is_empty() && uid != old_uid {
            let why = format!(
                "StorageError: invalid object, Code: 4, Key: /{}{}, ResourceVersion: 0, AdditionalErrorMsg: \
                 Precondition failed: UID in precondition: {uid}, UID in object meta: {old_uid}",
                prefix,
                entry.key(meta::text(old, "namespace"), meta::text(old, "name"))
            );
            return Err(Status::conflict(&entry.resource, &entry.group, meta::text(old, "name"), why));
        }
        verbs::check_name(&info, &new)?;
        verbs::check_namespace(&info, &new)?;
        meta::set(&mut new, "namespace", info.namespace.as_str());
        check_scale(&new, meta::text(old, "name"))?;
        scale.apply(&new, &mut object);
        entry.strategy.read_request(&mut object);
        Ok((object, Vec::new()))
    };
    let written = verbs::change_stored(registry, entry, call, "scale", Change::With(&compute)).await?;
    Ok(respond::value(StatusCode::OK, &shown(&written.object)?, show.accept))
}

async fn bind_one(
    registry: &Registry,
    entry: &Arc<Entry>,
    call: &mut Call,
) -> Result<Response<Body>, Status> {
    let body = call.decode(Shape::builtin("", "v1", "Binding")).await?;
    let name = meta::text(&body, "name");
    if name != call.info.name {
        return Err(Status::bad_request("name in URL does not match name in Binding object"));
    }
    verbs::check_namespace(&call.info, &body)?;
    bind(registry, entry, entry, call, body).await
}

/// Puts a pod on a node. Admission sees the resource that was `requested`: `bindings`, or `pods` with its subresource.
async fn bind(
    registry: &Registry,
    pods: &Arc<Entry>,
    requested: &Entry,
    call: &mut Call,
    mut binding: Value,
) -> Result<Response<Body>, Status> {
    let user = call.user.clone();
    let (namespace, name) = (call.info.namespace.clone(), call.info.name.clone());
    let subresource = call.info.subresource.clone();
    let mut write = call.write(registry, requested, &user, &subresource)?;
    let admitted = connect(&mut write, Operation::Create, &namespace, &name, "Binding", &mut binding).await;
    call.absorb(&mut write);
    admitted?;
    let write = Write { entry: pods, subresource: "binding", ..write };
    let errors = pod::binding::validate(&binding);
    if !errors.is_empty() {
        // Upstream does not dress these up as an invalid object.
        return Err(Status::unknown(aggregate(&errors)));
    }

    let node = binding["target"]["name"].as_str().unwrap_or_default().to_owned();
    let uid = meta::text(&binding, "uid").to_owned();
    let version = meta::text(&binding, "resourceVersion").to_owned();
    let now = registry.clock.now_rfc3339();
    let assign = |pod: &mut Value| {
        let conflict = |why: String| Status::conflict("pods/binding", "", &name, why);
        for (what, wanted) in [("UID", &uid), ("ResourceVersion", &version)] {
            let field = if what == "UID" { "uid" } else { "resourceVersion" };
            if !wanted.is_empty() && wanted != meta::text(pod, field) {
                let why = format!(
                    "StorageError: invalid object, Code: 4, Key: /pods/{namespace}/{name}, ResourceVersion: 0, \
                     AdditionalErrorMsg: Precondition failed: {what} in precondition: {wanted}, {what} in \
                     object meta: {}",
                    meta::text(pod, field)
                );
                return Err(Status::conflict("pods", "", &name, why));
            }
        }
        if meta::is_deleting(pod) {
            return Err(conflict(format!("pod {name} is being deleted, cannot be assigned to a host")));
        }
        let assigned = pod["spec"]["nodeName"].as_str().unwrap_or_default();
        if !assigned.is_empty() {
            return Err(conflict(format!("pod {name} is already assigned to node {assigned:?}")));
        }
        if pod["spec"]["schedulingGates"].as_array().is_some_and(|g| !g.is_empty()) {
            return Err(conflict(format!("pod {name} has non-empty .spec.schedulingGates")));
        }
        pod["spec"]["nodeName"] = node.as_str().into();
        api::value::Write::remove(pod, "status.nominatedNodeName");
        let errors = pod::binding::copy_metadata(&binding, pod, pods.rules);
        if !errors.is_empty() {
            return Err(Status::invalid("Binding", "", "", errors));
        }
        set_condition(
            pod,
            json!({"type": "PodScheduled", "status": "True", "lastProbeTime": null, "lastTransitionTime": now}),
        );
        Ok(true)
    };

    // The validation of a pod's update may read any of its fields.
    let has_entries = |field: &str| binding["metadata"][field].as_object().is_some_and(|map| !map.is_empty());
    if has_entries("labels") || has_entries("annotations") {
        write.amend_whole(&namespace, &name, &assign).await?;
    } else {
        write.amend(&namespace, &name, &assign).await?;
    }
    let success = respond::status_value(&Status { code: 201, ..Status::success() });
    Ok(respond::value(StatusCode::CREATED, &success, call.accept(false)?))
}

/// Sets a pod condition, keeping its transition time while its status stays.
pub(super) fn set_condition(pod: &mut Value, mut condition: Value) {
    let status = &mut pod["status"];
    if !status.is_object() {
        *status = json!({});
    }
    if !status["conditions"].is_array() {
        status["conditions"] = json!([]);
    }
    let conditions = status["conditions"].as_array_mut().expect("an array, as just ensured");
    match conditions.iter_mut().find(|c| c["type"] == condition["type"]) {
        Some(there) => {
            if there["status"] == condition["status"] {
                condition["lastTransitionTime"] = there["lastTransitionTime"].clone();
            }
            *there = condition;
        }
        None => conditions.push(condition),
    }
}

/// Admission of an object that is not stored.
pub(super) async fn connect(
    write: &mut Write<'_>,
    operation: Operation,
    namespace: &str,
    name: &str,
    kind: &str,
    object: &mut Value,
) -> Result<(), Status> {
    let Some(policy) = write.policy.clone() else { return Ok(()) };
    let mut request = AdmissionRequest {
        versions: &VersionsOf::new(write.entry),
        operation,
        group: &write.entry.group,
        version: &write.entry.version,
        kind,
        resource: &write.entry.resource,
        subresource: write.subresource,
        namespace,
        name,
        user: write.user,
        dry_run: write.dry_run,
        options: &write.options,
        object,
        old_object: None,
        notes: &mut write.notes,
    };
    policy.admission.admit(&mut request).await?;
    policy.admission.validate(&mut request).await
}

async fn token(registry: &Registry, entry: &Arc<Entry>, call: &mut Call) -> Result<Response<Body>, Status> {
    let mut request = call.decode(Shape::builtin("authentication.k8s.io", "v1", "TokenRequest")).await?;
    let user = call.user.clone();
    let (namespace, name) = (call.info.namespace.clone(), call.info.name.clone());
    let cache = registry.cache_of(entry)?;
    if registry.read(cache, &entry.key(&namespace, &name)).await?.is_none() {
        return Err(Status::not_found("serviceaccounts", "", &name));
    }
    let mut write = call.write(registry, entry, &user, "token")?;
    let admitted =
        connect(&mut write, Operation::Create, &namespace, &name, "TokenRequest", &mut request).await;
    call.absorb(&mut write);
    admitted?;
    let seconds = |request: &Value| request["spec"]["expirationSeconds"].as_i64();
    let asked = seconds(&request);
    let answer = registry.policy()?.reviews.request_token(&user, &namespace, &name, request).await?;
    if let Some((asked, given)) = asked.zip(seconds(&answer)).filter(|(asked, given)| given < asked) {
        call.notes
            .warnings
            .push(format!("requested expiration of {asked} seconds shortened to {given} seconds"));
    }
    // Requests made with the token carry the same ID, which leads back to who had it issued.
    if let Some(id) = answer["status"]["token"].as_str().and_then(claims::unverified_id) {
        call.notes
            .annotations
            .insert("authentication.kubernetes.io/issued-credential-id".to_owned(), format!("JTI={id}"));
    }
    Ok(respond::value(StatusCode::CREATED, &answer, call.accept(false)?))
}
