//! Flags of clusters of more than one member.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::ArgAction;

use super::Flags;
use crate::cluster::Peering;
use crate::tls::Tls;

/// The default of `--listen-peer-urls`: a member without peers does not listen there.
pub const USUAL_URL: &str = "http://localhost:2380";

/// etcd's maximum election timeout.
const ELECTION_TIMEOUT_MAX: u64 = 50_000;

#[derive(Clone, Debug, clap::Args)]
pub struct PeerFlags {
    /// Milliseconds between a leader's heartbeats
    #[arg(long, env = "ETCD_HEARTBEAT_INTERVAL", default_value_t = 100)]
    pub heartbeat_interval: u64,
    /// Milliseconds without a heartbeat from the leader before a member starts an election; at least five round trips are used
    #[arg(long, env = "ETCD_ELECTION_TIMEOUT", default_value_t = 1000)]
    pub election_timeout: u64,
    /// Reject membership changes that would endanger the quorum
    #[arg(long, env = "ETCD_STRICT_RECONFIG_CHECK", default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub strict_reconfig_check: bool,
    /// Learners that the cluster may have at a time
    #[arg(long, alias = "experimental-max-learners", env = "ETCD_MAX_LEARNERS", default_value_t = 1)]
    pub max_learners: usize,
    /// Start a single-member cluster from this member's data
    #[arg(long, env = "ETCD_FORCE_NEW_CLUSTER", default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub force_new_cluster: bool,
    /// How often the leader compares the members' data, raising an alarm where it differs (0s: never)
    #[arg(long, alias = "experimental-corrupt-check-time", env = "ETCD_CORRUPT_CHECK_TIME", default_value = "0s", value_parser = super::duration)]
    pub corrupt_check_time: Duration,
    /// Certificate chain for other members, PEM; reloaded when it changes
    #[arg(long, env = "ETCD_PEER_CERT_FILE")]
    pub peer_cert_file: Option<PathBuf>,
    #[arg(long, env = "ETCD_PEER_KEY_FILE")]
    pub peer_key_file: Option<PathBuf>,
    /// CA bundle used to verify peer certificates
    #[arg(long, env = "ETCD_PEER_TRUSTED_CA_FILE")]
    pub peer_trusted_ca_file: Option<PathBuf>,
    /// Require client certificates from peers
    #[arg(long, env = "ETCD_PEER_CLIENT_CERT_AUTH", default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub peer_client_cert_auth: bool,
    /// Encrypt peer traffic with a self-signed certificate, which is not verified
    #[arg(long, env = "ETCD_PEER_AUTO_TLS", default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub peer_auto_tls: bool,
}

impl Flags {
    /// Names and URLs of `--initial-cluster`; without the flag, this member's own.
    fn initial_members(&self) -> anyhow::Result<Vec<(String, String)>> {
        if self.initial_cluster.is_empty() {
            let own = self.initial_advertise_peer_urls.iter().map(|url| (self.name.clone(), url.clone()));
            return Ok(own.collect());
        }
        let mut members = Vec::new();
        for member in &self.initial_cluster {
            let (name, url) = member
                .split_once('=')
                .with_context(|| format!("--initial-cluster {member}: expected NAME=URL"))?;
            members.push((name.to_owned(), url.to_owned()));
        }
        Ok(members)
    }

    /// Checks that the flags agree on the cluster's members.
    pub fn check_cluster(&self) -> anyhow::Result<()> {
        let members = self.initial_members()?;
        let own: Vec<&String> = members.iter().filter(|(n, _)| *n == self.name).map(|(_, url)| url).collect();
        ensure!(
            !own.is_empty(),
            "couldn't find local name {:?} in the initial cluster configuration",
            self.name
        );
        let advertised = &self.initial_advertise_peer_urls;
        if let Some(url) = own.iter().find(|url| !advertised.contains(url)) {
            let name = &self.name;
            bail!(
                "--initial-cluster has {name}={url} but missing from --initial-advertise-peer-urls={}",
                advertised.join(",")
            );
        }
        let others = members.len() > own.len();
        if let Some(url) = advertised.iter().find(|url| others && !own.contains(url)) {
            let name = &self.name;
            bail!("--initial-advertise-peer-urls has {url} but missing from --initial-cluster={name}={url}");
        }
        let PeerFlags { heartbeat_interval, election_timeout, .. } = self.peers;
        ensure!(heartbeat_interval > 0, "--heartbeat-interval must be >0 (set to {heartbeat_interval}ms)");
        ensure!(
            election_timeout >= 5 * heartbeat_interval,
            "--election-timeout[{election_timeout}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat_interval}ms]"
        );
        ensure!(
            election_timeout <= ELECTION_TIMEOUT_MAX,
            "--election-timeout[{election_timeout}ms] is too long, and should be set less than \
             {ELECTION_TIMEOUT_MAX}ms"
        );
        ensure!((4..=31).contains(&self.bcrypt_cost), "--bcrypt-cost {}: between 4 and 31", self.bcrypt_cost);
        Ok(())
    }

    pub(crate) fn peering(&self) -> anyhow::Result<Peering> {
        let flags = &self.peers;
        let tls = match (&flags.peer_cert_file, &flags.peer_key_file) {
            (Some(certificate), Some(key)) => Some(Tls {
                certificate: certificate.clone(),
                key: key.clone(),
                client_ca: flags.peer_trusted_ca_file.clone(),
            }),
            (None, None) if flags.peer_auto_tls => {
                let urls = &self.listen_peer_urls;
                let (certificate, key) = crate::tls::self_signed(&self.data_dir(), "peer", urls)?;
                Some(Tls { certificate, key, ..Tls::default() })
            }
            // Peer TLS is not required while the member has no peers.
            _ => None,
        };
        let checked = tls.as_ref().is_some_and(|tls| tls.client_ca.is_some());
        Ok(Peering {
            listen_always: self.listen_peer_urls != [USUAL_URL],
            listen_urls: self.listen_peer_urls.clone(),
            any_certificate: flags.peer_auto_tls && !checked,
            tls,
            initial: self.initial_members()?,
            joining: self.initial_cluster_state == "existing",
            heartbeat: Duration::from_millis(flags.heartbeat_interval),
            election: Duration::from_millis(flags.election_timeout),
            force_new: flags.force_new_cluster,
            strict: flags.strict_reconfig_check,
            compare: flags.corrupt_check_time,
            history_events_max: 0,
            patient_prefix: None,
            access: self.security.access(),
        })
    }
}
