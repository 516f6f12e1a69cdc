//! Objects in the form that clients request: in another version, and in JSON, YAML or protobuf.

use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::status::Status;
use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use jiff::Timestamp;
use serde_json::Value;

use super::{Entry, encoding, views};
use crate::http::Body;
use crate::http::negotiation::{Accept, Encoding, View};
use crate::http::respond;

/// Objects up to this size are copied into an answer.
const COPIED_BYTES_MAX: usize = 64 << 10;

/// How much of each object a table row carries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IncludeObject {
    None,
    #[default]
    Metadata,
    Object,
}

impl IncludeObject {
    pub fn parse(text: Option<&str>) -> Result<IncludeObject, Status> {
        match text {
            None | Some("" | "Metadata") => Ok(IncludeObject::Metadata),
            Some("None") => Ok(IncludeObject::None),
            Some("Object") => Ok(IncludeObject::Object),
            Some(other) => Err(Status::bad_request(format!(
                "Unable to convert to Table as requested: includeObject: Invalid value: {other:?}: must be 'Metadata', \
                 'Object', 'None', or empty"
            ))),
        }
    }
}

/// The options for rendering objects for one client.
#[derive(Clone, Copy)]
pub struct Show<'a> {
    pub entry: &'a Entry,
    pub accept: Accept,
    pub include: IncludeObject,
    pub now: Timestamp,
}

impl Show<'_> {
    /// Whether clients get stored bytes as they are, those of [current](Entry::is_current) objects.
    pub fn is_verbatim(&self) -> bool {
        self.accept.encoding == Encoding::Json
            && self.accept.view == View::Whole
            && !self.accept.pretty
            && self.entry.is_storage_version()
    }

    /// The object in the version of the request.
    pub fn value(&self, object: &Encoded) -> Result<Value, Status> {
        let mut value: Value = match object.has_resource_version() {
            true => object.to_value().map_err(Status::internal)?,
            false => serde_json::from_slice(&object.body).map_err(Status::internal)?,
        };
        from_storage(self.entry, &mut value)?;
        Ok(value)
    }

    /// The answer with one object.
    pub fn response(&self, code: StatusCode, object: &Encoded) -> Result<Response<Body>, Status> {
        if self.accept.view != View::Whole {
            return views::response(self, code, object);
        }
        if self.is_verbatim() && self.entry.strategy.is_current(object) {
            // One piece, small objects copied: every piece is a frame of its own.
            let body = if object.body.len() <= COPIED_BYTES_MAX {
                let mut json = object.to_json();
                json.push(b'\n');
                Body::full(json)
            } else {
                let end = Bytes::from_static(b"\n");
                Body::Pieces(object.parts().into_iter().filter(|p| !p.is_empty()).chain([end]).collect())
            };
            let mut response = Response::new(body);
            *response.status_mut() = code;
            response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
            return Ok(response);
        }
        if self.accept.encoding == Encoding::Protobuf
            && object.has_resource_version()
            && let Some(schema) = encoding::message_schema(self.entry)
            && let Some(bytes) = encoding::protobuf_object(self.entry, object, schema)
        {
            return Ok(respond::bytes_response(code, Encoding::Protobuf.content_type(), bytes));
        }
        Ok(respond::value(code, &self.value(object)?, self.accept))
    }
}

/// Turns a stored object into the version of `entry`.
pub(super) fn from_storage(entry: &Entry, value: &mut Value) -> Result<(), Status> {
    entry.strategy.read_stored(value)?;
    entry.strategy.to_request(value);
    Ok(())
}

/// A stored object in the version of the entry.
pub fn in_version(entry: &Entry, stored: &Arc<Encoded>) -> Result<Arc<Encoded>, Status> {
    if entry.is_storage_version() && entry.strategy.is_current(stored) {
        return Ok(stored.clone());
    }
    let mut value: Value = serde_json::from_slice(&stored.body).map_err(Status::internal)?;
    from_storage(entry, &mut value)?;
    let body = serde_json::to_vec(&value).map_err(Status::internal)?;
    Ok(Arc::new(stored.with_body(body.into())))
}

/// A stored object in its [working form](crate::resource::Resource).
pub fn working(entry: &Entry, stored: &Encoded) -> Result<Value, Status> {
    let mut value = stored.to_value().map_err(Status::internal)?;
    entry.strategy.read_stored(&mut value)?;
    Ok(value)
}
