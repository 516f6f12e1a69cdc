//! A request as webhooks and CEL expressions see it.

use serde_json::{Value, json};

use super::matching;
use crate::authorization::reviews::user_json;
use crate::interfaces::{AdmissionRequest, Presented};

/// The request of an AdmissionReview, without its UID and objects. Empty fields are left out: policies test them with `has`.
pub(super) fn describe(presented: &Presented, request: &AdmissionRequest<'_>) -> Value {
    let kind = |p: &Presented| json!({"group": p.group, "version": p.version, "kind": p.kind});
    let resource = |p: &Presented| json!({"group": p.group, "version": p.version, "resource": p.resource});
    let own = Presented {
        group: request.group.to_owned(),
        version: request.version.to_owned(),
        resource: request.resource.to_owned(),
        kind: request.kind.to_owned(),
    };
    let of_object = |object: &Value, p: &Presented| {
        // A subresource's object has a kind of its own (Scale, Binding, PodExecOptions …).
        let given = object["apiVersion"].as_str().zip(object["kind"].as_str());
        match given.filter(|_| !request.subresource.is_empty()) {
            Some((api_version, kind)) => {
                let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
                json!({"group": group, "version": version, "kind": kind})
            }
            None => kind(p),
        }
    };
    let sample = if request.object.is_object() {
        &*request.object
    } else {
        request.old_object.unwrap_or(&Value::Null)
    };
    let namespace = if request.group.is_empty() && request.resource == "namespaces" {
        super::name(request)
    } else {
        request.namespace
    };
    let name = if request.name.is_empty() {
        request.object["metadata"]["name"].as_str().unwrap_or_default()
    } else {
        request.name
    };
    let mut body = json!({
        "kind": of_object(sample, presented),
        "resource": resource(presented),
        "requestKind": of_object(sample, &own),
        "requestResource": resource(&own),
        "operation": matching::operation_name(request.operation),
        "userInfo": user_json(request.user),
        "dryRun": request.dry_run,
        "options": request.options,
    });
    if !request.subresource.is_empty() {
        body["subResource"] = json!(request.subresource);
        body["requestSubResource"] = json!(request.subresource);
    }
    if !name.is_empty() {
        body["name"] = json!(name);
    }
    if !namespace.is_empty() {
        body["namespace"] = json!(namespace);
    }
    body
}
