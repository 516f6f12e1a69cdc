//! Checks the paths that this crate reads and writes by string against the schema tables. A misspelt field would
//! read as absent, and its validation would silently not happen.
//!
//! [`literals`] covers every path that is written out in a call, but does not know the type that it is used on.
//! [`typed`] knows the type, and sees names from lists and variables too, but only in code that its objects reach.

mod literals;
pub(crate) mod typed;

use apimachinery::schema::{Kind, Schema};

/// Whether a dotted path exists below a type. Any path does below a map or a value without a schema.
fn resolves(schema: &Schema, path: &str) -> bool {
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
