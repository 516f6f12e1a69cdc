//! The handlers of the resource verbs: get, create, update, patch, delete.

use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::openapi::deletes_to_object;
use apimachinery::status::Status;
use apimachinery::user::UserInfo;
use http::{Response, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::delete::DeleteOptions;
use super::list::{self, ListOptions};
use super::output::{IncludeObject, Show};
use super::selection::Selection;
use super::write::{Change, Write, Written};
use super::{Entry, Registry, encoding, meta, unsafe_delete};
use crate::encode::decoding::{self, Strictness};
use crate::encode::patching::{self, PatchKind};
use crate::http::Body;
use crate::http::call::Call;
use crate::http::negotiation::{self, Accept, Encoding, View};
use crate::http::request_info::Query;
use crate::http::respond;
use crate::interfaces::{Notes, RequestInfo};

impl Call {
    /// Moves a write's warnings, audit annotations and webhook latency into this request.
    pub fn absorb(&mut self, write: &mut Write<'_>) {
        self.notes.append(&mut write.notes);
    }

    /// Creates the [`Write`] with which this request changes an object of the resource `entry`, or its subresource
    /// `sub` (empty for none).
    pub fn write<'a>(
        &self,
        registry: &'a Registry,
        entry: &'a Entry,
        user: &'a UserInfo,
        sub: &'a str,
    ) -> Result<Write<'a>, Status> {
        Ok(Write {
            registry,
            entry,
            subresource: sub,
            user,
            impersonator: self.impersonator.clone(),
            policy: Some(registry.policy()?),
            dry_run: self.dry_run()?,
            manager: self.manager()?,
            change: self.headers.get("isopod-change").cloned(),
            options: self.options(),
            notes: Notes::default(),
        })
    }

    /// Refuses a request whose patch type or `Accept` header upstream's router would refuse. Upstream's routes for
    /// built-in resources list the media types that they consume and produce.
    pub fn check_route(&self, entry: &Entry) -> Result<(), Status> {
        if entry.strategy.is_unstructured()
            || matches!(&*self.info.subresource, "proxy" | "exec" | "attach" | "portforward")
        {
            return Ok(());
        }

        if self.info.verb == "patch" && PatchKind::routed(negotiation::content_type(&self.headers)).is_none()
        {
            return Err(Status::unsupported_by_route());
        }

        let mut produced =
            vec!["application/json", "application/yaml", "application/vnd.kubernetes.protobuf"];
        match (&*self.info.verb, &*self.info.subresource) {
            ("list" | "watch", _) => {
                produced.extend([
                    "application/json;stream=watch",
                    "application/vnd.kubernetes.protobuf;stream=watch",
                ]);
            }
            (_, "log") => produced.push("text/plain"),
            _ => {}
        }
        let accept = negotiation::accept_header(&self.headers);
        if negotiation::is_routable(&accept, &produced) {
            Ok(())
        } else {
            Err(Status::not_routable(&produced))
        }
    }

    /// Negotiates how the response shows objects: their encoding, and whether whole, as metadata or as a table.
    pub fn show<'a>(&self, entry: &'a Entry, registry: &Registry) -> Result<Show<'a>, Status> {
        let mut accept = self.accept(true)?;
        let of_list = matches!(&*self.info.verb, "list" | "deletecollection");
        if accept.view == View::Metadata && self.info.verb != "watch" && accept.list != of_list {
            return Err(wrong_metadata_kind(entry, of_list));
        }
        if accept.encoding == Encoding::Protobuf && !encoding::has_protobuf(entry, accept.view) {
            accept.encoding = Encoding::Json;
        }
        Ok(Show {
            entry,
            accept,
            include: if accept.view == View::Table {
                IncludeObject::parse(self.query.get("includeObject"))?
            } else {
                IncludeObject::default()
            },
            now: registry.clock.now(),
        })
    }
}

/// The 406 error for a request that asks for `PartialObjectMetadata` of a list (if `of_list`), or for
/// `PartialObjectMetadataList` of a single object.
fn wrong_metadata_kind(entry: &Entry, of_list: bool) -> Status {
    let (package, kind, list_kind) = match entry.group.split('.').next() {
        _ if entry.strategy.is_unstructured() => ("unstructured", "Unstructured", "UnstructuredList"),
        None | Some("") => ("core", &*entry.kind, &*entry.list_kind),
        Some(first) => (first, &*entry.kind, &*entry.list_kind),
    };
    let message = if of_list {
        format!(
            "you requested PartialObjectMetadata, but the requested object is a list (*{package}.{list_kind})"
        )
    } else {
        format!(
            "you requested PartialObjectMetadataList, but the requested object is not a list (*{package}.{kind})"
        )
    };
    Status { message, ..Status::not_acceptable(&[]) }
}

/// Answers a GET of one object.
pub async fn get(registry: &Registry, entry: &Arc<Entry>, call: &mut Call) -> Result<Response<Body>, Status> {
    let show = call.show(entry, registry)?;
    if call.query.non_empty("export").is_some() {
        return Err(Status::bad_request(
            "the export parameter, deprecated since v1.14, is no longer supported",
        ));
    }
    let object = read_one(registry, entry, &call.info, &call.query).await?;
    show.response(StatusCode::OK, &object)
}

/// Reads the object that a request names. With a `resourceVersion` parameter, the result is at least that new; without
/// it, the result is the latest.
pub async fn read_one(
    registry: &Registry,
    entry: &Entry,
    info: &RequestInfo,
    query: &Query,
) -> Result<Arc<Encoded>, Status> {
    let cache = registry.cache_of(entry)?;
    let key = entry.key(&info.namespace, &info.name);
    let found = match query.non_empty("resourceVersion") {
        None => registry.read(cache, &key).await?,
        Some(text) => {
            let version = list::parse_version(text)
                .map_err(|why| Status::unknown(format!("resourceVersion: {why}")))?;
            if !registry.cache.wait_for(version, std::time::Duration::from_secs(3)).await {
                return Err(Status::too_large(version, registry.cache.revision()));
            }
            cache.try_get(&key)?
        }
    };

    let object = found.ok_or_else(|| Status::not_found(&entry.resource, &entry.group, &info.name))?;
    registry.check_definition(entry, object.resource_version).await?;
    Ok(object)
}

/// Fails with a 400 if the object has a namespace that differs from the namespace in the request's path. An object
/// without a namespace passes.
pub fn check_namespace(info: &RequestInfo, object: &Value) -> Result<(), Status> {
    let namespace = meta::text(object, "namespace");
    if namespace.is_empty() || namespace == info.namespace {
        return Ok(());
    }
    Err(Status::bad_request(
        "the namespace of the provided object does not match the namespace sent on the request",
    ))
}

/// Checks an object's namespace against the request's path, and sets it if it is missing. Clears the namespace of a
/// cluster-scoped object.
fn check_identity(entry: &Entry, info: &RequestInfo, object: &mut Value) -> Result<(), Status> {
    if entry.namespaced {
        check_namespace(info, object)?;
        if meta::text(object, "namespace").is_empty() {
            meta::set(object, "namespace", info.namespace.as_str());
        }
    } else if !meta::text(object, "namespace").is_empty() {
        meta::clear(object, "namespace");
    }
    Ok(())
}

/// Fails unless the object's name is the name in the request's path.
pub fn check_name(info: &RequestInfo, object: &Value) -> Result<(), Status> {
    match meta::text(object, "name") {
        "" => Err(Status::bad_request(format!(
            "the name of the object ({} based on URL) was undeterminable: name must be provided",
            info.name
        ))),
        name if name != info.name => Err(Status::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            info.name
        ))),
        _ => Ok(()),
    }
}

/// Answers a POST to a collection: decodes the body, stores the object, and returns it as stored.
pub async fn create(
    registry: &Registry,
    entry: &Arc<Entry>,
    call: &mut Call,
) -> Result<Response<Body>, Status> {
    let show = call.show(entry, registry)?;
    let mut object = call.decode(entry.shape()).await?;
    check_identity(entry, &call.info, &mut object)?;
    entry.strategy.read_request(&mut object);

    let mut write = call.write(registry, entry, &call.user, "")?;
    let written = Box::pin(write.create(&call.info.namespace, object)).await;
    call.notes.append(&mut write.notes);
    show.response(StatusCode::CREATED, &written?.object)
}

/// Answers a PUT: replaces the object, or its subresource `sub`, with the request's body.
pub async fn update(
    registry: &Registry,
    entry: &Arc<Entry>,
    call: &mut Call,
    sub: &str,
) -> Result<Response<Body>, Status> {
    let show = call.show(entry, registry)?;
    let (object, body) = call.decode_keeping_body(entry.shape()).await?;
    let (encoding, info) = (call.encoding_of_body()?, &call.info);
    let working_form = |mut object: Value| -> Result<Value, Status> {
        check_name(info, &object)?;
        check_identity(entry, info, &mut object)?;
        entry.strategy.read_request(&mut object);
        Ok(object)
    };

    // Few updates need a second attempt. So later attempts decode the body again, and the first needs no copy.
    let first = Mutex::new(Some(working_form(object)?));
    let replacement = || match first.lock().take() {
        Some(object) => Ok(object),
        None => working_form(decoding::decode(&body, encoding, Strictness::Ignore, entry.shape())?.0),
    };

    let mut write = call.write(registry, entry, &call.user, sub)?;
    let written = write.update(&info.namespace, &info.name, Change::Replace(&replacement)).await;
    call.notes.append(&mut write.notes);
    let Written { object, created } = written?;
    show.response(if created { StatusCode::CREATED } else { StatusCode::OK }, &object)
}

/// Applies `change` to the stored object that the request names, through its subresource `sub` (empty for none), and
/// adds the write's warnings to the request.
pub async fn change_stored(
    registry: &Registry,
    entry: &Entry,
    call: &mut Call,
    sub: &str,
    change: Change<'_>,
) -> Result<Written, Status> {
    let user = call.user.clone();
    let mut write = call.write(registry, entry, &user, sub)?;
    let written = write.update(&call.info.namespace, &call.info.name, change).await;
    call.absorb(&mut write);
    written
}

/// The type of patch that the request's `Content-Type` names. Fails with a 415 if the resource does not support it.
pub fn patch_kind(call: &Call, entry: &Entry) -> Result<PatchKind, Status> {
    let kind = PatchKind::of(negotiation::content_type(&call.headers));
    match kind {
        Some(PatchKind::Strategic) if entry.strategy.is_unstructured() => None,
        kind => kind,
    }
    .ok_or_else(|| {
        let mut known = vec!["application/json-patch+json", "application/merge-patch+json"];
        if !entry.strategy.is_unstructured() {
            known.push("application/strategic-merge-patch+json");
        }
        known.push("application/apply-patch+yaml");
        Status::unsupported_media_type(&known)
    })
}

/// Answers a PATCH of the object or of its subresource `sub`, including server-side apply.
pub async fn patch(
    registry: &Registry,
    entry: &Arc<Entry>,
    call: &mut Call,
    sub: &str,
) -> Result<Response<Body>, Status> {
    let show = call.show(entry, registry)?;
    let kind = patch_kind(call, entry)?;
    let strictness = call.strictness()?;
    let body = call.take_body().await?;
    let force = call.query.flag("force");
    call.check_patch_options(kind)?;

    if kind == PatchKind::Apply {
        let (mut config, strict_errors) = decoding::decode_apply(&body, strictness, entry.shape())?;
        call.audit_object(&config);
        call.report_strict_errors(strictness, strict_errors)?;
        if meta::text(&config, "name").is_empty() {
            meta::set(&mut config, "name", call.info.name.as_str());
        }
        check_identity(entry, &call.info, &mut config)?;
        let applying = change_stored(registry, entry, call, sub, Change::Apply { config, force });
        let Written { object, created } = Box::pin(applying).await?;
        return show.response(if created { StatusCode::CREATED } else { StatusCode::OK }, &object);
    }

    let info = &call.info;
    let mut write = call.write(registry, entry, &call.user, sub)?;
    if let Some(object) = write.patch_partially(&info.namespace, &info.name, &body, kind).await? {
        call.notes.append(&mut write.notes);
        return show.response(StatusCode::OK, &object);
    }

    patching::check_syntax(&body)?;
    let compute = |old: &Value| {
        let apply = |target: &Value| {
            let patched = patching::apply_patch(target, &body, kind, entry.shape())?;
            check_name(info, &patched)?;
            patching::recheck(patched, &body, kind, strictness, entry.shape())
        };
        let (mut new, strict_errors) =
            if entry.strategy.is_unstructured() || !entry.strategy.works_in_request_version() {
                let mut shown = old.clone();
                entry.strategy.to_request(&mut shown);
                apply(&shown)?
            } else if let Some(new) =
                patching::plain(&body, kind, entry.shape()).and_then(|patch| patch.apply(old))
            {
                check_name(info, &new)?;
                (new, Vec::new())
            } else {
                apply(old)?
            };
        check_identity(entry, info, &mut new)?;
        let warnings = if strictness == Strictness::Warn { strict_errors } else { Vec::new() };
        entry.strategy.read_request(&mut new);
        Ok((new, warnings))
    };

    let written = Box::pin(write.update(&info.namespace, &info.name, Change::With(&compute))).await;
    call.notes.append(&mut write.notes);
    show.response(StatusCode::OK, &written?.object)
}

/// Reads a request's DeleteOptions from its body or, if that is empty, from its query. Returns them parsed and as JSON.
async fn delete_options(call: &mut Call) -> Result<(DeleteOptions, Value), Status> {
    let encoding = call.encoding_of_body();
    let body = call.take_body().await?;
    let mut value = if body.is_empty() {
        json!({"kind": "DeleteOptions", "apiVersion": "meta.k8s.io/v1"})
    } else {
        decoding::decode_options(&body, encoding?)?
    };

    if body.is_empty() {
        if let Some(seconds) = call.query.non_empty("gracePeriodSeconds") {
            let seconds: i64 = seconds
                .parse()
                .map_err(|e| Status::bad_request(list::not_a_number("ParseInt", seconds, &e)))?;
            value["gracePeriodSeconds"] = seconds.into();
        }
        if let Some(policy) = call.query.non_empty("propagationPolicy") {
            value["propagationPolicy"] = policy.into();
        }
        for flag in ["orphanDependents", unsafe_delete::OPTION] {
            if call.query.get(flag).is_some() {
                value[flag] = call.query.flag(flag).into();
            }
        }
        for precondition in ["uid", "resourceVersion"] {
            if let Some(given) = call.query.non_empty(precondition) {
                value["preconditions"][precondition] = given.into();
            }
        }
        let dry_run: Vec<&str> = call.query.all("dryRun").collect();
        if !dry_run.is_empty() {
            value["dryRun"] = json!(dry_run);
        }
    }
    Ok((DeleteOptions::from_value(&value)?, value))
}

/// Whether a DELETE that has removed an object of this resource returns the deleted object rather than a Status. Some
/// resources do, although their OpenAPI documents promise a Status.
fn answers_object(entry: &Entry) -> bool {
    entry.rules.returns_deleted || deletes_to_object(&entry.group, &entry.resource)
}

/// Adds the resource's warning that a deletion orphans dependents by default, if it has such a warning and the request
/// chooses no propagation policy.
fn warn_of_orphans(entry: &Entry, call: &mut Call, options: &DeleteOptions) {
    let warning = entry.rules.orphan_warning;
    if !warning.is_empty() && options.propagation.is_none() && options.orphan_dependents.is_none() {
        call.notes.warnings.push(warning.to_owned());
    }
}

/// Answers a DELETE of one object.
pub async fn delete(
    registry: &Registry,
    entry: &Arc<Entry>,
    call: &mut Call,
) -> Result<Response<Body>, Status> {
    let show = call.show(entry, registry)?;
    let (options, value) = delete_options(call).await?;
    let success = |name: &str, uid: &str| {
        let status = Status::deleted(&entry.resource, &entry.group, name, uid);
        let accept = Accept { view: View::Whole, ..show.accept };
        respond::value(StatusCode::OK, &respond::status_value(&status), accept)
    };
    if unsafe_delete::is_requested(registry, &value) {
        let dry_run = call.dry_run()? || options.dry_run;
        Box::pin(unsafe_delete::delete(registry, entry, call, &value, dry_run)).await?;
        return Ok(success(&call.info.name, ""));
    }

    warn_of_orphans(entry, call, &options);
    let user = call.user.clone();
    let mut write = call.write(registry, entry, &user, "")?;
    write.dry_run |= options.dry_run;
    write.options = value;
    let deleted = write.delete(&call.info.namespace, &call.info.name, &options).await;
    call.absorb(&mut write);
    let deleted = deleted?;

    if deleted.gone && !answers_object(entry) {
        return Ok(success(&call.info.name, deleted.object.uid()));
    }
    let accepted = !deleted.gone && options.orphan_dependents == Some(false);
    show.response(if accepted { StatusCode::ACCEPTED } else { StatusCode::OK }, &deleted.object)
}

/// Answers a DELETE of a collection: deletes the selected objects one by one, and returns them as a list.
pub async fn delete_collection(
    registry: &Registry,
    entry: &Arc<Entry>,
    call: &mut Call,
    selection: &Selection,
) -> Result<Response<Body>, Status> {
    let show = call.show(entry, registry)?;
    let list_options = ListOptions::parse(&call.query)?;
    let (options, value) = delete_options(call).await?;
    if unsafe_delete::is_requested(registry, &value) {
        return Err(unsafe_delete::invalid("is not allowed with DELETECOLLECTION"));
    }

    warn_of_orphans(entry, call, &options);
    let mut page = registry.list(entry, selection, &list_options).await?;
    let user = call.user.clone();
    let mut write = call.write(registry, entry, &user, "")?;
    write.dry_run |= options.dry_run;
    write.options = value;

    let mut deleted = Vec::with_capacity(page.items.len());
    for object in &page.items {
        let uid = Some(object.uid().to_owned());
        let outcome = write.delete_instance(object.namespace(), object.name(), uid, &options).await;
        call.absorb(&mut write);
        match outcome {
            Ok(done) => deleted.push(done.object),
            Err(status) if status.code == 404 => {}
            Err(status) => return Err(status),
        }
    }

    page.items = deleted;
    list::response(show, page).await
}
