//! What both issuers do for a certificate: see when it is due, record its order in a ledger, and store it.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use client::Client;
use instant_acme::CertificateIdentifier;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};

use super::ledger::Ledger;
use super::order::{self, Config, Issued, Proof};
use super::renewal::{Renewable, Renewals};
use crate::NAMESPACE;
use crate::config::certificates::Certificate;
use crate::privileged::issuing::wanted::{self, DIRECTORY, Wanted};
use crate::privileged::issuing::{self, GATHER};

/// For retries, and for what no watch reports, such as the other servers' ACME directories.
pub const LOOK_EVERY_SECONDS: i64 = 60;
const STORE_ATTEMPTS: u32 = 10;

/// In seconds since 1970.
pub fn now() -> i64 {
    Timestamp::now().as_second()
}

pub fn time(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX)
}

/// Replaces the data of a ConfigMap in `kube-system`.
pub async fn apply(client: &Client, name: &str, data: Value) -> Result<()> {
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
    let params = PatchParams::apply("isopod").force();
    client.namespaced::<ConfigMap>(NAMESPACE).patch(name, &params, &Patch::Apply(map)).await?;
    Ok(())
}

/// One issuer's dealings with the CA.
pub struct Issuance {
    config: Config,
    client: Client,
    /// The ConfigMap with the ledger, which no other issuer writes.
    ledger_name: &'static str,
    renewals: Renewals,
}

/// An order that the ledger has, and the CA not yet.
pub struct Begun {
    ledger: Ledger,
    replaces: Option<CertificateIdentifier<'static>>,
    /// For the Secret.
    pub labels: BTreeMap<String, String>,
    /// For the Secret.
    pub annotations: BTreeMap<String, String>,
}

impl Issuance {
    pub fn new(config: Config, client: Client, ledger_name: &'static str) -> Issuance {
        Issuance { config, client, ledger_name, renewals: Renewals::default() }
    }

    /// Whether the configured CA has issued a Secret's certificate, by the Secret's own word.
    pub fn is_issuer_of(&self, secret: &Secret) -> bool {
        secret.metadata.annotations.as_ref().and_then(|all| all.get(DIRECTORY))
            == Some(&self.config.directory)
    }

    fn renewable(&self, secret: Option<&Secret>) -> Option<Renewable> {
        let secret = secret.filter(|secret| self.is_issuer_of(secret))?;
        Renewable::read(&secret.data.as_ref()?.get("tls.crt")?.0)
    }

    /// When to order: when the CA says, or else after two thirds of the lifetime. Never if the Secret is somebody else's.
    pub async fn due(&mut self, wanted: &Wanted<'_>, secret: Option<&Secret>) -> Option<i64> {
        let due = wanted.due(secret, &self.config.directory)?;
        // Zero means that the certificate does not fit, however young it is.
        let Some(certificate) = self.renewable(secret).filter(|_| due != 0) else { return Some(due) };
        Some(self.renewals.time(&self.config, &certificate, now()).await.unwrap_or(due))
    }

    pub async fn ledger(&self) -> Result<Ledger> {
        let map = self.client.namespaced::<ConfigMap>(NAMESPACE).get_opt(self.ledger_name).await;
        let text =
            map.context("read the earlier orders")?.and_then(|map| map.data?.remove(&self.config.key()));
        let ledger = text.map(|text| serde_json::from_str(&text)).transpose();
        Ok(ledger.context("read the earlier orders")?.unwrap_or_default())
    }

    async fn save(&self, ledger: &Ledger) -> Result<()> {
        let data = json!({self.config.key(): serde_json::to_string(ledger)?});
        apply(&self.client, self.ledger_name, data).await.context("record the order")
    }

    /// Records an order, which counts against the limits of `payer`. `earlier` is the Secret as it is now.
    pub async fn begin(
        &self,
        wanted: &Wanted<'_>,
        earlier: Option<Secret>,
        mut ledger: Ledger,
        payer: &str,
        retry: Option<&str>,
    ) -> Result<Begun> {
        let replaces = self.renewable(earlier.as_ref()).map(|certificate| certificate.id);

        // A certificate that cannot be stored would count against the CA's limits all the same.
        let trial = wanted.secret(earlier, &self.config.directory, "", "");
        issuing::write(&self.client, wanted, &trial, true).await.context("it cannot be written")?;

        ledger.begin(payer, &wanted.hosts, now());
        ledger.note_retry(retry);
        self.save(&ledger).await?;
        Ok(Begun { ledger, replaces, labels: BTreeMap::new(), annotations: BTreeMap::new() })
    }

    /// Places the order, stores its certificate, and records the outcome.
    pub async fn complete(&self, wanted: &Wanted<'_>, begun: Begun, proof: &mut impl Proof) -> Result<()> {
        let Begun { mut ledger, replaces, labels, annotations } = begun;
        let (issued, wait) = order::place(&self.config, &self.client, &wanted.hosts, replaces, proof).await;

        if let Some(time) =
            issued.as_ref().ok().and_then(|issued| wanted::renewal_time(issued.chain.as_bytes()))
        {
            ledger.allow_renewal(time);
        }
        ledger.end(issued.is_ok(), wait, now());

        let stored = match issued {
            Ok(issued) => self.store(wanted, &issued, &labels, &annotations).await,
            Err(error) => Err(error),
        };
        if let Err(error) = self.save(&ledger).await {
            tracing::warn!(hosts = ?wanted.hosts, "an ACME order stays recorded as a failed one: {error:#}");
        }

        // Last, since it can take minutes in which the certificate would be only in memory.
        proof.withdraw().await;
        stored
    }

    async fn store(
        &self,
        wanted: &Wanted<'_>,
        issued: &Issued,
        labels: &BTreeMap<String, String>,
        annotations: &BTreeMap<String, String>,
    ) -> Result<()> {
        Certificate::of_pem(issued.chain.as_bytes(), issued.key.as_bytes())
            .context("the CA's certificate")?;
        let secrets = self.client.namespaced::<Secret>(wanted.namespace);
        let directory = &self.config.directory;

        let mut attempts = 0;
        loop {
            let error = match secrets.get_opt(wanted.secret).await {
                Ok(earlier) => {
                    wanted
                        .due(earlier.as_ref(), directory)
                        .context("somebody else wrote the secret meanwhile")?;
                    let mut secret = wanted.secret(earlier, directory, &issued.chain, &issued.key);
                    secret.metadata.labels.get_or_insert_default().extend(labels.clone());
                    secret.metadata.annotations.get_or_insert_default().extend(annotations.clone());
                    let Err(error) = issuing::write(&self.client, wanted, &secret, false).await else {
                        return Ok(());
                    };
                    error
                }
                Err(error) => error,
            };

            attempts += 1;
            anyhow::ensure!(attempts < STORE_ATTEMPTS, "write the secret: {error}");
            tokio::time::sleep(GATHER).await;
        }
    }
}
