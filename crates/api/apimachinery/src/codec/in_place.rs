//! Normalizes a patched value without encoding and decoding it. `None` means that [`super::normalize`] has to decide: it may have a
//! warning or an error to report. The value is then left half done.

use base64::Engine;
use serde_json::{Map, Value};

use super::json::is_omitted;
use super::{normalize_micro_time, normalize_time};
use crate::schema::{Field, Kind, Schema};

/// Normalizes these fields of an object of a built-in kind.
pub(crate) fn normalize_fields(
    object: &mut Map<String, Value>,
    schema: &Schema,
    fields: &[&Field],
) -> Option<()> {
    for field in fields {
        if let Some(value) = object.get_mut(&*field.name)
            && !normalize_field(value, field)?
        {
            object.remove(&*field.name);
        }
    }
    schema.fill(object);
    Some(())
}

/// Returns whether the field stays.
fn normalize_field(value: &mut Value, field: &Field) -> Option<bool> {
    if value.is_null() {
        return Some(false);
    }
    normalize(value, &field.schema)?;
    Some(!is_omitted(field, value))
}

pub(crate) fn normalize(value: &mut Value, schema: &Schema) -> Option<()> {
    match (&schema.kind, value) {
        (_, Value::Null) => return None,
        (Kind::Object(_), Value::Object(fields)) => {
            let (mut expected, mut omitted) = (0, Vec::new());
            for (name, value) in fields.iter_mut() {
                let field = schema.field_near(name, &mut expected)?;
                if !normalize_field(value, field)? {
                    omitted.push(&*field.name);
                }
            }
            for name in omitted {
                fields.remove(name);
            }
            schema.fill(fields);
        }
        (Kind::Map(values), Value::Object(map)) => map.values_mut().try_for_each(|v| normalize(v, values))?,
        (Kind::List(items, _), Value::Array(list)) => {
            list.iter_mut().try_for_each(|v| normalize(v, items))?
        }
        (Kind::String | Kind::IntOrString, Value::String(_)) | (Kind::Bool, Value::Bool(_)) => {}
        (Kind::Any | Kind::Raw, _) | (Kind::FieldsV1, Value::Object(_)) => {}
        (Kind::Int64, Value::Number(n)) if n.is_i64() => {}
        (Kind::Int32 | Kind::IntOrString, Value::Number(n)) if i32::try_from(n.as_i64()?).is_ok() => {}
        (Kind::Bytes, Value::String(text)) => {
            drop(base64::engine::general_purpose::STANDARD.decode(text.as_bytes()).ok()?)
        }
        (Kind::Quantity, Value::String(text)) => *text = crate::quantity::canonical(text).ok()?,
        (Kind::Time, Value::String(text)) => *text = normalize_time(text).ok()?,
        (Kind::MicroTime, Value::String(text)) => *text = normalize_micro_time(text).ok()?,
        _ => return None,
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::codec::{Decoded, Strictness};

    /// Each sample at each field of the schema, down to `depth`.
    fn documents(schema: &Schema, samples: &[Value], depth: usize) -> Vec<Value> {
        let mut all = samples.to_vec();
        let below = |schema| documents(schema, samples, depth - 1).into_iter();
        match &schema.kind {
            _ if depth == 0 => {}
            Kind::Map(values) => all.extend(below(values).map(|value| json!({"key": value}))),
            Kind::List(items, _) => all.extend(below(items).map(|value| json!([value]))),
            _ => {
                for field in schema.fields() {
                    all.extend(below(&field.schema).map(|value| json!({&*field.name: value})));
                }
            }
        }
        all
    }

    #[test]
    fn results_equal_those_of_the_decoder() {
        let samples = json!([null, true, false, 0, -1, 1.0, 1.5, 1u64 << 31, u64::MAX, "", "x", "1024Mi", "YQ==", "YQ\n==",
            "2026-01-01T01:00:00+01:00", "2026-01-01T00:00:00.000001Z", [], {}, {"unknown": null}]);
        let core = ["Pod", "Node", "Secret", "Service", "Event"].map(|kind| ("", kind));
        let untyped = [("apps", "ControllerRevision"), ("apiextensions.k8s.io", "CustomResourceDefinition")];
        for (group, kind) in core.into_iter().chain(untyped) {
            let schema = crate::schema::for_kind(group, "v1", kind).unwrap();
            let mut handled = 0;
            for document in documents(schema, samples.as_array().unwrap(), 6) {
                let mut value = document.clone();
                if normalize(&mut value, schema).is_some() {
                    handled += 1;
                    let decoded = crate::codec::normalize(&document, schema, Strictness::Warn);
                    let again = crate::codec::normalize(&value, schema, Strictness::Warn);
                    assert_eq!(again, decoded, "{document}");
                    assert_eq!(decoded, Ok(Decoded { value, strict_errors: vec![] }), "{document}");
                    assert_eq!(crate::patch::unrestorable(&document, schema), None, "{document}");
                }
            }
            assert!(handled > 100, "{kind}: {handled}");
        }
    }

    #[test]
    fn the_decoder_finishes_a_value_that_is_half_done() {
        let schema = crate::schema::for_kind("", "v1", "Pod").unwrap();
        for last in [json!({}), json!({"unknown": 1}), json!({"phase": 1}), json!({"podIPs": [null]})] {
            let container = json!({"args": [], "image": null, "resources": {"limits": {"memory": "1024Mi"}}});
            let metadata = json!({"creationTimestamp": "2026-01-01T01:00:00+01:00", "labels": {},
                "managedFields": [{"fieldsV1": {"f:spec": {}}}]});
            let pod = json!({"metadata": metadata, "spec": {"containers": [container]}, "status": last});

            let decoded =
                crate::codec::normalize(&pod, schema, Strictness::Ignore).map(|decoded| decoded.value);
            assert_eq!(crate::codec::into_normalized(pod, schema), decoded, "{last}");
        }
    }
}
