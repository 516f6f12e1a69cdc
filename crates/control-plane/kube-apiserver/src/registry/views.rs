//! Tables and bare metadata, projected from the objects' stored bytes. A view copies the metadata, and decodes only the
//! members that the resource's columns read.

use std::sync::Arc;

use apimachinery::codec::partial::write_json;
use apimachinery::codec::protobuf;
use apimachinery::object::Encoded;
use apimachinery::status::Status;
use bytes::Bytes;
use http::{Response, StatusCode};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::output::{IncludeObject, Show};
use super::{chunks, encoding, meta};
use crate::http::Body;
use crate::http::negotiation::{Accept, Encoding, View};
use crate::http::respond;
use crate::resource::Resource;

const METADATA: &str = "PartialObjectMetadata";
const METADATA_LIST: &str = "PartialObjectMetadataList";

/// An object whose bytes need no further conversion.
struct Item {
    /// In the version of the request.
    shown: Arc<Encoded>,
    /// In its [working form](Resource), from which the cells are made.
    working: Arc<Encoded>,
}

impl Item {
    fn new(show: &Show<'_>, stored: Arc<Encoded>) -> Result<Item, Status> {
        let strategy = &show.entry.strategy;
        if show.entry.is_storage_version() && strategy.is_current(&stored) {
            return Ok(Item { shown: stored.clone(), working: stored });
        }

        let mut value = show.value(&stored)?;
        if stored.has_resource_version() {
            meta::clear(&mut value, "resourceVersion");
        }
        let mut body = Vec::with_capacity(stored.body.len());
        write_json(&mut body, &value);

        let converted = stored.with_body(body.into());
        let splice = if stored.has_resource_version() { converted.splice } else { 0 };
        let shown = Arc::new(Encoded { splice, ..converted });
        let working = if strategy.works_in_request_version() { shown.clone() } else { stored };
        Ok(Item { shown, working })
    }

    /// Empty if the object has none.
    fn resource_version(&self) -> String {
        let shown = Some(&self.shown).filter(|shown| shown.has_resource_version());
        shown.map(|shown| shown.resource_version.to_string()).unwrap_or_default()
    }
}

/// Writes one client's view of objects as JSON.
struct Writer {
    strategy: Arc<dyn Resource>,
    accept: Accept,
    include: IncludeObject,
    now: Timestamp,
    /// The names of the StorageClasses whose rows must not call them the default.
    superseded_defaults: Vec<String>,
}

impl Writer {
    fn new(show: &Show<'_>) -> Writer {
        let Show { entry, accept, include, now } = *show;
        Writer { strategy: entry.strategy.clone(), accept, include, now, superseded_defaults: Vec::new() }
    }

    /// Opens an object of the view's API version, up to the value of its metadata.
    fn open(&self, kind: &str, out: &mut Vec<u8>) {
        let version = self.accept.view_version();
        for text in [r#"{"kind":""#, kind, r#"","apiVersion":""#, version, r#"","metadata":"#] {
            out.extend_from_slice(text.as_bytes());
        }
    }

    /// Opens a table or a list, up to its first element.
    fn open_list(&self, metadata: &Value, with_columns: bool) -> Vec<u8> {
        let is_table = self.accept.view == View::Table;
        let mut out = Vec::new();
        self.open(if is_table { "Table" } else { METADATA_LIST }, &mut out);
        write_json(&mut out, metadata);

        if is_table {
            out.extend_from_slice(br#","columnDefinitions":"#);
            write_json(&mut out, &with_columns.then(|| self.strategy.columns()).into());
        }
        out.extend_from_slice(if is_table { br#","rows":["# } else { br#","items":["# });
        out
    }

    fn element(&self, item: &Item, out: &mut Vec<u8>) -> Result<(), Status> {
        if self.accept.view == View::Table {
            return self.row(item, out);
        }
        self.metadata(item, out);
        Ok(())
    }

    fn metadata(&self, item: &Item, out: &mut Vec<u8>) {
        self.open(METADATA, out);
        item.shown.write_metadata(out);
        out.push(b'}');
    }

    fn row(&self, item: &Item, out: &mut Vec<u8>) -> Result<(), Status> {
        let mut object = item.working.project(self.strategy.projection()).map_err(Status::internal)?;
        // A custom resource's column may show it.
        if self.strategy.is_unstructured() && item.shown.has_resource_version() {
            meta::set(&mut object, "resourceVersion", item.resource_version());
        }

        let mut cells = self.strategy.cells(&object, self.now);
        debug_assert!(
            self.strategy.is_unstructured()
                || item.working.to_value().is_ok_and(|whole| self.strategy.cells(&whole, self.now) == cells),
            "the row of {} reads a member that its projection lacks",
            item.working.name()
        );
        if self.superseded_defaults.iter().any(|name| name == item.shown.name()) {
            cells[0] = item.shown.name().into();
        }

        out.extend_from_slice(br#"{"cells":"#);
        write_json(out, &cells.into());
        if let Some(conditions) = self.strategy.row_conditions(&object) {
            out.extend_from_slice(br#","conditions":"#);
            write_json(out, &conditions);
        }

        if self.include != IncludeObject::None {
            out.extend_from_slice(br#","object":"#);
        }
        match self.include {
            IncludeObject::None => {}
            IncludeObject::Metadata => self.metadata(item, out),
            IncludeObject::Object => item.shown.write_json(out),
        }
        out.push(b'}');
        Ok(())
    }

    /// The view of one object by itself.
    fn single(&self, item: &Item, with_columns: bool) -> Result<Vec<u8>, Status> {
        let is_table = self.accept.view == View::Table;
        let mut out = match is_table {
            true => self.open_list(&json!({"resourceVersion": item.resource_version()}), with_columns),
            false => Vec::new(),
        };

        self.element(item, &mut out)?;
        if is_table {
            out.extend_from_slice(b"]}");
        }
        Ok(out)
    }

    /// The object's metadata as a protobuf message without envelope.
    fn message(&self, item: &Item) -> Result<Bytes, Status> {
        let schema = encoding::metadata_schema().ok_or_else(|| Status::internal("metadata has no schema"))?;
        let mut json = Vec::with_capacity(item.shown.body.len().min(chunks::CHUNK_BYTES));
        self.metadata(item, &mut json);
        Ok(protobuf::transcode_message(&json, schema).map_err(Status::internal)?.into())
    }

    fn enveloped(&self, item: &Item) -> Result<Vec<u8>, Status> {
        Ok(protobuf::wrap(self.accept.view_version(), METADATA, &self.message(item)?))
    }

    /// The answer with the JSON of a view, in the layout and encoding that the client has asked for.
    fn respond(&self, code: StatusCode, mut json: Vec<u8>) -> Result<Response<Body>, Status> {
        if is_compact_json(self.accept) {
            json.push(b'\n');
            return Ok(respond::bytes_response(code, Encoding::Json.content_type(), json));
        }
        Ok(respond::value(code, &serde_json::from_slice(&json).map_err(Status::internal)?, self.accept))
    }
}

fn is_compact_json(accept: Accept) -> bool {
    accept.encoding == Encoding::Json && !accept.pretty
}

/// An object that the server has computed, and which has no resource version.
pub fn computed(object: &Value) -> Arc<Encoded> {
    let encoded = Encoded::with_value(object.to_string().into(), 0, object, Vec::new());
    Arc::new(Encoded { splice: 0, ..encoded })
}

/// The answer with the view of one object.
pub fn response(show: &Show<'_>, code: StatusCode, object: &Encoded) -> Result<Response<Body>, Status> {
    let (writer, item) = (Writer::new(show), Item::new(show, Arc::new(object.clone()))?);
    match show.accept.encoding {
        Encoding::Protobuf => {
            Ok(respond::bytes_response(code, Encoding::Protobuf.content_type(), writer.enveloped(&item)?))
        }
        Encoding::Json | Encoding::Yaml => writer.respond(code, writer.single(&item, true)?),
    }
}

/// The frame of a watch with the view of one object. Only the first table of a watch has the column definitions.
pub fn event(show: &Show<'_>, kind: &str, object: &Encoded, with_columns: bool) -> Result<Bytes, Status> {
    let (writer, item) = (Writer::new(show), Item::new(show, Arc::new(object.clone()))?);
    if show.accept.encoding == Encoding::Protobuf {
        return Ok(protobuf::watch_frame(kind, &writer.enveloped(&item)?).into());
    }

    let view = writer.single(&item, with_columns)?;
    Ok([br#"{"type":""#, kind.as_bytes(), br#"","object":"#, &view, b"}\n"].concat().into())
}

/// The answer with the view of a list, whose own metadata is `metadata`.
pub async fn list(
    show: &Show<'_>,
    objects: Vec<Arc<Encoded>>,
    metadata: &Value,
) -> Result<Response<Body>, Status> {
    let mut writer = Writer::new(show);
    if show.accept.view == View::Table && show.entry.rules.resource == "storageclasses" {
        let classes: Result<Vec<Value>, Status> = objects.iter().map(|class| show.value(class)).collect();
        writer.superseded_defaults = api::table::superseded_defaults(&classes?);
    }

    let mut retained = chunks::retained(&objects);
    let items = chunks::in_turns(objects, |object| Item::new(show, object)).await?;
    if show.accept.encoding == Encoding::Protobuf {
        let messages = chunks::in_turns(items, |item| writer.message(&item)).await?;
        return chunks::protobuf_list(show.accept.view_version(), METADATA_LIST, metadata, messages);
    }

    let mut json = writer.open_list(metadata, true);
    if !is_compact_json(show.accept) {
        for (position, item) in items.iter().enumerate() {
            json.extend((position > 0).then_some(b','));
            writer.element(item, &mut json)?;
        }
        json.extend_from_slice(b"]}");
        return writer.respond(StatusCode::OK, json);
    }

    if !show.entry.is_storage_version() {
        retained += items.iter().map(|item| item.shown.body.len()).sum::<usize>();
    }
    chunks::json_list(json, items, retained, move |item, out| writer.element(item, out))
}
