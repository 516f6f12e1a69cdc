//! Defaults that schemas declare. Built-in types have few; custom resources rely on them.

use serde_json::Value;

use crate::limits::{BYTES_MAX, Extent};
use crate::schema::{Kind, Schema};

/// Applies declared defaults, top-down, to fields that are absent, or null but not nullable.
///
/// Defaults of list items multiply. Once they have added more than an object may hold, the rest are left out: such a
/// value cannot be written, and a stored one stays readable.
pub fn apply(value: &mut Value, schema: &Schema) {
    fill(value, schema, &mut 0);
}

fn fill(value: &mut Value, schema: &Schema, added: &mut usize) {
    match (&schema.kind, value) {
        (Kind::Object(fields), Value::Object(object)) => {
            for field in fields.iter().filter(|field| field.has_default()) {
                if *added > BYTES_MAX {
                    return;
                }
                let unset = match object.get(&*field.name) {
                    None => true,
                    Some(Value::Null) => !field.schema.nullable(),
                    Some(_) => false,
                };
                if unset && let Some(default) = field.default() {
                    *added += field.name.len() + Extent::of(&default).bytes;
                    object.insert(field.name.clone().into_owned(), default);
                }
            }

            let mut expected = 0;
            for (name, member) in
                object.iter_mut().filter(|(_, member)| member.is_object() || member.is_array())
            {
                if let Some(field) = schema.field_near(name, &mut expected) {
                    fill(member, &field.schema, added);
                }
            }
        }
        (Kind::Map(values), Value::Object(object)) => fill_each(object.values_mut(), values, added),
        (Kind::List(items, _), Value::Array(list)) => fill_each(list.iter_mut(), items, added),
        _ => {}
    }
}

fn fill_each<'a>(values: impl Iterator<Item = &'a mut Value>, schema: &Schema, added: &mut usize) {
    for value in values {
        if *added > BYTES_MAX {
            return;
        }
        if value.is_null()
            && !schema.nullable()
            && let Some(default) = schema.default()
        {
            *value = default.clone();
            *added += Extent::of(value).bytes;
        }
        fill(value, schema, added);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn applies_schema_defaults_recursively() {
        let schema = Schema::custom(&json!({"type": "object", "properties": {
            "spec": {"type": "object", "default": {}, "properties": {
                "size": {"type": "integer", "default": 3},
                "mode": {"type": "string", "nullable": true, "default": "x"},
                "items": {"type": "array", "items": {"type": "object", "properties": {
                    "a": {"type": "string", "default": "b"}}}}}}}}));
        for (before, after) in [
            (json!({}), json!({"spec": {"size": 3, "mode": "x"}})),
            (json!({"spec": {"size": null, "mode": null}}), json!({"spec": {"size": 3, "mode": null}})),
            (
                json!({"spec": {"size": 1, "mode": "y", "items": [{}]}}),
                json!({"spec": {"size": 1, "mode": "y", "items": [{"a": "b"}]}}),
            ),
        ] {
            let mut value = before;
            apply(&mut value, &schema);
            assert_eq!(value, after);
        }
    }

    #[test]
    fn defaults_that_multiply_stop_just_beyond_the_size_limit() {
        let around = |inner: Value, _| json!({"type": "object", "properties": {"list": {"type": "array", "default": vec![json!({}); 100], "items": inner}}});
        let leaf = json!({"type": "object", "properties": {"text": {"type": "string", "default": "x".repeat(1000)}}});
        let mut value = json!({});
        apply(&mut value, &Schema::custom(&(0..8).fold(leaf, around)));
        assert!((BYTES_MAX + 1..2 * BYTES_MAX).contains(&Extent::of(&value).bytes));
    }
}
