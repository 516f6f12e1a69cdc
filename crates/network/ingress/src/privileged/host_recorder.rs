//! The one writer of the record of hosts.

use std::sync::Arc;
use std::time::Duration;

use client::{Client, Informer, Selection};
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::config::claims::Claims;
use crate::config::claims::record::{CONFIG_MAP, GRACE_SECONDS, Record};
use crate::config::gateway::attach::Input;
use crate::config::gateway::hosts;
use crate::config::table;
use crate::watch::gateways::Watched;
use crate::watch::record::WatchedRecord;
use crate::{HTTP_PORT, HTTPS_PORT, NAMESPACE, PROXY_LABEL};

/// Claims that arrive within this time of each other are ranked by the age of their objects.
const BATCH_PERIOD: Duration = Duration::from_millis(50);
const RETRY_SECONDS: i64 = 5;

struct Recorder {
    client: Client,
    ingresses: Informer<Ingress>,
    classes: Informer<IngressClass>,
    proxies: Informer<EndpointSlice>,
    gateways: Watched,
    record: WatchedRecord,
    serves_sites: watch::Sender<bool>,
    /// Until when the ports stay in use, in seconds since 1970. Ingresses without a host leave no trace in the record.
    ports_used_until: i64,
}

/// Records which namespace claimed each host first. Runs until `shutdown`, once for a cluster.
///
/// `serves_sites` is set to whether sites need ports 80 and 443 of the nodes, which they do during a short absence too.
pub async fn record_hosts(
    client: Client,
    serves_sites: watch::Sender<bool>,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let changed = Arc::new(Notify::new());
    let recorder = Recorder {
        ingresses: client.informer(),
        classes: client.informer(),
        proxies: client.informer_selected(Selection::namespace(NAMESPACE).with_labels(PROXY_LABEL)),
        gateways: Watched::new(&client, &changed),
        record: WatchedRecord::new(&client, &changed),
        client,
        serves_sites,
        ports_used_until: 0,
    };
    shutdown.run_until_cancelled(recorder.run(changed)).await;
    Ok(())
}

impl Recorder {
    async fn run(mut self, changed: Arc<Notify>) {
        for informer in [self.ingresses.raw(), self.classes.raw(), self.proxies.raw()] {
            let wake = changed.clone();
            informer.subscribe(move |_| wake.notify_one());
            informer.synced().await;
        }
        self.record.synced().await;

        let mut timer = wall_clock::Timer::new();
        loop {
            self.gateways.synced().await;
            let now = Timestamp::now().as_second();
            match self.sync(now).await {
                Some(next) => {
                    let delay = Duration::from_secs(next.abs_diff(now));
                    tokio::select! {
                        () = changed.notified() => {}
                        () = timer.sleep(delay) => {}
                    }
                }
                None => changed.notified().await,
            }
            tokio::time::sleep(BATCH_PERIOD).await;
        }
    }

    /// Returns when to look again even if nothing changes.
    async fn sync(&mut self, now: i64) -> Option<i64> {
        let classes = self.classes.list_typed(None);
        let mut ingresses = self.ingresses.list_typed(None);
        ingresses.retain(|ingress| table::is_ours(ingress, &classes));
        let claims = hosts::claims(&Input {
            http_port: HTTP_PORT,
            https_port: HTTPS_PORT,
            ingress_claims: table::claims(&ingresses),
            ..self.gateways.read().unwrap_or_default()
        });

        let (has_claims, next) = match self.store(&claims, now).await {
            Ok(record) => (!record.is_empty(), record.next_expiry()),
            Err(error) => {
                tracing::warn!(
                    "failed to save which namespace may use each Ingress and Gateway hostname; will retry: {error:#}"
                );
                (true, Some(now + RETRY_SECONDS))
            }
        };

        self.ports_used_until =
            if ingresses.is_empty() { self.ports_used_until.min(now + GRACE_SECONDS) } else { i64::MAX };
        let serves_sites = (has_claims || now < self.ports_used_until) && !self.proxies.raw().is_empty();
        self.serves_sites.send_if_modified(|served| std::mem::replace(served, serves_sites) != serves_sites);

        let release = Some(self.ports_used_until).filter(|until| ingresses.is_empty() && now < *until);
        next.into_iter().chain(release).min()
    }

    async fn store(&self, claims: &Claims, now: i64) -> anyhow::Result<Record> {
        let map = self.record.config_map();
        let stored = Record::read(map.as_ref())?;
        let record = stored.updated(claims, now);
        if record == stored {
            return Ok(record);
        }

        let mut map = map.unwrap_or_default();
        record.write(&mut map)?;
        let maps = self.client.namespaced::<ConfigMap>(NAMESPACE);
        let params = PostParams::default();
        let outcome = match map.metadata.resource_version {
            Some(_) => maps.replace(CONFIG_MAP, &params, &map).await,
            None => maps.create(&params, &map).await,
        };
        match outcome {
            Ok(_) => Ok(record),
            // The informer lags, and will report the newer record.
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(record),
            Err(error) => Err(error.into()),
        }
    }
}
