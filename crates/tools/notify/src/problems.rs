//! Posts the cluster's problems, on one server at a time. The ledger is kept in a ConfigMap, so that a restarted
//! server, or the next leader, repeats nothing.

use std::time::Duration;

use client::{Api, Client, JsonApi, LeaderElection, LeaderElector};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::announcements::Announcer;
use crate::channel::Channel;
use crate::ledger::Ledger;
use crate::outbox::{Outbox, interval};

/// In the namespace `kube-system`.
const CONFIG_MAP: &str = "isopod-notifications";
const KEY: &str = "problems";
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs until `shutdown`.
pub async fn run(
    channel: &Channel,
    delay: Duration,
    client: &Client,
    election: Option<LeaderElection>,
    shutdown: &CancellationToken,
) {
    let Some(election) = election else { return lead(channel, delay, client, shutdown.clone()).await };

    // A lost lease must not end the other tasks: it is often the first sign of the outage that they report.
    while !shutdown.is_cancelled() {
        let elector = LeaderElector::new(client, election.clone());
        elector.run(shutdown.clone(), |leading| lead(channel, delay, client, leading)).await;
    }
}

async fn lead(channel: &Channel, delay: Duration, client: &Client, shutdown: CancellationToken) {
    let api: Api<ConfigMap> = client.namespaced("kube-system");
    let kube = client.kube();
    let Some(mut saved) = shutdown.run_until_cancelled(load(&api, interval(delay))).await else { return };
    let mut outbox = Outbox::new(channel, delay, saved.clone());
    let mut reporter = health::Reporter::new(delay);
    let mut announcer = Announcer::new(channel, interval(delay));
    let json_api = JsonApi::new(kube.clone()).with_timeout(SAVE_TIMEOUT);

    loop {
        let checking = async {
            sleep(interval(delay)).await;
            reporter.report(&kube).await
        };
        let Some(report) = shutdown.run_until_cancelled(checking).await else { return };

        // A shutdown waits from here on: a message that is posted but not recorded would be posted again.
        outbox.update(report.notices).await;

        // With a full disk the store takes no writes, and the ledger in memory has to do.
        if outbox.ledger != saved {
            match save(&api, &outbox.ledger).await {
                Ok(()) => saved = outbox.ledger.clone(),
                Err(error) => {
                    tracing::warn!(%error, "failed to save the list of sent notifications in the ConfigMap kube-system/{CONFIG_MAP}; some may be sent again after a restart")
                }
            }
        }

        if let Err(error) = announcer.update(&json_api).await {
            tracing::warn!(%error, "failed to read or remove the notifications of updates; trying again later");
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
