//! Helm's records of a release. Reading them directly spares a process for each chart that needs nothing.

use std::io::{Read, Write};
use std::time::Duration;

use anyhow::{Context, Result};
use api::value::Read as _;
use base64::prelude::{BASE64_STANDARD, Engine};
use client::Client;
use kube::ResourceExt;
use kube::api::{DeleteParams, DynamicObject, ListParams};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::chart::Chart;
use crate::definitions::{Kind, SECRETS};

/// Whoever may write Secrets in the release's namespace can make a record of any unpacked size.
const UNPACKED_BYTES_MAX: u64 = 32 << 20;

/// The last revision of a release.
pub struct Release {
    pub revision: u64,
    /// Whether any revision has succeeded.
    pub was_deployed: bool,
    record: DynamicObject,
    kind: Kind,
}

impl Release {
    pub async fn read(client: &Client, chart: &Chart, namespace: &str) -> Result<Option<Release>> {
        Release::read_last(client, chart, namespace, "").await
    }

    /// The revision whose objects an upgrade replaces: the deployed one, or else the last.
    pub async fn read_current(client: &Client, chart: &Chart) -> Result<Option<Release>> {
        let namespace = chart.target_namespace();
        match Release::read_last(client, chart, namespace, ",status=deployed").await? {
            None => Release::read(client, chart, namespace).await,
            deployed => Ok(deployed),
        }
    }

    async fn read_last(
        client: &Client,
        chart: &Chart,
        namespace: &str,
        more_labels: &str,
    ) -> Result<Option<Release>> {
        let kind = chart.record_kind();
        let api = kind.within(client, namespace);
        let selector =
            ListParams::default().labels(&format!("owner=helm,name={}{more_labels}", chart.name()));
        let records = api.list_metadata(&selector).await.context("list Helm's records of the release")?.items;

        let mut statuses = records.iter().filter_map(|record| record.labels().get("status"));
        let was_deployed = statuses.any(|status| status == "deployed" || status == "superseded");
        let last = records
            .iter()
            .filter_map(|record| {
                Some((record.labels().get("version")?.parse::<u64>().ok()?, record.name_any()))
            })
            .max();
        let Some((revision, name)) = last else { return Ok(None) };

        Ok(Some(Release { revision, was_deployed, record: api.get(&name).await?, kind }))
    }

    pub fn status(&self) -> &str {
        self.record.labels().get("status").map_or("unknown", String::as_str)
    }

    pub fn age(&self) -> Duration {
        let age =
            self.record.creation_timestamp().map(|created| jiff::Timestamp::now().duration_since(created.0));
        age.and_then(|age| age.try_into().ok()).unwrap_or_default()
    }

    pub fn digest(&self) -> String {
        hex::encode(Sha256::digest(self.encoded()))
    }

    fn encoded(&self) -> &str {
        self.record.data.text("data.release")
    }

    /// The record's JSON, with the chart and the user's values.
    pub fn content(&self) -> Result<Value> {
        let mut packed = BASE64_STANDARD.decode(self.encoded())?;
        if self.kind.name == SECRETS.name {
            packed = BASE64_STANDARD.decode(packed)?;
        }

        let mut text = Vec::new();
        flate2::read::GzDecoder::new(packed.as_slice()).take(UNPACKED_BYTES_MAX).read_to_end(&mut text)?;
        serde_json::from_slice(&text).context("Helm's record of the release is damaged or larger than 32 MiB")
    }

    pub fn has_delete_hooks(&self) -> Result<bool> {
        let content = self.content()?;
        let hooks = content.list("hooks").iter();
        let mut events = hooks.filter_map(|hook| hook["events"].as_array()).flatten();
        Ok(events.any(|event| *event == "pre-delete" || *event == "post-delete"))
    }

    /// Deletes this record if a later one exists. `helm install` does not limit the history of its failed attempts.
    pub async fn delete_if_replaced(&self, client: &Client, chart: &Chart) -> Result<()> {
        let namespace = chart.target_namespace();
        if Release::read(client, chart, namespace).await?.is_some_and(|last| last.revision > self.revision) {
            self.kind
                .within(client, namespace)
                .delete(&self.record.name_any(), &DeleteParams::default())
                .await?;
        }
        Ok(())
    }

    /// Helm refuses to touch a release whose operation was interrupted, and has no command to end that operation.
    pub async fn mark_failed(&self, client: &Client) -> Result<()> {
        let mut content = self.content()?;
        *content.pointer_mut("/info/status").context("Helm's record of the release has no status")? =
            json!("failed");

        let mut packer = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        packer.write_all(content.to_string().as_bytes())?;
        let mut encoded = BASE64_STANDARD.encode(packer.finish()?);
        if self.kind.name == SECRETS.name {
            encoded = BASE64_STANDARD.encode(encoded);
        }

        let metadata =
            json!({"resourceVersion": self.record.resource_version(), "labels": {"status": "failed"}});
        self.kind
            .patch(client, &self.record, json!({"metadata": metadata, "data": {"release": encoded}}))
            .await
            .map(drop)
    }
}
