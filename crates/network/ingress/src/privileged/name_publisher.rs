//! Publishes the servers' names, which proxies and issuers cannot know otherwise.
//!
//! Every server publishes the names of all, without an election. So a new name is reserved as soon as its server
//! starts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use client::Client;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::sync::Notify;

use crate::NAMESPACE;
use crate::config::server_names::{self, CONFIG_MAP, KEY};
use crate::watch::server_names::WatchedServerNames;

/// No watch reports that a server has been removed.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Between attempts, and between the writes of servers that disagree for a moment.
const PAUSE: Duration = Duration::from_secs(1);
/// The first attempts may fail while the cluster starts.
const WARN_EVERY_FAILURES: u32 = 30;

/// Keeps the ConfigMap up to date, and never returns. `read_names` gets the names of all servers, stopped ones too.
pub async fn publish_server_names<F>(client: Client, read_names: impl Fn() -> F)
where
    F: Future<Output = Result<BTreeSet<String>>>,
{
    let changed = Arc::new(Notify::new());
    let published = WatchedServerNames::new(&client, &changed);
    published.synced().await;

    let mut failures: u32 = 0;
    loop {
        // Read first, so that names which another server publishes meanwhile are not overwritten.
        let present = published.read().ok();
        let outcome = match read_names().await {
            Ok(names) if present.as_ref() == Some(&names) => Ok(()),
            Ok(names) => write(&client, &names).await,
            Err(error) => Err(error),
        };
        tokio::time::sleep(PAUSE).await;

        match outcome {
            Ok(()) => {
                failures = 0;
                let _ = tokio::time::timeout(CHECK_INTERVAL, changed.notified()).await;
            }
            Err(error) => {
                failures += 1;
                if failures.is_multiple_of(WARN_EVERY_FAILURES) {
                    tracing::warn!("failed to publish the servers' names; will retry: {error:#}");
                }
            }
        }
    }
}

async fn write(client: &Client, names: &BTreeSet<String>) -> Result<()> {
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CONFIG_MAP},
        "data": {KEY: server_names::text(names)}});
    let params = PatchParams::apply("isopod").force();
    let config_maps = client.namespaced::<ConfigMap>(NAMESPACE);

    let written = config_maps.patch(CONFIG_MAP, &params, &Patch::Apply(object)).await;
    written.with_context(|| format!("write the ConfigMap {NAMESPACE}/{CONFIG_MAP}"))?;
    tracing::info!(?names, "published the servers' names, at which tenants get no trusted site");
    Ok(())
}
