//! How deep and how large a value may be.
//!
//! The limits of a request also hold for what is made of one: by patches, YAML aliases, defaults, expressions and
//! webhooks. All code that walks values recurses, and relies on this.

use serde_json::Value;

use crate::status::Status;

/// The deepest nesting. Readers of stored objects stop at 128, which leaves room for the lists and reviews around them.
pub const DEPTH_MAX: usize = 120;
/// The largest request body, and the largest object.
pub const BYTES_MAX: usize = 3 << 20;

/// Whether a value is nested more than `levels` deep.
pub fn is_deeper(value: &Value, levels: usize) -> bool {
    let holds_deeper =
        |inner: &Value| (inner.is_object() || inner.is_array()) && is_deeper(inner, levels - 1);
    match value {
        Value::Array(items) => levels == 0 || items.iter().any(holds_deeper),
        Value::Object(members) => levels == 0 || members.values().any(holds_deeper),
        _ => false,
    }
}

/// The limit that a value is beyond.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exceeded {
    #[error("exceeded max depth: the result would be nested more than {DEPTH_MAX} levels deep")]
    Depth,
    #[error("the result would be larger than {BYTES_MAX} bytes")]
    Size,
}

impl From<Exceeded> for Status {
    fn from(exceeded: Exceeded) -> Status {
        match exceeded {
            Exceeded::Depth => Status::bad_request(exceeded.to_string()),
            Exceeded::Size => Status::request_entity_too_large(exceeded),
        }
    }
}

/// The depth and size of a value as JSON. An escaped character counts as one byte, as it does in protobuf.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extent {
    pub depth: usize,
    pub bytes: usize,
}

impl Extent {
    pub fn of(value: &Value) -> Extent {
        let holder = |all: Extent, (key, inner): (usize, Extent)| Extent {
            depth: all.depth.max(inner.depth + 1),
            bytes: all.bytes + key + inner.bytes + 1,
        };
        let empty = |is: bool| Extent { depth: 1, bytes: 1 + usize::from(is) };
        let scalar = |bytes| Extent { depth: 0, bytes };
        match value {
            Value::Null | Value::Bool(true) => scalar(4),
            Value::Bool(false) => scalar(5),
            Value::Number(number) => match number.as_i64() {
                Some(whole) => scalar(itoa::Buffer::new().format(whole).len()),
                None => scalar(number.to_string().len()),
            },
            Value::String(text) => scalar(text.len() + 2),
            Value::Array(items) => {
                items.iter().map(|item| (0, Extent::of(item))).fold(empty(items.is_empty()), holder)
            }
            Value::Object(members) => {
                let inner = members.iter().map(|(name, member)| (name.len() + 3, Extent::of(member)));
                inner.fold(empty(members.is_empty()), holder)
            }
        }
    }

    /// As [`Extent::of`], for valid JSON without blanks.
    pub fn of_json(json: &[u8]) -> Extent {
        let mut extent = Extent { depth: 0, bytes: json.len() };
        let (mut at, mut open, mut in_text) = (0, 0_usize, false);
        while let Some(byte) = json.get(at) {
            match byte {
                b'\\' => {
                    let rest = if json.get(at + 1) == Some(&b'u') { 5 } else { 1 };
                    at += rest;
                    extent.bytes = extent.bytes.saturating_sub(rest);
                }
                b'"' => in_text = !in_text,
                b'[' | b'{' if !in_text => {
                    open += 1;
                    extent.depth = extent.depth.max(open);
                }
                b']' | b'}' if !in_text => open = open.saturating_sub(1),
                _ => {}
            }
            at += 1;
        }
        extent
    }

    pub fn check(self) -> Result<(), Exceeded> {
        self.check_change(Extent::default)
    }

    /// As [`Extent::check`] for a changed value. One that was beyond a limit before may stay so if it does not grow, or
    /// such an object in a store could never lose its finalizers.
    pub fn check_change(self, before: impl Fn() -> Extent) -> Result<(), Exceeded> {
        if self.depth > DEPTH_MAX && self.depth > before().depth {
            return Err(Exceeded::Depth);
        }
        if self.bytes > BYTES_MAX && self.bytes > before().bytes {
            return Err(Exceeded::Size);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_and_their_text_have_the_same_extent() {
        for (value, depth, bytes) in [
            (json!(null), 0, 4),
            (json!([]), 1, 2),
            (json!({"a": [1, -2.5, {}], "b": false}), 3, 27),
            (json!(["[[\"{\\", "\u{1}"]), 1, 13),
        ] {
            assert_eq!(Extent::of(&value), Extent { depth, bytes }, "{value}");
            assert_eq!((0..9).position(|levels| !is_deeper(&value, levels)), Some(depth), "{value}");
            assert_eq!(Extent::of_json(value.to_string().as_bytes()), Extent { depth, bytes }, "{value}");
        }
    }

    #[test]
    fn a_value_beyond_the_limits_may_stay_but_not_grow() {
        let extent = |depth, bytes| Extent { depth: DEPTH_MAX + depth, bytes: BYTES_MAX + bytes };
        assert_eq!(extent(0, 0).check(), Ok(()));
        assert_eq!((extent(1, 0).check(), extent(0, 1).check()), (Err(Exceeded::Depth), Err(Exceeded::Size)));
        assert_eq!(extent(2, 1).check_change(|| extent(2, 2)), Ok(()));
        assert_eq!(extent(2, 3).check_change(|| extent(2, 2)), Err(Exceeded::Size));
    }
}
