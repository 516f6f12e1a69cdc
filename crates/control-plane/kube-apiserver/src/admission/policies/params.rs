//! The parameters of policies.

use api::value::Read;
use apimachinery::selector::LabelSelector;
use serde_json::Value;

use crate::admission::Context;
use crate::interfaces::AdmissionRequest;

/// The parameters a binding gives; one `Null` where the policy has none.
pub fn find(
    context: &Context,
    kind: &Value,
    reference: &Value,
    request: &AdmissionRequest<'_>,
) -> Result<Vec<Value>, String> {
    if kind.is_null() || reference.is_null() {
        return Ok(vec![Value::Null]);
    }
    let (api_version, kind) = (kind.text("apiVersion"), kind.text("kind"));
    let (group, resource, namespaced) = context.resource_of(api_version, kind).ok_or_else(|| {
        format!("failed to find resource referenced by paramKind: '{api_version}, Kind={kind}'")
    })?;
    let given = reference["namespace"].as_str().filter(|n| !n.is_empty());
    let namespace = match given {
        Some(_) if !namespaced => {
            return Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`".into());
        }
        _ if !namespaced => "",
        Some(namespace) => namespace,
        _ if request.namespace.is_empty() => {
            return Err(
                "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources"
                    .into(),
            );
        }
        _ => request.namespace,
    };
    let found = match reference["name"].as_str().filter(|n| !n.is_empty()) {
        Some(name) => {
            Vec::from_iter(context.objects.try_get(group, &resource, namespace, name).map_err(|e| e.message)?)
        }
        None => {
            let selector = LabelSelector::from_value(&reference["selector"]).map_err(|e| e.0)?;
            let scope = namespaced.then_some(namespace);
            let mut objects = context.objects.try_list(group, &resource, scope).map_err(|e| e.message)?;
            objects.retain(|o| selector.matches(&o.attributes));
            objects
        }
    };
    if found.is_empty() && reference["parameterNotFoundAction"] != "Allow" {
        return Err("no params found for policy binding with `Deny` parameterNotFoundAction".into());
    }
    let version = api_version.rsplit('/').next().unwrap_or(api_version);
    found
        .iter()
        .map(|o| context.objects.in_version(group, version, &resource, o).map_err(|e| e.message))
        .collect()
}
