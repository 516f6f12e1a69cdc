//! Stored objects as bytes for clients.

use apimachinery::codec::protobuf;
use apimachinery::object::Encoded;
use apimachinery::schema::Schema;
use apimachinery::status::Status;
use bytes::Bytes;
use serde_json::Value;

use super::Entry;
use crate::encode::decoding::check_kind;
use crate::http::negotiation::View;

/// Completes an object of the server's own making: kind, version, schema defaults.
pub fn complete(object: &mut Value, entry: &Entry) -> Result<(), Status> {
    check_kind(object, entry.shape())?;
    if let Some(schema) = entry.strategy.schema() {
        apimachinery::defaults::apply(object, schema);
    }
    Ok(())
}

/// Whether objects of this entry can be shown in protobuf.
pub fn has_protobuf(entry: &Entry, view: View) -> bool {
    match view {
        View::Whole => entry.strategy.protobuf_schema().is_some(),
        View::Metadata => metadata_schema().is_some(),
        View::Table => false,
    }
}

pub fn metadata_schema() -> Option<&'static Schema> {
    apimachinery::schema::builtin("io.k8s.apimachinery.pkg.apis.meta.v1.PartialObjectMetadata")
}

/// The schema by which stored objects become protobuf as they are: of built-in kinds in their storage version.
pub fn message_schema(entry: &Entry) -> Option<&'static Schema> {
    entry.strategy.protobuf_schema().filter(|_| entry.is_storage_version())
}

/// One object in protobuf, straight from the stored bytes.
pub fn protobuf_object(entry: &Entry, object: &Encoded, schema: &Schema) -> Option<Vec<u8>> {
    let message = object.to_message(schema).ok()?;
    Some(protobuf::wrap(&entry.api_version(), &entry.kind, &message))
}

/// One frame of a protobuf watch, straight from the stored bytes.
pub fn protobuf_event(kind: &str, entry: &Entry, object: &Encoded, schema: &Schema) -> Option<Bytes> {
    Some(protobuf::watch_frame(kind, &protobuf_object(entry, object, schema)?).into())
}
