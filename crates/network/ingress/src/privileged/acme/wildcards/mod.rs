//! Orders wildcard certificates for the IngressClass's `wildcard-domains`, and proves control of them by DNS.
//!
//! [`plan`] says which are needed. They are cluster certificates in `kube-system`, so no key reaches a site's namespace.
//! [`dns01`] answers the CA's challenges, with records that the [`journal`] keeps track of.

mod dns01;
mod journal;
mod plan;

use std::collections::{BTreeMap, HashMap};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use backoff::Backoff;
use client::{Client, EventType, Informer, Selection, reference};
use dns_challenge::Solver;
use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference, Secret};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::api::{DeleteParams, Preconditions};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::dns01::Dns01;
use self::journal::PendingRecords;
pub use self::plan::Directory;
use self::plan::{Plan, SECRET_PREFIX, Wildcard};
use crate::NAMESPACE;
use crate::config::certificates::Certificate;
use crate::config::cluster_certificates::LABEL;
use crate::config::settings::Settings;
use crate::config::table;
use crate::privileged::acme::issuance::{Issuance, LOOK_EVERY_SECONDS, now, time};
use crate::privileged::acme::order::Config;
use crate::privileged::issuing::wanted::{DIRECTORY, RETRY};
use crate::privileged::issuing::{GATHER, Reporter};
use crate::watch::cluster_certificates;
use crate::watch::gateways::Watched;
use crate::watch::server_names::WatchedServerNames;

/// The Secret in `kube-system` with the DNS provider's credentials.
pub const CREDENTIALS: &str = "isopod-acme-dns";
const DOMAINS_ANNOTATION: &str = "ingress.isopod.local/wildcard-domains";
const LEDGER: &str = "isopod-acme-dns-orders";
/// All wildcards share the ledger's allowance for one namespace, under this name.
const PAYER: &str = "domains";
/// Marks the Secret of an inherited wildcard: one for a subdomain that is not listed. It is renewed, but no new one is
/// issued.
const INHERITED_LABEL: &str = "ingress.isopod.local/requested-by";
/// For what has failed at the DNS provider.
const RETRIES: Backoff = Backoff::exact(Duration::from_secs(15), Duration::from_secs(15 * 60));
/// How often the DNS provider's credentials are tested, so that a revoked token is noticed before the next renewal.
const TRIAL_EVERY_SECONDS: i64 = 24 * 3600;
/// A longer wait for the rate limits is a problem.
const TOLERATED_DELAY_SECONDS: i64 = 5 * 60;

/// The ACME directories of the other servers, by the servers' names.
pub type Directories = BTreeMap<String, Directory>;
/// A read of the [`Directories`] that is under way.
pub type Reading = Pin<Box<dyn Future<Output = Result<Directories>> + Send>>;
/// Reads the [`Directories`].
pub type ReadDirectories = Arc<dyn Fn() -> Reading + Send + Sync>;

/// Returns once there is a wildcard domain or a record to remove. Until then, it only watches the IngressClasses.
pub async fn until_needed(client: &Client) {
    let changed = Arc::new(Notify::new());
    let classes: Informer<IngressClass> = client.informer();
    let wake = changed.clone();
    classes.subscribe(move |_| wake.notify_one());
    classes.synced().await;

    let journal = client.namespaced::<ConfigMap>(NAMESPACE).get_opt(journal::CONFIG_MAP).await;
    if matches!(journal, Ok(Some(_))) {
        return;
    }
    let is_asked =
        |settings: Settings| !settings.wildcard_domains.is_empty() || has_invalid_domains(&settings);
    while !is_asked(table::settings(&classes.list_typed(None))) {
        changed.notified().await;
    }
}

fn has_invalid_domains(settings: &Settings) -> bool {
    settings.invalid.iter().any(|key| key == DOMAINS_ANNOTATION)
}

/// Runs until `shutdown`, once for a cluster. After each look at the domains, `report` gets all current failures.
pub async fn run(
    config: Config,
    other_directories: ReadDirectories,
    client: Client,
    report: impl Fn(Vec<String>) + Send + Sync + 'static,
    shutdown: CancellationToken,
) {
    let changed = Arc::new(Notify::new());
    let mut issuer = Issuer {
        dns: config.dns.clone(),
        directory: config.directory.clone(),
        server_names: WatchedServerNames::new(&client, &changed),
        other_directories,
        issuance: Issuance::new(config, client.clone(), LEDGER),
        journal: PendingRecords(client.clone()),
        report: Box::new(report),
        events: Reporter::new(client.recorder("acme", "")),
        classes: client.informer(),
        ingresses: client.informer(),
        secrets: client.informer_selected(Selection::all().with_fields("type=kubernetes.io/tls")),
        credentials: client.informer_selected(Selection::namespace(NAMESPACE).with_name(CREDENTIALS)),
        gateways: Watched::new(&client, &changed),
        state: State::default(),
        client,
    };

    let work = async {
        for informer in
            [issuer.classes.raw(), issuer.ingresses.raw(), issuer.secrets.raw(), issuer.credentials.raw()]
        {
            let wake = changed.clone();
            informer.subscribe(move |_| wake.notify_one());
            informer.synced().await;
        }

        let mut timer = wall_clock::Timer::new();
        loop {
            tokio::time::sleep(GATHER).await;
            let next = issuer.step().await;

            let seconds = (next - now()).clamp(0, LOOK_EVERY_SECONDS);
            tokio::select! {
                () = changed.notified() => {}
                () = timer.sleep(Duration::from_secs(seconds.unsigned_abs())) => {}
            }
        }
    };
    shutdown.run_until_cancelled(work).await;
}

struct Issuer {
    dns: dns_challenge::Config,
    directory: String,
    server_names: WatchedServerNames,
    other_directories: ReadDirectories,
    issuance: Issuance,
    journal: PendingRecords,
    report: Box<dyn Fn(Vec<String>) + Send + Sync>,
    events: Reporter,
    client: Client,
    classes: Informer<IngressClass>,
    ingresses: Informer<Ingress>,
    secrets: Informer<Secret>,
    credentials: Informer<Secret>,
    gateways: Watched,
    state: State,
}

/// What has been tried since the administrator last changed the credentials or asked for a retry.
#[derive(Default)]
struct State {
    /// Changes with either.
    version: String,
    /// Of the credentials, by domain.
    trials: HashMap<String, Attempts>,
    clean_up: Attempts,
    /// Why the last order has failed, for each domain that is due.
    failed_orders: HashMap<String, String>,
}

/// The repetitions of something that needs the DNS provider.
#[derive(Default)]
struct Attempts {
    next: i64,
    failures: u32,
    error: Option<String>,
}

impl Attempts {
    fn postpone(&mut self, error: Option<String>) {
        self.failures += 1;
        self.next = now() + RETRIES.after(self.failures).as_secs().cast_signed();
        self.error = error;
    }
}

/// A certificate that is due, and the objects that get its events.
struct Due<'a> {
    wildcard: &'a Wildcard,
    event_targets: Vec<ObjectReference>,
}

fn is_inherited(secret: &Secret) -> bool {
    secret.metadata.labels.as_ref().is_some_and(|all| all.contains_key(INHERITED_LABEL))
}

fn is_automatic(secret: &Secret) -> bool {
    secret.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(DIRECTORY))
}

fn domain_of(secret: &Secret) -> Option<&str> {
    secret.metadata.name.as_deref()?.strip_prefix(SECRET_PREFIX)
}

impl Issuer {
    /// Places one order at most, since the sites may change meanwhile. Returns the time for the next step.
    async fn step(&mut self) -> i64 {
        self.gateways.synced().await;
        self.server_names.synced().await;
        self.events.forget_old();
        let mut classes = self.classes.list_typed(None);
        classes.retain(table::is_our_class);
        let class_references = Vec::from_iter(classes.iter().map(reference));

        let plan = self.plan(&classes);
        for (site, refusal) in &plan.refusals {
            self.events.record_once_on(
                std::slice::from_ref(site),
                EventType::Warning,
                "CertificateRefused",
                refusal,
            );
        }
        self.forget_unneeded(&plan).await;

        let solver = self.solver(&classes);
        let mut problems = Vec::from_iter(self.clean_up(solver.as_ref().ok()).await);
        if has_invalid_domains(&table::settings(&classes)) {
            let message =
                format!("The annotation {DOMAINS_ANNOTATION} is not a list such as example.com,example.org");
            self.events.record_once_on(&class_references, EventType::Warning, "CertificateFailed", &message);
            problems.push(message);
        }

        let servers = self.server_names.read();
        let directories = (self.other_directories)().await;

        let mut next = i64::MAX;
        let mut all_due = vec![];
        for wildcard in &plan.wildcards {
            let secret = self.secrets.get_typed(NAMESPACE, &wildcard.secret);
            let Some(due) = self.issuance.due(&wildcard.wanted(), secret.as_ref()).await else {
                let message = format!(
                    "Secret {NAMESPACE}/{} has another certificate, which is not renewed",
                    wildcard.secret
                );
                self.events.record_once_on(
                    &class_references,
                    EventType::Warning,
                    "CertificateRefused",
                    &message,
                );
                continue;
            };

            let is_due = due <= now();
            if !is_due {
                next = next.min(due);
                self.state.failed_orders.remove(&wildcard.domain);
            }
            if !is_due && !wildcard.is_listed() {
                continue;
            }

            let is_current_from = |url: &str| wildcard.wanted().due(secret.as_ref(), url) > Some(now());
            let disagreement = match &directories {
                Ok(others) => plan::disagreement(&self.directory, others, is_current_from),
                Err(error) => Some(format!("read the other servers' ACME directories: {error:#}")),
            };

            // Sites get events only while they have no valid certificate.
            let mut event_targets = class_references.clone();
            let certificate = secret.and_then(|secret| Certificate::of_secret(&secret).ok());
            if certificate.is_none_or(|certificate| certificate.expires <= now()) {
                event_targets.extend(wildcard.sites.iter().cloned());
            }

            let obstacle = match &solver {
                Ok(solver) => self.try_credentials(solver, &wildcard.listed_domain, &class_references).await,
                Err(error) => Some(format!("{error:#}")),
            };
            let obstacle =
                obstacle.or_else(|| servers.as_ref().err().map(ToString::to_string)).or(disagreement);
            if let Some(why) = obstacle.as_ref().or(self.state.failed_orders.get(&wildcard.domain)) {
                let message = format!("No new certificate for *.{}: {why}", wildcard.domain);
                self.events.record_once_on(&event_targets, EventType::Warning, "CertificateFailed", &message);
                problems.push(message);
            }
            all_due.extend((is_due && obstacle.is_none()).then_some(Due { wildcard, event_targets }));
        }
        (self.report)(problems);

        let Ok(solver) = &solver else { return next };
        for due in all_due {
            match self.attempt(solver, &due).await {
                Ok(Some(allowed)) => next = next.min(allowed),
                Ok(None) => return 0,
                Err(error) => {
                    let earlier =
                        self.state.failed_orders.insert(due.wildcard.domain.clone(), format!("{error:#}"));
                    // The next step reports it.
                    if earlier.is_none() {
                        next = 0;
                    }
                }
            }
        }

        let retries = self.state.trials.values().chain([&self.state.clean_up]).map(|attempts| attempts.next);
        retries.filter(|time| *time > now()).fold(next, i64::min)
    }

    fn plan(&self, classes: &[IngressClass]) -> Plan {
        let mut ingresses = self.ingresses.list_typed(None);
        ingresses.retain(|ingress| table::is_ours(ingress, classes));
        let is_provided = |namespace: &str, name: &str| {
            self.secrets.get_typed(namespace, name).is_some_and(|secret| !is_automatic(&secret))
        };
        let sites = plan::sites(&ingresses, &self.gateways.read().unwrap_or_default(), is_provided);

        let secrets = self.secrets.list_typed(Some(NAMESPACE));
        let inherited: Vec<&str> =
            secrets.iter().filter(|secret| is_inherited(secret)).filter_map(domain_of).collect();

        let mut settings = table::settings(classes);
        settings.cluster_certificates =
            cluster_certificates::read(&self.secrets, &self.server_names, &settings);
        plan::plan(&settings, &sites, &inherited)
    }

    /// A certificate that is no longer needed stays until it expires, so that a slip in the setting closes no site.
    async fn forget_unneeded(&mut self, plan: &Plan) {
        let is_needed = |domain: &str| plan.wildcards.iter().any(|wildcard| wildcard.domain == domain);
        self.state.trials.retain(|domain, _| is_needed(domain));
        self.state.failed_orders.retain(|domain, _| is_needed(domain));

        for secret in self.secrets.list_typed(Some(NAMESPACE)) {
            let Some(domain) = domain_of(&secret).filter(|domain| !is_needed(domain)) else { continue };
            if !Certificate::of_secret(&secret).is_ok_and(|one| one.is_automatic && one.expires < now()) {
                continue;
            }

            let resource_version = secret.metadata.resource_version.clone();
            let preconditions = Some(Preconditions { resource_version, uid: None });
            let params = DeleteParams { preconditions, ..DeleteParams::default() };
            let name = format!("{SECRET_PREFIX}{domain}");
            match self.client.namespaced::<Secret>(NAMESPACE).delete(&name, &params).await {
                Ok(_) => {
                    tracing::info!(domain, "deleted an expired wildcard certificate that is no longer needed")
                }
                Err(error) => {
                    tracing::warn!(domain, %error, "failed to delete an expired wildcard certificate")
                }
            }
        }
    }

    /// Reads the credentials. If they or the request for a retry have changed, everything is tried again at once.
    fn solver(&mut self, classes: &[IngressClass]) -> Result<Solver> {
        let secret = self.credentials.get_typed(NAMESPACE, CREDENTIALS);
        let retries = classes.iter().filter_map(|class| class.metadata.annotations.as_ref()?.get(RETRY));
        let revision = secret.as_ref().and_then(|secret| secret.metadata.resource_version.as_ref());
        let version = Vec::from_iter(revision.into_iter().chain(retries).map(String::as_str)).join(",");
        if version != self.state.version {
            self.state = State { version, ..State::default() };
            self.events.forget_all();
        }

        let secret = secret.with_context(|| {
            format!("the Secret {NAMESPACE}/{CREDENTIALS} with the DNS provider's credentials does not exist")
        })?;
        let data = secret.data.into_iter().flatten().map(|(key, value)| (key, value.0)).collect();
        Solver::new(self.dns.clone(), data).with_context(|| format!("the Secret {NAMESPACE}/{CREDENTIALS}"))
    }

    /// Removes the records that earlier orders have left. Returns why that fails.
    async fn clean_up(&mut self, solver: Option<&Solver>) -> Option<String> {
        let attempts = &mut self.state.clean_up;
        if attempts.next <= now() {
            match self.journal.clean_up(solver).await {
                Ok(remains) if remains.has_entries => attempts.postpone(remains.failures.into_iter().next()),
                Ok(_) => *attempts = Attempts::default(),
                Err(error) => attempts.postpone(Some(format!("{error:#}"))),
            }
        }
        attempts.error.as_ref().map(|error| format!("A challenge has not been cleaned up: {error}"))
    }

    /// Returns why the credentials cannot change a domain's records. A failure here costs no order at the CA.
    async fn try_credentials(
        &mut self,
        solver: &Solver,
        domain: &str,
        class_references: &[ObjectReference],
    ) -> Option<String> {
        let attempts = self.state.trials.entry(domain.to_owned()).or_default();
        if attempts.next > now() {
            return attempts.error.clone();
        }

        let trial = async {
            let record = solver.trial_record(&solver.locate(domain).await?);
            let added = self.journal.add(solver, &record).await;
            added.map_err(|error| anyhow!("{error:#}. Check the Secret {NAMESPACE}/{CREDENTIALS}"))?;
            self.journal.remove(solver, &record).await
        };
        match trial.await {
            Ok(()) => {
                if attempts.next == 0 || attempts.error.is_some() {
                    let message = format!("The DNS provider accepts the credentials for {domain}");
                    self.events.record_on(
                        class_references,
                        EventType::Normal,
                        "CredentialsAccepted",
                        &message,
                    );
                }
                *attempts = Attempts { next: now() + TRIAL_EVERY_SECONDS, ..Attempts::default() };
            }
            Err(error) => attempts.postpone(Some(format!("{error:#}"))),
        }
        attempts.error.clone()
    }

    /// Returns when the order will be allowed, or `None` once it has been placed.
    async fn attempt(&mut self, solver: &Solver, due: &Due<'_>) -> Result<Option<i64>> {
        let Due { wildcard, event_targets } = due;
        let wanted = wildcard.wanted();
        let hosts = wanted.hosts.join(", ");

        let ledger = self.issuance.ledger().await?;
        let allowed = ledger.next(PAYER, &wanted.hosts, Some(&self.state.version));
        if allowed > now() {
            let message = format!("The next order for {hosts} is at {}", time(allowed));
            self.events.record_once_on(event_targets, EventType::Normal, "CertificateDelayed", &message);
            if allowed > now() + TOLERATED_DELAY_SECONDS {
                let why = format!("earlier orders delay the next until {}", time(allowed));
                self.state.failed_orders.entry(wildcard.domain.clone()).or_insert(why);
            }
            return Ok(Some(allowed));
        }

        // The informer lags, and has no Secrets of other types.
        let earlier = self.client.namespaced::<Secret>(NAMESPACE).get_opt(&wildcard.secret).await?;
        if earlier.is_none() && !wildcard.is_listed() {
            // The administrator has just deleted it, which ends its renewals.
            return Ok(Some(i64::MAX));
        }
        let due = self.issuance.due(&wanted, earlier.as_ref()).await;
        let due =
            due.with_context(|| format!("the Secret {NAMESPACE}/{} is somebody else's", wildcard.secret))?;
        if due > now() {
            return Ok(Some(due));
        }

        let mut proof = Dns01::new(solver, &self.journal, solver.locate(&wildcard.domain).await?);
        let mut begun =
            self.issuance.begin(&wanted, earlier, ledger, PAYER, Some(&self.state.version)).await?;
        begun.labels.insert(LABEL.to_owned(), "true".to_owned());

        let message = format!("Ordering a certificate for {hosts}");
        self.events.record_on(event_targets, EventType::Normal, "CertificateOrdered", &message);

        match self.issuance.complete(&wanted, begun, &mut proof).await {
            Ok(()) => {
                self.state.failed_orders.remove(&wildcard.domain);
                let message =
                    format!("Secret {NAMESPACE}/{} has a new certificate for {hosts}", wildcard.secret);
                self.events.record_on(event_targets, EventType::Normal, "CertificateIssued", &message);
            }
            Err(error) => {
                let doubt = proof.doubt.map(|doubt| format!(" (before that: {doubt:#})")).unwrap_or_default();
                tracing::warn!(hosts, "failed to order a wildcard certificate: {error:#}{doubt}");
                self.state.failed_orders.insert(wildcard.domain.clone(), format!("{error:#}{doubt}"));
            }
        }
        Ok(None)
    }
}
