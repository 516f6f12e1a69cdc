//! A component's serving flags, with upstream's names.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use client::LeaderElection;

use crate::scraping::MetricsPort;
use crate::{accepted_flags, delegated, tls};

/// Parses a flag's value in Go's syntax for durations.
pub fn duration(text: &str) -> Result<Duration, String> {
    apimachinery::duration::parse(text).ok_or_else(|| format!("{text:?} is not a duration such as 10s"))
}

/// Flags about the lease that a component contends for.
#[derive(Clone, Debug, clap::Args)]
pub struct ElectionFlags {
    /// Time after which a lease expires unless it is renewed
    #[arg(long, default_value = "15s", value_parser = duration, value_name = "DURATION")]
    pub leader_elect_lease_duration: Duration,
    /// How long the leader tries to renew its lease before it gives up
    #[arg(long, default_value = "10s", value_parser = duration, value_name = "DURATION")]
    pub leader_elect_renew_deadline: Duration,
    /// Interval between attempts to acquire or renew the lease
    #[arg(long, default_value = "2s", value_parser = duration, value_name = "DURATION")]
    pub leader_elect_retry_period: Duration,
    /// Name of the lease [default: the component's name]
    #[arg(long, value_name = "NAME")]
    pub leader_elect_resource_name: Option<String>,
    /// Namespace of the lease
    #[arg(long, default_value = "kube-system", value_name = "NAMESPACE")]
    pub leader_elect_resource_namespace: String,
}

impl ElectionFlags {
    /// The lease of `component`, without a holder identity yet.
    pub fn election(&self, component: &str) -> LeaderElection {
        let name = self.leader_elect_resource_name.as_deref().unwrap_or(component);
        LeaderElection {
            lease_duration: self.leader_elect_lease_duration,
            renew_deadline: self.leader_elect_renew_deadline,
            retry_period: self.leader_elect_retry_period,
            ..LeaderElection::new(&*self.leader_elect_resource_namespace, name, "")
        }
    }
}

#[derive(Clone, Debug, clap::Args)]
pub struct ServingFlags {
    /// Listen address for the health and metrics endpoints
    #[arg(long, default_value = "0.0.0.0", value_name = "IP")]
    pub bind_address: IpAddr,
    /// HTTPS port for the health and metrics endpoints; 0 disables them [default: same as upstream]
    #[arg(long, value_name = "PORT")]
    pub secure_port: Option<u16>,
    /// Serving certificate [default: self-signed]
    #[arg(long, value_name = "FILE", requires = "tls_private_key_file")]
    pub tls_cert_file: Option<PathBuf>,
    /// Key of --tls-cert-file
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    pub tls_private_key_file: Option<PathBuf>,
    /// Minimum TLS version: VersionTLS12 or VersionTLS13
    #[arg(long, default_value = "VersionTLS12", value_name = "VERSION")]
    pub tls_min_version: transport::tls::Version,
    /// Allowed TLS 1.2 cipher suites, named as in Go [default: all secure suites]
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    pub tls_cipher_suites: Vec<String>,
    /// CA bundle used to authenticate client certificates
    #[arg(long, value_name = "FILE")]
    pub client_ca_file: Option<PathBuf>,
    /// Paths served without authentication or authorization
    #[arg(long, value_delimiter = ',', default_value = "/healthz,/readyz,/livez", value_name = "PATHS")]
    pub authorization_always_allow_paths: Vec<String>,
    /// Cache TTL for token reviews
    #[arg(long, default_value = "10s", value_parser = duration, value_name = "DURATION")]
    pub authentication_token_webhook_cache_ttl: Duration,
    /// Cache TTL for authorization decisions that allow a request
    #[arg(long, default_value = "10s", value_parser = duration, value_name = "DURATION")]
    pub authorization_webhook_cache_authorized_ttl: Duration,
    /// Cache TTL for authorization decisions that do not allow a request
    #[arg(long, default_value = "10s", value_parser = duration, value_name = "DURATION")]
    pub authorization_webhook_cache_unauthorized_ttl: Duration,
    #[command(flatten)]
    pub accepted: AcceptedForServing,
}

accepted_flags! {
    /// Callers are reviewed with the component's own credentials, and front proxies are not trusted.
    AcceptedForServing:
    "authentication-kubeconfig", "authentication-skip-lookup", "authentication-tolerate-lookup-failure",
    "authorization-kubeconfig", "cert-dir", "requestheader-allowed-names", "requestheader-client-ca-file",
    "requestheader-extra-headers-prefix", "requestheader-group-headers", "requestheader-uid-headers",
    "requestheader-username-headers", "tls-sni-cert-key" => crate::accepted::unset,
}

/// Where and how a component serves health and metrics.
#[derive(Clone, Debug)]
pub struct Serving {
    pub address: SocketAddr,
    pub tls: tls::Settings,
    pub open_paths: Vec<String>,
    pub callers: delegated::Settings,
    /// Whether the component keeps running if the address is in use, for example by another server on this machine.
    pub optional: bool,
    /// A further port, for a component that runs inside a server.
    pub for_cluster: Option<MetricsPort>,
}

impl ServingFlags {
    /// `None` if serving is disabled. `port` is upstream's default.
    pub fn serving(&self, port: u16) -> Option<Serving> {
        let port = self.secure_port.unwrap_or(port);
        let names = ["localhost".to_owned(), "127.0.0.1".to_owned()];
        let tls = tls::Settings {
            pair: self.tls_cert_file.clone().zip(self.tls_private_key_file.clone()),
            names: names.into(),
            client_ca: self.client_ca_file.clone(),
            min_version: self.tls_min_version,
            cipher_suites: self.tls_cipher_suites.clone(),
            ..tls::Settings::default()
        };
        let callers = delegated::Settings {
            trusts_masters: true,
            token_ttl: self.authentication_token_webhook_cache_ttl,
            allowed_ttl: self.authorization_webhook_cache_authorized_ttl,
            denied_ttl: self.authorization_webhook_cache_unauthorized_ttl,
            ..delegated::Settings::default()
        };
        (port != 0).then(|| Serving {
            address: SocketAddr::new(self.bind_address, port),
            tls,
            open_paths: self.authorization_always_allow_paths.clone(),
            callers,
            optional: false,
            for_cluster: None,
        })
    }
}
