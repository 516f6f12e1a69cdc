//! Automatic HTTPS: orders certificates by ACME, and renews them.
//!
//! There are two issuers, each with a leader and a [`ledger`] of its own, which says when the CA may be asked.
//! [`wildcards`] orders for whole domains. The one here fills the Secrets that Ingresses name: [`owners`] says whose a
//! host is, [`wanted`] which certificates are due, and [`http01`] proves control through the proxies.
//!
//! Both go through [`issuance`], in which [`renewal`] asks the CA when to renew, and [`order`] for a certificate.
//! All state is in the API, so any server can go on where another stopped.

mod http01;
mod issuance;
mod ledger;
mod order;
pub(crate) mod owners;
mod renewal;
pub mod wildcards;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use client::{Client, EventType, Informer, Selection};
use erased::Sort;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use serde_json::json;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::config::certificates::Certificate;
use crate::config::claims::record::Record;
use crate::config::private_names::{CA_SECRET, PrivateNames};
use crate::config::settings::Settings;
use crate::config::table;
use crate::privileged::issuing::wanted::{self, RETRY, Wanted};
use crate::privileged::issuing::{self, GATHER, Reporter};
use crate::watch::cluster_certificates;
use crate::watch::gateways::Watched;
use crate::watch::record::WatchedRecord;
use crate::watch::server_names::WatchedServerNames;
use crate::{NAMESPACE, PROXY_LABEL};
pub use dns_challenge::Config as DnsConfig;
use http01::Http01;
use issuance::{Issuance, LOOK_EVERY_SECONDS, apply, now, time};
pub(super) use order::ACCOUNT_SECRET;
pub use order::{Config, Sending};
use owners::{Holders, Owners};

const LEDGER: &str = "isopod-acme";
pub(super) const HOLDERS: &str = "isopod-acme-hosts";
/// A cluster certificate that expires sooner does not stand in for a host's own.
const COVERED_FOR_SECONDS: i64 = 24 * 3600;

struct Issuer {
    issuance: Issuance,
    server_names: WatchedServerNames,
    client: Client,
    events: Reporter,
    ingresses: Informer<Ingress>,
    classes: Informer<IngressClass>,
    secrets: Informer<Secret>,
    proxies: Informer<EndpointSlice>,
    gateways: Watched,
    record: WatchedRecord,
    /// Why the latest attempt failed, for each certificate that is due, by [`secret_name`].
    failures: BTreeMap<String, String>,
}

/// Runs until `shutdown`, once for a cluster. After each look at the Ingresses, `report` gets all current failures.
pub async fn run(config: Config, client: Client, report: impl Fn(Vec<String>), shutdown: CancellationToken) {
    let changed = Arc::new(Notify::new());
    let mut issuer = Issuer {
        issuance: Issuance::new(config, client.clone(), LEDGER),
        server_names: WatchedServerNames::new(&client, &changed),
        events: Reporter::new(client.recorder("acme", "")),
        ingresses: client.informer(),
        classes: client.informer(),
        secrets: client.informer_selected(Selection::all().with_fields("type=kubernetes.io/tls")),
        proxies: client.informer_selected(Selection::namespace(NAMESPACE).with_labels(PROXY_LABEL)),
        gateways: Watched::new(&client, &changed),
        record: WatchedRecord::new(&client, &changed),
        failures: BTreeMap::new(),
        client,
    };
    let work = async {
        for informer in
            [issuer.ingresses.raw(), issuer.classes.raw(), issuer.secrets.raw(), issuer.proxies.raw()]
        {
            let wake = changed.clone();
            informer.subscribe(move |_| wake.notify_one());
            informer.synced().await;
        }
        let mut timer = wall_clock::Timer::new();
        loop {
            tokio::time::sleep(GATHER).await;
            let next = match issuer.step().await {
                Ok(next) => {
                    report(
                        issuer
                            .failures
                            .iter()
                            .map(|(secret, why)| format!("Secret {secret}: {why}"))
                            .collect(),
                    );
                    next
                }
                Err(error) => {
                    tracing::warn!("postponing all ACME certificate orders: {error:#}");
                    report(vec![format!("{error:#}")]);
                    i64::MAX
                }
            };

            let seconds = (next - now()).clamp(0, LOOK_EVERY_SECONDS);
            tokio::select! {
                () = changed.notified() => {}
                () = timer.sleep(Duration::from_secs(seconds.unsigned_abs())) => {}
            }
        }
    };
    shutdown.run_until_cancelled(work).await;
}

fn secret_name(wanted: &Wanted<'_>) -> String {
    format!("{}/{}", wanted.namespace, wanted.secret)
}

/// What became of a certificate that is due.
enum Outcome {
    Ordered,
    NotBefore(i64),
    LeftToOthers,
}

impl Issuer {
    /// Places one order at most, since Ingresses may change meanwhile. Returns the time for the next step.
    async fn step(&mut self) -> Result<i64> {
        self.gateways.synced().await;
        self.record.synced().await;
        self.server_names.synced().await;
        self.events.forget_old();
        let (classes, mut ours) = (self.classes.list_typed(None), self.ingresses.list_typed(None));
        let owners = self
            .owners(&ours, &classes)
            .await
            .context("failed to check which namespace may use each Ingress hostname")?;
        ours.retain(|ingress| table::is_ours(ingress, &classes));
        let mut next = i64::MAX;
        let settings = table::settings(&classes).with_console(&ours);
        let ca = self
            .client
            .namespaced::<Secret>(NAMESPACE)
            .get_opt(CA_SECRET)
            .await
            .context("read the private CA")?;
        let private =
            PrivateNames::new(&settings, ca.as_ref(), Some(owners.holders.keys().cloned().collect()));
        self.leave_out_covered(&mut ours, &settings);
        let mut all = wanted::by(&ours, |host, namespace| match private.contains(host) {
            true => Some("it is within private-domains, and needs a secret of its own".to_owned()),
            false => owners.refusal(host, namespace),
        });
        all.retain(|wanted| wanted.listed.iter().any(|host| !private.contains(host)));
        // Renewals first, so that new hosts cannot use up the limits that they need.
        all.order_by_key(|wanted| self.secrets.get(wanted.namespace, wanted.secret).is_none());

        let mut still_due = BTreeSet::new();
        for wanted in all {
            let secret = self.secrets.get_typed(wanted.namespace, wanted.secret);
            let Some(due) = self.issuance.due(&wanted, secret.as_ref()).await else { continue };
            for refusal in &wanted.refusals {
                self.events.record_once(&wanted, EventType::Warning, "CertificateRefused", refusal);
            }
            if wanted.hosts.is_empty() {
                continue;
            }
            let outcome = if due > now() { Ok(Outcome::NotBefore(due)) } else { self.attempt(&wanted).await };
            match outcome {
                Ok(Outcome::Ordered) => return Ok(0),
                Ok(Outcome::NotBefore(time)) => {
                    next = next.min(time);
                    still_due.extend((due <= now()).then(|| secret_name(&wanted)));
                }
                Ok(Outcome::LeftToOthers) => {}
                Err(error) => {
                    let message = format!("Secret {} gets no certificate yet: {error:#}", wanted.secret);
                    self.events.record_once(&wanted, EventType::Warning, "CertificateFailed", &message);
                    self.failures.insert(secret_name(&wanted), format!("{error:#}"));
                    still_due.insert(secret_name(&wanted));
                }
            }
        }

        self.failures.retain(|secret, _| still_due.contains(secret));
        Ok(next)
    }

    /// Removes the hosts that a cluster certificate serves, or is going to. A host stays if its Secret already has it
    /// from this CA, since a pod may use that Secret too.
    fn leave_out_covered(&self, ingresses: &mut [Ingress], settings: &Settings) {
        let cluster = cluster_certificates::read(&self.secrets, &self.server_names, settings);
        let is_covered = |host: &str| {
            settings.wildcard_domain_of(host).is_some() || cluster.covers(host, now() + COVERED_FOR_SECONDS)
        };
        let is_issued = |namespace: &str, secret: &str, host: &str| {
            let secret =
                self.secrets.get_typed(namespace, secret).filter(|secret| self.issuance.is_issuer_of(secret));
            let certificate = secret.and_then(|secret| Certificate::of_secret(&secret).ok());
            certificate.is_some_and(|certificate| certificate.names.iter().any(|name| name == host))
        };

        for ingress in ingresses {
            let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
            for tls in ingress.spec.iter_mut().flat_map(|spec| spec.tls.iter_mut().flatten()) {
                let (Some(hosts), Some(secret)) = (&mut tls.hosts, &tls.secret_name) else { continue };
                hosts.retain(|host| !is_covered(host) || is_issued(namespace, secret, host));
            }
        }
    }

    async fn owners(&self, ingresses: &[Ingress], classes: &[IngressClass]) -> Result<Owners> {
        let named = owners::named(ingresses, &self.gateways.read().unwrap_or_default());
        let servers = self.server_names.read()?;
        let holders = self.holders().await?;
        let recorded = Record::read(self.record.config_map().as_ref())?.claims();
        let settings = table::settings(classes).with_console(ingresses);

        let mut owners = Owners {
            granted: settings.acme_hosts,
            exclusive_hosts: settings.exclusive_hosts,
            servers,
            holders,
            recorded,
            named,
        };
        if owners.release() {
            apply(&self.client, HOLDERS, json!(owners.holders))
                .await
                .context("free hosts that are no longer named")?;
        }
        Ok(owners)
    }

    async fn holders(&self) -> Result<Holders> {
        let map = self.client.namespaced::<ConfigMap>(NAMESPACE).get_opt(HOLDERS).await;
        let map = map.context("read who has which host")?;
        // Its existence shows `isopod compose` that certificates are ordered, even before the first one.
        if map.is_none() {
            apply(&self.client, HOLDERS, json!({}))
                .await
                .context("create the record of who has which host")?;
        }
        Ok(map.and_then(|map| map.data).unwrap_or_default())
    }

    /// From now on, another namespace cannot stop the renewal by naming a host.
    async fn hold(&self, wanted: &Wanted<'_>) -> Result<()> {
        let mut holders = self.holders().await?;
        holders.extend(wanted.hosts.iter().map(|host| (host.clone(), wanted.namespace.to_owned())));
        apply(&self.client, HOLDERS, json!(holders)).await
    }

    async fn attempt(&mut self, wanted: &Wanted<'_>) -> Result<Outcome> {
        let ledger = self.issuance.ledger().await?;
        let hosts = wanted.hosts.join(", ");
        let retry = wanted.retry();
        let allowed = ledger.next(wanted.namespace, &wanted.hosts, retry.as_deref());
        if allowed > now() {
            let mut message = format!("The next order for {hosts} is at {}", time(allowed));
            let another_retry = format!("{} again", retry.unwrap_or_default());
            if ledger.next(wanted.namespace, &wanted.hosts, Some(&another_retry)) < allowed {
                message += &format!(". To retry sooner, set the Ingress's annotation {RETRY} to a new value");
            }
            self.events.record_once(wanted, EventType::Normal, "CertificateDelayed", &message);
            return Ok(Outcome::NotBefore(allowed));
        }
        // The informer lags, and has no secrets of other types.
        let secrets = self.client.namespaced::<Secret>(wanted.namespace);
        let earlier = secrets.get_opt(wanted.secret).await?;
        let is_due = self.issuance.due(wanted, earlier.as_ref()).await.is_some_and(|due| due <= now());
        if !is_due
            || issuing::is_for_cert_manager(&self.client, wanted)
                .await
                .context("look for cert-manager's Certificates")?
        {
            return Ok(Outcome::LeftToOthers);
        }
        let proxies = self.proxies();
        anyhow::ensure!(!proxies.is_empty(), "no node serves Ingresses");

        let begun = self.issuance.begin(wanted, earlier, ledger, wanted.namespace, retry.as_deref()).await?;
        self.events.record(
            wanted,
            EventType::Normal,
            "CertificateOrdered",
            &format!("Ordering a certificate for {hosts}"),
        );
        let mut proof = Http01 { client: &self.client, proxies: &proxies };
        match self.issuance.complete(wanted, begun, &mut proof).await {
            Ok(()) => {
                self.failures.remove(&secret_name(wanted));
                let message = format!("Secret {} has a new certificate for {hosts}", wanted.secret);
                self.events.record(wanted, EventType::Normal, "CertificateIssued", &message);
                if let Err(error) = self.hold(wanted).await {
                    tracing::warn!("failed to record which namespace owns the hostnames {hosts}: {error:#}");
                }
            }
            Err(error) => {
                self.failures.insert(secret_name(wanted), format!("{error:#}"));
                self.events.record(
                    wanted,
                    EventType::Warning,
                    "CertificateFailed",
                    &format!("No certificate for {hosts}: {error:#}"),
                );
            }
        }
        Ok(Outcome::Ordered)
    }

    /// Where the proxies take plain requests.
    fn proxies(&self) -> Vec<SocketAddr> {
        let of_slice = |slice: EndpointSlice| {
            let port = slice.ports?.into_iter().find(|port| port.name.as_deref() == Some("http"))?.port?;
            let address =
                slice.endpoints.into_iter().flatten().flat_map(|endpoint| endpoint.addresses).next()?;
            Some(SocketAddr::new(address.parse().ok()?, port.try_into().ok()?))
        };
        self.proxies.list_typed(None).into_iter().filter_map(of_slice).collect()
    }
}
