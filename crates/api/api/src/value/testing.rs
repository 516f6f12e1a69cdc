//! Records the paths that are used on objects which name their type, for `path_tests`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::Location;

use apimachinery::schema::{self, Kind, Schema};
use serde_json::Value;

/// The member in which a generated object has the name of its type.
pub(crate) const TYPE: &str = "~type";

/// By the place of a call and its path: a type that lacks the path, or `None` once some type had it.
pub(crate) type Uses = BTreeMap<(&'static str, u32, String), Option<&'static str>>;

thread_local! {
    pub(crate) static USES: RefCell<Uses> = RefCell::default();
}

/// Records that the caller uses a path on a value.
#[track_caller]
pub(crate) fn record(value: &Value, path: &str) {
    let Some(schema) = value.get(TYPE).and_then(Value::as_str).and_then(schema::builtin) else { return };
    let place = Location::caller();
    // The accessors' own steps along a path are not uses.
    if path == TYPE || place.file().ends_with("src/value.rs") {
        return;
    }
    USES.with_borrow_mut(|uses| {
        let lacking = uses.entry((place.file(), place.line(), path.to_owned())).or_insert(Some(schema.name));
        if lacking.is_some() && resolves(schema, path) {
            *lacking = None;
        }
    });
}

/// Whether a dotted path exists below a type. Any path does below a map or a value without a schema.
pub(crate) fn resolves(schema: &Schema, path: &str) -> bool {
    match &schema.kind {
        Kind::Object(_) => match path.split_once('.') {
            Some((name, below)) => schema.field(name).is_some_and(|field| resolves(&field.schema, below)),
            None => schema.field(path).is_some(),
        },
        Kind::Map(_) | Kind::Raw | Kind::Any => true,
        Kind::SchemaOrArray | Kind::SchemaOrBool | Kind::SchemaOrStringArray => true,
        _ => false,
    }
}
