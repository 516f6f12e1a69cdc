//! The parameters of policies.

use api::value::Read;
use apimachinery::selector::{LabelSelector, ParseError};
use apimachinery::status::Status;
use serde_json::Value;

use crate::admission::Context;
use crate::interfaces::AdmissionRequest;

/// Why a binding's parameters cannot be determined. The policy's failure policy applies.
#[derive(Debug, thiserror::Error)]
pub enum ParamsError {
    #[error("failed to find resource referenced by paramKind: '{api_version}, Kind={kind}'")]
    UnknownKind { api_version: String, kind: String },
    #[error("paramRef.namespace must not be provided for a cluster-scoped `paramKind`")]
    NeedlessNamespace,
    #[error("cannot use namespaced paramRef in policy binding that matches cluster-scoped resources")]
    NoNamespace,
    #[error(transparent)]
    Selector(ParseError),
    #[error(transparent)]
    Unreadable(Status),
    #[error("no params found for policy binding with `Deny` parameterNotFoundAction")]
    NotFound,
}

/// The parameters a binding gives; one `Null` where the policy has none.
pub fn find(
    context: &Context,
    kind: &Value,
    reference: &Value,
    request: &AdmissionRequest<'_>,
) -> Result<Vec<Value>, ParamsError> {
    if kind.is_null() || reference.is_null() {
        return Ok(vec![Value::Null]);
    }
    let (api_version, kind) = (kind.text("apiVersion"), kind.text("kind"));
    let (group, resource, namespaced) = context.resource_of(api_version, kind).ok_or_else(|| {
        ParamsError::UnknownKind { api_version: api_version.to_owned(), kind: kind.to_owned() }
    })?;
    let given = reference["namespace"].as_str().filter(|n| !n.is_empty());
    let namespace = match given {
        Some(_) if !namespaced => {
            return Err(ParamsError::NeedlessNamespace);
        }
        _ if !namespaced => "",
        Some(namespace) => namespace,
        _ if request.namespace.is_empty() => {
            return Err(ParamsError::NoNamespace);
        }
        _ => request.namespace,
    };
    let found = match reference["name"].as_str().filter(|n| !n.is_empty()) {
        Some(name) => Vec::from_iter(
            context.objects.try_get(group, &resource, namespace, name).map_err(ParamsError::Unreadable)?,
        ),
        None => {
            let selector =
                LabelSelector::from_value(&reference["selector"]).map_err(ParamsError::Selector)?;
            let scope = namespaced.then_some(namespace);
            let mut objects =
                context.objects.try_list(group, &resource, scope).map_err(ParamsError::Unreadable)?;
            objects.retain(|o| selector.matches(&o.attributes));
            objects
        }
    };
    if found.is_empty() && reference["parameterNotFoundAction"] != "Allow" {
        return Err(ParamsError::NotFound);
    }
    let version = api_version.rsplit('/').next().unwrap_or(api_version);
    found
        .iter()
        .map(|o| context.objects.in_version(group, version, &resource, o).map_err(ParamsError::Unreadable))
        .collect()
}
