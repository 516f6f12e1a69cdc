//! A fast path for updates of the status alone: the entries of managers that own nothing of it are copied as text. The result equals that
//! of [`super::update`].

use std::borrow::Cow;

use serde_json::Value;

use super::versions::{Context, SamePaths};
use super::{Entry, MAX_UPDATE_MANAGERS, Writer, give_changes, set};
use crate::codec::compact::{write_fields, write_json, write_name, write_string};
use crate::codec::json::Reader;
use crate::schema::Schema;

/// An entry's string fields: those of [`Entry::sort_key`], then its format.
const STRINGS: [&str; 6] = ["operation", "time", "manager", "apiVersion", "subresource", "fieldsType"];

struct StoredEntry<'a> {
    strings: [Cow<'a, str>; 6],
    fields: &'a str,
    json: &'a str,
}

enum Output<'a> {
    Copied(&'a str),
    Changed(&'a Entry),
}

/// The JSON of the managed fields that were `stored`, after an update. `old` and `new` need no field but `status`. `None` if
/// [`super::update`] has to do it.
pub fn update_status(
    stored: &str,
    old: &Value,
    new: &Value,
    schema: &Schema,
    writer: &Writer<'_>,
) -> Option<String> {
    let mut reader = Reader::new(stored, false, false);
    let (mut owners, mut others) = (Vec::new(), Vec::new());
    each_member(&mut reader, b"[]", &mut |reader| {
        let entry = StoredEntry::read(reader)?;
        let [.., subresource, _] = &entry.strings;
        match subresource == writer.subresource || entry.fields.contains("\"f:status\"") {
            true => owners.push(entry.decode()?),
            false => others.push(entry),
        }
        Some(())
    })?;
    give_changes(&mut owners, old, new, Context { writer, schema, versions: &SamePaths });
    if !(1..=MAX_UPDATE_MANAGERS).contains(&(owners.len() + others.len())) {
        return None;
    }
    let copied = others.iter().map(|e| (std::array::from_fn(|i| &*e.strings[i]), Output::Copied(e.json)));
    let mut all: Vec<_> = copied.chain(owners.iter().map(|e| (e.sort_key(), Output::Changed(e)))).collect();
    all.sort_by_key(|(key, _)| *key);
    let mut out = Vec::with_capacity(stored.len() + 256);
    for (i, (_, entry)) in all.iter().enumerate() {
        out.push(if i == 0 { b'[' } else { b',' });
        match entry {
            Output::Copied(json) => out.extend_from_slice(json.as_bytes()),
            Output::Changed(entry) => write_entry(&mut out, entry),
        }
    }
    out.push(b']');
    String::from_utf8(out).ok()
}

/// Reads a list or an object; `None` if it is empty.
fn each_member<'a>(
    reader: &mut Reader<'a>,
    &[open, close]: &[u8; 2],
    read: &mut dyn FnMut(&mut Reader<'a>) -> Option<()>,
) -> Option<()> {
    reader.deeper().ok()?;
    reader.open(open).ok()?.then_some(())?;
    loop {
        read(reader)?;
        if reader.after_member(close, "after a value").ok()? {
            reader.shallower();
            return Some(());
        }
    }
}

impl<'a> StoredEntry<'a> {
    fn read(reader: &mut Reader<'a>) -> Option<StoredEntry<'a>> {
        let mut entry = StoredEntry { strings: Default::default(), fields: "", json: reader.rest() };
        each_member(reader, b"{}", &mut |reader| {
            match (&*reader.key().ok()?, reader.peek()?) {
                ("fieldsV1", b'{') => entry.fields = reader.raw_unchecked(),
                (name, b'"') => {
                    entry.strings[STRINGS.iter().position(|s| *s == name)?] = reader.string().ok()?
                }
                _ => return None,
            }
            Some(())
        })?;
        entry.json = &entry.json[..entry.json.len() - reader.rest().len()];
        let [operation, _, _, api_version, _, format] = &entry.strings;
        let valid =
            matches!(&**operation, "Apply" | "Update") && !api_version.is_empty() && format == "FieldsV1";
        (valid && entry.fields.len() > "{}".len()).then_some(entry)
    }

    fn decode(self) -> Option<Entry> {
        let Value::Object(fields) = Reader::new(self.fields, false, false).any().ok()? else { return None };
        let [operation, time, manager, api_version, subresource, _] = self.strings;
        set::is_valid(&fields).then(|| Entry {
            manager: manager.into(),
            applied: operation == "Apply",
            api_version: api_version.into(),
            subresource: subresource.into(),
            time: (!time.is_empty()).then(|| time.into()),
            fields,
        })
    }
}

fn write_entry(out: &mut Vec<u8>, entry: &Entry) {
    let [operation, time, manager, api_version, subresource] = entry.sort_key();
    out.extend_from_slice(br#"{"apiVersion":"#);
    write_string(out, api_version);
    out.extend_from_slice(br#","fieldsType":"FieldsV1","fieldsV1":"#);
    write_fields(out, entry.fields.iter(), |out, _, node| write_json(out, node));
    for (name, text) in
        [("manager", manager), ("operation", operation), ("subresource", subresource), ("time", time)]
    {
        if !text.is_empty() {
            out.push(b',');
            write_name(out, name);
            write_string(out, text);
        }
    }
    out.push(b'}');
}
