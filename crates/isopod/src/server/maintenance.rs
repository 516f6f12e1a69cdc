//! Periodic server maintenance: renews certificates, and makes the running server use the keys that are on its disk.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use joining::node_token;
use kube_apiserver::Handle;
use membership::claims::{Claims, Subject};
use pki::Pki;
use tokio::sync::{Mutex, Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::server::api_config::{Certificates, write_kubeconfig};
use crate::server::{ApiConfig, Config, Datastore};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Makes the API server's configuration from the keys on the disk.
pub type Configure = Box<dyn Fn(&Pki) -> Result<kube_apiserver::Config> + Send + Sync>;

/// The keys that components read only when they start.
#[derive(Clone, PartialEq, Eq)]
pub struct Signers {
    /// The bundle of the cluster's CAs.
    pub ca: String,
    service_account: String,
}

impl Signers {
    fn of(pki: &Pki) -> Signers {
        Signers { ca: pki.ca_certificate().to_owned(), service_account: pki.service_account_key().to_owned() }
    }
}

/// Runs a component until `shutdown`, and starts it again whenever the signers change.
pub async fn with_signers<F: Future<Output = Result<()>>>(
    mut signers: watch::Receiver<Signers>,
    shutdown: CancellationToken,
    start: impl Fn(Signers, CancellationToken) -> F,
) -> Result<()> {
    while !shutdown.is_cancelled() {
        let (stop, present) = (shutdown.child_token(), signers.borrow_and_update().clone());
        let mut running = std::pin::pin!(start(present, stop.clone()));
        tokio::select! {
            outcome = &mut running => return outcome,
            Ok(()) = signers.changed() => stop.cancel(),
        }
        running.await?;
    }
    Ok(())
}

/// The keys that the API server uses.
#[derive(PartialEq, Eq)]
pub struct Loaded {
    pki: Pki,
    certificates: Certificates,
    password: Option<String>,
    /// The contents of the user's own certificates and keys.
    supplied: Vec<Option<Vec<u8>>>,
}

impl Loaded {
    /// Reissues the certificates that are due.
    pub fn open(api: &ApiConfig, pki: Pki) -> Result<Loaded> {
        let certificates = Certificates::open(api, &pki)?;
        let files = api.overrides.as_ref().map(kube_apiserver::Flags::certificate_files).transpose()?;
        // A file that cannot be read is reported when the configuration is built.
        let supplied = files.into_iter().flatten().map(|file| std::fs::read(file).ok()).collect();
        Ok(Loaded {
            password: membership::token::password(&api.data_dir, &pki)?,
            pki,
            certificates,
            supplied,
        })
    }
}

/// Makes a running server use the keys that are on its disk.
pub struct Reloader {
    config: ApiConfig,
    membership: membership::Config,
    is_replicated: bool,
    has_node: bool,
    api: Handle,
    admin: kube::Client,
    configure: Configure,
    signers: watch::Sender<Signers>,
    loaded: Mutex<Loaded>,
    /// Notified when `loaded` has changed.
    reloaded: Notify,
}

impl Reloader {
    pub fn new(
        server: &Config,
        api: Handle,
        admin: kube::Client,
        configure: Configure,
        loaded: Loaded,
    ) -> Arc<Reloader> {
        Arc::new(Reloader {
            config: server.api.clone(),
            membership: server.membership.clone(),
            is_replicated: matches!(server.datastore, Datastore::Replicated),
            has_node: server.has_node,
            api,
            admin,
            configure,
            signers: watch::Sender::new(Signers::of(&loaded.pki)),
            loaded: Mutex::new(loaded),
            reloaded: Notify::new(),
        })
    }

    pub fn signers(&self) -> watch::Receiver<Signers> {
        self.signers.subscribe()
    }

    pub async fn reload(&self) -> Result<()> {
        let api = &self.config;
        let mut loaded = self.loaded.lock().await;
        let now = Loaded::open(api, Pki::open(&api.pki_dir())?)?;
        // The store and the kubelet read their files again when they change.
        if self.is_replicated {
            now.pki.store_peer(&api.node_name, api.node_ips[0])?;
        }
        if self.has_node {
            node::kubelet_certificate(&now.pki, &api.node_name, &api.node_ips)?;
        }
        write_kubeconfig(api, &now.pki)?;
        if now == *loaded {
            return Ok(());
        }
        let signers = Signers::of(&now.pki);
        if *self.signers.borrow() != signers {
            self.signers.send_replace(signers);
        }
        let config = (self.configure)(&now.pki)?;
        self.api.reload_keys(&config).await?;
        self.keep_token_of(&now).await?;
        tracing::info!("the API server uses new certificates or keys");
        *loaded = now;
        self.reloaded.notify_one();
        Ok(())
    }

    /// Claims this server's client certificates, and each later one, so that its deletion can revoke them.
    pub async fn keep_certificates_claimed(&self, claims: &Claims) -> Result<Infallible> {
        loop {
            // Under the lock, because a certificate that is due is issued anew.
            let certificates = {
                let _loaded = self.loaded.lock().await;
                Pki::open(&self.config.pki_dir())?.client_certificates()?
            };
            claims.add(Subject::Certificates, certificates).await?;
            self.reloaded.notified().await;
        }
    }

    /// Writes this server's node token.
    pub async fn keep_token(&self) -> Result<()> {
        self.keep_token_of(&*self.loaded.lock().await).await
    }

    async fn keep_token_of(&self, loaded: &Loaded) -> Result<()> {
        let chosen = membership::token::chosen(&self.membership, loaded.password.as_deref());
        node_token::keep_own(
            &self.admin,
            &self.config.data_dir,
            loaded.pki.ca_certificate(),
            chosen.as_deref(),
        )
        .await
    }
}

/// Runs until `shutdown`.
pub async fn run(reloader: Arc<Reloader>, shutdown: CancellationToken) -> Result<()> {
    let mut timer = wall_clock::Timer::new();
    while shutdown.run_until_cancelled(timer.sleep(CHECK_INTERVAL)).await.is_some() {
        if let Some(Err(error)) = shutdown.run_until_cancelled(reloader.reload()).await {
            tracing::error!(
                "failed to renew this server's certificates, so the current certificates stay in use: {error:#}"
            );
            kubelet::KubeletCertificate::Serving.count_failed_renewal();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewed_certificate_of_the_user_counts_as_a_change_of_keys() {
        let directory = tempfile::tempdir().unwrap();
        let line = format!(
            "--node-name a --data-dir {0} --kube-apiserver-arg tls-cert-file={0}/a.crt \
             --kube-apiserver-arg tls-private-key-file={0}/a.key \
             --kube-apiserver-arg tls-sni-cert-key={0}/b.crt,{0}/b.key:b.test",
            directory.path().display()
        );
        let api = Config::of(&line).unwrap().api;
        let load = || Loaded::open(&api, Pki::open(&api.pki_dir()).unwrap()).unwrap();

        for file in ["a.crt", "a.key", "b.crt", "b.key"] {
            let before = load();
            assert!(load() == before);
            std::fs::write(directory.path().join(file), "renewed").unwrap();
            assert!(load() != before, "{file}");
        }
    }
}
