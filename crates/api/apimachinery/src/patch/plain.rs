//! A fast path for merge patches of built-in objects that cause no warning and no error. It touches only the top-level fields that
//! the patch names. `None` sends the caller to the general functions, whose messages quote the whole object.

use serde_json::{Map, Value};

use crate::codec::{self, MediaType, Strictness, in_place};
use crate::schema::Schema;

/// A parsed merge patch that changes neither the kind nor the managed fields.
#[derive(Debug)]
pub struct PlainPatch<'a> {
    fields: Map<String, Value>,
    strategic: bool,
    schema: &'a Schema,
}

impl<'a> PlainPatch<'a> {
    pub fn parse(patch: &[u8], strategic: bool, schema: &'a Schema) -> Option<PlainPatch<'a>> {
        let fields = super::parse(patch).ok()??;
        // A directive may affect fields that the patch does not name.
        let special = |name: &String| {
            name.starts_with('$') || matches!(&**name, "apiVersion" | "kind" | "managedFields")
        };
        if fields.keys().any(special) {
            return None;
        }
        if let Some(metadata) = fields.get("metadata")
            && metadata.as_object()?.keys().any(special)
        {
            return None;
        }
        // Duplicate fields are reported for JSON merge patches only.
        if !strategic {
            codec::decode(patch, MediaType::Json, schema, Strictness::Strict).ok()?;
        }
        Some(PlainPatch { fields, strategic, schema })
    }

    /// The patched and normalized object, without managed fields: an update without them keeps the stored ones.
    pub fn apply(self, old: &Value) -> Option<Value> {
        let (old, schema) = (old.as_object()?, self.schema);
        let named = self.fields.keys().map(|name| schema.field(name)).collect::<Option<Vec<_>>>()?;
        let mut new = copy_without(old, "metadata");
        new.insert(
            "metadata".into(),
            copy_without(old.get("metadata")?.as_object()?, "managedFields").into(),
        );
        let mut new = self.merge_into(new.into())?;
        in_place::normalize_fields(new.as_object_mut()?, schema, &named)?;
        Some(new)
    }

    /// The patch of the status, if it changes nothing else in the object with this UID and resource version.
    pub fn into_status(mut self, uid: &str, resource_version: u64) -> Option<StatusPatch<'a>> {
        let holds = |(name, value): (&String, &Value)| match name.as_str() {
            "uid" => value == uid,
            "resourceVersion" => value == itoa::Buffer::new().format(resource_version),
            _ => false,
        };
        let mut status = None;
        for (name, value) in &mut self.fields {
            match (name.as_str(), value) {
                ("metadata", Value::Object(metadata)) if metadata.iter().all(holds) => {}
                ("status", Value::Object(fields)) => status = Some(std::mem::take(fields)),
                _ => return None,
            }
        }
        Some(StatusPatch(PlainPatch { fields: status?, schema: self.schema.member("status")?, ..self }))
    }

    fn merge_into(self, mut target: Value) -> Option<Value> {
        match self.strategic {
            true => super::merge_object(target.as_object_mut()?, self.fields, Some(self.schema)).ok()?,
            false => super::merge(&mut target, self.fields.into()),
        }
        Some(target)
    }
}

/// The part of a patch below `status`.
#[derive(Debug)]
pub struct StatusPatch<'a>(PlainPatch<'a>);

impl StatusPatch<'_> {
    /// The patched and normalized status.
    pub fn apply(self, status: &Value) -> Option<Value> {
        let schema = self.0.schema;
        let mut new = self.0.merge_into(status.clone())?;
        in_place::normalize(&mut new, schema)?;
        Some(new)
    }
}

fn copy_without(fields: &Map<String, Value>, excluded: &str) -> Map<String, Value> {
    let mut copy = Map::new();
    copy.extend(
        fields
            .iter()
            .filter(|(name, _)| *name != excluded)
            .map(|(name, value)| (name.clone(), value.clone())),
    );
    copy
}
