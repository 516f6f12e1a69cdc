//! The API server's configuration.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::clock::Clock;
use storage::Store;
use transport::tls;

use crate::http::browsers::Browsers;
use crate::proxy::KubeletClient;
use crate::registry::component_status::{self, Component};
use crate::renewable::NamedCertificate;
use crate::{audit, encryption, flow_control, security};

/// Everything the API server is configured with. PEM is given as content.
#[derive(Clone)]
pub struct Config {
    pub bind_address: IpAddr,
    /// 0 lets the system choose; [`Handle::address`] has it.
    pub secure_port: u16,
    /// Serving certificate chain and key.
    pub tls_certificate: Vec<u8>,
    pub tls_key: Vec<u8>,
    /// Certificates selected by SNI.
    pub named_certificates: Vec<NamedCertificate>,
    /// The probability that a request triggers an HTTP/2 GOAWAY.
    pub goaway_chance: f64,
    /// Whether the APIService of `metrics.k8s.io` is registered as the server's own.
    pub serves_resource_metrics: bool,
    /// The most requests that one HTTP/2 connection may have open.
    pub http2_streams_max: u32,
    /// The most bytes of responses, watch events and unfinished requests that may wait for all clients together.
    pub unread_bytes_max: usize,
    pub browsers: Browsers,
    pub tls_min_version: tls::Version,
    /// TLS 1.2 cipher suites by their Go names; empty for all secure ones.
    pub tls_cipher_suites: Vec<String>,
    pub store: Arc<dyn Store>,
    /// Identity, policy, service addresses.
    pub security: security::Config,
    /// Enables or disables each `group/version`; by default only GA versions are served.
    pub runtime_config: Vec<(String, bool)>,
    pub kubelet: KubeletClient,
    pub flow_control: flow_control::Config,
    pub audit: Option<audit::Config>,
    /// The configuration of encryption at rest.
    pub encryption: Option<encryption::Config>,
    /// The other parts of the control plane, by name.
    pub components: Vec<(&'static str, Component)>,
    /// Flag values by name, for `/flagz`.
    pub flags: BTreeMap<String, String>,
    /// The timeout of requests other than watches and streams.
    pub request_timeout: Duration,
    pub event_ttl: Duration,
    pub clock: Clock,
    /// How long requests are still served after the beginning of a shutdown, while the server is not ready.
    pub shutdown_delay: Duration,
    /// The time that in-flight requests get to finish on shutdown.
    pub shutdown_grace: Duration,
}

impl Config {
    /// The configuration with upstream's defaults.
    pub fn new(store: Arc<dyn Store>, tls_certificate: Vec<u8>, tls_key: Vec<u8>) -> Config {
        Config {
            bind_address: IpAddr::from([0, 0, 0, 0]),
            secure_port: 6443,
            tls_certificate,
            tls_key,
            named_certificates: Vec::new(),
            goaway_chance: 0.0,
            serves_resource_metrics: true,
            http2_streams_max: 250,
            unread_bytes_max: 256 << 20,
            browsers: Browsers::default(),
            tls_min_version: tls::Version::default(),
            tls_cipher_suites: Vec::new(),
            store,
            security: security::Config::default(),
            runtime_config: Vec::new(),
            kubelet: KubeletClient::default(),
            flow_control: flow_control::Config::default(),
            audit: None,
            encryption: None,
            components: component_status::defaults(),
            flags: BTreeMap::new(),
            request_timeout: Duration::from_secs(60),
            event_ttl: Duration::from_secs(3600),
            clock: Clock::system(),
            shutdown_delay: Duration::ZERO,
            shutdown_grace: Duration::from_secs(5),
        }
    }
}
