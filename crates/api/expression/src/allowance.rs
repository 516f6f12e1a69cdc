//! Limits on the values that an evaluation builds.
//!
//! Cost does not bound them: `[x, x]` and `x + x` double a value for a few units, so a short expression describes one
//! that no memory holds and no stack can walk.

use apimachinery::limits::{BYTES_MAX, DEPTH_MAX};
use serde_json::Value as Json;

use crate::value::{Error, List, Map, Value};

/// An expression may wrap an object and its old state in a few levels of its own.
const BUILT_DEPTH_MAX: usize = DEPTH_MAX + 8;
pub(crate) const BUILT_BYTES_MAX: usize = 2 * BYTES_MAX;
/// The memory of all values of one evaluation together, with shared parts counted each time.
const MEMORY_MAX: usize = 128 << 20;

/// What an evaluation has built so far. Going beyond a limit cancels it, as too much cost does.
#[derive(Default)]
pub(crate) struct Allowance {
    memory: usize,
    /// Of the value that is being measured, at least what it takes as JSON.
    bytes: usize,
}

impl Allowance {
    pub fn admit(&mut self, value: &Value<'_>) -> Result<(), Error> {
        if matches!(value, Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::Double(_)) {
            return Ok(());
        }
        self.bytes = 0;
        self.value(value, 0)
    }

    fn node(&mut self, text: usize, depth: usize) -> Result<(), Error> {
        self.bytes += text + 1;
        self.memory += text + size_of::<Value<'_>>();
        let fits = depth <= BUILT_DEPTH_MAX && self.bytes <= BUILT_BYTES_MAX && self.memory <= MEMORY_MAX;
        if fits { Ok(()) } else { Err(Error::Cancelled) }
    }

    fn value(&mut self, value: &Value<'_>, depth: usize) -> Result<(), Error> {
        let text = match value {
            Value::String(text) => text.len(),
            Value::Bytes(bytes) => bytes.len(),
            Value::Url(url) => url.text.len(),
            _ => 0,
        };
        self.node(text, depth)?;
        let depth = depth + 1;
        match value {
            Value::List(List::Json(items, _)) => items.iter().try_for_each(|item| self.json(0, item, depth)),
            Value::List(List::Owned(items) | List::Union(items, _)) => {
                items.iter().try_for_each(|item| self.value(item, depth))
            }
            Value::Map(Map::Json(members, _)) => {
                members.iter().try_for_each(|(name, member)| self.json(name.len(), member, depth))
            }
            Value::Map(Map::Owned(entries) | Map::Nested(entries) | Map::Message(_, entries)) => entries
                .iter()
                .flat_map(|(key, value)| [key, value])
                .try_for_each(|part| self.value(part, depth)),
            Value::Optional(Some(inner)) => self.value(inner, depth),
            _ => Ok(()),
        }
    }

    fn json(&mut self, name: usize, value: &Json, depth: usize) -> Result<(), Error> {
        self.node(name + value.as_str().map_or(0, str::len), depth)?;
        match value {
            Json::Array(items) => items.iter().try_for_each(|item| self.json(0, item, depth + 1)),
            Json::Object(members) => {
                members.iter().try_for_each(|(name, member)| self.json(name.len(), member, depth + 1))
            }
            _ => Ok(()),
        }
    }
}
