//! Who may request admin access to devices, and who may write which part of a ResourceClaim's status. These checks cannot be
//! disabled like plugins, and fail as validation does.

use std::collections::BTreeSet;

use api::value::Read;
use apimachinery::field_path::Path;
use apimachinery::status::{FieldError, Status};
use serde_json::Value;

use super::{Context, creates, name};
use crate::interfaces::{AdmissionRequest, Operation, RequestInfo};
use crate::security::failure;

const GROUP: &str = "resource.k8s.io";
const CLAIMS: &str = "resourceclaims";
const ADMIN_LABEL: &str = "resource.kubernetes.io/admin-access";
/// The node of the pod that a service account's token is bound to.
const TOKEN_NODE: &str = "authentication.kubernetes.io/node-name";

/// `granular_status` is the feature gate DRAResourceClaimGranularStatusAuthorization.
pub(super) fn check(
    context: &Context,
    request: &AdmissionRequest<'_>,
    granular_status: bool,
) -> Result<(), Status> {
    if request.group != GROUP {
        return Ok(());
    }
    let writes_status = request.operation == Operation::Update
        && request.resource == CLAIMS
        && request.subresource == "status";
    let (new, old) = (&*request.object, request.old_object.unwrap_or(&Value::Null));
    let admin_access = if creates(request, GROUP, CLAIMS) {
        requested_admin_access(new.at("spec"))
    } else if creates(request, GROUP, "resourceclaimtemplates") {
        requested_admin_access(new.at("spec.spec"))
    } else if writes_status && allocated_admin_access(old).is_none() {
        allocated_admin_access(new)
    } else {
        None
    };
    let mut errors = Vec::new();
    if let Some(path) = admin_access
        && !allows_admin_access(context, request.namespace)
    {
        let why = format!(
            "admin access to devices requires the `{ADMIN_LABEL}: true` label on the containing namespace"
        );
        errors.push(FieldError::forbidden(&path, why));
    }
    if writes_status && granular_status {
        let (new, old) = (new.at("status"), old.at("status"));
        errors.extend(check_binding(context, request, new, old));
        errors.extend(check_devices(context, request, new, old));
    }
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid(request.kind, GROUP, name(request), errors)) }
}

fn requested_admin_access(spec: &Value) -> Option<Path> {
    // v1beta1 has the field on the request itself.
    let is_admin = |request: &Value| request.flag("exactly.adminAccess") || request.flag("adminAccess");
    let index = spec.list("devices.requests").iter().position(is_admin)?;
    Some(Path::new("spec").children(&["devices", "requests"]).index(index).child("adminAccess"))
}

fn allocated_admin_access(claim: &Value) -> Option<Path> {
    let index = claim.list("status.allocation.devices.results").iter().position(|r| r.flag("adminAccess"))?;
    Some(
        Path::new("status").children(&["allocation", "devices", "results"]).index(index).child("adminAccess"),
    )
}

fn allows_admin_access(context: &Context, namespace: &str) -> bool {
    let namespace = context.objects.get("", "namespaces", "", namespace);
    namespace.is_some_and(|namespace| namespace.attributes.label(ADMIN_LABEL) == Some("true"))
}

fn verb(request: &AdmissionRequest<'_>) -> &'static str {
    if request.options["kind"] == "PatchOptions" { "patch" } else { "update" }
}

/// Why the user may not use `verb` on a subresource that exists only for authorization.
fn denial(
    context: &Context,
    request: &AdmissionRequest<'_>,
    verb: &str,
    subresource: &str,
    (namespace, name): (&str, &str),
) -> Option<String> {
    let access = RequestInfo {
        verb: verb.into(),
        is_resource: true,
        group: GROUP.into(),
        version: request.version.into(),
        resource: CLAIMS.into(),
        subresource: subresource.into(),
        namespace: namespace.into(),
        name: name.into(),
        ..RequestInfo::default()
    };
    let opinion = context.authorizers.decide_now(request.user, &access);
    (!opinion.is_allowed()).then(|| failure::access_denied(request.user, &access, &opinion.reason).message)
}

/// Allocating and reserving is for schedulers, and needs a cluster-wide permission.
fn check_binding(
    context: &Context,
    request: &AdmissionRequest<'_>,
    new: &Value,
    old: &Value,
) -> Option<FieldError> {
    if new.at("allocation") == old.at("allocation") && new.list("reservedFor") == old.list("reservedFor") {
        return None;
    }
    let verb = verb(request);
    let denial = denial(context, request, verb, "binding", ("", ""))?;
    let why = format!(
        "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", verb=\"{verb}\" permission: {denial}"
    );
    Some(FieldError::forbidden(&Path::new("status").child("allocation"), why))
}

/// A driver reports on its own devices: on any node, or on that of its pod.
fn check_devices(
    context: &Context,
    request: &AdmissionRequest<'_>,
    new: &Value,
    old: &Value,
) -> Vec<FieldError> {
    // Deallocating drops the devices' statuses.
    if !new.has("allocation") {
        return Vec::new();
    }
    let (now, before) = (new.list("devices"), old.list("devices"));
    let changed =
        now.iter().filter(|d| !before.contains(d)).chain(before.iter().filter(|d| !now.contains(d)));
    let drivers: BTreeSet<&str> = changed.map(|device| device.text("driver")).collect();
    let is_on_node = request.user.name.starts_with("system:serviceaccount:")
        && allocated_node(new.at("allocation"))
            .is_some_and(|node| request.user.extra.get(TOKEN_NODE).is_some_and(|nodes| *nodes == [node]));
    let scopes = ["associated-node", "arbitrary-node"].into_iter().skip(usize::from(!is_on_node));
    let verbs: Vec<String> = scopes.map(|scope| format!("{scope}:{}", verb(request))).collect();
    let check = |driver: &str| {
        let denials =
            verbs.iter().map(|verb| denial(context, request, verb, "driver", (request.namespace, driver)));
        let first = denials.collect::<Option<Vec<_>>>()?.swap_remove(0);
        let why = format!(
            "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"[{}]\" permission: {first}",
            verbs.join(" ")
        );
        Some(FieldError::forbidden(&Path::new("status").child("devices"), why))
    };
    drivers.into_iter().filter_map(check).collect()
}

/// The node of an allocation that names exactly one.
fn allocated_node(allocation: &Value) -> Option<&str> {
    let [term] = allocation.list("nodeSelector.nodeSelectorTerms") else { return None };
    let ([], [field]) = (term.list("matchExpressions"), term.list("matchFields")) else { return None };
    let [node] = field.list("values") else { return None };
    node.as_str().filter(|_| field.text("key") == "metadata.name" && field.text("operator") == "In")
}
