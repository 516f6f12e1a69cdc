//! Turns the flags into a member's configuration.

use std::time::Duration;

use anyhow::{Result, bail, ensure};

use super::{Flags, Security};
use crate::cluster::Peering;
use crate::rpc::Limits;
use crate::server::Config;
use crate::tls::{Tls, self_signed};

/// The default of `--grpc-keepalive-interval`: too long to be worth the cost of HTTP/2's own pings.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);

impl Flags {
    /// The configuration merged from flags, environment and configuration file.
    pub fn config(&self) -> Result<Config> {
        let flags = self.settled()?;
        ensure!(
            flags.security.access() == Security::usual(),
            "the configuration has access restrictions: start the member with what Flags::member returns"
        );
        flags.settled_config()
    }

    /// [`Flags::config`], and how the member reaches others.
    pub fn member(&self) -> Result<(Config, Peering)> {
        let flags = self.settled()?;
        Ok((flags.settled_config()?, flags.peering()?))
    }

    fn settled_config(&self) -> Result<Config> {
        self.check_cluster()?;
        self.security.check_gates()?;
        let (listen_client_urls, advertise_client_urls) = self.client_urls()?;
        let data_dir = self.data_dir();
        let security = &self.security;
        let tls = match (&self.cert_file, &self.key_file) {
            (Some(certificate), Some(key)) => Some((certificate.clone(), key.clone())),
            (None, None) if self.auto_tls => Some(self_signed(&data_dir, "client", &listen_client_urls)?),
            (None, None) => None,
            _ => bail!("--cert-file and --key-file must be set together"),
        };
        let tls = tls.map(|(certificate, key)| Tls {
            certificate,
            key,
            client_ca: self.trusted_ca_file.clone().filter(|_| !self.auto_tls || self.cert_file.is_some()),
        });
        ensure!(
            security.client_crl_file.is_none() || tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()),
            "--client-crl-file applies to client certificates, and needs --cert-file, --key-file and --trusted-ca-file"
        );
        ensure!(
            !self.client_cert_auth || tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()),
            "--client-cert-auth needs --cert-file, --key-file and --trusted-ca-file"
        );
        let limits = Limits {
            request_bytes_max: self.max_request_bytes,
            txn_ops_max: self.max_txn_ops,
            quota_bytes: self.quota_bytes(),
            progress_interval: self.watch_progress_notify_interval.max(Duration::from_millis(100)),
            certificate_users: self.client_cert_auth,
            learners_max: self.peers.max_learners,
        };
        Ok(Config {
            name: self.name.clone(),
            data_dir,
            sync: !self.unsafe_no_fsync,
            token: self.initial_cluster_token.clone(),
            peer_urls: self.initial_advertise_peer_urls.clone(),
            advertise_client_urls,
            listen_client_urls,
            listen_metrics_urls: self.listen_metrics_urls.clone(),
            tls,
            gateway: self.enable_grpc_gateway,
            auth_token: self.auth_token.clone(),
            auth_token_ttl: Duration::from_secs(self.auth_token_ttl),
            bcrypt_cost: self.bcrypt_cost,
            limits,
            retention: self.retention()?,
            streams_max: self.max_concurrent_streams,
            keepalive_interval: Some(self.grpc_keepalive_interval)
                .filter(|&after| after < KEEPALIVE_INTERVAL),
            keepalive_timeout: self.grpc_keepalive_timeout,
        })
    }
}
