//! Who may name parameters in an admission policy or its binding. A policy can show its parameters in a message, so its
//! author must be allowed to read them. This check cannot be disabled like a plugin, and fails as validation does.

use api::value::Read;
use apimachinery::field_path::Path;
use apimachinery::status::{FieldError, Status};
use apimachinery::user::SYSTEM_MASTERS;
use serde_json::Value;

use super::GROUP;
use crate::admission::Context;
use crate::interfaces::{AdmissionRequest, Operation, RequestInfo};
use crate::security::failure;

/// Refuses a policy with a new `paramKind`, or a binding with a new `paramRef`, if the user may not read those objects.
pub async fn check(context: &Context, request: &AdmissionRequest<'_>) -> Result<(), Status> {
    let is_write = matches!(request.operation, Operation::Create | Operation::Update);
    if request.group != GROUP || !is_write || request.user.in_group(SYSTEM_MASTERS) {
        return Ok(());
    }

    let (spec, was) = (request.object.at("spec"), request.old_object.unwrap_or(&Value::Null).at("spec"));
    let is_changed = |field: &str| spec.at(field) != was.at(field);
    if spec.has("paramKind") && is_changed("paramKind") {
        let access = RequestInfo {
            name: "*".to_owned(),
            namespace: "*".to_owned(),
            ..access_to(context, "get", spec.at("paramKind"))
        };
        return Box::pin(require(context, request, access, "paramKind")).await;
    }

    if spec.has("paramRef") && (is_changed("paramRef") || is_changed("policyName")) {
        let policies = request.resource.replace("policybindings", "policies");
        // The store is asked, because a cached policy may still name a kind that it no longer has.
        let policy = Box::pin(context.writer.read(GROUP, &policies, "", spec.text("policyName"))).await;
        let policy = policy.ok().and_then(|policy| policy.to_value().ok()).unwrap_or_default();

        let name = spec.text("paramRef.name");
        let verb = if name.is_empty() { "list" } else { "get" };
        let access = RequestInfo {
            name: name.to_owned(),
            namespace: spec.text("paramRef.namespace").to_owned(),
            ..access_to(context, verb, policy.at("spec.paramKind"))
        };
        return Box::pin(require(context, request, access, "paramRef")).await;
    }
    Ok(())
}

/// A request for the resource of a `paramKind`. An unknown part is `*`, because it may become anything later.
fn access_to(context: &Context, verb: &str, param_kind: &Value) -> RequestInfo {
    let api_version = if param_kind.is_null() { "*/*" } else { param_kind.text("apiVersion") };
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let known = context.resource_of(api_version, param_kind.text("kind"));

    RequestInfo {
        verb: verb.to_owned(),
        is_resource: true,
        group: group.to_owned(),
        version: version.to_owned(),
        resource: known.map_or_else(|| "*".to_owned(), |(_, resource, _)| resource),
        ..RequestInfo::default()
    }
}

/// Fails with an error at `spec.{field}` unless the user is allowed `access`.
async fn require(
    context: &Context,
    request: &AdmissionRequest<'_>,
    access: RequestInfo,
    field: &str,
) -> Result<(), Status> {
    failure::require(&*context.authorizers, request.user, &access).await.map_err(|denial| {
        let why = format!("needs permission to read the parameters: {}", denial.message);
        let error = FieldError::forbidden(&Path::new("spec").child(field), why);
        Status::invalid(request.kind, GROUP, request.name, vec![error])
    })
}
