//! Type-checks an apply configuration, with structured-merge-diff's errors.

use std::fmt;

use serde_json::Value;

use super::set;
use super::walk::{Shape, elements, shape};
use crate::codec::{DecodeError, encode_json, json};
use crate::go;
use crate::list_index::ListIndex;
use crate::schema::{Kind, ListType, Schema};

/// The places where a value departs from its schema; at least one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct TypeErrors(pub Vec<TypeError>);

impl fmt::Display for TypeErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let [only] = &self.0[..] {
            return write!(f, "{only}");
        }
        f.write_str("errors:")?;
        self.0.iter().try_for_each(|error| write!(f, "\n  {error}"))
    }
}

/// One place where a value departs from its schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TypeError {
    #[error("{path}: expected {wanted}, got {got}")]
    Mistyped { path: String, wanted: &'static str, got: String },
    #[error("{path}: field not declared in schema")]
    Undeclared { path: String },
    #[error(
        "{path}: element {index}: associative list with keys has an element that omits key field {key:?} (and \
         doesn't have default value)"
    )]
    MissingKey { path: String, index: usize, key: String },
    #[error("{path}: element {index}: associative list with keys may not have non-map elements")]
    NotAMap { path: String, index: usize },
    #[error("{path}: duplicate entries for key {key}")]
    DuplicateKey { path: String, key: String },
}

/// Type-checks an apply configuration. Values stay as written and zero values are neither dropped nor added, because
/// field presence matters. Unknown fields are errors, since no manager could own them.
pub fn type_applied(config: &Value, schema: &Schema) -> Result<Value, DecodeError> {
    check(config, schema).map_err(|why| {
        DecodeError::unknown(format!("failed to create typed patch object ({}): {why}", described(config)))
    })?;
    Ok(json::decode(&encode_json(config), schema, false, false)?.value)
}

/// `namespace/name; group/version, Kind=kind`, as upstream names an object in errors of applying.
fn described(object: &Value) -> String {
    let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let version = text("/apiVersion");
    let slash = if version.contains('/') { "" } else { "/" };
    format!(
        "{}/{}; {slash}{version}, Kind={}",
        text("/metadata/namespace"),
        text("/metadata/name"),
        text("/kind")
    )
}

/// Returns the type errors of `config`, if any.
pub fn check(config: &Value, schema: &Schema) -> Result<(), TypeErrors> {
    let mut errors = vec![];
    walk(config, schema, Place::Root, &mut errors);
    if errors.is_empty() { Ok(()) } else { Err(TypeErrors(errors)) }
}

/// Where a value is. It becomes text only for an error.
#[derive(Clone, Copy)]
enum Place<'a> {
    Root,
    Member(&'a Place<'a>, &'a str),
    Index(&'a Place<'a>, usize),
    /// An item of a set or a map list, by its name in field sets.
    Element(&'a Place<'a>, &'a str),
}

impl fmt::Display for Place<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Root => Ok(()),
            Place::Member(parent, name) => write!(f, "{parent}.{name}"),
            Place::Index(parent, index) => write!(f, "{parent}[{index}]"),
            Place::Element(parent, element) => write!(f, "{parent}{}", set::printed(element)),
        }
    }
}

fn walk(value: &Value, schema: &Schema, path: Place<'_>, errors: &mut Vec<TypeError>) {
    if value.is_null() {
        return;
    }
    let mut unexpected = |wanted: &'static str, got: String| {
        errors.push(TypeError::Mistyped { path: path.to_string(), wanted, got })
    };
    match (&schema.kind, value) {
        (Kind::Object(_), Value::Object(members)) => {
            for (name, value) in members {
                let path = Place::Member(&path, name);
                match schema.field(name) {
                    Some(field) => walk(value, &field.schema, path, errors),
                    // An object without declared fields accepts any; they are pruned later.
                    None if schema.preserves_unknown()
                        || schema.is_custom() && schema.fields().is_empty() => {}
                    None => errors.push(TypeError::Undeclared { path: path.to_string() }),
                }
            }
        }
        (Kind::Map(values), Value::Object(members)) => {
            for (name, value) in members {
                walk(value, values, Place::Member(&path, name), errors);
            }
        }
        (Kind::Object(_) | Kind::Map(_), other) => unexpected("map", format!("&{{{}}}", go::plain(other))),
        (Kind::List(items, kind), Value::Array(list)) => {
            walk_list(value, list, items, kind, schema, path, errors)
        }
        (Kind::List(..), other) => unexpected("list", format!("&{{{}}}", go::plain(other))),
        (Kind::String | Kind::Bytes | Kind::Time | Kind::MicroTime | Kind::Duration, other)
            if !other.is_string() =>
        {
            unexpected("string", format!("&value.valueUnstructured{{Value:{other}}}"));
        }
        (Kind::Int32 | Kind::Int64 | Kind::Double, other) if !other.is_number() => {
            let kind = match other {
                Value::Array(_) => "[]interface {}",
                Value::Object(_) => "map[string]interface {}",
                other => go::kind(other),
            };
            unexpected("numeric (int or float)", kind.to_owned());
        }
        (Kind::Bool, other) if !other.is_boolean() => {
            unexpected("boolean", format!("&{{{}}}", go::plain(other)));
        }
        _ => {}
    }
}

fn walk_list(
    value: &Value,
    list: &[Value],
    items: &Schema,
    kind: &ListType,
    schema: &Schema,
    path: Place<'_>,
    errors: &mut Vec<TypeError>,
) {
    let shape = shape(Some(schema), value);
    let named = match shape {
        Shape::Leaf | Shape::Object(_) => {
            for (i, item) in list.iter().enumerate() {
                walk(item, items, Place::Index(&path, i), errors);
            }
            return;
        }
        Shape::Set | Shape::Keyed(..) => elements(shape, list),
    };
    // An item without an identity has no name.
    if let ListType::Map(keys) = kind
        && (named.len() < list.len() || !list.iter().all(Value::is_object))
    {
        for (i, item) in list.iter().enumerate() {
            if item.is_object() && elements(shape, std::slice::from_ref(item)).is_empty() {
                let key = keys.first().map_or("", |k| k).to_owned();
                errors.push(TypeError::MissingKey { path: path.to_string(), index: i, key });
            } else if !item.is_object() {
                errors.push(TypeError::NotAMap { path: path.to_string(), index: i });
            }
        }
    }

    let index = ListIndex::new(named.iter().map(|(element, ..)| element));
    for (position, (element, item, _)) in named.iter().enumerate() {
        if index.repeats().binary_search(&position).is_ok() {
            errors.push(TypeError::DuplicateKey { path: path.to_string(), key: set::printed(element) });
        } else {
            walk(item, items, Place::Element(&path, element), errors);
        }
    }
}
