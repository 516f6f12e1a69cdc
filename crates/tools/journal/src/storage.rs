//! Reads and edits the journal in the cluster. Several commands can edit it at once.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use anyhow::{Context, Result};
use client::{ApiError, JsonApi};
use erased::Sort;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Map, Value, json};

use crate::api::SYSTEM;
use crate::entry::Entry;
use crate::journal::Journal;
use crate::stored::{self, CONFIG_MAP};
use crate::wait::Wait;

/// How long a finished entry stays in the journal, and how long the backup of the files that it replaced is kept.
pub const KEPT_FOR: SignedDuration = SignedDuration::from_hours(30 * 24);
/// The most bytes of finished entries that the journal keeps, enough for about 200 restores. The journal must stay
/// small, because every assessment of an application's health reads it.
const FINISHED_BYTES_MAX: usize = 128 << 10;

impl Journal {
    pub async fn read(api: &JsonApi) -> Result<Journal, ApiError> {
        Ok(Journal::stored_in(&find(api).await?))
    }

    /// As [`Journal::read`], but returns an empty journal if the user may not read it.
    pub async fn read_if_allowed(api: &JsonApi) -> Result<Journal, ApiError> {
        match Journal::read(api).await {
            Err(error) if error.code() == Some(403) => Ok(Journal::default()),
            read => read,
        }
    }

    /// As [`Journal::read`], for blocking code.
    pub fn load(api: &JsonApi) -> Result<Journal> {
        Journal::read(api).wait().with_context(|| failed_to("read"))
    }

    /// As [`Journal::read_if_allowed`], for blocking code.
    pub fn load_if_allowed(api: &JsonApi) -> Result<Journal> {
        Journal::read_if_allowed(api).wait().with_context(|| failed_to("read"))
    }

    /// Applies `change` to the stored journal in one write, and returns the result. If another command writes in
    /// between, `change` is applied again, to that command's journal. Records that stay equal are not written. Blocks.
    pub fn edit(api: &JsonApi, change: impl Fn(&mut Journal)) -> Result<Journal> {
        loop {
            let config_map = find(api).wait().with_context(|| failed_to("read"))?;
            let mut journal = Journal::stored_in(&config_map);
            let mut before: BTreeMap<String, String> = journal.entries().flat_map(stored::texts).collect();
            change(&mut journal);
            journal.drop_old_entries(Timestamp::now());

            let mut patch = Map::new();
            for (id, text) in journal.entries().flat_map(stored::texts) {
                if before.remove(&id).as_ref() != Some(&text) {
                    patch.insert(id, text.into());
                }
            }
            patch.extend(before.into_keys().map(|id| (id, Value::Null)));

            if patch.is_empty() {
                return Ok(journal);
            }
            match write(api, &config_map, patch).wait() {
                Err(error) if error.code() == Some(409) => {}
                written => return written.map(|_| journal).with_context(|| failed_to("write")),
            }
        }
    }

    /// Removes the finished entries that are older than [`KEPT_FOR`] or exceed [`FINISHED_BYTES_MAX`], the oldest
    /// first. The newest entry is never removed for its size.
    pub(crate) fn drop_old_entries(&mut self, now: Timestamp) {
        let mut newest_first: Vec<&Entry> = self.entries().rev().collect();
        newest_first.order_by_key(|entry| Reverse(entry.last_written()));

        let mut bytes = 0;
        let mut dropped = Vec::new();
        for (position, entry) in newest_first.iter().enumerate().filter(|(_, entry)| entry.is_finished()) {
            bytes += stored::texts(entry).values().map(String::len).sum::<usize>();
            if position > 0 && bytes > FINISHED_BYTES_MAX
                || now.duration_since(entry.last_written()) > KEPT_FOR
            {
                dropped.push(entry.id.clone());
            }
        }
        self.entries.retain(|entry| !dropped.contains(&entry.id));
    }
}

fn failed_to(verb: &str) -> String {
    format!("{verb} the ConfigMap kube-system/{CONFIG_MAP}")
}

/// Reads the journal's ConfigMap. One that does not exist is returned empty, and without a version.
async fn find(api: &JsonApi) -> Result<ConfigMap, ApiError> {
    Ok(api.find_object(SYSTEM, CONFIG_MAP).await?.unwrap_or_default())
}

/// Sets and removes keys of the ConfigMap. Fails with a conflict unless it is still as it was `read`.
async fn write(api: &JsonApi, read: &ConfigMap, data: Map<String, Value>) -> Result<Value, ApiError> {
    let collection = client::Resource::of::<ConfigMap>().path(SYSTEM);
    let mut object =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CONFIG_MAP}, "data": data});

    let Some(version) = &read.metadata.resource_version else { return api.post(&collection, &object).await };
    object["metadata"]["resourceVersion"] = json!(version);
    api.merge_patch(&format!("{collection}/{CONFIG_MAP}"), &object).await
}
