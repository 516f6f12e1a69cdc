//! The command line of `isopod etcd`, with etcd's names; each flag can also be given as `ETCD_NAME` in the environment.

mod config;
mod discovery;
mod file;
mod peers;
mod security;
mod unsupported;
mod variables;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::ArgAction;
use resolver_config::ResolverConfig;

pub use crate::go_duration::{InvalidDuration, duration};
pub use crate::server::Retention;
pub use peers::PeerFlags;
pub use security::Security;

const HOUR: Duration = Duration::from_secs(3600);

/// Flags of `etcd`.
#[derive(Clone, Debug, clap::Args)]
pub struct Flags {
    /// YAML configuration file with flag names as keys; if set, other flags and environment variables are ignored
    #[arg(long, env = "ETCD_CONFIG_FILE")]
    pub config_file: Option<PathBuf>,
    /// Human-readable name of this member
    #[arg(long, env = "ETCD_NAME", default_value = "default")]
    pub name: String,
    /// Data directory [default: NAME.etcd]
    #[arg(long, env = "ETCD_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// Listen URLs for clients
    #[arg(long, env = "ETCD_LISTEN_CLIENT_URLS", value_delimiter = ',')]
    pub listen_client_urls: Vec<String>,
    /// URLs that are advertised to clients
    #[arg(long, env = "ETCD_ADVERTISE_CLIENT_URLS", value_delimiter = ',')]
    pub advertise_client_urls: Vec<String>,
    /// Listen URLs for peers
    #[arg(
        long,
        env = "ETCD_LISTEN_PEER_URLS",
        value_delimiter = ',',
        default_value = "http://localhost:2380"
    )]
    pub listen_peer_urls: Vec<String>,
    /// Peer URLs advertised to the other members
    #[arg(
        long,
        env = "ETCD_INITIAL_ADVERTISE_PEER_URLS",
        value_delimiter = ',',
        default_value = "http://localhost:2380"
    )]
    pub initial_advertise_peer_urls: Vec<String>,
    /// Members of a new cluster, or of the one to join: NAME=URL,… [default: this member alone]
    #[arg(long, env = "ETCD_INITIAL_CLUSTER", value_delimiter = ',')]
    pub initial_cluster: Vec<String>,
    /// `existing` joins a cluster to which this member was added (`etcdctl member add`)
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_STATE", default_value = "new", value_parser = ["new", "existing"])]
    pub initial_cluster_state: String,
    /// Distinguishes clusters that have the same URLs
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_TOKEN", default_value = "etcd-cluster")]
    pub initial_cluster_token: String,
    /// URLs to serve /metrics and /health at as well
    #[arg(long, env = "ETCD_LISTEN_METRICS_URLS", value_delimiter = ',')]
    pub listen_metrics_urls: Vec<String>,
    /// Serving certificate chain, PEM; reloaded when it changes
    #[arg(long, env = "ETCD_CERT_FILE")]
    pub cert_file: Option<PathBuf>,
    #[arg(long, env = "ETCD_KEY_FILE")]
    pub key_file: Option<PathBuf>,
    /// CA bundle used to verify client certificates
    #[arg(long, env = "ETCD_TRUSTED_CA_FILE")]
    pub trusted_ca_file: Option<PathBuf>,
    /// Require client certificates, and use their common names as user names
    #[arg(long, env = "ETCD_CLIENT_CERT_AUTH", default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub client_cert_auth: bool,
    /// Serve clients over HTTPS with a self-signed certificate
    #[arg(long, env = "ETCD_AUTO_TLS", default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub auto_tls: bool,
    /// Storage quota in bytes; above it, puts are rejected and an alarm is raised (0: 2 GiB; negative: no quota)
    #[arg(long, env = "ETCD_QUOTA_BACKEND_BYTES", default_value_t = 0, allow_negative_numbers = true)]
    pub quota_backend_bytes: i64,
    /// `periodic` or `revision`
    #[arg(long, env = "ETCD_AUTO_COMPACTION_MODE", default_value = "periodic", value_parser = ["periodic", "revision"])]
    pub auto_compaction_mode: String,
    /// How much history is kept: a duration (or hours), or a number of revisions; 0 keeps all
    #[arg(long, env = "ETCD_AUTO_COMPACTION_RETENTION", default_value = "0")]
    pub auto_compaction_retention: String,
    #[arg(long, env = "ETCD_MAX_REQUEST_BYTES", default_value_t = 3 << 19)]
    pub max_request_bytes: usize,
    #[arg(long, env = "ETCD_MAX_TXN_OPS", default_value_t = 128)]
    pub max_txn_ops: usize,
    #[arg(long, env = "ETCD_MAX_CONCURRENT_STREAMS", default_value_t = u32::MAX)]
    pub max_concurrent_streams: u32,
    /// How long a connection may be idle before a keepalive ping is sent
    #[arg(long, env = "ETCD_GRPC_KEEPALIVE_INTERVAL", default_value = "2h", value_parser = duration)]
    pub grpc_keepalive_interval: Duration,
    #[arg(long, env = "ETCD_GRPC_KEEPALIVE_TIMEOUT", default_value = "20s", value_parser = duration)]
    pub grpc_keepalive_timeout: Duration,
    /// `simple`, or `jwt,sign-method=…,pub-key=…,priv-key=…,ttl=…`
    #[arg(long, env = "ETCD_AUTH_TOKEN", default_value = "simple")]
    pub auth_token: String,
    /// Seconds a simple token stays valid after its last use
    #[arg(long, env = "ETCD_AUTH_TOKEN_TTL", default_value_t = 300)]
    pub auth_token_ttl: u64,
    /// bcrypt cost of password hashes, as a power of two (4 to 31)
    #[arg(long, env = "ETCD_BCRYPT_COST", default_value_t = 10)]
    pub bcrypt_cost: u32,
    /// Interval of progress notifications to idle watchers that requested them
    #[arg(
        long,
        alias = "experimental-watch-progress-notify-interval",
        env = "ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL",
        default_value = "10m",
        value_parser = duration
    )]
    pub watch_progress_notify_interval: Duration,
    /// Serve the JSON gateway
    #[arg(long, env = "ETCD_ENABLE_GRPC_GATEWAY", default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub enable_grpc_gateway: bool,
    /// Skip fsync: a power loss may lose acknowledged writes
    #[arg(long, env = "ETCD_UNSAFE_NO_FSYNC", default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub unsafe_no_fsync: bool,
    /// Domain whose SRV records name the members of a new cluster
    #[arg(long, env = "ETCD_DISCOVERY_SRV", conflicts_with = "initial_cluster")]
    pub discovery_srv: Option<String>,
    /// Suffix of the SRV record names, after _etcd-server-
    #[arg(long, env = "ETCD_DISCOVERY_SRV_NAME", default_value = "")]
    pub discovery_srv_name: String,
    #[command(flatten)]
    pub security: Security,
    #[command(flatten)]
    pub peers: PeerFlags,
    #[command(flatten)]
    pub accepted: Accepted,
    #[command(flatten)]
    pub without_effect: unsupported::WithoutEffect,
    // Last, because it changes the flags above.
    #[command(flatten)]
    pub variables: variables::Variables,
}

/// Flags that change nothing here.
#[derive(Clone, Debug, clap::Args)]
pub struct Accepted {
    #[arg(long, hide = true, env = "ETCD_SNAPSHOT_COUNT")]
    pub snapshot_count: Option<u64>,
    #[arg(long, hide = true, env = "ETCD_MAX_SNAPSHOTS")]
    pub max_snapshots: Option<u64>,
    #[arg(long, hide = true, env = "ETCD_MAX_WALS")]
    pub max_wals: Option<u64>,
    #[arg(long, hide = true, env = "ETCD_BACKEND_BATCH_LIMIT")]
    pub backend_batch_limit: Option<u64>,
    #[arg(long, hide = true, env = "ETCD_BACKEND_BATCH_INTERVAL")]
    pub backend_batch_interval: Option<String>,
    #[arg(long, hide = true, env = "ETCD_GRPC_KEEPALIVE_MIN_TIME")]
    pub grpc_keepalive_min_time: Option<String>,
    #[arg(long, hide = true, env = "ETCD_LOGGER")]
    pub logger: Option<String>,
    #[arg(long, hide = true, env = "ETCD_LOG_OUTPUTS")]
    pub log_outputs: Option<String>,
    #[arg(long, hide = true, env = "ETCD_METRICS", value_parser = ["basic", "extensive"])]
    pub metrics: Option<String>,
    #[arg(long, hide = true, env = "ETCD_PRE_VOTE", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub pre_vote: Option<bool>,
    #[arg(long, hide = true, env = "ETCD_INITIAL_ELECTION_TICK_ADVANCE", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub initial_election_tick_advance: Option<bool>,
    #[arg(long, hide = true, env = "ETCD_ENABLE_V2", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub enable_v2: Option<bool>,
    #[arg(long, hide = true, env = "ETCD_INITIAL_CORRUPT_CHECK", alias = "experimental-initial-corrupt-check", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub initial_corrupt_check: Option<bool>,
}

impl Flags {
    /// The effective flags, after reading the configuration file, if any, and DNS discovery.
    pub fn settled(&self) -> anyhow::Result<Flags> {
        let mut flags = match &self.config_file {
            Some(path) => file::read(path)?,
            None => {
                unsupported::check_environment(std::env::vars_os().filter_map(|(name, value)| {
                    Some((name.into_string().ok()?, value.to_string_lossy().into_owned()))
                }))?;
                self.clone()
            }
        };
        if let Some(domain) = &flags.discovery_srv {
            let wanted = discovery::Wanted {
                domain,
                service: &flags.discovery_srv_name,
                name: &flags.name,
                peer_urls: &flags.initial_advertise_peer_urls,
            };
            let resolvers = ResolverConfig::of_system().socket_addresses();
            flags.initial_cluster = discovery::members(&wanted, &resolvers)?;
        }
        Ok(flags)
    }

    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone().unwrap_or_else(|| format!("{}.etcd", self.name).into())
    }

    pub fn retention(&self) -> anyhow::Result<Retention> {
        let text = &self.auto_compaction_retention;
        let wrong = || format!("--auto-compaction-retention {text}");
        if self.auto_compaction_mode == "revision" {
            let n: i64 = text.parse().with_context(wrong)?;
            return Ok(if n > 0 { Retention::Revisions(n) } else { Retention::Everything });
        }
        let period = match text.parse::<u32>() {
            Ok(hours) => HOUR * hours,
            Err(_) => duration(text).with_context(wrong)?,
        };
        Ok(if period.is_zero() { Retention::Everything } else { Retention::Time(period) })
    }

    /// 0: no quota.
    pub fn quota_bytes(&self) -> u64 {
        match self.quota_backend_bytes {
            0 => 2 << 30,
            n => u64::try_from(n).unwrap_or(0),
        }
    }

    /// The client listen URLs and advertised URLs.
    pub fn client_urls(&self) -> anyhow::Result<(Vec<String>, Vec<String>)> {
        let usual = || vec!["http://localhost:2379".to_owned()];
        match (self.listen_client_urls.is_empty(), self.advertise_client_urls.is_empty()) {
            (true, true) => Ok((usual(), usual())),
            (true, false) => Ok((usual(), self.advertise_client_urls.clone())),
            (false, true) => {
                bail!("--advertise-client-urls is required when --listen-client-urls is set explicitly")
            }
            (false, false) => Ok((self.listen_client_urls.clone(), self.advertise_client_urls.clone())),
        }
    }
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

    fn flags(arguments: &[&str]) -> Flags {
        Command::try_parse_from([&["etcd"], arguments].concat()).unwrap().flags
    }

    #[test]
    fn parses_durations() {
        for (text, expected) in [
            ("1h30m", Some(5400.0)),
            ("1.5s", Some(1.5)),
            ("300ms", Some(0.3)),
            ("0", Some(0.0)),
            ("", None),
            ("5", None),
            ("h", None),
            ("1x", None),
            ("99999999999999999999h", None),
        ] {
            assert_eq!(duration(text).ok().map(|d| d.as_secs_f64()), expected, "{text}");
        }
    }

    #[test]
    fn parses_compaction_retention() {
        for (mode, text, expected) in [
            ("periodic", "0", Some(Retention::Everything)),
            ("periodic", "2", Some(Retention::Time(HOUR * 2))),
            ("periodic", "30m", Some(Retention::Time(HOUR / 2))),
            ("periodic", "x", None),
            ("revision", "1000", Some(Retention::Revisions(1000))),
            ("revision", "30m", None),
        ] {
            let given = flags(&["--auto-compaction-mode", mode, "--auto-compaction-retention", text]);
            assert_eq!(given.retention().ok(), expected, "{mode} {text}");
        }
    }

    #[test]
    fn invalid_or_inconsistent_flags_are_rejected() {
        assert!(flags(&["--listen-client-urls=http://a:1"]).client_urls().is_err());
        assert!(flags(&["--name=a", "--initial-cluster=a=http://localhost:2380"]).check_cluster().is_ok());
        let two = "--initial-cluster=a=http://localhost:2380,b=http://b:1";
        assert!(flags(&["--name=a", two]).check_cluster().is_ok());
        for (arguments, expected) in [
            (["--name=c", two], "couldn't find local name"),
            (["--name=b", two], "missing from --initial-advertise-peer-urls"),
            (["--election-timeout=400", "--name=d"], "at least as 5 times"),
        ] {
            let error = flags(&arguments).check_cluster().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(Command::try_parse_from(["etcd", "--discovery=x"]).is_err());
        assert!(flags(&["--client-cert-auth", "--name=b"]).client_cert_auth);
        assert_eq!(flags(&["--quota-backend-bytes=-1"]).quota_bytes(), 0);
    }
}
