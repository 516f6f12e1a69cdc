//! Adds a challenge's record, waits until it is served, and removes it again.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use reqwest::Transport;
use resolver_config::ResolverConfig;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::authorities::{Lookup, Place};
use crate::credentials::{Entries, Secrets};
use crate::provider::{Change, Provider, socket_address};

/// The value of the record that shows whether the credentials work.
const TRIAL_VALUE: &str = "isopod-trial";
/// The CA looks from several places, where other sites of an anycast address may lag behind the ones that answer here.
/// Its resolvers may also keep a replaced value for a minute.
const SPREADING_TIME: Duration = Duration::from_secs(90);
/// An order has to end in time, even if it waits twice.
const SPREADING_SECONDS_MAX: u64 = 300;

/// How providers and DNS servers are reached.
#[derive(Clone)]
pub struct Config {
    /// Sends the requests to a provider's API.
    pub transport: Transport,
    /// The port of the servers that NS records name.
    pub port: u16,
    /// How long a change may take to reach all of a zone's servers.
    pub propagation_timeout: Duration,
    /// The pause between two looks at those servers.
    pub poll_interval: Duration,
}

impl Config {
    /// The values that suit the Internet.
    pub fn new(transport: Transport) -> Config {
        let propagation_timeout = Duration::from_secs(5 * 60);
        Config { transport, port: 53, propagation_timeout, poll_interval: Duration::from_secs(3) }
    }
}

/// A TXT record of ours, with all that its removal needs. Callers store it before they add it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    pub name: String,
    pub zone: String,
    pub value: String,
    /// Somebody else's value, which makes way at a provider that holds only one, and is put back afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub displaced: Option<String>,
}

/// One account at a DNS provider. No error repeats its credentials.
pub struct Solver {
    config: Config,
    provider: Provider,
    secrets: Secrets,
    /// `None` for those of the machine.
    resolvers: Option<Vec<SocketAddr>>,
    /// How long a record must have been served here before the CA is asked.
    pub(crate) spreading_time: Duration,
}

impl Solver {
    /// Reads the entries of a Secret. It contacts nobody.
    pub fn new(config: Config, data: BTreeMap<String, Vec<u8>>) -> Result<Solver> {
        let mut entries = Entries::new(data)?;
        let provider = Provider::read(&mut entries)?;

        let resolvers = entries.optional("resolvers").map(|list| {
            let addresses: Option<Vec<_>> = list.split(',').map(|text| socket_address(text.trim())).collect();
            addresses.context("the entry resolvers is not a list of IP addresses, separated by commas")
        });
        let resolvers = resolvers.transpose()?;

        let spreading_time = entries.optional("wait-seconds").map(|text| {
            let seconds = text.parse().ok().filter(|seconds| *seconds <= SPREADING_SECONDS_MAX);
            seconds.with_context(|| {
                format!("the entry wait-seconds is not a number from 0 to {SPREADING_SECONDS_MAX}")
            })
        });
        let spreading_time = spreading_time.transpose()?.map_or(SPREADING_TIME, Duration::from_secs);

        Ok(Solver { config, provider, resolvers, spreading_time, secrets: entries.finish()? })
    }

    /// Whether each record replaces the one before, so that challenges must be answered one after the other.
    pub fn holds_one_value(&self) -> bool {
        self.provider.single_value_domain().is_some()
    }

    /// Finds the place of the record that proves control of `domain` and of its wildcard.
    pub async fn locate(&self, domain: &str) -> Result<Place> {
        let place = self.place(&format!("_acme-challenge.{domain}")).await?;

        if let Some(own) = self.provider.single_value_domain() {
            ensure!(
                place.name.ends_with(&format!(".{own}")),
                "{} is not below {own}. Make it a CNAME for your name there",
                place.name
            );
        }
        Ok(place)
    }

    async fn place(&self, name: &str) -> Result<Place> {
        let resolvers =
            self.resolvers.clone().unwrap_or_else(|| ResolverConfig::of_system().socket_addresses());
        let lookup = Lookup { resolvers, primary: self.provider.primary().await, port: self.config.port };
        lookup.place(name).await
    }

    /// The record with a challenge's `value`.
    pub fn record(&self, place: &Place, value: &str) -> Record {
        let displaced = place.values.first().filter(|_| self.holds_one_value()).cloned();
        Record { name: place.name.clone(), zone: place.zone.clone(), value: value.to_owned(), displaced }
    }

    /// A record that disturbs nobody. Adding and removing it shows whether the credentials work.
    pub fn trial_record(&self, place: &Place) -> Record {
        let mut record = self.record(place, TRIAL_VALUE);
        if self.holds_one_value() {
            record.value = record.displaced.clone().unwrap_or_default();
        }
        record
    }

    /// Adds a record beside those that are there. It can be repeated.
    pub async fn add(&self, record: &Record) -> Result<()> {
        let value = record.value.clone();
        let change = if self.holds_one_value() { Change::Replace(Some(value)) } else { Change::Add(value) };
        self.change(record, "add", change).await
    }

    /// Removes a record and no other. It can be repeated, and the record need never have been added.
    pub async fn remove(&self, record: &Record) -> Result<()> {
        let Some(own) = self.provider.single_value_domain() else {
            return self.change(record, "remove", Change::Remove(record.value.clone())).await;
        };
        ensure!(record.name.ends_with(&format!(".{own}")), "{} is at another provider", record.name);
        if record.value == record.displaced.as_deref().unwrap_or_default() {
            return Ok(());
        }

        let place = self.place(&record.name).await?;
        let is_newer = |value: &String| *value != record.value && Some(value) != record.displaced.as_ref();
        if place.values.iter().any(is_newer) {
            return Ok(());
        }
        self.change(record, "remove", Change::Replace(record.displaced.clone())).await?;

        // The next record would take this one for somebody else's, and put it back.
        let deadline = Instant::now() + self.config.propagation_timeout;
        while has_value(&place.served().await, &record.value) && Instant::now() < deadline {
            sleep(self.config.poll_interval).await;
        }
        Ok(())
    }

    /// Whether the zone's servers answer, and none of them has the record.
    pub async fn is_gone(&self, record: &Record) -> bool {
        let Ok(place) = self.place(&record.name).await else { return false };
        let served = place.served().await;
        !served.is_empty() && !has_value(&served, &record.value)
    }

    /// Waits until every server of the zone that answers has all `values`, and then until they have spread to the
    /// sites that cannot be seen from here.
    ///
    /// After an error the CA may still find them, since this network can have another view of the DNS than the CA.
    pub async fn until_served(&self, place: &Place, values: &[String]) -> Result<()> {
        let Config { propagation_timeout, poll_interval, .. } = self.config;
        if place.servers.is_empty() {
            sleep(self.spreading_time.max(propagation_timeout / 2)).await;
            bail!("the authoritative servers of {} cannot be reached from here", place.zone);
        }

        let deadline = Instant::now() + propagation_timeout;
        loop {
            let served = place.served().await;
            let lagging = served.iter().filter(|(_, has)| !values.iter().all(|value| has.contains(value)));
            let lagging = Vec::from_iter(lagging.map(|(server, _)| server.ip().to_string()));

            if !served.is_empty() && lagging.is_empty() {
                sleep(self.spreading_time).await;
                return Ok(());
            }

            if Instant::now() >= deadline {
                ensure!(!served.is_empty(), "no authoritative server of {} answers", place.zone);
                bail!("the TXT record of {} has not reached {}", place.name, lagging.join(", "));
            }
            sleep(poll_interval).await;
        }
    }

    async fn change(&self, record: &Record, verb: &str, change: Change) -> Result<()> {
        let Record { name, zone, .. } = record;
        let provider = &self.provider.name;
        tracing::debug!(provider, name, zone, verb, "changing a TXT record");

        let outcome =
            self.provider.change(self.config.transport.clone(), name.clone(), zone.clone(), change).await;
        outcome.map_err(|error| {
            let reason = self.secrets.redact(&format!("{error:#}"));
            anyhow!("failed to {verb} a TXT record at {name}, in the zone {zone}, by {provider}: {reason}")
        })
    }
}

fn has_value(served: &[(SocketAddr, Vec<String>)], value: &String) -> bool {
    served.iter().any(|(_, values)| values.contains(value))
}
