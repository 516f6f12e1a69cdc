//! Journals for the tests of this crate and of those that build on it.

use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::Value;

use crate::{Entry, Journal};

/// Makes a journal from a JSON object that has each stored record under its ID.
pub fn journal(records: Value) -> Journal {
    let records = records.as_object().expect("an object of records");
    let data = records.iter().map(|(id, record)| (id.clone(), record.to_string())).collect();
    Journal::stored_in(&ConfigMap { data: Some(data), ..ConfigMap::default() })
}

/// As [`journal`], but returns only the first entry.
pub fn entry(records: Value) -> Entry {
    journal(records).entries.remove(0)
}

/// The reverse of [`journal`].
pub fn records(journal: &Journal) -> Value {
    let texts = journal.entries().flat_map(crate::stored::texts);
    texts.map(|(id, text)| (id, text.parse::<Value>().expect("JSON"))).collect()
}
