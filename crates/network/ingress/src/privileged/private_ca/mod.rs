//! HTTPS for private names: a CA of the cluster, limited to the IngressClass's `private-domains`, issues and renews
//! the certificates that Ingresses ask for. All state is in Secrets, so any server can go on where another stopped.

mod authority;
mod plan;
mod publish;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use client::{Client, EventType, Informer, Selection};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{ListParams, PostParams};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

pub(crate) use self::authority::SECRET_TYPE;
use self::authority::{Authority, SECRET};
pub use self::publish::{CONFIG_MAP, EARLIER_EXPIRES, earlier_expiry};
use crate::config::claims::record::Record;
use crate::config::table;
use crate::privileged::issuing::wanted::Wanted;
use crate::privileged::issuing::{self, GATHER, Reporter};
use crate::watch::record::WatchedRecord;
use crate::{CLASS, NAMESPACE};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const CERTIFICATES_PER_NAMESPACE: usize = 500;
/// How long [`certificate`] waits for a server to follow a new setting.
const CREATION_SECONDS: u32 = 20;

/// The CA's certificate in PEM, for clients to trust.
pub async fn certificate(client: kube::Client) -> Result<String> {
    let classes = Api::<IngressClass>::all(client.clone()).list(&ListParams::default()).await;
    let domains = table::settings(&classes.context("list the IngressClasses")?.items).private_domains;
    ensure!(
        !domains.is_empty(),
        "the cluster has no valid list of private domains. Set one, such as:\n  \
        kubectl annotate --overwrite ingressclass {CLASS} ingress.isopod.local/private-domains=home.arpa"
    );

    let secrets = Api::<Secret>::namespaced(client, NAMESPACE);
    for _ in 0..CREATION_SECONDS {
        let secret = secrets.get_opt(SECRET).await.context("read the private CA")?;
        match secret.as_ref().map(Authority::read).transpose()? {
            Some(authority) if authority.domains == domains => return Ok(authority.certificate),
            _ => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }
    bail!("no server has made a CA for these private domains yet; see the servers' logs")
}

/// Runs until `shutdown`, once for a cluster. Until there are private domains, it only watches the IngressClasses.
pub async fn run(client: Client, shutdown: CancellationToken) -> Result<()> {
    shutdown.run_until_cancelled(keep_issuing(client)).await;
    Ok(())
}

async fn keep_issuing(client: Client) {
    let changed = Arc::new(Notify::new());
    let classes: Informer<IngressClass> = client.informer();
    let wake = changed.clone();
    classes.subscribe(move |_| wake.notify_one());
    classes.synced().await;
    while table::settings(&classes.list_typed(None)).private_domains.is_empty() {
        changed.notified().await;
    }

    let own_secret: Informer<Secret> =
        client.informer_selected(Selection::namespace(NAMESPACE).with_name(SECRET));
    let mut issuer = Issuer {
        events: Reporter::new(client.recorder("private-ca", "")),
        ingresses: client.informer(),
        secrets: client.informer_selected(Selection::all().with_fields("type=kubernetes.io/tls")),
        record: WatchedRecord::new(&client, &changed),
        client,
    };
    for informer in [issuer.ingresses.raw(), issuer.secrets.raw(), own_secret.raw()] {
        let wake = changed.clone();
        informer.subscribe(move |_| wake.notify_one());
        informer.synced().await;
    }
    issuer.record.synced().await;

    let mut timer = wall_clock::Timer::new();
    loop {
        // Read before the wait, in which their hosts are recorded and the Secrets that come with them arrive.
        let ingresses = issuer.ingresses.list_typed(None);
        tokio::time::sleep(GATHER).await;
        if let Err(error) = issuer.sync(ingresses, &classes.list_typed(None)).await {
            tracing::warn!("failed to issue Ingress certificates from the private CA: {error:#}");
        }
        tokio::select! {
            () = changed.notified() => {}
            () = timer.sleep(CHECK_INTERVAL) => {}
        }
    }
}

struct Issuer {
    client: Client,
    events: Reporter,
    ingresses: Informer<Ingress>,
    secrets: Informer<Secret>,
    record: WatchedRecord,
}

impl Issuer {
    async fn sync(&mut self, mut ingresses: Vec<Ingress>, classes: &[IngressClass]) -> Result<()> {
        let settings = table::settings(classes);
        if settings.private_domains.is_empty() {
            return publish::withdraw(&self.client).await;
        }

        self.events.forget_old();
        let now = Timestamp::now().as_second();
        let authority = self.authority(&settings.private_domains, now).await;
        let recorded = Record::read(self.record.config_map().as_ref())?.claims();
        ingresses.retain(|ingress| table::is_ours(ingress, classes));

        let mut all = plan::certificates(&ingresses, &recorded, &settings);
        // Renewals first, so that new Secrets cannot push them beyond the limit.
        all.sort_by_cached_key(|wanted| {
            (wanted.namespace, self.secrets.get(wanted.namespace, wanted.secret).is_none())
        });
        for of_namespace in all.chunk_by(|a, b| a.namespace == b.namespace) {
            for wanted in of_namespace.iter().take(CERTIFICATES_PER_NAMESPACE) {
                let outcome = match &authority {
                    Ok(authority) => self.issue_if_due(wanted, authority, now).await,
                    Err(error) => Err(anyhow::anyhow!("{error:#}")),
                };
                if let Err(error) = outcome {
                    let message = format!("Secret {} gets no new certificate: {error:#}", wanted.secret);
                    self.events.tell_once(wanted, EventType::Warning, "CertificateFailed", &message);
                }
            }
            for wanted in of_namespace.iter().skip(CERTIFICATES_PER_NAMESPACE) {
                let message =
                    format!("A namespace gets {CERTIFICATES_PER_NAMESPACE} private certificates at most");
                self.events.tell_once(wanted, EventType::Warning, "CertificateRefused", &message);
            }
        }
        publish::certificate(&self.client, &authority?).await
    }

    /// The stored CA, made or brought up to date if need be. A key that cannot be read is never replaced.
    async fn authority(&self, domains: &BTreeSet<String>, now: i64) -> Result<Authority> {
        let secrets = self.client.namespaced::<Secret>(NAMESPACE);
        let stored = secrets.get_opt(SECRET).await.context("read the private CA")?;
        let authority = match stored.as_ref().map(Authority::read).transpose()? {
            Some(authority) if authority.is_current(domains, now) => return Ok(authority),
            earlier => Authority::new(earlier, domains, now)?,
        };

        let mut secret = stored.unwrap_or_default();
        authority.write(&mut secret);
        let params = PostParams::default();
        let written = match secret.metadata.resource_version {
            Some(_) => secrets.replace(SECRET, &params, &secret).await,
            None => secrets.create(&params, &secret).await,
        };
        written.context("store the private CA")?;
        tracing::info!(?domains, "the private CA has a new certificate for browsers to import");
        Ok(authority)
    }

    async fn issue_if_due(&mut self, wanted: &Wanted<'_>, authority: &Authority, now: i64) -> Result<()> {
        let cached = self.secrets.get_typed(wanted.namespace, wanted.secret);
        let is_ours = wanted.due(cached.as_ref(), &authority.name()).is_some();
        if is_ours {
            for refusal in &wanted.refusals {
                self.events.tell_once(wanted, EventType::Warning, "CertificateRefused", refusal);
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
        self.events.tell(wanted, EventType::Normal, "CertificateIssued", &message);
        Ok(())
    }
}
