//! Applies patches to objects.

use apimachinery::codec::{self, MediaType};
use apimachinery::field_path::Path;
use apimachinery::patch;
use apimachinery::status::{FieldError, Status};
use serde_json::{Value, json};

use super::decoding::{Read, Shape, Strictness, check_kind, check_same_kind, not_registered};

/// The supported patch types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchKind {
    Json,
    Merge,
    Strategic,
    Apply,
}

impl PatchKind {
    /// As [`PatchKind::of`], limited to the types that built-in resources accept.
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

/// Refuses a patch that is no JSON, before its object is read.
pub fn check_syntax(patch: &[u8]) -> Result<(), Status> {
    if serde_json::from_slice::<serde::de::IgnoredAny>(patch).is_ok() {
        return Ok(());
    }
    Err(Status::bad_request("invalid JSON patch"))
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

/// The patch in the form for the fast path, if it is a merge patch without special cases.
pub(crate) fn plain<'a>(patch: &[u8], kind: PatchKind, shape: Shape<'a>) -> Option<patch::PlainPatch<'a>> {
    let schema = shape.schema.filter(|_| matches!(kind, PatchKind::Merge | PatchKind::Strategic))?;
    patch::PlainPatch::parse(patch, kind == PatchKind::Strategic, schema)
}

/// The error for a patch whose result is not a valid object of the kind.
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
            // Upstream decodes it as the internal version, which has no JSON `metadata` field.
            return Err(Status::bad_request(
                "the name of the object (one based on URL) was undeterminable: name must be provided",
            ));
        }
    }
    if kind == PatchKind::Strategic
        && let Some(members) = value.as_object_mut()
    {
        // The patch is applied to an object that is known to be of this kind.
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
                .map(|d| d.strict_errors.into_iter().filter(|c| c.starts_with("duplicate")).collect())
                .unwrap_or_default()
        }
        PatchKind::Json if strictness != Strictness::Ignore => patch::json::strict_errors(patch),
        _ => Vec::new(),
    };
    let lenient = if strictness == Strictness::Strict { Strictness::Warn } else { strictness };
    let mut decoded = codec::normalize(&value, schema, lenient).map_err(|e| invalid_patch(&e.message))?;
    doubled.append(&mut decoded.strict_errors);
    if strictness == Strictness::Strict && !doubled.is_empty() {
        return Err(invalid_patch(&format!("strict decoding error: {}", doubled.join(", "))));
    }
    Ok((decoded.value, doubled))
}

/// Checks the kind and version of a patched custom resource.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patching_the_named_fields_equals_patching_the_whole_object() {
        let shape = Shape::builtin("", "v1", "Pod");
        let managed = json!([{"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
            "fieldsV1": {"f:spec": {}}}]);
        let old = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "p", "labels": {"a": "b"}, "finalizers": ["x/y"], "managedFields": managed},
            "spec": {"containers": [{"name": "c", "image": "i", "resources": {}}]},
            "status": {"phase": "Pending"}});
        let patches = [
            r#"{}"#,
            r#"null"#,
            r#"{"status": "#,
            r#"{"status": {"conditions": [{"type": "Ready", "status": "True"}]}}"#,
            r#"{"status": {"phase": 1}}"#,
            r#"{"status": {"unknown": 1}, "Spec": {}}"#,
            r#"{"status": null, "spec": null}"#,
            r#"{"sp\u0065c": {"nodeName": "n"}}"#,
            r#"{"spec": {"nodeName": "n"}, "spec": {"hostname": "h"}}"#,
            r#"{"kind": "Node"}"#,
            r#"{"metadata": null}"#,
            r#"{"metadata": {"labels": {"a": "x"}}, "metadata": {}}"#,
            r#"{"metadata": {"finalizers": null, "Labels": {}, "uid": "u"}}"#,
            r#"{"metadata": {"labels": {"a": null, "c": "d"}}}"#,
            r#"{"metadata": {"managedFields": [{}]}}"#,
            r#"{"metadata": {"managedFields": []}, "metadata": {}}"#,
            r#"{"metadata": {"$deleteFromPrimitiveList/finalizers": ["x/y"]}}"#,
            r#"{"$patch": "replace", "metadata": {"name": "p"}}"#,
            r#"{"$retainKeys": ["metadata"]}"#,
        ];
        let with_stored_managers = |(mut new, warnings): Read| {
            if new["metadata"]["managedFields"].is_null() {
                new["metadata"]["managedFields"] = managed.clone();
            }
            (new, warnings)
        };
        for patch in patches {
            for kind in [PatchKind::Merge, PatchKind::Strategic] {
                for strictness in [Strictness::Warn, Strictness::Strict] {
                    let bytes = patch.as_bytes();
                    let apply = |target: &Value| {
                        recheck(apply_patch(target, bytes, kind, shape)?, bytes, kind, strictness, shape)
                    };
                    let fast = plain(bytes, kind, shape).and_then(|patch| patch.apply(&old));
                    assert!(
                        fast.is_some() || !patch.contains("conditions"),
                        "{patch} must take the fast path"
                    );
                    assert_eq!(
                        fast.map_or_else(|| apply(&old), |new| Ok((new, Vec::new())))
                            .map(with_stored_managers),
                        apply(&old).map(with_stored_managers),
                        "{kind:?} {patch}"
                    );
                }
            }
        }
    }
}
