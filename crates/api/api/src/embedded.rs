//! Objects within custom resources (`x-kubernetes-embedded-resource`): each has a version, a kind and sound metadata.

use apimachinery::schema::Schema;
use serde_json::Value;

use crate::check::{self, Errors, Report};
use crate::meta;
use crate::path::Path;
use crate::value::Read;

/// Validates the resources embedded in a value, including the value itself if its schema marks it as embedded.
pub fn validate(errors: &mut Errors, value: &Value, schema: &Schema, path: &Path<'_>) {
    match value {
        Value::Object(members) => {
            if schema.embedded() {
                resource(errors, value, path);
            }
            for (name, member) in members {
                match (schema.field(name), schema.additional()) {
                    (Some(field), _) => validate(errors, member, &field.schema, &path.child(name)),
                    (None, Some(values)) => validate(errors, member, values, &path.key(name)),
                    (None, None) => {}
                }
            }
        }
        Value::Array(list) => {
            for (i, item) in list.iter().enumerate() {
                if let Some(items) = schema.items() {
                    validate(errors, item, items, &path.index(i));
                }
            }
        }
        _ => {}
    }
}

fn resource(errors: &mut Errors, value: &Value, path: &Path<'_>) {
    for name in ["apiVersion", "kind"] {
        let path = path.child(name);
        match value.get(name) {
            None => errors.required(&path, ""),
            Some(Value::String(text)) if text.is_empty() => errors.invalid(&path, "", "must not be empty"),
            Some(Value::String(text)) if name == "kind" => {
                let messages = check::dns1035_label(&text.to_lowercase());
                if !messages.is_empty() {
                    let messages = messages.join(",");
                    let why = format!("may have mixed case, but should otherwise match: {messages}");
                    errors.invalid(&path, text.as_str(), why);
                }
            }
            Some(Value::String(text)) if text.matches('/').count() > 1 => {
                errors.invalid(&path, text.as_str(), format!("unexpected GroupVersion string: {text}"));
            }
            Some(Value::String(_)) => {}
            Some(other) => errors.invalid(&path, other.clone(), "must be a string"),
        }
    }
    let mut metadata = value.get_or_null("metadata").clone();
    let Some(members) = metadata.as_object_mut() else { return };
    if members.get("name").is_none_or(|name| name == "") {
        // It may get one when the resource is created.
        members.insert("name".to_owned(), "name".into());
    }
    let namespaced = !metadata.text("namespace").is_empty();
    let found = meta::validate(&metadata, namespaced, meta::path_segment_name);
    errors.extend(found.into_iter().map(|mut error| {
        error.path = path.child(&error.path).to_string();
        error
    }));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn embedded_resources_are_complete() {
        let embedded = json!({"type": "object", "x-kubernetes-embedded-resource": true,
            "x-kubernetes-preserve-unknown-fields": true});
        let schema = Schema::custom(&json!({"type": "object", "properties": {
            "one": embedded, "list": {"type": "array", "items": embedded},
            "map": {"type": "object", "additionalProperties": embedded}}}));
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"labels": {"a": "b"}}, "spec": {}});
        for (value, want) in [
            (json!({"one": pod, "list": [pod], "map": {"a": pod}}), ""),
            (json!({"one": {}}), "one.apiVersion: Required value; one.kind: Required value"),
            (
                json!({"list": [pod, {"apiVersion": "a/b/c", "kind": ""}]}),
                "list[1].apiVersion: Invalid value: \"a/b/c\": unexpected GroupVersion string: a/b/c; \
                 list[1].kind: Invalid value: \"\": must not be empty",
            ),
            (json!({"map": {"a": {"apiVersion": "v1"}}}), "map[a].kind: Required value"),
            (
                json!({"one": {"apiVersion": "v1", "kind": "A", "metadata": {"name": "a/b"}}}),
                "one.metadata.name: Invalid value: \"a/b\": may not contain '/'",
            ),
        ] {
            let mut errors = Errors::new();
            validate(&mut errors, &value, &schema, &Path::ROOT);
            let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
            assert_eq!(texts.join("; "), want, "{value}");
        }
    }
}
