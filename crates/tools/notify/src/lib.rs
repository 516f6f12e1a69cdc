//! Posts the problems of a cluster that last, and their end, to a URL.
//!
//! `survey` finds the problems, `ledger` decides which of them are news (pure), and `webhook` posts those. The ledger is
//! kept in a ConfigMap, so that a restarted server, or the next leader, repeats nothing.

#![forbid(unsafe_code)]

mod ledger;
mod survey;
mod webhook;

use std::time::Duration;

use backoff::Backoff;
use client::{Api, Client};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
pub use webhook::Webhook;

use crate::ledger::Ledger;

/// In the namespace `kube-system`.
const CONFIG_MAP: &str = "isopod-notifications";
const KEY: &str = "problems";
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5 * 60);

#[derive(Clone)]
pub struct Config {
    pub webhook: Webhook,
    /// How long a problem lasts before it is posted.
    pub delay: Duration,
    /// Names the sender in each message.
    pub server_name: String,
}

/// Runs until `shutdown`. Only one server of a cluster may run it at a time.
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) {
    let api: Api<ConfigMap> = client.namespaced("kube-system");
    let kube = client.kube();
    let interval = (config.delay / 10).clamp(Duration::from_secs(1), Duration::from_secs(60));
    let Some(mut saved) = shutdown.run_until_cancelled(load(&api, interval)).await else { return };
    let mut ledger = saved.clone();
    let mut retries = Backoff::new(interval, RETRY_DELAY_MAX).delays();
    let mut next_attempt = Instant::now();

    loop {
        let surveying = async {
            sleep(interval).await;
            survey::everything(&kube).await
        };
        let Some(survey) = shutdown.run_until_cancelled(Box::pin(surveying)).await else { return };
        let now = Timestamp::now();
        ledger.observe(survey, now, config.delay);

        // A shutdown waits from here on: a message that is posted but not recorded would be posted again.
        let news = ledger.news(now, config.delay);
        if !news.is_empty() && Instant::now() >= next_attempt {
            match config.webhook.post(&config.server_name, &news).await {
                Ok(()) => {
                    tracing::info!(items = news.len(), "posted a notification");
                    ledger.posted(&news);
                    retries.reset();
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to post a notification to --notify-url; trying again later");
                    next_attempt = Instant::now() + retries.next_delay();
                }
            }
        }

        // With a full disk the store takes no writes, and the ledger in memory has to do.
        if ledger != saved {
            match save(&api, &ledger).await {
                Ok(()) => saved = ledger.clone(),
                Err(error) => {
                    tracing::warn!(%error, "failed to save the list of sent notifications in the ConfigMap kube-system/{CONFIG_MAP}; some may be sent again after a restart")
                }
            }
        }
    }
}

async fn load(api: &Api<ConfigMap>, retry_delay: Duration) -> Ledger {
    let stored = loop {
        match api.get_opt(CONFIG_MAP).await {
            Ok(stored) => break stored,
            Err(error) => {
                tracing::warn!(%error, "failed to read the list of sent notifications from the ConfigMap kube-system/{CONFIG_MAP}; trying again")
            }
        }
        sleep(retry_delay).await;
    };

    let Some(text) = stored.and_then(|stored| stored.data?.remove(KEY)) else { return Ledger::default() };
    serde_json::from_str(&text).unwrap_or_else(|error| {
        tracing::warn!(%error, "the ConfigMap kube-system/{CONFIG_MAP} is damaged; notifications of ongoing problems will be sent again");
        Ledger::default()
    })
}

async fn save(api: &Api<ConfigMap>, ledger: &Ledger) -> anyhow::Result<()> {
    let text = serde_json::to_string(ledger)?;
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CONFIG_MAP}, "data": {KEY: text}});
    let params = PatchParams::apply("isopod").force();
    timeout(SAVE_TIMEOUT, api.patch(CONFIG_MAP, &params, &Patch::Apply(object))).await??;
    Ok(())
}
