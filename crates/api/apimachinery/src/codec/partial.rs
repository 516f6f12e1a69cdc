//! Partial decoding of stored objects for status updates.
//!
//! The spec and the record of who owns its fields are most of a pod, and a status update changes neither. They stay text, and
//! are copied into the new revision.

use std::ops::Range;
use std::sync::LazyLock;

use memchr::memmem::Finder;
use serde_json::{Map, Value, json};

use super::DecodeError;
pub use super::compact::{write_fields, write_json, write_name};
use super::json::Reader;
use crate::managed_fields::MAX_UPDATE_MANAGERS;
use crate::object::in_order;

/// The fields to decode, of an object or of each item of a list. [`Mask::ALL`] selects everything.
#[derive(Clone, Copy, Debug)]
pub struct Mask(pub &'static [(&'static str, Mask)]);

impl Mask {
    pub const ALL: Mask = Mask(&[]);
}

/// Where the spec and the status are in a pod's JSON, if these are its last two fields. The caller must decode the status to be sure:
/// a nested one is followed by more text, and fails to decode. The same holds for the spec.
pub fn spec_and_status(pod: &[u8]) -> Option<[Range<usize>; 2]> {
    // Neither can occur within a string.
    static FIELDS: LazyLock<[Finder<'_>; 2]> =
        LazyLock::new(|| [r#","spec":{"#, r#","status":{"#].map(Finder::new));
    let [spec, status] = &*FIELDS;
    let pod = pod.strip_suffix(b"}")?;
    let start = spec.find(pod)? + spec.needle().len() - 1;
    let end = start + status.find(&pod[start..])?;
    Some([start..end, end + status.needle().len() - 1..pod.len()])
}

/// Decodes the fields of one value that `mask` selects.
pub fn decode_masked(json: &str, mask: &Mask) -> Option<Value> {
    let mut reader = Reader::new(json, false, false);
    let value = read_masked(&mut reader, mask).ok()?;
    reader.end().ok().map(|()| value)
}

/// Names and JSON of fields, ordered by name.
pub type Copied<'a> = Vec<(&'a str, &'a str)>;

/// Decodes an object without the fields of these `names`, which it returns as text.
pub fn decode_except<'a>(json: &'a str, names: &[&'a str]) -> Option<(Value, Copied<'a>)> {
    let (mut reader, mut copied) = (Reader::new(json, false, false), Vec::new());
    let decoded = read_fields(&mut reader, &mut |reader, name| {
        let Some(name) = names.iter().find(|listed| **listed == name) else { return reader.any().map(Some) };
        copied.push((*name, reader.raw()?));
        Ok(None)
    });
    let decoded = decoded.ok().filter(|decoded| decoded.is_object() && reader.end().is_ok())?;
    copied.sort_unstable();
    Some((decoded, copied))
}

/// The path of each manager's fields of the spec.
const OWNED_SPEC: &[&str] = &["metadata", "managedFields", "fieldsV1", "f:spec"];

/// The JSON that [`decode_for_status`] did not decode completely.
#[derive(Debug)]
pub struct StoredSpec<'a> {
    spec: &'a str,
    /// The values at [`OWNED_SPEC`]. The decoded object has `{"i:INDEX": {}}` for each, which is a valid field set.
    owned: Vec<&'a str>,
}

/// Decodes a built-in object with only the fields of its spec that `mask` selects. `None` if it has to be decoded completely.
/// Kept for compatibility; the API server uses [`spec_and_status`] and [`decode_masked`].
pub fn decode_for_status<'a>(body: &'a [u8], mask: &Mask) -> Option<(Value, StoredSpec<'a>)> {
    let mut reader = Reader::new(std::str::from_utf8(body).ok()?, false, false);
    let (mut spec, mut owned) = (None, Vec::new());
    let object = read_fields(&mut reader, &mut |reader, name| {
        if name != "spec" {
            return read_with_placeholders(reader, name, OWNED_SPEC, &mut owned).map(Some);
        }
        let text = reader.rest();
        let value = read_masked(reader, mask)?;
        spec = Some(&text[..text.len() - reader.rest().len()]);
        Ok(Some(value))
    });
    let object = object.ok()?;
    // With one more manager the oldest would be merged, which needs all their fields.
    let managers = object["metadata"]["managedFields"].as_array().map_or(0, Vec::len);
    (managers < MAX_UPDATE_MANAGERS).then_some((object, StoredSpec { spec: spec?, owned }))
}

/// Reads one field's value; `None` leaves the field out.
type ReadField<'a, 'f> = dyn FnMut(&mut Reader<'a>, &str) -> Result<Option<Value>, DecodeError> + 'f;

/// Reads an object, or each object of a list, field by field.
fn read_fields<'a>(reader: &mut Reader<'a>, read: &mut ReadField<'a, '_>) -> Result<Value, DecodeError> {
    let (open, close, mut value) = match reader.peek() {
        Some(b'{') => (b'{', b'}', Value::Object(Map::new())),
        Some(b'[') => (b'[', b']', Value::Array(Vec::new())),
        _ => return reader.any(),
    };
    reader.deeper()?;
    if !reader.open(open)? {
        return Ok(value);
    }
    loop {
        if let Value::Object(fields) = &mut value {
            let name = reader.key()?;
            if let Some(field) = read(reader, &name)? {
                fields.insert(name.into_owned(), field);
            }
        } else if let Value::Array(items) = &mut value {
            reader.blanks();
            items.push(read_fields(reader, read)?);
        }
        if reader.after_member(close, "after a value")? {
            reader.shallower();
            return Ok(value);
        }
    }
}

fn read_masked(reader: &mut Reader<'_>, mask: &Mask) -> Result<Value, DecodeError> {
    if mask.0.is_empty() {
        return reader.any();
    }
    read_fields(reader, &mut |reader, name| match mask.0.iter().find(|(selected, _)| *selected == name) {
        Some((_, mask)) => read_masked(reader, mask).map(Some),
        None => reader.skip().map(|()| None),
    })
}

/// Reads the field `name`, and moves the values at `path` into `texts`.
fn read_with_placeholders<'a>(
    reader: &mut Reader<'a>,
    name: &str,
    path: &[&str],
    texts: &mut Vec<&'a str>,
) -> Result<Value, DecodeError> {
    match path.strip_prefix(&[name]) {
        None => reader.any(),
        Some([]) => {
            let placeholder = ["i:", itoa::Buffer::new().format(texts.len())].concat();
            texts.push(reader.raw()?);
            Ok(json!({placeholder: {}}))
        }
        Some(rest) => read_fields(reader, &mut |reader, name| {
            read_with_placeholders(reader, name, rest, texts).map(Some)
        }),
    }
}

impl StoredSpec<'_> {
    /// Encodes the updated object with the stored spec and its owners.
    pub fn write(&self, out: &mut Vec<u8>, object: &Value) {
        let Some(fields) = object.as_object() else { return write_json(out, object) };
        write_fields(out, in_order(fields), |out, name, value| match name {
            "spec" => out.extend_from_slice(self.spec.as_bytes()),
            _ => self.write_field(out, name, value, OWNED_SPEC),
        });
    }

    /// The inverse of [`read_with_placeholders`].
    fn write_field(&self, out: &mut Vec<u8>, name: &str, value: &Value, path: &[&str]) {
        match (path.strip_prefix(&[name]), value) {
            (Some([]), Value::Object(placeholder)) => {
                let index = placeholder.keys().find_map(|key| key.strip_prefix("i:")?.parse::<usize>().ok());
                match index.and_then(|index| self.owned.get(index)) {
                    Some(text) => out.extend_from_slice(text.as_bytes()),
                    None => write_json(out, value),
                }
            }
            (Some(rest), Value::Object(fields)) => {
                write_fields(out, fields.iter(), |out, name, value| self.write_field(out, name, value, rest));
            }
            (Some(_), Value::Array(items)) => {
                out.push(b'[');
                for (i, item) in items.iter().enumerate() {
                    if i > 0 {
                        out.push(b',');
                    }
                    self.write_field(out, name, item, path);
                }
                out.push(b']');
            }
            _ => write_json(out, value),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::InOrder;

    const MASK: Mask = Mask(&[("containers", Mask(&[("name", Mask::ALL)])), ("nodeName", Mask::ALL)]);

    fn pod(managers: usize) -> Value {
        let entry =
            |i| json!({"manager": format!("m{i}"), "fieldsV1": {"f:spec": {format!("i:{}", 9 - i): {}}}});
        json!({"kind": "Pod", "apiVersion": "v1",
            "metadata": {"labels": {"f:spec": "\"}"}, "managedFields": (0..managers).map(entry).collect::<Value>()},
            "spec": {"containers": [{"name": "c", "args": ["]}\\"]}, {}], "nodeName": "n", "volumes": []},
            "status": {"spec": {"a": 1}}})
    }

    #[test]
    fn skipped_fields_are_restored_after_managers_were_reordered() {
        for managers in [0, 1, 9] {
            let mut whole = pod(managers);
            let body = whole.to_string();
            let (mut part, stored) = decode_for_status(body.as_bytes(), &MASK).unwrap();
            assert_eq!(part["spec"], json!({"containers": [{"name": "c"}, {}], "nodeName": "n"}));
            for object in [&mut part, &mut whole] {
                object["metadata"]["managedFields"].as_array_mut().unwrap().reverse();
                object["status"]["phase"] = "Running".into();
            }
            let mut written = Vec::new();
            stored.write(&mut written, &part);
            assert_eq!(written, serde_json::to_vec(&InOrder(whole.as_object().unwrap())).unwrap());
        }
    }

    #[test]
    fn unusual_objects_are_not_decoded_partially() {
        for body in [&pod(MAX_UPDATE_MANAGERS).to_string(), r#"{"metadata":{}}"#, r#"{"spec":{"a":"#, ""] {
            assert!(decode_for_status(body.as_bytes(), &MASK).is_none(), "{body}");
        }
    }
}
