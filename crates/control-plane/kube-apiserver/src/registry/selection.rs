//! Label and field selectors of a request, as a decision on attributes.

use std::fmt::Display;
use std::sync::Arc;

use apimachinery::object::{Attributes, Encoded};
use apimachinery::selector::{FieldSelector, LabelSelector};
use apimachinery::status::Status;

use super::Entry;
use crate::cache::collection::is_indexed;
use crate::cache::resource::Matches;

/// Which objects of a resource a request is about.
#[derive(Clone, Debug)]
pub struct Selection {
    /// Empty means all.
    pub namespace: String,
    pub labels: LabelSelector,
    pub fields: FieldSelector,
    /// By fields of a custom resource, which has them only once it is defaulted and in the version of the request.
    converted: Option<FieldSelector>,
}

impl Selection {
    pub fn parse(
        entry: &Entry,
        namespace: &str,
        labels: Option<&str>,
        fields: Option<&str>,
    ) -> Result<Selection, Status> {
        let labels = match labels {
            None | Some("") => LabelSelector::everything(),
            Some(text) => LabelSelector::parse(text).map_err(|e| Status::bad_request(e.to_string()))?,
        };
        let fields = match fields {
            None | Some("") => FieldSelector::everything(),
            Some(text) => parse_fields(entry, text)?,
        };
        let (mut stored, mut converted) = (fields, None);
        if entry.strategy.is_unstructured() {
            let of_metadata = |field: &str| field.starts_with("metadata.");
            converted = Some(stored.retained(|field| !of_metadata(field))).filter(|s| !s.is_everything());
            stored = stored.retained(of_metadata);
        }
        Ok(Selection { namespace: namespace.to_owned(), labels, fields: stored, converted })
    }

    /// The key prefix of the selected objects.
    pub fn prefix(&self) -> String {
        if self.namespace.is_empty() { String::new() } else { format!("{}/", self.namespace) }
    }

    /// The key at which a list continues after `key`.
    pub fn after(&self, key: &str) -> String {
        format!("{}\0", key.strip_prefix(&self.prefix()).unwrap_or(key))
    }

    pub fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything() && self.converted.is_none()
    }

    /// The field selector to evaluate on objects in the version of the request, after [`Selection::matcher`]: slow.
    pub fn converted(&self) -> Option<&FieldSelector> {
        self.converted.as_ref()
    }

    /// The objects that [`Selection::converted`] selects. Fails if one of them cannot be converted.
    pub fn filter_converted(
        &self,
        entry: &Entry,
        objects: Vec<Arc<Encoded>>,
    ) -> Result<Vec<Arc<Encoded>>, Status> {
        let Some(selector) = &self.converted else { return Ok(objects) };
        let mut selected = Vec::new();
        for object in objects {
            if entry.strategy.selects_converted(selector, &object)? {
                selected.push(object);
            }
        }
        Ok(selected)
    }

    /// A field other than the namespace, with the value that every selected object has there. It is one that the cache
    /// has an index for, if the selector has such a field.
    pub fn required_field(&self) -> Option<(&str, &str)> {
        let terms =
            self.fields.terms().iter().filter(|term| term.equal && term.field != "metadata.namespace");
        let term = terms.min_by_key(|term| !is_indexed(&term.field, &term.value))?;
        Some((&term.field, &term.value))
    }

    /// The selectors as a shared decision; `None` when everything is selected. The namespace is the prefix's affair.
    pub fn matcher(&self) -> Option<Matches> {
        if self.labels.is_everything() && self.fields.is_everything() {
            return None;
        }
        let (labels, fields) = (self.labels.clone(), self.fields.clone());
        Some(Arc::new(move |a: &Attributes| labels.matches(a) && fields.matches(a)))
    }
}

/// Checks the fields against those the resource can be selected by, and names them as they are stored.
fn parse_fields(entry: &Entry, text: &str) -> Result<FieldSelector, Status> {
    let refused = |why: &dyn Display| Status::bad_request(why.to_string());
    let parsed = FieldSelector::parse(text).map_err(|e| refused(&e))?;
    let mut out = String::new();
    for term in parsed.terms() {
        let stored = entry.strategy.field_label(&term.field);
        if !out.is_empty() {
            out.push(',');
        }
        out.push_str(&stored?);
        out.push_str(if term.equal { "=" } else { "!=" });
        for c in term.value.chars() {
            if matches!(c, '\\' | ',' | '=') {
                out.push('\\');
            }
            out.push(c);
        }
    }
    FieldSelector::parse(&out).map_err(|e| refused(&e))
}
