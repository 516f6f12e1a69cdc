//! A fast path that writes the managed fields of a new object directly as JSON.
//!
//! Every create needs them, and as a tree they would be a third of the request's values: two allocations per field,
//! only to be encoded and discarded. The result equals that of [`super::update`] for an object without managers.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::rc::Rc;

use serde_json::{Map, Value};

use super::set::{self, Set};
use super::walk::{self, Shape};
use super::{UNOWNED, Writer, reset_set};
use crate::codec::compact::needs_escapes;
use crate::field_name::field;
use crate::schema::Schema;

/// The fast path does not apply; fall back to [`super::update`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unusual;

/// The `metadata.managedFields` of an object that `writer` creates, as JSON; `None` if there is nothing to own. `new`
/// must be in the form that [`crate::codec::decode`] returns.
pub fn created(new: &Value, schema: &Schema, writer: &Writer<'_>) -> Result<Option<String>, Unusual> {
    let object = new.as_object().ok_or(Unusual)?;
    let metadata = object.get("metadata").and_then(Value::as_object).ok_or(Unusual)?;
    if metadata.contains_key("managedFields") {
        return Err(Unusual);
    }
    let blank = blank(schema);
    // Most strategies reset only top-level fields, which needs no set.
    let reset = writer.reset_fields.iter().any(|path| path.len() > 1).then(|| reset_set(writer.reset_fields));
    let mut out = String::with_capacity(2048);
    out.push_str("[{\"apiVersion\":");
    string(&mut out, writer.api_version);
    out.push_str(",\"fieldsType\":\"FieldsV1\",\"fieldsV1\":");
    let mut node = Node::begin(&mut out, false);
    for (name, value) in object {
        if matches!(name.as_str(), "apiVersion" | "kind")
            || writer.reset_fields.iter().any(|path| *path == [name])
        {
            continue;
        }
        let (old, (below, _)) = (field(&blank, name), walk::member(Some(schema), name));
        match (name.as_str(), Reset::below(reset.as_ref(), name)) {
            (_, Reset::Whole) => {}
            ("metadata", Reset::Part(reset)) => {
                node.child(&mut out, name, |out| own_metadata(out, metadata, old, below, reset))?;
            }
            (_, Reset::Part(reset)) => {
                node.child(&mut out, name, |out| changed(out, old, value, below, reset))?
            }
        }
    }
    if !node.end(&mut out) {
        return Ok(None);
    }
    out.push_str(",\"manager\":");
    string(&mut out, if writer.manager.is_empty() { "unknown" } else { writer.manager });
    out.push_str(",\"operation\":\"Update\"");
    if !writer.subresource.is_empty() {
        out.push_str(",\"subresource\":");
        string(&mut out, writer.subresource);
    }
    out.push_str(",\"time\":");
    string(&mut out, writer.now);
    out.push_str("}]");
    Ok(Some(out))
}

/// [`Schema::blank`], cached for the built-in kind that this thread created last.
fn blank(schema: &Schema) -> Rc<Value> {
    thread_local!(static LAST: RefCell<(&'static str, Rc<Value>)> = RefCell::default());
    LAST.with_borrow_mut(|last| {
        if schema.name.is_empty() || last.0 != schema.name {
            *last = (schema.name, Rc::new(schema.blank()));
        }
        last.1.clone()
    })
}

fn own_metadata(
    out: &mut String,
    metadata: &Map<String, Value>,
    old: Option<&Value>,
    schema: Option<&Schema>,
    reset: Option<&Set>,
) -> Result<bool, Unusual> {
    let mut node = Node::begin(out, false);
    for (name, value) in metadata {
        if UNOWNED.iter().any(|unowned| unowned[2..] == **name) {
            continue;
        }
        if let Reset::Part(reset) = Reset::below(reset, name) {
            let (old, (below, _)) = (old.and_then(|o| o.get(name)), walk::member(schema, name));
            node.child(out, name, |out| changed(out, old, value, below, reset))?;
        }
    }
    Ok(node.end(out))
}

/// The fields below one element that the strategy resets.
#[derive(Clone, Copy)]
enum Reset<'a> {
    Whole,
    Part(Option<&'a Set>),
}

impl<'a> Reset<'a> {
    fn below(reset: Option<&'a Set>, name: &str) -> Reset<'a> {
        let Some(reset) = reset.filter(|r| !r.is_empty()) else { return Reset::Part(None) };
        let below = reset.iter().find(|(element, _)| element.get(2..) == Some(name));
        match below.and_then(|(_, node)| node.as_object()) {
            Some(node) if set::is_member(node) => Reset::Whole,
            node => Reset::Part(node),
        }
    }
}

/// A node being written.
struct Node {
    start: usize,
    member: bool,
    empty: bool,
}

impl Node {
    fn begin(out: &mut String, member: bool) -> Node {
        let start = out.len();
        out.push('{');
        if member {
            out.push_str("\".\":{}");
        }
        Node { start, member, empty: true }
    }

    /// A child of a declared or undeclared name, if `write` writes one.
    fn child(
        &mut self,
        out: &mut String,
        name: &str,
        write: impl FnOnce(&mut String) -> Result<bool, Unusual>,
    ) -> Result<(), Unusual> {
        let mark = out.len();
        self.separate(out);
        if !needs_escapes(name.as_bytes()) {
            out.push_str("\"f:");
            out.push_str(name);
            out.push('"');
        } else {
            string(out, &format!("f:{name}"));
        }
        self.finish(out, mark, write)
    }

    fn element(
        &mut self,
        out: &mut String,
        element: &str,
        write: impl FnOnce(&mut String) -> Result<bool, Unusual>,
    ) -> Result<(), Unusual> {
        let mark = out.len();
        self.separate(out);
        string(out, element);
        self.finish(out, mark, write)
    }

    fn separate(&self, out: &mut String) {
        if self.member || !self.empty {
            out.push(',');
        }
    }

    fn finish(
        &mut self,
        out: &mut String,
        mark: usize,
        write: impl FnOnce(&mut String) -> Result<bool, Unusual>,
    ) -> Result<(), Unusual> {
        out.push(':');
        if write(out)? {
            self.empty = false;
        } else {
            out.truncate(mark);
        }
        Ok(())
    }

    /// Whether anything was written.
    fn end(self, out: &mut String) -> bool {
        match (self.empty, self.member) {
            (true, member) => {
                out.truncate(self.start);
                if member {
                    out.push_str("{}");
                }
                member
            }
            (false, _) => {
                out.push('}');
                true
            }
        }
    }
}

fn string(out: &mut String, text: &str) {
    if !needs_escapes(text.as_bytes()) {
        out.push('"');
        out.push_str(text);
        out.push('"');
    } else {
        // Encoding a string cannot fail.
        out.push_str(&serde_json::to_string(text).unwrap_or_default());
    }
}

/// The node of a value that the blank object does not have.
fn whole(
    out: &mut String,
    value: &Value,
    schema: Option<&Schema>,
    reset: Option<&Set>,
) -> Result<bool, Unusual> {
    match (walk::shape(schema, value), value) {
        (Shape::Object(schema), Value::Object(object)) => {
            let mut node = Node::begin(out, true);
            let is_meta = schema.is_some_and(walk::is_object_meta);
            for (name, value) in object {
                if is_meta && name == "managedFields" {
                    continue;
                }
                if let Reset::Part(reset) = Reset::below(reset, name) {
                    let below = walk::nested_schema(schema, name, value);
                    node.child(out, name, |out| whole(out, value, below, reset))?;
                }
            }
            Ok(node.end(out))
        }
        (shape @ (Shape::Set | Shape::Keyed(..)), Value::Array(list)) => {
            let mut node = Node::begin(out, true);
            write_elements(out, &mut node, shape, list)?;
            Ok(node.end(out))
        }
        _ => {
            out.push_str("{}");
            Ok(true)
        }
    }
}

fn write_elements(
    out: &mut String,
    node: &mut Node,
    shape: Shape<'_>,
    list: &[Value],
) -> Result<(), Unusual> {
    let mut elements = walk::elements(shape, list);
    elements.sort_by(|(a, ..), (b, ..)| a.cmp(b));
    for (i, (element, value, schema)) in elements.iter().enumerate() {
        if elements.get(i + 1).is_some_and(|(next, ..)| next.cmp(element) == Ordering::Equal) {
            // Duplicates are owned as one element; rare enough for the slow path.
            return Err(Unusual);
        }
        node.element(out, element, |out| whole(out, value, *schema, None))?;
    }
    Ok(())
}

/// Writes the node for the fields in which `new` differs from `old`.
fn changed(
    out: &mut String,
    old: Option<&Value>,
    new: &Value,
    schema: Option<&Schema>,
    reset: Option<&Set>,
) -> Result<bool, Unusual> {
    let Some(old) = old else {
        return if new.is_null() { Ok(false) } else { whole(out, new, schema, reset) };
    };
    if old == new {
        return Ok(false);
    }
    match (walk::shape(schema, new), old, new) {
        (_, _, Value::Null) => Err(Unusual),
        (Shape::Object(schema), Value::Object(_) | Value::Null, Value::Object(object))
            if !object.is_empty() || old.as_object().is_some_and(|o| !o.is_empty()) =>
        {
            let mut node = Node::begin(out, false);
            let is_meta = schema.is_some_and(walk::is_object_meta);
            for (name, value) in object {
                if is_meta && name == "managedFields" {
                    continue;
                }
                if let Reset::Part(reset) = Reset::below(reset, name) {
                    let (old, below) = (field(old, name), walk::nested_schema(schema, name, value));
                    node.child(out, name, |out| changed(out, old, value, below, reset))?;
                }
            }
            Ok(node.end(out))
        }
        (shape @ (Shape::Set | Shape::Keyed(..)), Value::Null, Value::Array(list)) if !list.is_empty() => {
            let mut node = Node::begin(out, false);
            write_elements(out, &mut node, shape, list)?;
            Ok(node.end(out))
        }
        (Shape::Set | Shape::Keyed(..), Value::Array(_), _) => Err(Unusual),
        _ => {
            out.push_str("{}");
            Ok(true)
        }
    }
}
