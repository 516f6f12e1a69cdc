//! Prunes unknown fields and non-nullable nulls.

use serde_json::Value;

use crate::schema::{Kind, Schema};
use crate::status::quote;

/// Removes unknown fields. Returns `unknown field "path"` for each, up to a hundred.
pub fn prune(value: &mut Value, schema: &Schema) -> Vec<String> {
    let mut warnings = vec![];
    walk(value, schema, &mut String::new(), &mut warnings);
    warnings
}

fn walk(value: &mut Value, schema: &Schema, path: &mut String, warnings: &mut Vec<String>) {
    let length = path.len();
    let enter = |path: &mut String, name: &str| {
        if !path.is_empty() {
            path.push('.');
        }
        path.push_str(name);
    };
    match (&schema.kind, value) {
        (Kind::Object(_), Value::Object(object)) => object.retain(|name, member| {
            enter(path, name);
            let keep = match schema.field(name) {
                Some(field) => {
                    walk(member, &field.schema, path, warnings);
                    true
                }
                None if schema.preserves_unknown() => true,
                None => {
                    if warnings.len() < 100 {
                        warnings.push(format!("unknown field {}", quote(path)));
                    }
                    false
                }
            };
            path.truncate(length);
            keep
        }),
        (Kind::Map(values), Value::Object(object)) => {
            for (name, member) in object {
                enter(path, name);
                walk(member, values, path, warnings);
                path.truncate(length);
            }
        }
        (Kind::List(items, _), Value::Array(list)) => {
            for (i, item) in list.iter_mut().enumerate() {
                path.push_str(&format!("[{i}]"));
                walk(item, items, path, warnings);
                path.truncate(length);
            }
        }
        _ => {}
    }
}

/// Removes a custom resource's null fields that are neither nullable nor defaulted. List items are
/// kept.
pub fn nulls(value: &mut Value, schema: &Schema) {
    let stays = |of: &Schema| !of.is_custom() || of.nullable() || of.default().is_some();
    // Metadata is read as its type.
    if !schema.is_custom() {
        return;
    }
    match (&schema.kind, value) {
        (Kind::Object(_), Value::Object(object)) => object.retain(|name, member| {
            let Some(field) = schema.field(name) else { return true };
            if member.is_null() {
                return stays(&field.schema);
            }
            nulls(member, &field.schema);
            true
        }),
        (Kind::Map(values), Value::Object(object)) => object.retain(|_, member| {
            if member.is_null() {
                return stays(values);
            }
            nulls(member, values);
            true
        }),
        (Kind::List(items, _), Value::Array(list)) => {
            for item in list {
                nulls(item, items);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn non_nullable_nulls_are_pruned() {
        let text = json!({"type": "string"});
        let schema = Schema::custom(
            &json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
            "text": text,
            "default": {"type": "string", "default": "x"},
            "nullable": {"type": "string", "nullable": true},
            "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"text": text}},
            "any": {"x-kubernetes-preserve-unknown-fields": true},
            "map": {"type": "object", "additionalProperties": text},
            "default_map": {"type": "object", "additionalProperties": {"type": "string", "default": "x"}},
            "open_map": {"type": "object", "additionalProperties": true},
            "list": {"type": "array", "items": {"type": "object", "properties": {"text": text}}}}}}}),
        );
        for (before, after) in [
            (json!({"text": null}), json!({})),
            (json!({"default": null, "nullable": null}), json!({"default": null, "nullable": null})),
            (json!({"free": {"text": null, "other": null}}), json!({"free": {"other": null}})),
            (json!({"any": null}), json!({})),
            (json!({"any": {"a": null}}), json!({"any": {"a": null}})),
            (json!({"map": {"a": null, "b": "c"}}), json!({"map": {"b": "c"}})),
            (json!({"default_map": {"a": null}}), json!({"default_map": {"a": null}})),
            (json!({"open_map": {"a": null}}), json!({"open_map": {"a": null}})),
            (json!({"list": [null, {"text": null}]}), json!({"list": [null, {}]})),
            (Value::Null, Value::Null),
        ] {
            let mut value = json!({"metadata": {"name": "x"}, "spec": before});
            nulls(&mut value, &schema);
            let spec = value.as_object_mut().unwrap().remove("spec").unwrap_or_default();
            assert_eq!(spec, after);
        }
    }

    #[test]
    fn list_items_inherit_preserve_unknown_fields() {
        let item = json!({"type": "object", "properties": {"known": {"type": "object"}}});
        let list = |items: &Value| json!({"type": "array", "items": items});
        let keeps = |mut schema: Value| {
            schema["x-kubernetes-preserve-unknown-fields"] = true.into();
            schema
        };
        let schema = Schema::custom(&json!({"type": "object", "properties": {
            "flat": keeps(list(&item)), "nested": keeps(list(&list(&item)))}}));
        let unknown = json!({"id": "main", "known": {}});
        let value = json!({"flat": [unknown], "nested": [[unknown]]});
        let mut pruned = value.clone();
        assert_eq!(prune(&mut pruned, &schema), Vec::<String>::new());
        assert_eq!(pruned, value);
        let mut deeper = json!({"flat": [{"known": {"other": 1}}]});
        assert_eq!(prune(&mut deeper, &schema), [r#"unknown field "flat[0].known.other""#]);
    }

    #[test]
    fn prunes_and_reports_unknown_fields() {
        let schema = Schema::custom(&json!({"type": "object", "properties": {
            "spec": {"type": "object", "properties": {
                "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
                "items": {"type": "array", "items": {"type": "object", "properties": {"a": {"type": "string"}}}}}}}}));
        let mut value = json!({"apiVersion": "a/v1", "kind": "A", "metadata": {"name": "x"}, "extra": 1,
            "spec": {"free": {"x": 1}, "items": [{"a": "b", "c": 1}]}});
        let warnings = prune(&mut value, &schema);
        assert_eq!(warnings, [r#"unknown field "extra""#, r#"unknown field "spec.items[0].c""#]);
        assert_eq!(
            value,
            json!({"apiVersion": "a/v1", "kind": "A", "metadata": {"name": "x"},
                "spec": {"free": {"x": 1}, "items": [{"a": "b"}]}})
        );
    }
}
