//! Reads built-in objects as upstream or an earlier release stored them: in protobuf or JSON, in an older version, or
//! without today's defaults. Beyond this module, every object is defaulted JSON in the storage version.

mod retired;
#[cfg(test)]
mod tests;

use api::features::Features;
use api::strategy::Rules;
use apimachinery::codec::partial::{self, Mask, write_fields, write_json};
use apimachinery::codec::{self, Strictness, protobuf};
use apimachinery::object::in_order;
use apimachinery::resources::{ResourceInfo, api_version};
use apimachinery::schema::{self, Schema};
use bytes::Bytes;
use serde_json::Value;

use super::meta;
use crate::cache::{Decoder, ParseError};

/// The decoder of one built-in resource.
pub struct BuiltInDecoder {
    group: &'static str,
    version: &'static str,
    kind: &'static str,
    api_version: String,
    schema: Option<&'static Schema>,
    rules: &'static Rules,
    /// How the JSON of an object in the storage version begins.
    head: String,
}

impl BuiltInDecoder {
    /// `group` is the group in which the resource is stored.
    pub fn new(info: &ResourceInfo, group: &'static str) -> BuiltInDecoder {
        let version = info.storage_version();
        let api_version = api_version(group, version);
        BuiltInDecoder {
            group,
            version,
            kind: info.kind,
            schema: schema::for_kind(group, version, info.kind),
            rules: api::strategy(group, info.resource),
            head: format!(r#"{{"kind":"{}","apiVersion":"{api_version}","#, info.kind),
            api_version,
        }
    }

    /// Leaves out the defaults of the features that are off.
    #[must_use]
    pub fn with_features(self, features: Features) -> BuiltInDecoder {
        BuiltInDecoder { rules: self.rules.with_features(features), ..self }
    }

    fn unknown(&self, api_version: &str) -> ParseError {
        ParseError::UnknownKind { api_version: api_version.to_owned(), kind: self.kind.to_owned() }
    }

    /// The schema that describes objects of this kind in `api_version`.
    pub fn schema_in(&self, api_version: &str) -> Result<&'static Schema, ParseError> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        schema::for_kind(group, version, self.kind)
            .or(self.schema.filter(|_| retired::has_current_layout(api_version)))
            .ok_or_else(|| self.unknown(api_version))
    }

    fn parse(&self, stored: &[u8]) -> Result<Value, ParseError> {
        if stored.starts_with(b"{") {
            return serde_json::from_slice(stored).map_err(ParseError::Json);
        }

        let envelope = protobuf::unwrap(stored).map_err(ParseError::Decode)?;
        if envelope.kind != self.kind {
            return Err(ParseError::UnknownKind { api_version: envelope.api_version, kind: envelope.kind });
        }
        protobuf::decode(stored, self.schema_in(&envelope.api_version)?).map_err(ParseError::Decode)
    }

    fn normalize(&self, object: &mut Value) {
        meta::clear(object, "resourceVersion");
        if let Some(schema) = self.schema {
            apimachinery::defaults::apply(object, schema);
        }
        self.rules.defaults(object);
    }

    fn convert(&self, mut object: Value) -> Result<Value, ParseError> {
        let stored_in = object["apiVersion"].as_str().unwrap_or(&self.api_version).to_owned();
        if stored_in == self.api_version {
            return Ok(object);
        }

        if stored_in == "apiextensions.k8s.io/v1beta1" {
            retired::convert_definition(&mut object);
        } else {
            // An unknown version may have fields that a mere change of its name would lose.
            self.schema_in(&stored_in)?;
            retired::keep_meaning(&mut object, &stored_in);
        }
        api::convert::convert(&mut object, self.group, self.version);

        let schema = self.schema.ok_or_else(|| self.unknown(&self.api_version))?;
        Ok(codec::normalize(&object, schema, Strictness::Ignore).map_err(ParseError::Decode)?.value)
    }
}

impl Decoder for BuiltInDecoder {
    fn is_native(&self, stored: &[u8]) -> bool {
        // Upstream's JSON ends with a newline.
        stored.starts_with(self.head.as_bytes()) && stored.ends_with(b"}")
    }

    fn decode(&self, stored: &Bytes) -> Result<(Value, Bytes), ParseError> {
        let mut object = self.convert(self.parse(stored)?)?;
        self.normalize(&mut object);

        let fields = object.as_object().ok_or(ParseError::NotAnObject)?;
        let mut json = Vec::with_capacity(stored.len());
        write_fields(&mut json, in_order(fields), |out: &mut Vec<u8>, _: &str, value: &Value| {
            write_json(out, value)
        });

        // Most objects are unchanged, and go on sharing their bytes with the store.
        let body = if json == stored[..] { stored.clone() } else { Bytes::copy_from_slice(&json) };
        Ok((object, body))
    }

    /// Managed fields have no defaults, and would take half of the time of a large cluster's start.
    fn decode_if_current(&self, stored: &[u8]) -> Option<Value> {
        const MANAGED: &str = "managedFields";
        const UNREAD: Mask = Mask(&[("metadata", Mask(&[(MANAGED, Mask::ALL)]))]);
        fn metadata(object: &mut Value) -> Option<&mut serde_json::Map<String, Value>> {
            object.get_mut("metadata")?.as_object_mut()
        }
        if !self.is_native(stored) {
            return None;
        }

        let (mut object, undecoded) = partial::decode(stored, UNREAD)?;
        let placeholder = metadata(&mut object)?.remove_entry(MANAGED);
        self.normalize(&mut object);

        metadata(&mut object)?.extend(placeholder);
        let is_current = undecoded.encode(&object) == stored;
        metadata(&mut object)?.remove(MANAGED);
        is_current.then_some(object)
    }
}
