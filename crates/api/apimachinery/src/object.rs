//! The shared representation of one revision of an object: encoded once, with the attributes that are needed without
//! decoding.
//!
//! Sketch: a 3.5 KB pod costs its bytes plus about 300 B of attributes; the typed struct would take 16 KB. Nobody
//! holds typed structs; they are decoded for the moment.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use crate::codec::projection::Projection;
use crate::codec::{DecodeError, protobuf, scan};
use crate::field_name::field;
use crate::schema::Schema;
use crate::selectable_fields::SelectableFields;

/// An owner reference's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    pub uid: Box<str>,
    pub kind: Box<str>,
    pub name: Box<str>,
    pub api_version: Box<str>,
    pub controller: bool,
}

/// The attributes that selectors, indexes and caches need.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    /// Empty for cluster-scoped objects.
    pub namespace: Box<str>,
    pub name: Box<str>,
    pub uid: Box<str>,
    /// Sorted by key.
    pub labels: Box<[(Arc<str>, Arc<str>)]>,
    /// Selectable fields beyond `metadata.name` and `metadata.namespace`.
    pub fields: SelectableFields,
    pub owners: Box<[Owner]>,
    /// Whether `metadata.deletionTimestamp` is set.
    pub deleting: bool,
}

impl Attributes {
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.binary_search_by(|(k, _)| (**k).cmp(key)).ok().map(|i| &*self.labels[i].1)
    }

    /// The value of a selectable field, `metadata.name` and `metadata.namespace` included.
    pub fn field(&self, path: &str) -> Option<&str> {
        match path {
            "metadata.name" => Some(&self.name),
            "metadata.namespace" => Some(&self.namespace),
            _ => self.fields.get(path),
        }
    }

    pub fn controller(&self) -> Option<&Owner> {
        self.owners.iter().find(|o| o.controller)
    }
}

/// One revision of one object. `body` is its JSON without `metadata.resourceVersion`, as it is kept in the store.
#[derive(Clone, Debug)]
pub struct Encoded {
    /// Shared by the clones of an object, which differ in their revision.
    pub attributes: Arc<Attributes>,
    pub resource_version: u64,
    pub body: Bytes,
    /// Where in `body` the members of `metadata` begin: right after `"metadata":{`.
    pub splice: u32,
    pub message: Message,
    pub projected: Projected,
}

/// The first projection of a large body that is a small part of it. Even skipping the rest, such as the data of a Helm
/// release, would take far longer than the row of a table does.
#[derive(Clone, Debug, Default)]
pub struct Projected(OnceLock<Arc<KeptProjection>>);

#[derive(Debug)]
struct KeptProjection {
    id: u64,
    json: Box<[u8]>,
}

/// A projection is kept if the body is at least so many times its size.
const KEPT_PROJECTION_SHARE: usize = 64;

/// An object's protobuf encoding, cached after a list uses it, subject to a size limit and expiry. Clones start empty:
/// they may get another revision, which is part of the encoding.
#[derive(Debug, Default)]
pub struct Message(Mutex<Option<Box<Kept>>>);

#[derive(Debug)]
struct Kept {
    resource_version: u64,
    bytes: Bytes,
    /// Whether it was used since the last aging pass.
    used: bool,
}

/// The maximum total size of cached messages.
const MESSAGES_BYTES_MAX: usize = 32 << 20;
static MESSAGES_BYTES: AtomicUsize = AtomicUsize::new(0);

impl Clone for Message {
    fn clone(&self) -> Message {
        Message::default()
    }
}

impl Drop for Message {
    fn drop(&mut self) {
        Message::release(self.0.get_mut());
    }
}

impl Message {
    /// Whether any message is cached.
    pub fn any_kept() -> bool {
        MESSAGES_BYTES.load(Ordering::Relaxed) > 0
    }

    fn get(&self, resource_version: u64) -> Option<Bytes> {
        let mut kept = self.0.lock();
        let kept = kept.as_mut().filter(|kept| kept.resource_version == resource_version)?;
        kept.used = true;
        Some(kept.bytes.clone())
    }

    fn keep(&self, resource_version: u64, message: &Bytes) {
        if MESSAGES_BYTES.load(Ordering::Relaxed) + message.len() > MESSAGES_BYTES_MAX {
            return;
        }
        let mut kept = self.0.lock();
        if kept.is_none() {
            MESSAGES_BYTES.fetch_add(message.len(), Ordering::Relaxed);
            *kept = Some(Box::new(Kept { resource_version, bytes: message.clone(), used: true }));
        }
    }

    /// Evicts the message if it was not used since the last call. Returns whether it is still cached.
    pub fn grow_older(&self) -> bool {
        let mut kept = self.0.lock();
        if let Some(kept) = kept.as_mut().filter(|kept| kept.used) {
            kept.used = false;
            return true;
        }
        Message::release(&mut kept);
        false
    }

    /// Evicts the message; the next use encodes it again.
    pub fn forget(&self) {
        Message::release(&mut self.0.lock());
    }

    fn release(kept: &mut Option<Box<Kept>>) {
        if let Some(kept) = kept.take() {
            MESSAGES_BYTES.fetch_sub(kept.bytes.len(), Ordering::Relaxed);
        }
    }
}

/// Deserializes an object, or part of one. Go clients write some empty fields as `null`, which structs that expect a
/// list or a time reject. Those fields are treated as absent, and a condition's required time as Go's zero time.
pub fn read<T: DeserializeOwned>(json: &[u8]) -> Result<T, serde_json::Error> {
    read_text(json).or_else(|_| {
        let mut value: Value = serde_json::from_slice(json)?;
        drop_nulls(&mut value);
        typed(&value)
    })
}

/// Deserializes a value via text, because a second deserializer for every type would add over a megabyte of code.
pub fn typed<T: DeserializeOwned>(value: &Value) -> Result<T, serde_json::Error> {
    read_text(&serde_json::to_vec(value)?)
}

/// Deserializes from a string rather than bytes, like the client library, so that both share one deserializer.
#[inline(never)]
fn read_text<T: DeserializeOwned>(json: &[u8]) -> Result<T, serde_json::Error> {
    serde_json::from_str(text_of(json)?)
}

fn text_of(json: &[u8]) -> Result<&str, serde_json::Error> {
    std::str::from_utf8(json).map_err(serde::de::Error::custom)
}

fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(members) => {
            if let Some(time @ Value::Null) = members.get_mut("lastTransitionTime") {
                *time = "0001-01-01T00:00:00Z".into();
            }
            members.retain(|_, member| !member.is_null());
            members.values_mut().for_each(drop_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

impl Encoded {
    /// Reads the attributes of a stored object. `fields` gives the selectable fields of its resource.
    pub fn new(
        body: Bytes,
        resource_version: u64,
        fields: impl FnOnce(&Value) -> Vec<(&'static str, String)>,
    ) -> Result<Encoded, serde_json::Error> {
        let value: Value = serde_json::from_slice(&body)?;
        Ok(Encoded::with_value(body, resource_version, &value, fields(&value)))
    }

    /// As [`Encoded::new`] where the decoded value is at hand; `value` and `body` must be the same object.
    pub fn with_value(
        body: Bytes,
        resource_version: u64,
        value: &Value,
        fields: Vec<(&'static str, String)>,
    ) -> Encoded {
        let meta = field(value, "metadata");
        let meta = |name| meta.and_then(|meta| field(meta, name)).unwrap_or(&Value::Null);
        let text = |v: &Value| v.as_str().unwrap_or_default().into();
        // Collecting would reserve more than is needed, and shrinking copies.
        let pairs = meta("labels").as_object();
        let mut labels = Vec::with_capacity(pairs.map_or(0, Map::len));
        for (key, value) in pairs.into_iter().flatten() {
            labels.push((interned(key), interned(value.as_str().unwrap_or_default())));
        }
        labels.sort();
        let owners = meta("ownerReferences")
            .as_array()
            .map(|refs| {
                refs.iter()
                    .map(|r| Owner {
                        uid: text(&r["uid"]),
                        kind: text(&r["kind"]),
                        name: text(&r["name"]),
                        api_version: text(&r["apiVersion"]),
                        controller: r["controller"].as_bool().unwrap_or(false),
                    })
                    .collect()
            })
            .unwrap_or_default();
        Encoded {
            attributes: Arc::new(Attributes {
                namespace: text(meta("namespace")),
                name: text(meta("name")),
                uid: text(meta("uid")),
                labels: labels.into(),
                fields: SelectableFields::new(&fields),
                owners,
                deleting: !meta("deletionTimestamp").is_null(),
            }),
            resource_version,
            splice: splice_offset(&body),
            body,
            message: Message::default(),
            projected: Projected::default(),
        }
    }

    /// The same object in another version, whose attributes are no different.
    pub fn with_body(&self, body: Bytes) -> Encoded {
        Encoded {
            attributes: self.attributes.clone(),
            resource_version: self.resource_version,
            splice: splice_offset(&body),
            body,
            message: Message::default(),
            projected: Projected::default(),
        }
    }

    pub fn namespace(&self) -> &str {
        &self.attributes.namespace
    }

    pub fn name(&self) -> &str {
        &self.attributes.name
    }

    pub fn uid(&self) -> &str {
        &self.attributes.uid
    }

    /// `namespace/name`, or the name alone for cluster-scoped objects: the key of work queues.
    pub fn key(&self) -> String {
        object_key(&self.attributes.namespace, &self.attributes.name)
    }

    /// The JSON as clients get it, in three parts: shared bytes, a small one with the resource version, shared bytes.
    pub fn parts(&self) -> [Bytes; 3] {
        let at = self.splice as usize;
        if at == 0 {
            return [self.body.clone(), Bytes::new(), Bytes::new()];
        }
        let comma = if self.body.get(at) == Some(&b'}') { "" } else { "," };
        let rv = format!("\"resourceVersion\":\"{}\"{comma}", self.resource_version);
        [self.body.slice(..at), rv.into(), self.body.slice(at..)]
    }

    /// Appends the JSON as clients get it.
    pub fn write_json(&self, out: &mut Vec<u8>) {
        self.write_json_of(0..self.body.len(), out);
    }

    /// As [`write_json`](Encoded::write_json), for items of built-in lists, which omit kind and version. `head` is the
    /// object's JSON prefix, up to and including the comma after those fields.
    pub fn write_item(&self, head: &[u8], out: &mut Vec<u8>) {
        if !head.is_empty() && head.len() < self.splice as usize && self.body.starts_with(head) {
            out.push(b'{');
            self.write_json_of(head.len()..self.body.len(), out);
        } else {
            self.write_json(out);
        }
    }

    /// Appends the JSON of the object's metadata, as clients get it.
    pub fn write_metadata(&self, out: &mut Vec<u8>) {
        let members = if self.splice > 0 { self.splice } else { splice_offset(&self.body) } as usize;
        let Some(begin) = members.checked_sub(1) else { return out.extend_from_slice(b"{}") };

        let metadata = begin..scan::end_of_members(&self.body, members);
        match self.has_resource_version() {
            true => self.write_json_of(metadata, out),
            false => out.extend_from_slice(&self.body[metadata]),
        }
    }

    /// False for an object that was never stored, such as the result of a dry run.
    pub fn has_resource_version(&self) -> bool {
        self.splice > 0 && self.resource_version > 0
    }

    /// Decodes only the members that `projection` chooses. The resource version is not among them.
    pub fn project(&self, projection: &Projection) -> Result<Value, serde_json::Error> {
        if let Some(kept) = self.projected.0.get().filter(|kept| kept.id == projection.id()) {
            return read_text(&kept.json);
        }

        let json = projection.apply(&self.body);
        if json.len() * KEPT_PROJECTION_SHARE <= self.body.len() {
            self.projected
                .0
                .get_or_init(|| Arc::new(KeptProjection { id: projection.id(), json: json[..].into() }));
        }
        read_text(&json)
    }

    /// Appends a part of the body that spans the place of the resource version, with the resource version.
    fn write_json_of(&self, part: Range<usize>, out: &mut Vec<u8>) {
        let at = self.splice as usize;
        let (before, after) = self.body[..part.end].split_at(at.min(part.end));
        out.extend_from_slice(before.get(part.start..).unwrap_or_default());
        if at > 0 {
            out.extend_from_slice(b"\"resourceVersion\":\"");
            out.extend_from_slice(itoa::Buffer::new().format(self.resource_version).as_bytes());
            out.extend_from_slice(if after.first() == Some(&b'}') { b"\"" } else { b"\"," });
        }
        out.extend_from_slice(after);
    }

    pub fn to_json(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.body.len() + 40);
        self.write_json(&mut out);
        out
    }

    /// The object as a protobuf message without envelope; `schema` is that of the stored version.
    pub fn to_message(&self, schema: &Schema) -> Result<Bytes, DecodeError> {
        match self.message.get(self.resource_version) {
            Some(kept) => Ok(kept),
            None => Ok(protobuf::transcode_message(&self.to_json(), schema)?.into()),
        }
    }

    /// As [`Encoded::to_message`], and caches the result.
    pub fn to_kept_message(&self, schema: &Schema) -> Result<Bytes, DecodeError> {
        let message = self.to_message(schema)?;
        self.message.keep(self.resource_version, &message);
        Ok(message)
    }

    /// The typed object (or a partial view of it), with its resource version.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        read(&self.to_json())
    }

    /// The generic object with its resource version, and its managed fields separately as JSON: they are often half of
    /// an object, and few updates read them.
    pub fn to_value_and_managed_fields(&self) -> Result<(Value, Option<String>), serde_json::Error> {
        let Some(managed) = self.managed_fields() else { return Ok((self.to_value()?, None)) };
        let mut value: Value = read(&self.to_json_with_null(managed.clone()))?;
        if let Some(metadata) = value["metadata"].as_object_mut() {
            metadata.remove("managedFields");
        }
        Ok((value, Some(text_of(&self.body[managed])?.to_owned())))
    }

    /// As [`Encoded::decode`], without the managed fields, which can cost more than all the rest. The object can still
    /// be written back: an update without managed fields keeps the stored ones.
    pub fn decode_without_managed_fields<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        match self.managed_fields() {
            Some(managed) => read(&self.to_json_with_null(managed)),
            None => self.decode(),
        }
    }

    /// Where the value of `metadata.managedFields` is in the body.
    fn managed_fields(&self) -> Option<Range<usize>> {
        let splice = self.splice as usize;
        let begin = scan::member(&self.body, splice, b"managedFields").filter(|_| splice > 0)?;
        Some(begin..scan::end_of_value(&self.body, begin))
    }

    /// As [`Encoded::to_json`], with `null` in place of a value in the body that follows the resource version.
    fn to_json_with_null(&self, value: Range<usize>) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.body.len() - value.len() + 48);
        self.write_json_of(0..value.start, &mut out);
        out.extend_from_slice(b"null");
        out.extend_from_slice(&self.body[value.end..]);
        out
    }

    /// The generic object, with its resource version.
    pub fn to_value(&self) -> Result<Value, serde_json::Error> {
        self.decode()
    }
}

/// A shared copy of a label's key or value, if this thread has had the same text recently. Most objects of a kind have the
/// same keys, and many the same values.
fn interned(text: &str) -> Arc<str> {
    const SLOTS: usize = 251;
    thread_local!(static RECENT: RefCell<Vec<Arc<str>>> = RefCell::new(vec![Arc::default(); SLOTS]));
    let hash = text.bytes().fold(0usize, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    RECENT.with_borrow_mut(|recent| {
        let slot = &mut recent[hash % SLOTS];
        if **slot != *text {
            *slot = text.into();
        }
        slot.clone()
    })
}

/// The fields of a built-in object in serialization order: type and metadata first, as upstream writes them and some
/// readers expect.
pub fn in_order(members: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    const FIRST: [&str; 3] = ["kind", "apiVersion", "metadata"];
    let first = FIRST.into_iter().filter_map(|name| members.get_key_value(name));
    first.chain(members.iter().filter(|(name, _)| !FIRST.contains(&name.as_str())))
}

/// Serializes a built-in object with its fields [`in_order`].
pub struct InOrder<'a>(pub &'a Map<String, Value>);

impl Serialize for InOrder<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(in_order(self.0))
    }
}

/// `namespace/name`, or the name alone where there is no namespace.
pub fn object_key(namespace: &str, name: &str) -> String {
    if namespace.is_empty() { name.to_owned() } else { [namespace, "/", name].concat() }
}

/// A text field of an object's metadata. What follows it in `json` is not read, and so not checked either.
pub fn metadata_text(json: &str, name: &str) -> Result<Option<String>, serde_json::Error> {
    let json = json.trim_start().as_bytes();
    let members = splice_offset(json) as usize;
    if members == 0 {
        return Err(serde::de::Error::missing_field("metadata"));
    }

    let Some(begin) = scan::member(json, members, name.as_bytes()) else { return Ok(None) };
    serde_json::from_slice(json.get(begin..scan::end_of_value(json, begin)).unwrap_or_default())
}

/// Finds the top-level `"metadata":{` of a JSON object; 0 where there is none.
fn splice_offset(body: &[u8]) -> u32 {
    match scan::member(body, 1, b"metadata") {
        Some(at) if body.first() == Some(&b'{') && body.get(at) == Some(&b'{') => (at + 1) as u32,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn json_starts_with_kind_and_api_version() {
        let value =
            json!({"apiVersion": "v1", "data": {"a": "b"}, "kind": "ConfigMap", "metadata": {"name": "x"}});
        let body = serde_json::to_vec(&InOrder(value.as_object().unwrap())).unwrap();
        let object = Encoded::with_value(body.into(), 3, &value, vec![]);
        let text = |write: &dyn Fn(&mut Vec<u8>)| {
            let mut out = Vec::new();
            write(&mut out);
            String::from_utf8(out).unwrap()
        };
        let rest = r#""metadata":{"resourceVersion":"3","name":"x"},"data":{"a":"b"}}"#;
        let head = r#"{"kind":"ConfigMap","apiVersion":"v1","#;
        assert_eq!(text(&|out| object.write_json(out)), format!("{head}{rest}"));
        assert_eq!(text(&|out| object.write_item(head.as_bytes(), out)), format!("{{{rest}"));
        // Stored in another order.
        assert_eq!(text(&|out| object.write_item(b"{\"apiVersion\":", out)), format!("{head}{rest}"));
    }

    #[test]
    fn metadata_is_copied_with_its_resource_version_if_there_is_one() {
        let metadata = |object: &Encoded| {
            let mut out = Vec::new();
            object.write_metadata(&mut out);
            String::from_utf8(out).unwrap()
        };
        let object = |json: &'static str| Encoded::new(json.into(), 7, |_| vec![]).unwrap();
        let stored = object(r#"{"data":{"metadata":{}},"metadata":{"labels":{"}":"]"},"name":"a"},"z":{}}"#);

        assert_eq!(metadata(&stored), r#"{"resourceVersion":"7","labels":{"}":"]"},"name":"a"}"#);
        assert_eq!(metadata(&Encoded { splice: 0, ..stored }), r#"{"labels":{"}":"]"},"name":"a"}"#);
        assert_eq!(metadata(&object(r#"{"metadata":{},"z":1}"#)), r#"{"resourceVersion":"7"}"#);
        assert_eq!(metadata(&object(r#"{"z":1}"#)), "{}");
    }

    #[test]
    fn only_a_small_share_of_a_body_is_kept_and_serves_no_other_projection() {
        let body = json!({"data": {"a": "x".repeat(5000)}, "metadata": {"name": "n"}}).to_string();
        let object = Encoded::new(body.into(), 7, |_| vec![]).unwrap();
        let [whole, names, name] = ["data", "data.#", "metadata.name"].map(Projection::parse);

        object.project(&whole).unwrap();
        assert!(object.projected.0.get().is_none());

        for _ in 0..2 {
            assert_eq!(object.project(&names).unwrap(), json!({"data": {"a": null}}));
            assert_eq!(object.project(&name).unwrap(), json!({"metadata": {"name": "n"}}));
            assert_eq!(object.projected.0.get().unwrap().id, names.id());
        }
    }

    #[test]
    fn managed_fields_are_split_off_when_decoding() {
        let managed = json!([{"manager": "a\"]}", "fieldsV1": {"f:metadata": {"f:labels": {}}}}]);
        let object =
            |metadata: Value| json!({"kind": "Pod", "metadata": metadata, "spec": {"managedFields": [1]}});
        for (metadata, without, want) in [
            (json!({"name": "a", "managedFields": managed}), json!({"name": "a"}), Some(managed.to_string())),
            (json!({"managedFields": managed, "name": "a"}), json!({"name": "a"}), Some(managed.to_string())),
            (
                json!({"labels": {"managedFields": "[]"}, "name": "a"}),
                json!({"labels": {"managedFields": "[]"}, "name": "a"}),
                None,
            ),
            (json!({}), json!({}), None),
        ] {
            let value = object(metadata);
            let encoded = Encoded::with_value(value.to_string().into(), 3, &value, vec![]);
            let mut expected = object(without);
            expected["metadata"]["resourceVersion"] = "3".into();
            assert_eq!(encoded.to_value_and_managed_fields().unwrap(), (expected, want));
        }
    }

    #[test]
    fn members_that_are_null_count_as_left_out() {
        #[derive(serde::Deserialize, Debug, PartialEq)]
        struct Image {
            #[serde(default)]
            names: Vec<String>,
            size: u64,
        }
        let read = |text: &str| read::<Vec<Image>>(text.as_bytes());
        assert_eq!(
            read(r#"[{"names": null, "size": 3}, {"names": ["a"], "size": 4}]"#).unwrap(),
            [Image { names: vec![], size: 3 }, Image { names: vec!["a".into()], size: 4 }]
        );
        for wrong in [r#"[{"names": [null], "size": 3}]"#, r#"[{"size": null}]"#, "[{"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn cached_protobuf_matches_the_revision() {
        let schema = crate::schema::for_kind("", "v1", "ConfigMap").unwrap();
        let body = r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"x"}}"#;
        let first = Encoded::new(Bytes::from(body), 7, |_| vec![]).unwrap();
        let version = |e: &Encoded| {
            let message = e.to_kept_message(schema).unwrap();
            let value = protobuf::decode(&protobuf::wrap("v1", "ConfigMap", &message), schema).unwrap();
            value["metadata"]["resourceVersion"].as_str().unwrap().to_owned()
        };
        assert_eq!((version(&first), version(&first)), ("7".into(), "7".into()));
        let second = Encoded { resource_version: 8, ..first.clone() };
        assert_eq!(version(&second), "8");
        assert_eq!(version(&Encoded { resource_version: 9, ..first }), "9");
    }

    #[test]
    fn unused_cached_protobuf_is_evicted() {
        let schema = crate::schema::for_kind("", "v1", "ConfigMap").unwrap();
        let body = r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"x"}}"#;
        let object = Encoded::new(Bytes::from(body), 7, |_| vec![]).unwrap();
        let kept = || object.message.0.lock().is_some();
        object.to_message(schema).unwrap();
        assert!(!kept());
        object.to_kept_message(schema).unwrap();
        assert!(kept() && Message::any_kept());
        object.message.grow_older();
        object.to_message(schema).unwrap();
        object.message.grow_older();
        assert!(kept());
        object.message.grow_older();
        assert!(!kept());
    }

    #[test]
    fn equal_labels_share_memory_and_colliding_ones_keep_their_text() {
        assert!(Arc::ptr_eq(&interned("app"), &interned("app")));
        for text in (0..1000).map(|i| i.to_string()) {
            assert_eq!(*interned(&text), text);
        }
    }

    #[test]
    fn a_metadata_field_is_not_confused_with_a_nested_one() {
        let name = |json| metadata_text(json, "name").ok();
        let nested = r#" {"spec": {"metadata": {"name": "a"}}, "metadata": {"labels": {"name": "b"}, "name": "c\u0026" }}"#;

        assert_eq!(name(nested), Some(Some("c&".to_owned())));
        assert_eq!(name(r#"{"metadata":{},"name":"a"}"#), Some(None));
        for wrong in ["", "<html>", "{}", r#"{"metadata":{"name":1}}"#, r#"{"metadata":{"name":"a"#] {
            assert_eq!(name(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn splices_the_resource_version() {
        for (body, want) in [
            (
                r#"{"kind":"A","metadata":{"name":"x"}}"#,
                r#"{"kind":"A","metadata":{"resourceVersion":"7","name":"x"}}"#,
            ),
            (r#"{"metadata":{}}"#, r#"{"metadata":{"resourceVersion":"7"}}"#),
            (
                r#"{"data":{"metadata":{"a":"\"metadata\":{"}},"metadata":{"name":"x"}}"#,
                r#"{"data":{"metadata":{"a":"\"metadata\":{"}},"metadata":{"resourceVersion":"7","name":"x"}}"#,
            ),
        ] {
            let e = Encoded::new(Bytes::from(body.to_owned()), 7, |_| vec![]).unwrap();
            assert_eq!(String::from_utf8(e.to_json()).unwrap(), want);
        }
    }

    #[test]
    fn only_the_objects_own_managed_fields_are_left_out() {
        let decoded = |json: &'static str| -> Value {
            Encoded::new(json.into(), 7, |_| vec![]).unwrap().decode_without_managed_fields().unwrap()
        };

        let own = decoded(r#"{"metadata":{"managedFields":[{"manager":"]"}],"name":"a"}}"#);
        assert_eq!(
            own["metadata"],
            serde_json::json!({"managedFields": null, "name": "a", "resourceVersion": "7"})
        );
        let of_template = decoded(r#"{"metadata":{},"template":{"metadata":{"managedFields":[{}]}}}"#);
        assert!(of_template["template"]["metadata"]["managedFields"].is_array());
    }
}
