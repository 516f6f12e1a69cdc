//! The command line, with upstream's names.

mod admission;
mod apply;
mod audit;
mod authentication;
mod authorization;
mod connections;

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::ArgAction;
use component::accepted::{AcceptedByAll, NO_EFFECT, unset};
use component::accepted_flags;
use component::feature_gates::FeatureGates;
use ipnet::IpNet;
use transport::tls;

use crate::encryption;

pub use admission::AdmissionFlags;
pub use audit::{AuditFlags, AuditWebhookFlags};
pub use authentication::AuthenticationFlags;
pub use authorization::AuthorizationFlags;
pub use connections::{ConnectionFlags, Http2Streams};

/// Flags of `kube-apiserver`.
#[derive(Clone, Debug, clap::Args)]
pub struct Flags {
    /// Address to listen on.
    #[arg(long, default_value = "0.0.0.0")]
    pub bind_address: IpAddr,
    /// Address other members of the cluster reach this server at.
    #[arg(long)]
    pub advertise_address: Option<IpAddr>,
    #[arg(long, default_value_t = 6443)]
    pub secure_port: u16,
    /// Serving certificate chain, PEM; generated in --cert-dir when it is not given.
    #[arg(long)]
    pub tls_cert_file: Option<PathBuf>,
    #[arg(long)]
    pub tls_private_key_file: Option<PathBuf>,
    #[arg(long, default_value = "/var/run/kubernetes")]
    pub cert_dir: PathBuf,
    /// Minimum TLS version: VersionTLS12 or VersionTLS13
    #[arg(long, default_value = "VersionTLS12")]
    pub tls_min_version: tls::Version,
    /// Allowed TLS 1.2 cipher suites, named as in Go [default: all secure suites]
    #[arg(long, value_delimiter = ',')]
    pub tls_cipher_suites: Vec<String>,
    /// CA bundle used to authenticate client certificates
    #[arg(long)]
    pub client_ca_file: Option<PathBuf>,
    /// Endpoints of an etcd v3 cluster.
    #[arg(long, value_delimiter = ',')]
    pub etcd_servers: Vec<String>,
    #[arg(long)]
    pub etcd_cafile: Option<PathBuf>,
    #[arg(long)]
    pub etcd_certfile: Option<PathBuf>,
    #[arg(long)]
    pub etcd_keyfile: Option<PathBuf>,
    /// Prefix of all etcd keys.
    #[arg(long, default_value = "/registry")]
    pub etcd_prefix: String,
    /// Service CIDR; a second CIDR of the other IP family enables dual-stack services.
    #[arg(long, value_delimiter = ',', default_value = "10.0.0.0/24")]
    pub service_cluster_ip_range: Vec<IpNet>,
    #[arg(long, default_value = "30000-32767")]
    pub service_node_port_range: String,
    /// Node port given to the `kubernetes` service when it is created; 0 for none
    #[arg(long, default_value_t = 0, value_name = "PORT")]
    pub kubernetes_service_node_port: u16,
    /// Issuer of service account tokens; repeat the flag to accept additional issuers.
    #[arg(long)]
    pub service_account_issuer: Vec<String>,
    /// Keys used to verify service account tokens.
    #[arg(long)]
    pub service_account_key_file: Vec<PathBuf>,
    /// Key that signs service account tokens.
    #[arg(long)]
    pub service_account_signing_key_file: Option<PathBuf>,
    #[arg(long)]
    pub service_account_jwks_uri: Option<String>,
    /// Maximum lifetime of an issued token; 0 means no limit.
    #[arg(long, default_value = "0s", value_parser = duration)]
    pub service_account_max_token_expiration: Duration,
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub service_account_extend_token_expiration: bool,
    #[arg(long, value_delimiter = ',')]
    pub api_audiences: Vec<String>,
    #[command(flatten)]
    pub authorization: AuthorizationFlags,
    #[command(flatten)]
    pub admission: AdmissionFlags,
    /// Seconds a pod tolerates a not-ready node, unless it has its own toleration.
    #[arg(long, default_value_t = 300)]
    pub default_not_ready_toleration_seconds: i64,
    /// Seconds a pod tolerates an unreachable node, unless it has its own toleration.
    #[arg(long, default_value_t = 300)]
    pub default_unreachable_toleration_seconds: i64,
    /// Static tokens: a CSV file of token, user, uid, groups.
    #[arg(long)]
    pub token_auth_file: Option<PathBuf>,
    #[arg(long)]
    pub requestheader_client_ca_file: Option<PathBuf>,
    #[arg(long, value_delimiter = ',')]
    pub requestheader_allowed_names: Vec<String>,
    #[arg(long, value_delimiter = ',')]
    pub requestheader_username_headers: Vec<String>,
    #[arg(long, value_delimiter = ',')]
    pub requestheader_uid_headers: Vec<String>,
    #[arg(long, value_delimiter = ',')]
    pub requestheader_group_headers: Vec<String>,
    #[arg(long, value_delimiter = ',')]
    pub requestheader_extra_headers_prefix: Vec<String>,
    /// Client certificate presented to extension API servers.
    #[arg(long)]
    pub proxy_client_cert_file: Option<PathBuf>,
    #[arg(long)]
    pub proxy_client_key_file: Option<PathBuf>,
    #[arg(long)]
    pub kubelet_client_certificate: Option<PathBuf>,
    #[arg(long)]
    pub kubelet_client_key: Option<PathBuf>,
    #[arg(long)]
    pub kubelet_certificate_authority: Option<PathBuf>,
    #[arg(long, value_delimiter = ',')]
    pub kubelet_preferred_address_types: Vec<String>,
    /// `group/version[/resource]=true|false`, `api/all`, `api/beta`, `api/alpha`.
    #[arg(long, value_delimiter = ',')]
    pub runtime_config: Vec<String>,
    /// Allow requests without credentials [default: true]
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub anonymous_auth: Option<bool>,
    #[command(flatten)]
    pub authentication: AuthenticationFlags,
    /// Enable authentication with bootstrap tokens.
    #[arg(long, default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub enable_bootstrap_token_auth: bool,
    /// Limits requests by flow schemas and priority levels (API priority and fairness).
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub enable_priority_and_fairness: bool,
    /// Limit on concurrent read-only requests; its sum with --max-mutating-requests-inflight is the number of seats that priority
    /// levels share.
    #[arg(long, default_value_t = 400)]
    pub max_requests_inflight: u32,
    #[arg(long, default_value_t = 200)]
    pub max_mutating_requests_inflight: u32,
    /// Timeout for requests other than watches and streams.
    #[arg(long, default_value = "1m0s", value_parser = duration)]
    pub request_timeout: Duration,
    /// How long events are kept.
    #[arg(long, default_value = "1h0m0s", value_parser = duration)]
    pub event_ttl: Duration,
    #[command(flatten)]
    pub connections: ConnectionFlags,
    #[command(flatten)]
    pub http2_streams: Http2Streams,
    #[command(flatten)]
    pub encryption: EncryptionFlags,
    #[command(flatten)]
    pub audit: AuditFlags,
    /// How long requests are still served after a termination signal, while `/readyz` fails.
    #[arg(long, default_value = "0s", value_parser = duration)]
    pub shutdown_delay_duration: Duration,
    #[command(flatten)]
    pub accepted: Accepted,
    #[command(flatten)]
    pub accepted_by_all: AcceptedByAll,
    #[command(flatten)]
    pub feature_gates: FeatureGates,
}

accepted_flags! {
    /// Upstream's flags for features that Isopod lacks, or for behaviour that it always has.
    AcceptedByServer:
    "aggregator-reject-forwarding-redirect", "coordinated-leadership-lease-duration",
    "coordinated-leadership-renew-deadline", "coordinated-leadership-retry-period", "emulation-forward-compatible",
    "enable-logs-handler", "endpoint-reconciler-type", "etcd-compaction-interval", "peer-advertise-ip",
    "peer-advertise-port", "peer-ca-file", "runtime-config-emulation-forward-compatible",
    "send-retry-after-while-not-ready-once", "shutdown-send-retry-after", "shutdown-watch-termination-grace-period",
    "storage-initialization-timeout",
    "egress-selector-config-file" => unset,
    "service-account-signing-endpoint" => unset,
    "debug-socket-path", "etcd-servers-overrides", "external-hostname", "max-connection-bytes-per-sec", "tracing-config-file",
}

/// Flags about how resources are kept.
#[derive(Clone, Debug, clap::Args)]
pub struct EncryptionFlags {
    /// Configuration file for encryption at rest (`apiserver.config.k8s.io/v1` EncryptionConfiguration)
    #[arg(long)]
    pub encryption_provider_config: Option<PathBuf>,
    /// Reload the encryption configuration when the file changes
    #[arg(long, default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub encryption_provider_config_automatic_reload: bool,
}

impl EncryptionFlags {
    pub fn config(&self) -> anyhow::Result<Option<encryption::Config>> {
        let reload = self.encryption_provider_config_automatic_reload;
        let Some(path) = &self.encryption_provider_config else {
            ensure!(
                !reload,
                "--encryption-provider-config-automatic-reload must be set with --encryption-provider-config"
            );
            return Ok(None);
        };
        let text = read_file("--encryption-provider-config", path)?;
        encryption::check(&text).with_context(|| format!("error while parsing file {}", path.display()))?;
        Ok(Some(encryption::Config { follow: reload.then(|| path.clone()), ..encryption::Config::new(text) }))
    }
}

/// Flags that upstream's manifests carry and that change nothing here; [`Flags::validate`] refuses values that would.
#[derive(Clone, Debug, clap::Args)]
pub struct Accepted {
    #[arg(long, hide = true, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub allow_privileged: Option<bool>,
    #[arg(long, hide = true, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub service_account_lookup: Option<bool>,
    #[arg(long, hide = true, help = NO_EFFECT, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub watch_cache: Option<bool>,
    #[arg(long, hide = true, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub enable_garbage_collector: Option<bool>,
    #[arg(long, hide = true, help = NO_EFFECT, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub enable_aggregator_routing: Option<bool>,
    #[arg(long, hide = true, help = NO_EFFECT)]
    pub apiserver_count: Option<u32>,
    #[arg(long, hide = true, help = NO_EFFECT)]
    pub default_watch_cache_size: Option<u32>,
    #[arg(long, hide = true, help = NO_EFFECT)]
    pub watch_cache_sizes: Option<String>,
    #[arg(long, hide = true, help = NO_EFFECT)]
    pub delete_collection_workers: Option<u32>,
    #[arg(long, hide = true, help = NO_EFFECT)]
    pub min_request_timeout: Option<u32>,
    #[arg(long, hide = true, value_parser = ["etcd3"])]
    pub storage_backend: Option<String>,
    #[arg(long, hide = true, help = NO_EFFECT)]
    pub storage_media_type: Option<String>,
    #[arg(long, hide = true, help = NO_EFFECT)]
    pub etcd_count_metric_poll_period: Option<String>,
    #[arg(long, hide = true, help = NO_EFFECT)]
    pub etcd_db_metric_poll_interval: Option<String>,
    #[arg(long, hide = true, help = NO_EFFECT)]
    pub etcd_healthcheck_timeout: Option<String>,
    #[arg(long, hide = true, help = NO_EFFECT)]
    pub etcd_readycheck_timeout: Option<String>,
    #[arg(long, hide = true, help = NO_EFFECT)]
    pub lease_reuse_duration_seconds: Option<i64>,
    #[arg(long, hide = true, help = NO_EFFECT)]
    pub livez_grace_period: Option<String>,
    #[arg(long, hide = true, help = NO_EFFECT)]
    pub kubelet_timeout: Option<String>,
    #[command(flatten)]
    pub by_server: AcceptedByServer,
}

impl Accepted {
    /// These flags disable a feature upstream; silently accepting them would suggest that it is disabled here.
    fn unsupported(&self) -> impl Iterator<Item = &'static str> {
        let flags = [
            (self.allow_privileged, "--allow-privileged=false is not supported"),
            (self.service_account_lookup, "--service-account-lookup=false is not supported"),
            (self.enable_garbage_collector, "--enable-garbage-collector=false is not supported"),
        ];
        flags.into_iter().filter_map(|(given, problem)| (given == Some(false)).then_some(problem))
    }
}

impl Flags {
    /// Upstream's start-up validation of the flags.
    pub fn validate(&self) -> anyhow::Result<()> {
        let mut wrong: Vec<&str> = Vec::new();
        if self.etcd_servers.is_empty() {
            wrong.push("--etcd-servers must be specified");
        }
        if self.service_account_issuer.is_empty() {
            wrong.push("service-account-issuer is a required flag");
        }
        if self.service_account_issuer.is_empty() || self.service_account_signing_key_file.is_none() {
            wrong.push("--service-account-signing-key-file and --service-account-issuer are required flags");
        }
        wrong.extend(self.authentication.problem());
        wrong.extend(self.accepted.unsupported());
        match wrong.len() {
            0 => Ok(()),
            1 => bail!("{}", wrong[0]),
            _ => bail!("[{}]", wrong.join(", ")),
        }
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    apimachinery::duration::parse(text).ok_or_else(|| format!("time: invalid duration {text:?}"))
}

/// Reads the file that a flag names. An error names both.
fn read_file(flag: &str, path: &Path) -> anyhow::Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("read {flag} {}", path.display()))
}

/// Reads a text file in any encoding that common editors and spreadsheets write.
fn read_text(flag: &str, path: &Path) -> anyhow::Result<String> {
    text_file::read(path).with_context(|| format!("read {flag} {}", path.display()))
}

fn read(flag: &str, path: &Option<PathBuf>) -> anyhow::Result<Option<Vec<u8>>> {
    path.as_deref().map(|path| read_file(flag, path)).transpose()
}

fn runtime_config(flags: &[String]) -> anyhow::Result<Vec<(String, bool)>> {
    let one = |text: &String| {
        let (name, value) = text.split_once('=').unwrap_or((text, "true"));
        let value =
            value.parse().with_context(|| format!("--runtime-config {text}: expected true or false"))?;
        Ok((name.to_owned(), value))
    };
    flags.iter().map(one).collect()
}

/// `first-last`, or `first+more` as upstream also takes it.
fn port_range(text: &str) -> anyhow::Result<RangeInclusive<u16>> {
    let wrong = || format!("--service-node-port-range {text}: expected FIRST-LAST");
    let (first, last) = match (text.split_once('-'), text.split_once('+')) {
        (Some((first, last)), _) => (first.parse().with_context(wrong)?, last.parse().with_context(wrong)?),
        (None, Some((first, more))) => {
            let (first, more): (u16, u16) =
                (first.parse().with_context(wrong)?, more.parse().with_context(wrong)?);
            (first, first.saturating_add(more))
        }
        (None, None) => {
            let one: u16 = text.parse().with_context(wrong)?;
            (one, one)
        }
    };
    ensure!(first <= last, wrong());
    Ok(first..=last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        flags: Flags,
    }

    pub fn flags(arguments: &[&str]) -> Flags {
        Command::try_parse_from([&["kube-apiserver"], arguments].concat()).unwrap().flags
    }

    #[test]
    fn missing_flags_are_reported_as_upstream_does() {
        let text = |arguments: &[&str]| flags(arguments).validate().err().map(|e| e.to_string());
        let issuer = ["--service-account-issuer=https://a", "--service-account-signing-key-file=/k"];
        assert_eq!(text(&issuer).as_deref(), Some("--etcd-servers must be specified"));
        assert_eq!(text(&[&issuer[..], &["--etcd-servers=http://a:1,http://b:1"]].concat()), None);
        assert!(text(&[]).unwrap().starts_with("[--etcd-servers must be specified, service-account-issuer"));
        let off = [&issuer[..], &["--etcd-servers=http://a:1", "--allow-privileged=false"]].concat();
        assert_eq!(text(&off).as_deref(), Some("--allow-privileged=false is not supported"));
    }

    #[test]
    fn unknown_flags_are_refused() {
        assert!(Command::try_parse_from(["kube-apiserver", "--no-such-flag=/x"]).is_err());
    }

    #[test]
    fn security_features_that_are_missing_are_refused_by_name() {
        for flag in ["--egress-selector-config-file", "--service-account-signing-endpoint"] {
            let error = Command::try_parse_from(["kube-apiserver", flag, "/x"]).err().unwrap().to_string();
            assert!(error.contains(flag) && error.contains("not supported"), "{error}");
        }
    }

    #[test]
    fn parses_port_ranges() {
        assert_eq!(port_range("30000-32767").unwrap(), 30000..=32767);
        assert_eq!(port_range("30000+10").unwrap(), 30000..=30010);
        assert!(port_range("5-1").is_err());
        assert!(port_range("a-b").is_err());
    }
}
