//! Encoding and decoding of request and response bodies, independent of the served resources.

pub mod decoding;
pub mod patching;

use apimachinery::codec::partial::{write_fields, write_json};
use apimachinery::codec::{self, protobuf};
use apimachinery::object::{InOrder, in_order};
use apimachinery::schema::Schema;
use bytes::Bytes;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use crate::http::negotiation::{Accept, Encoding};

/// The schema an object is encoded by, from its own kind and version.
fn schema_of(value: &Value) -> Option<&'static Schema> {
    let text = |name: &str| value.get(name).and_then(Value::as_str).unwrap_or_default();
    let (group, version) = text("apiVersion").split_once('/').unwrap_or(("", text("apiVersion")));
    let kind = text("kind");
    apimachinery::schema::for_kind(group, version, kind)
        .or_else(|| apimachinery::schema::builtin(&format!("io.k8s.apimachinery.pkg.apis.meta.v1.{kind}")))
}

/// Serializes a value to JSON: fields of built-in types keep their order, those of custom resources are sorted by name.
struct Ordered<'a>(&'a Value);

impl Ordered<'_> {
    /// The fields of an object of a built-in type.
    fn built_in(&self) -> Option<&Map<String, Value>> {
        let own = |members: &Map<String, Value>| {
            let text = |name: &str| members.get(name).and_then(Value::as_str);
            match (text("apiVersion"), text("kind")) {
                (Some("meta.k8s.io/v1"), Some(_)) => true,
                (Some(version), Some(kind)) => {
                    let (group, version) = version.split_once('/').unwrap_or(("", version));
                    let known = |kind| apimachinery::schema::for_kind(group, version, kind).is_some();
                    known(kind) || kind.strip_suffix("List").is_some_and(known)
                }
                _ => false,
            }
        };
        self.0.as_object().filter(|members| own(members))
    }

    fn write_compact(&self, out: &mut Vec<u8>) {
        match self.built_in() {
            Some(members) => write_fields(out, in_order(members), |out, _, value| write_json(out, value)),
            None => write_json(out, self.0),
        }
    }
}

impl Serialize for Ordered<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.built_in() {
            Some(members) => InOrder(members).serialize(serializer),
            None => self.0.serialize(serializer),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The caller may fall back to JSON.
    #[error("the kind has no protobuf form")]
    NoProtobuf,
}

pub fn encode_value(value: &Value, accept: Accept) -> Result<Vec<u8>, EncodeError> {
    match accept.encoding {
        Encoding::Json if accept.pretty => Ok(codec::numbers::to_vec_pretty(&Ordered(value))?),
        Encoding::Json => {
            let mut out = Vec::with_capacity(128);
            Ordered(value).write_compact(&mut out);
            out.push(b'\n');
            Ok(out)
        }
        Encoding::Yaml => Ok(codec::encode_yaml(value)),
        Encoding::Protobuf => {
            let schema = schema_of(value).ok_or(EncodeError::NoProtobuf)?;
            Ok(protobuf::encode(value, schema))
        }
    }
}

/// One frame of a watch.
pub fn encode_event(kind: &str, object: &Value, accept: Accept) -> Option<Bytes> {
    if accept.encoding == Encoding::Protobuf {
        let object = encode_value(object, accept).ok()?;
        return Some(protobuf::watch_frame(kind, &object).into());
    }
    let mut out = Vec::with_capacity(256);
    out.extend_from_slice(b"{\"type\":\"");
    out.extend_from_slice(kind.as_bytes());
    out.extend_from_slice(b"\",\"object\":");
    Ordered(object).write_compact(&mut out);
    out.extend_from_slice(b"}\n");
    Some(out.into())
}
