//! HTTPS for private names: a CA of the cluster issues and renews the certificates that Ingresses ask for. All state is in
//! Secrets, so any server can go on where another stopped.
//!
//! Three sets of names are kept apart. Devices trust the CA for the name constraints in `authority`. It issues for the
//! [`PrivateNames`], which may be fewer. Nodes trust it only for the registries in the administrator's `private-domains`.

mod authority;
mod commands;
mod plan;
mod publish;
mod store;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use client::{Client, EventRecorder, EventType, Informer, Selection, reference};
use erased::Sort;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::jiff::Timestamp;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::authority::Authority;
pub(crate) use self::authority::SECRET_TYPE;
pub use self::commands::{Widened, certificate, create_if_unused, has_issued, overview, widen};
use self::plan::ClusterNames;
pub use self::publish::{CONFIG_MAP, EARLIER_EXPIRES, earlier_expiry};
use self::store::IfUnused;
use crate::NAMESPACE;
use crate::config::claims::record::Record;
use crate::config::overview::HttpsOverview;
use crate::config::private_names::CA_SECRET;
pub use crate::config::private_names::{PrivateNames, RESERVED_DOMAINS};
use crate::config::settings::Settings;
use crate::config::table;
use crate::privileged::acme::HOLDERS;
use crate::privileged::issuing::wanted::{self, Wanted};
use crate::privileged::issuing::{self, GATHER, Reporter};
use crate::watch::cluster_certificates;
use crate::watch::record::WatchedRecord;
use crate::watch::server_names::WatchedServerNames;

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const CERTIFICATES_PER_NAMESPACE: usize = 500;

/// What the CA has to know about the cluster.
#[derive(Clone)]
pub struct Config {
    /// The domain of Services and pods, for which the CA does not issue.
    pub cluster_domain: String,
}

/// Runs until `shutdown`, once for a cluster. It also publishes the [`HttpsOverview`]. It makes a CA only if the
/// IngressClass asks for one, and sets no timer without one.
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> Result<()> {
    shutdown.run_until_cancelled(keep_issuing(config, client)).await;
    Ok(())
}

async fn keep_issuing(config: Config, client: Client) {
    let changed = Arc::new(Notify::new());
    let one = |namespace: &str, name: &str| Selection::namespace(namespace).with_name(name);
    let mut issuer = Issuer {
        config,
        events: Reporter::new(client.recorder("private-ca", "")),
        class_events: client.recorder("ingress", ""),
        reported_problem: None,
        classes: client.informer(),
        ingresses: client.informer(),
        secrets: client.informer_selected(Selection::all().with_fields("type=kubernetes.io/tls")),
        own_secret: client.informer_selected(one(NAMESPACE, CA_SECRET)),
        acme_hosts: client.informer_selected(one(NAMESPACE, HOLDERS)),
        published: client.informer_selected(one(HttpsOverview::NAMESPACE, HttpsOverview::CONFIG_MAP)),
        record: WatchedRecord::new(&client, &changed),
        server_names: WatchedServerNames::new(&client, &changed),
        client,
    };
    for informer in [
        issuer.classes.raw(),
        issuer.ingresses.raw(),
        issuer.secrets.raw(),
        issuer.own_secret.raw(),
        issuer.acme_hosts.raw(),
        issuer.published.raw(),
    ] {
        let wake = changed.clone();
        informer.subscribe(move |_| wake.notify_one());
        informer.synced().await;
    }
    issuer.record.synced().await;
    issuer.server_names.synced().await;

    let mut timer = wall_clock::Timer::new();
    loop {
        // Read before the wait, in which their hosts are recorded and the Secrets that come with them arrive.
        let ingresses = issuer.ingresses.list_typed(None);
        tokio::time::sleep(GATHER).await;

        let interval = match issuer.sync(ingresses).await {
            Ok(()) if issuer.own_secret.raw().is_empty() => {
                changed.notified().await;
                continue;
            }
            Ok(()) => CHECK_INTERVAL,
            Err(error) => {
                tracing::warn!("failed to issue Ingress certificates from the private CA: {error:#}");
                RETRY_INTERVAL
            }
        };
        tokio::select! {
            () = changed.notified() => {}
            () = timer.sleep(interval) => {}
        }
    }
}

struct Issuer {
    config: Config,
    client: Client,
    events: Reporter,
    class_events: EventRecorder,
    /// The latest that was reported of the default certificate.
    reported_problem: Option<String>,
    classes: Informer<IngressClass>,
    ingresses: Informer<Ingress>,
    secrets: Informer<Secret>,
    own_secret: Informer<Secret>,
    acme_hosts: Informer<ConfigMap>,
    published: Informer<ConfigMap>,
    record: WatchedRecord,
    server_names: WatchedServerNames,
}

impl Issuer {
    async fn sync(&mut self, mut ingresses: Vec<Ingress>) -> Result<()> {
        let classes = self.classes.list_typed(None);
        ingresses.retain(|ingress| table::is_ours(ingress, &classes));
        let settings = table::settings(&classes).with_console(&ingresses);
        let stored = self.own_secret.get_typed(NAMESPACE, CA_SECRET);
        let acme = self.acme_hosts.get_typed(NAMESPACE, HOLDERS);
        let acme_hosts = acme.map(|map| map.data.unwrap_or_default().into_keys().collect());
        let mut overview = HttpsOverview {
            private_ca: None,
            private_names: PrivateNames::new(&settings, stored.as_ref(), acme_hosts),
            cluster_certificates: cluster_certificates::read(&self.secrets, &self.server_names, &settings),
        };

        self.events.forget_old();
        self.report_default_certificate(&classes, &overview);
        if stored.is_some() {
            self.report_hosts_left_out(&ingresses, &overview);
        }

        let outcome = match overview.private_names.is_empty() {
            true => publish::withdraw(&self.client).await,
            false => self.issue(&ingresses, &settings, &mut overview).await,
        };

        // Last, since commands take it as the sign that the settings are in effect.
        let present = self.published.get_typed(HttpsOverview::NAMESPACE, HttpsOverview::CONFIG_MAP);
        outcome.and(publish::for_users(&self.client, &overview, present).await)
    }

    fn report_default_certificate(&mut self, classes: &[IngressClass], overview: &HttpsOverview) {
        let problem = &overview.cluster_certificates.default_problem;
        if let Some(message) = problem.as_ref().filter(|_| *problem != self.reported_problem) {
            tracing::warn!("{message}");
            for class in classes.iter().filter(|class| table::is_our_class(class)) {
                self.class_events.warning(&reference(class), "InvalidDefaultCertificate", message);
            }
        }
        self.reported_problem.clone_from(problem);
    }

    /// Warns about reserved hosts that get no certificate, and about certificates that are not going to be renewed.
    fn report_hosts_left_out(&mut self, ingresses: &[Ingress], overview: &HttpsOverview) {
        let now = Timestamp::now().as_second();
        for wanted in wanted::by(ingresses, |_, _| None) {
            let secret = self.secrets.get_typed(wanted.namespace, wanted.secret);
            let counts_on_ca = |host: &&&str| match &secret {
                Some(secret) => has_issued(secret),
                None => overview.private_names.is_reserved(host),
            };
            let advice =
                wanted.listed.iter().filter(counts_on_ca).find_map(|host| overview.advice(host, now));

            if let Some(advice) = advice {
                let message = format!("Secret {} gets no new certificate. {advice}", wanted.secret);
                self.events.record_once(&wanted, EventType::Warning, "CertificateRefused", &message);
            }
        }
    }

    /// Issues what is due, and puts the CA's certificate into the overview.
    async fn issue(
        &mut self,
        ingresses: &[Ingress],
        settings: &Settings,
        overview: &mut HttpsOverview,
    ) -> Result<()> {
        let updated = store::update(&self.client.kube(), settings, IfUnused::Leave).await;
        // The CA has just been deleted, which the informer is about to report.
        let Some(authority) = updated.transpose() else { return Ok(()) };
        overview.private_ca = authority.as_ref().ok().map(|authority| authority.for_devices().pem.clone());

        let now = Timestamp::now().as_second();
        let recorded = Record::read(self.record.config_map().as_ref())?.claims();
        let servers = self.server_names.read()?;
        let cluster = ClusterNames { domain: self.config.cluster_domain.clone(), servers };
        let mut all = plan::certificates(ingresses, &recorded, settings, &overview.private_names, &cluster);

        let is_new = |wanted: &Wanted<'_>| self.secrets.get(wanted.namespace, wanted.secret).is_none();
        let is_covered = |host: &&str| overview.covers(host, now);
        all.retain(|wanted| !(is_new(wanted) && wanted.listed.iter().all(is_covered)));
        // Renewals first, so that new Secrets cannot push them beyond the limit.
        all.order_by_key(|wanted| (wanted.namespace, is_new(wanted)));

        for of_namespace in all.chunk_by(|a, b| a.namespace == b.namespace) {
            for wanted in of_namespace.iter().take(CERTIFICATES_PER_NAMESPACE) {
                let outcome = match &authority {
                    Ok(authority) => self.issue_if_due(wanted, authority, now).await,
                    Err(error) => Err(anyhow::anyhow!("{error:#}")),
                };
                if let Err(error) = outcome {
                    let message = format!("Secret {} gets no new certificate: {error:#}", wanted.secret);
                    self.events.record_once(wanted, EventType::Warning, "CertificateFailed", &message);
                }
            }
            for wanted in of_namespace.iter().skip(CERTIFICATES_PER_NAMESPACE) {
                let message =
                    format!("A namespace gets {CERTIFICATES_PER_NAMESPACE} private certificates at most");
                self.events.record_once(wanted, EventType::Warning, "CertificateRefused", &message);
            }
        }
        publish::for_nodes(&self.client, &authority?, &overview.private_names.listed).await
    }

    async fn issue_if_due(&mut self, wanted: &Wanted<'_>, authority: &Authority, now: i64) -> Result<()> {
        let cached = self.secrets.get_typed(wanted.namespace, wanted.secret);
        let is_ours = wanted.due(cached.as_ref(), &authority.name()).is_some();
        if is_ours {
            for refusal in &wanted.refusals {
                self.events.record_once(wanted, EventType::Warning, "CertificateRefused", refusal);
            }
        }
        if !plan::is_due(wanted, cached.as_ref(), authority, now) {
            return Ok(());
        }

        // The informer lags, and has no Secrets of other types.
        let earlier = self.client.namespaced::<Secret>(wanted.namespace).get_opt(wanted.secret).await?;
        if !plan::is_due(wanted, earlier.as_ref(), authority, now)
            || issuing::is_for_cert_manager(&self.client, wanted).await?
        {
            return Ok(());
        }

        let (chain, key) = authority.sign(&wanted.hosts, now)?;
        let secret = wanted.secret(earlier, &authority.name(), &chain, &key);
        issuing::write(&self.client, wanted, &secret, false).await?;

        let hosts = wanted.hosts.join(", ");
        let message = format!("Secret {} has a new certificate of the private CA for {hosts}", wanted.secret);
        self.events.record(wanted, EventType::Normal, "CertificateIssued", &message);
        Ok(())
    }
}
