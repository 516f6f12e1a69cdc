//! Rewrites a kubeconfig for use on another machine, beside those of other clusters.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::builder::NonEmptyStringValueParser;
use client::JsonApi;
use http::uri::Authority;
use serde_json::Value;
use terminal::command;

use super::merge::{Entries, merged};
use crate::cli::installation::{Installation, Local};
use crate::cli::server::ServerParts;

/// The UID of this namespace tells clusters apart, and outlives a change of their keys.
const SYSTEM_NAMESPACE: &str = "/api/v1/namespaces/kube-system";
/// The EndpointSlice with the addresses of all running API servers.
const API_SERVERS: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Where the other machine reaches the API server [default: its virtual, external or own address]
    #[arg(long, value_name = "HOST[:PORT]", value_parser = Address::parse)]
    address: Option<Address>,
    /// The name of the context, cluster and user [default: from the server's name and the cluster's ID]
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub context_name: Option<String>,
}

#[derive(Clone, Debug)]
struct Address {
    /// Without the brackets of an IPv6 address.
    host: String,
    port: Option<u16>,
}

impl Address {
    fn parse(text: &str) -> Result<Address, &'static str> {
        const EXPECTED: &str = "expected a host name or an IP address, with or without a port";
        if text.parse::<Ipv6Addr>().is_ok() {
            return Ok(Address { host: text.into(), port: None });
        }

        let authority: Authority = text.trim_start_matches("https://").parse().map_err(|_| EXPECTED)?;
        let port = authority.port_u16().filter(|port| *port != 0);
        let understood =
            port.map_or_else(|| authority.host().to_owned(), |port| format!("{}:{port}", authority.host()));
        if authority.host().is_empty() || understood != authority.as_str() {
            return Err(EXPECTED);
        }
        Ok(Address { host: authority.host().trim_matches(['[', ']']).into(), port })
    }

    fn url(&self, default_port: u16) -> String {
        let port = self.port.unwrap_or(default_port);
        match self.host.parse() {
            Ok(address) => crate::settings::url(address, port),
            Err(_) => format!("https://{}:{port}", self.host),
        }
    }
}

pub struct Export {
    url: String,
    name: String,
}

impl Export {
    /// Chooses the address and the name. Fails unless the running server's certificate covers the address.
    pub async fn prepare(
        installation: &Installation,
        options: Options,
        user: Option<&str>,
    ) -> Result<Export> {
        let local = installation.local()?;
        ensure!(!local.is_worker(), "this machine is an agent. Run the command on a server");
        let namespace = JsonApi::new(installation.client().await?).get(SYSTEM_NAMESPACE).await?;
        let parts = installation.readable_server()?;
        let mut config = installation.kube_config().await?;

        let address = match options.address {
            Some(address) => address,
            None => default_address(local, &parts, &config.cluster_url, user.is_none())?,
        };
        let url = address.url(config.cluster_url.port_u16().unwrap_or(443));

        // The address itself is not tried, because it may lead here only from outside.
        let host = address.host;
        config.tls_server_name = Some(host.clone());
        let api = JsonApi::new(client::connect(config.clone())?);
        api.get(SYSTEM_NAMESPACE).await.with_context(|| {
            format!(
                "the server's certificate does not cover {host}. Restart it with {}, or pass another --address",
                command!("--tls-san", host)
            )
        })?;

        if parts.tls_san().contains(&host) {
            for server in servers_without_name(&api, &config).await {
                terminal::note!(
                    "warning: the certificate of the server at {server} does not cover {host}. If that name can lead \
                     there, as through --api-vip or a load balancer, restart that server with {}",
                    command!("--tls-san", host)
                );
            }
        }

        let id = namespace["metadata"]["uid"].as_str().context("the namespace kube-system has no UID")?;
        let server = local.name.clone().map_or_else(|| parts.node().node_name(), Ok)?;
        let owner = user.map(|user| format!("{user}@")).unwrap_or_default();
        Ok(Export {
            url,
            name: options.context_name.unwrap_or_else(|| format!("{owner}isopod-{server}-{id:.6}")),
        })
    }

    pub fn rewrite(&self, kubeconfig: &str) -> Result<String> {
        let mut entries = Entries::of(&super::parse(kubeconfig.as_bytes())?, &self.name);
        entries.cluster["server"] = self.url.as_str().into();
        Ok(apimachinery::codec::yaml::write(&merged(Value::Null, &entries)?))
    }
}

/// The addresses of the running servers whose certificates lack the server name in `config`. Each server has its own
/// `--tls-san`, and a name that only one of them has works only until that one fails.
async fn servers_without_name(api: &JsonApi, config: &kube::Config) -> Vec<SocketAddr> {
    let slice = api.find(API_SERVERS).await.ok().flatten().unwrap_or_default();
    let port = slice["ports"][0]["port"].as_u64().and_then(|port| port.try_into().ok());
    let endpoints = slice["endpoints"].as_array().into_iter().flatten();
    let servers = endpoints.filter_map(|endpoint| {
        Some(SocketAddr::new(endpoint["addresses"][0].as_str()?.parse().ok()?, port?))
    });

    let checks = servers.map(async |server| {
        let mut config = config.clone();
        config.cluster_url = format!("https://{server}").parse().ok()?;
        let api = JsonApi::new(client::connect(config).ok()?).with_timeout(SERVER_TIMEOUT);
        api.get(SYSTEM_NAMESPACE).await.err()?.to_string().contains("certificate").then_some(server)
    });
    futures::future::join_all(checks).await.into_iter().flatten().collect()
}

/// A colleague may work on this machine, so for one of them an address that only it reaches earns just a warning.
fn default_address(
    local: &Local,
    server: &ServerParts,
    own_url: &http::Uri,
    must_be_public: bool,
) -> Result<Address> {
    let own_host = own_url.host().unwrap_or_default().trim_matches(['[', ']']);
    if local.plan.is_some() || server.bind_address().is_loopback() {
        let why = format!(
            "only this machine reaches the API server at {own_host}. Pass the --address of a port that is forwarded to \
             it, by SSH or by the --publish of --nodes"
        );
        ensure!(!must_be_public, why);
        terminal::note!("isopod: warning: {why}");
        return Ok(Address { host: own_host.into(), port: None });
    }

    let virtual_address = local.first().record.as_ref().and_then(|record| record.api_vip);
    let advertised = own_host.parse::<IpAddr>().ok();
    let configured =
        virtual_address.into_iter().chain(server.node().components.node_external_ip).chain(advertised);
    let address = configured.chain(server.node_ips()?).find(|address| !address.is_loopback());
    let address = address.context("this server has no address that other machines reach; pass --address")?;
    Ok(Address { host: address.to_string(), port: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_with_or_without_a_port() {
        for (text, url) in [
            ("home.example", Some("https://home.example:6443")),
            ("https://192.0.2.1:443", Some("https://192.0.2.1:443")),
            ("2001:db8::1", Some("https://[2001:db8::1]:6443")),
            ("[2001:db8::1]:7", Some("https://[2001:db8::1]:7")),
            ("me@home", None),
            ("home:70000", None),
            ("home/path", None),
            (":6443", None),
        ] {
            assert_eq!(Address::parse(text).ok().map(|address| address.url(6443)).as_deref(), url, "{text}");
        }
    }
}
