//! The providers that a Secret can name, and the calls of `dns-update` that change their records.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use dns_update::{DnsRecord, DnsRecordType, DnsUpdater, TsigAlgorithm};
use futures::future::BoxFuture;
use reqwest::{Sending, Transport};

use crate::credentials::Entries;

const NAMES: &str = "cloudflare, desec, digitalocean, duckdns, gandi, hetzner, porkbun or rfc2136";
/// The longest that one change may take, with all its requests.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(90);
/// For how long one of those requests is repeated.
const PATIENCE: Duration = Duration::from_secs(20);
const TTL_SECONDS: u32 = 60;
const DNS_PORT: u16 = 53;

/// A change of the TXT values at one name.
pub enum Change {
    Add(String),
    Remove(String),
    /// Leaves only this value, or none.
    Replace(Option<String>),
}

pub struct Provider {
    pub name: String,
    access: Access,
    ttl: u32,
}

enum Access {
    Api(Box<DnsUpdater>),
    /// The server's name is resolved anew for each change.
    Rfc2136 {
        server: String,
        key_name: String,
        key: Vec<u8>,
        algorithm: String,
    },
}

fn tsig_algorithm(name: &str) -> Result<TsigAlgorithm> {
    Ok(match name.trim_end_matches('.').to_ascii_lowercase().as_str() {
        "hmac-sha256" => TsigAlgorithm::HmacSha256,
        "hmac-sha384" => TsigAlgorithm::HmacSha384,
        "hmac-sha512" => TsigAlgorithm::HmacSha512,
        _ => bail!("the entry algorithm is not hmac-sha256, hmac-sha384 or hmac-sha512"),
    })
}

/// Reads an IP address with or without a port.
pub fn socket_address(text: &str) -> Option<SocketAddr> {
    text.parse().ok().or_else(|| Some((text.parse::<IpAddr>().ok()?, DNS_PORT).into()))
}

async fn resolve(server: &str) -> Result<SocketAddr> {
    if let Some(address) = socket_address(server) {
        return Ok(address);
    }

    let with_port = if server.contains(':') { server.to_owned() } else { format!("{server}:{DNS_PORT}") };
    let addresses = tokio::net::lookup_host(with_port).await.ok().into_iter().flatten();
    addresses
        .min_by_key(SocketAddr::is_ipv6)
        .context("the entry server is no address, and no name that resolves")
}

impl Provider {
    pub fn read(entries: &mut Entries) -> Result<Provider> {
        let name = entries.optional("provider").unwrap_or_default().to_ascii_lowercase();
        // A longer TTL is the least that the provider accepts.
        let (updater, ttl) = match name.as_str() {
            "cloudflare" => (DnsUpdater::new_cloudflare(entries.secret("token")?, None), TTL_SECONDS),
            "desec" => (DnsUpdater::new_desec(entries.secret("token")?, None), 3600),
            "digitalocean" => (DnsUpdater::new_digitalocean(entries.secret("token")?, None), TTL_SECONDS),
            "duckdns" => (DnsUpdater::new_duckdns(entries.secret("token")?, None), TTL_SECONDS),
            "gandi" => (DnsUpdater::new_gandiv5(entries.secret("token")?, None), 300),
            "hetzner" => (DnsUpdater::new_hetzner(entries.secret("token")?, None), TTL_SECONDS),
            "porkbun" => {
                (DnsUpdater::new_porkbun(entries.secret("token")?, entries.secret("secret")?, None), 600)
            }
            "rfc2136" => return Ok(Provider { name, access: Access::rfc2136(entries)?, ttl: TTL_SECONDS }),
            _ => bail!("the entry provider must be {NAMES}"),
        };

        let updater = updater.map_err(|_| anyhow!("the entries are not valid for {name}"))?;
        Ok(Provider { name, access: Access::Api(Box::new(updater)), ttl })
    }

    /// The domain whose names the provider serves, if it holds just one TXT value for each customer's names.
    pub fn single_value_domain(&self) -> Option<&'static str> {
        (self.name == "duckdns").then_some("duckdns.org")
    }

    /// The DNS server that takes the changes, if one does.
    pub async fn primary(&self) -> Option<SocketAddr> {
        match &self.access {
            Access::Api(_) => None,
            Access::Rfc2136 { server, .. } => resolve(server).await.ok(),
        }
    }

    /// Makes a change at `name`. An error may quote the credentials.
    ///
    /// The future is boxed so that the code of all the library's providers is compiled here, and not in each caller.
    #[inline(never)]
    pub fn change(
        &self,
        transport: Transport,
        name: String,
        zone: String,
        change: Change,
    ) -> BoxFuture<'_, Result<()>> {
        let work = async move {
            let updater = self.access.updater().await?;
            let (kind, ttl) = (DnsRecordType::TXT, self.ttl);
            let outcome = match change {
                Change::Add(value) => {
                    updater.add_to_rrset(name, kind, ttl, vec![DnsRecord::TXT(value)], zone).await
                }
                Change::Remove(value) => {
                    updater.remove_from_rrset(name, kind, vec![DnsRecord::TXT(value)], zone).await
                }
                Change::Replace(value) => {
                    updater.set_rrset(name, kind, ttl, Vec::from_iter(value.map(DnsRecord::TXT)), zone).await
                }
            };
            outcome.map_err(|error| explain(&error))
        };

        Box::pin(async move {
            let work = Box::pin(reqwest::with_transport(with_retries(transport), Box::pin(work)));
            tokio::time::timeout(CHANGE_TIMEOUT, work).await.context("no answer in time")?
        })
    }
}

/// The library repeats only some requests, and only after the statuses 429 and 503.
///
/// If the provider has acted on a failed request, the repetition fails too or adds the value a second time. The
/// record's removal cleans up after both.
fn with_retries(transport: Transport) -> Transport {
    Arc::new(move |request| -> Sending {
        let transport = transport.clone();
        Box::pin(retry::send(PATIENCE, |_| true, move || transport(request.clone())))
    })
}

/// A DNS server cannot sign its refusal of a key. The library takes the empty signature for a feature that it lacks, and
/// has only text to tell that by.
fn explain(error: &dns_update::Error) -> anyhow::Error {
    let text = error.to_string();
    if text.contains("truncated HMACs") {
        return anyhow!("the server does not accept the key, its name or its algorithm");
    }
    anyhow!(text)
}

impl Access {
    fn rfc2136(entries: &mut Entries) -> Result<Access> {
        let server = entries.required("server")?;
        let key_name = entries.required("key-name")?;
        let key = BASE64_STANDARD.decode(entries.secret("key")?);
        let key =
            key.map_err(|_| anyhow!("the entry key is not base64, as the secret in BIND's key file is"))?;

        let algorithm = entries.optional("algorithm").unwrap_or_else(|| "hmac-sha256".to_owned());
        tsig_algorithm(&algorithm)?;
        Ok(Access::Rfc2136 { server, key_name, key, algorithm })
    }

    async fn updater(&self) -> Result<DnsUpdater> {
        match self {
            Access::Api(updater) => Ok(DnsUpdater::clone(updater)),
            Access::Rfc2136 { server, key_name, key, algorithm } => {
                let address = format!("tcp://{}", resolve(server).await?);
                let key_name = format!("{}.", key_name.trim_end_matches('.'));
                DnsUpdater::new_rfc2136_tsig(address, key_name, key.clone(), tsig_algorithm(algorithm)?)
                    .map_err(|_| anyhow!("the entry key-name is not a DNS name"))
            }
        }
    }
}
