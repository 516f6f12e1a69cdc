//! Decodes a stored object without the fields that an update does not read, and encodes it again with them.
//!
//! Each such field stays text and has a placeholder for its value. Debug builds also give a placeholder to the fields that
//! the object lacks, and panic if one is looked up, so that code which reads an unread field fails its tests.

use std::borrow::Cow;

use serde_json::{Map, Value};

use super::DecodeError;
pub use super::compact::{write_fields, write_json, write_name};
use super::json::Reader;
use crate::field_name::PLACEHOLDER;
use crate::object::in_order;

/// The fields that are not decoded, of an object or of each item of a list.
#[derive(Clone, Copy, Debug)]
pub struct Mask(pub &'static [(&'static str, Mask)]);

impl Mask {
    /// The whole field.
    pub const ALL: Mask = Mask(&[]);

    fn is_all(self) -> bool {
        self.0.is_empty()
    }

    fn below(self, name: &str) -> Option<Mask> {
        self.0.iter().find(|(listed, _)| *listed == name).map(|(_, below)| *below)
    }
}

/// The JSON of the fields that were not decoded.
#[derive(Debug)]
pub struct Undecoded<'a> {
    unread: Mask,
    /// A placeholder ends with the index of its text.
    texts: Vec<Cow<'a, str>>,
}

/// Decodes an object, with placeholders for its `unread` fields.
pub fn decode(json: &[u8], unread: Mask) -> Option<(Value, Undecoded<'_>)> {
    let mut reader = Reader::new(std::str::from_utf8(json).ok()?, false, false);
    let mut undecoded = Undecoded { unread, texts: Vec::new() };
    let object = undecoded.read(&mut reader, unread).ok()?;
    reader.end().ok()?;
    object.is_object().then_some((object, undecoded))
}

fn index_of(placeholder: &Value) -> Option<usize> {
    placeholder.as_str()?.strip_prefix(PLACEHOLDER)?.parse().ok()
}

impl<'a> Undecoded<'a> {
    /// The JSON that a placeholder stands for; `None` if the object lacks the field.
    pub fn text_mut(&mut self, placeholder: &Value) -> Option<&mut Cow<'a, str>> {
        self.texts.get_mut(index_of(placeholder)?)
    }

    /// Encodes a built-in object, with the texts in place of their placeholders.
    pub fn encode(&self, object: &Value) -> Vec<u8> {
        let mut out = Vec::with_capacity(4096);
        match object.as_object() {
            Some(fields) => self.write_object(&mut out, in_order(fields), self.unread),
            None => write_json(&mut out, object),
        }
        out
    }

    fn read(&mut self, reader: &mut Reader<'a>, unread: Mask) -> Result<Value, DecodeError> {
        match reader.peek() {
            _ if unread.is_all() => {
                self.texts.push(reader.raw_unchecked().into());
                Ok([PLACEHOLDER, itoa::Buffer::new().format(self.texts.len() - 1)].concat().into())
            }
            Some(b'{') => {
                let mut fields = Map::new();
                each_member(reader, b"{}", &mut |reader| {
                    let name = reader.key()?;
                    let value = match unread.below(&name) {
                        Some(below) => self.read(reader, below)?,
                        None => reader.any()?,
                    };
                    fields.insert(name.into_owned(), value);
                    Ok(())
                })?;
                if cfg!(debug_assertions) {
                    for (name, _) in unread.0.iter().filter(|(_, below)| below.is_all()) {
                        fields.entry(*name).or_insert_with(|| PLACEHOLDER.into());
                    }
                }
                Ok(fields.into())
            }
            Some(b'[') => {
                let mut items = Vec::new();
                each_member(reader, b"[]", &mut |reader| {
                    reader.blanks();
                    items.push(self.read(reader, unread)?);
                    Ok(())
                })?;
                Ok(Value::Array(items))
            }
            _ => reader.any(),
        }
    }

    fn write(&self, out: &mut Vec<u8>, value: &Value, unread: Mask) {
        match value {
            _ if unread.is_all() => match index_of(value).and_then(|index| self.texts.get(index)) {
                Some(text) => out.extend_from_slice(text.as_bytes()),
                None => write_json(out, value),
            },
            Value::Object(fields) => self.write_object(out, fields.iter(), unread),
            Value::Array(items) => {
                out.push(b'[');
                for (i, item) in items.iter().enumerate() {
                    if i > 0 {
                        out.push(b',');
                    }
                    self.write(out, item, unread);
                }
                out.push(b']');
            }
            _ => write_json(out, value),
        }
    }

    fn write_object<'v>(
        &self,
        out: &mut Vec<u8>,
        fields: impl Iterator<Item = (&'v String, &'v Value)>,
        unread: Mask,
    ) {
        let present = fields
            .filter(|(name, value)| value.as_str() != Some(PLACEHOLDER) || unread.below(name).is_none());
        write_fields(out, present, |out, name, value| match unread.below(name) {
            Some(below) => self.write(out, value, below),
            None => write_json(out, value),
        });
    }
}

/// Reads a list or an object, with `read` for each member.
fn each_member<'a>(
    reader: &mut Reader<'a>,
    &[open, close]: &[u8; 2],
    read: &mut dyn FnMut(&mut Reader<'a>) -> Result<(), DecodeError>,
) -> Result<(), DecodeError> {
    reader.deeper()?;
    if !reader.open(open)? {
        return Ok(());
    }
    loop {
        read(reader)?;
        if reader.after_member(close, "after a value")? {
            reader.shallower();
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::InOrder;

    const UNREAD: Mask = Mask(&[
        ("metadata", Mask(&[("managedFields", Mask::ALL)])),
        ("spec", Mask(&[("containers", Mask(&[("args", Mask::ALL)])), ("volumes", Mask::ALL)])),
    ]);

    fn json_of(object: &Value) -> Vec<u8> {
        serde_json::to_vec(&InOrder(object.as_object().unwrap())).unwrap()
    }

    #[test]
    fn a_change_of_the_decoded_fields_equals_a_change_of_the_whole_object() {
        let tricky = r#"}],"spec":{,"volumes":[\ä"#;
        let managed = json!([{"fieldsV1": {"f:spec": {"k:{\"name\":\"c\"}": {}}}}]);
        for mut whole in [
            json!({"metadata": {}}),
            json!({"metadata": {}, "spec": {"containers": [], "volumes": []}}),
            json!({"metadata": {"labels": {"managedFields": tricky}}, "spec": {"containers": null}}),
            json!({"kind": "Pod", "apiVersion": "v1", "metadata": {"managedFields": managed, "name": "p"},
                "spec": {"containers": [{"args": [tricky], "name": "c"}, {}, {"args": []}], "priority": -1,
                    "volumes": [{"spec": {"volumes": 1}}]}, "status": {"volumes": 2}}),
        ] {
            let stored = json_of(&whole);
            let (mut part, undecoded) = decode(&stored, UNREAD).unwrap();
            assert_eq!(undecoded.encode(&part), stored, "{whole}");
            for object in [&mut part, &mut whole] {
                object["spec"]["nodeName"] = "n".into();
                // Users' text that looks like a placeholder stays as it is.
                object["metadata"]["generateName"] = PLACEHOLDER.into();
                object["metadata"]["labels"]["a"] = format!("{PLACEHOLDER}0").into();
            }
            assert_eq!(undecoded.encode(&part), json_of(&whole), "{whole}");
        }
    }

    #[test]
    fn what_is_not_one_object_is_not_decoded() {
        for json in ["", "[]", r#"{"spec":{"volumes":["#, r#"{"spec":{}}{}"#] {
            assert!(decode(json.as_bytes(), UNREAD).is_none(), "{json}");
        }
    }

    #[test]
    #[cfg(debug_assertions)]
    fn looking_up_an_unread_field_panics_even_if_the_object_lacks_it() {
        for json in [r#"{"spec":{"volumes":[]}}"#, r#"{"spec":{}}"#] {
            let (part, _) = decode(json.as_bytes(), UNREAD).unwrap();
            let panics = |name: &str| {
                std::panic::catch_unwind(|| crate::field_name::field(&part["spec"], name).is_some()).is_err()
            };
            assert!(panics("volumes") && !panics("nodeName"), "{json}");
        }
    }
}
