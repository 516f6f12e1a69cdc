//! Patches, and what they make of an object.

use apimachinery::codec::{self, MediaType};
use apimachinery::field_path::Path;
use apimachinery::patch;
use apimachinery::status::{FieldError, Status};
use serde_json::{Value, json};

use super::decoding::{Read, Shape, Strictness, check_kind, check_same_kind, not_registered};

/// The kinds of patch there are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchKind {
    Json,
    Merge,
    Strategic,
    Apply,
}

impl PatchKind {
    /// As [`PatchKind::of`], of the types that routes of built-in resources take.
    pub fn routed(content_type: &str) -> Option<PatchKind> {
        PatchKind::of(content_type).filter(|_| !content_type.ends_with("+cbor"))
    }

    pub fn of(content_type: &str) -> Option<PatchKind> {
        match content_type {
            "application/json-patch+json" => Some(PatchKind::Json),
            "application/merge-patch+json" => Some(PatchKind::Merge),
            "application/strategic-merge-patch+json" => Some(PatchKind::Strategic),
            "application/apply-patch+yaml" | "application/apply-patch+cbor" => Some(PatchKind::Apply),
            _ => None,
        }
    }
}

/// Applies a patch of any kind but server-side apply.
pub fn apply_patch(old: &Value, patch: &[u8], kind: PatchKind, shape: Shape<'_>) -> Result<Value, Status> {
    match (kind, shape.schema) {
        (PatchKind::Json, _) => patch::json_patch(old, patch),
        (PatchKind::Merge, _) => patch::merge_patch(old, patch),
        (PatchKind::Strategic, Some(schema)) => {
            let patched = patch::strategic_merge_patch(old, patch, schema)?;
            match patch::unrestorable(&patched, schema) {
                Some(why) => {
                    let patch = serde_json::from_slice(patch).unwrap_or_default();
                    Err(unpatchable(apimachinery::go::plain(&patch), &why))
                }
                None => Ok(patched),
            }
        }
        (PatchKind::Strategic | PatchKind::Apply, _) => Err(Status::unsupported_media_type(&[
            "application/json-patch+json",
            "application/merge-patch+json",
        ])),
    }
}

/// A patch whose outcome is no object of the kind.
fn unpatchable(outcome: String, why: &str) -> Status {
    let error = FieldError::invalid(&Path::new("patch"), outcome, why);
    Status::invalid("", "", "", vec![error])
}

/// Checks a patched object as if it had been sent whole. Errors of a strategic merge quote the patch, all others its
/// outcome.
pub fn recheck(
    mut value: Value,
    patch: &[u8],
    kind: PatchKind,
    strictness: Strictness,
    shape: Shape<'_>,
) -> Result<Read, Status> {
    if kind != PatchKind::Strategic && shape.is_builtin() {
        let text_field = |name: &str| value[name].as_str().unwrap_or_default();
        let (version, kind) = (text_field("apiVersion"), text_field("kind"));
        let (group, bare) = version.split_once('/').unwrap_or(("", version));
        if apimachinery::schema::for_kind(group, bare, kind).is_none()
            && !version.is_empty()
            && !kind.is_empty()
        {
            let why = not_registered(shape, version, kind);
            return Err(unpatchable(value.to_string(), &why));
        }
        if ["apiVersion", "kind"].iter().any(|name| !matches!(value[*name], Value::Null | Value::String(_))) {
            let text = value.to_string();
            if let Err(why) = codec::type_meta(text.as_bytes(), MediaType::Json) {
                return Err(unpatchable(text, &why.message));
            }
        }
        if version.is_empty() {
            // Upstream reads it as of the version it keeps objects in, which has no metadata that JSON could name.
            return Err(Status::bad_request(
                "the name of the object (one based on URL) was undeterminable: name must be provided",
            ));
        }
    }
    if kind == PatchKind::Strategic
        && let Some(members) = value.as_object_mut()
    {
        // The patch is laid on an object that is known to be of this kind.
        members.remove("apiVersion");
        members.remove("kind");
    }
    if !shape.is_builtin() {
        check_patched_kind(&value, shape)?;
    } else if let Err(status) = check_kind(&mut value, shape) {
        return Err(match status.message.split_once(": ") {
            Some((_, why)) => unpatchable(value.to_string(), why),
            None => status,
        });
    }
    let Some(schema) = shape.schema else { return Ok((value, Vec::new())) };
    let invalid_patch = |why: &str| match kind {
        PatchKind::Strategic => {
            let patch = serde_json::from_slice(patch).unwrap_or_default();
            unpatchable(apimachinery::go::plain(&patch), why)
        }
        _ => unpatchable(value.to_string(), why),
    };
    let mut doubled = match kind {
        PatchKind::Merge if strictness != Strictness::Ignore => {
            codec::decode(patch, MediaType::Json, schema, Strictness::Warn)
                .map(|d| d.complaints.into_iter().filter(|c| c.starts_with("duplicate")).collect())
                .unwrap_or_default()
        }
        PatchKind::Json if strictness != Strictness::Ignore => patch::json::complaints(patch),
        _ => Vec::new(),
    };
    let lenient = if strictness == Strictness::Strict { Strictness::Warn } else { strictness };
    let mut decoded = codec::normalize(&value, schema, lenient).map_err(|e| invalid_patch(&e.message))?;
    doubled.append(&mut decoded.complaints);
    if strictness == Strictness::Strict && !doubled.is_empty() {
        return Err(invalid_patch(&format!("strict decoding error: {}", doubled.join(", "))));
    }
    Ok((decoded.value, doubled))
}

/// The kind and version that a patch left to a custom resource.
fn check_patched_kind(value: &Value, shape: Shape<'_>) -> Result<(), Status> {
    let invalid_patch = |why: &str| unpatchable(value.to_string(), why);
    let typed = json!({"apiVersion": value["apiVersion"], "kind": value["kind"]});
    let (version, kind) = codec::type_meta(&codec::encode_json(&typed), MediaType::Json)
        .map_err(|e| invalid_patch(&e.message))?;
    if kind.is_empty() {
        return Err(invalid_patch(&format!("Object 'Kind' is missing in '{value}'")));
    }
    if version.is_empty() {
        return Err(Status::internal("Object 'apiVersion' is missing in 'object has no apiVersion field'"));
    }
    check_same_kind(value, shape)
}
