//! A client with certificate rotation and failover: requests use the newest certificate and the chosen server.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use client::Client;
use erased::Sort;
use tokio::sync::watch;

use super::certificates::{Certificates, Identity};
use super::failover::{Choice, Clients, Service};

/// How one identity reaches the API servers. Cheap to clone.
#[derive(Clone)]
pub struct Connection {
    shared: Arc<Shared>,
}

struct Shared {
    certificates: Certificates,
    identity: Identity,
    /// Has a client for each server, all with the same certificate.
    service: Service,
    reloaded: watch::Sender<Clients>,
}

/// A client for the one server of a kubeconfig.
pub async fn connect(kubeconfig: &str, identity: Identity) -> Result<kube::Client> {
    let config = client::kubeconfig::config(client::kubeconfig::parse(kubeconfig.as_bytes())?).await?;
    Ok(Client::from_config(config, identity.file())?.kube())
}

impl Connection {
    pub async fn open(
        certificates: &Certificates,
        identity: Identity,
        servers: &[String],
        choice: &Arc<Choice>,
    ) -> Result<Connection> {
        let shared = Shared {
            certificates: certificates.clone(),
            identity,
            service: Service { choice: choice.clone(), clients: Arc::default() },
            reloaded: watch::Sender::new(Vec::new()),
        };
        let connection = Connection { shared: Arc::new(shared) };
        connection.reload(servers).await?;
        Ok(connection)
    }

    /// Reloads certificates, CAs and the server list. In-flight requests are unaffected: the old connections close
    /// when their watches end.
    pub async fn reload(&self, servers: &[String]) -> Result<()> {
        let shared = &self.shared;
        let pair = shared.certificates.stored(shared.identity).with_context(|| {
            format!("{} is missing or expired", shared.certificates.path(shared.identity, "crt").display())
        })?;
        let mut clients = Vec::with_capacity(servers.len());
        for server in servers {
            let text = shared.certificates.kubeconfig(server, shared.identity, &pair)?;
            // The file is for users who inspect the cluster from this machine. The node must work on a full disk too.
            if clients.is_empty()
                && let Err(error) =
                    pki::write_private(&shared.certificates.path(shared.identity, "kubeconfig"), &text)
            {
                tracing::warn!(
                    certificate = shared.identity.file(),
                    "failed to write a kubeconfig: {error:#}"
                );
            }
            clients.push((server.clone(), connect(&text, shared.identity).await?));
        }

        shared.reloaded.send_replace(clients.clone());
        *shared.service.clients.write() = Arc::new(clients);
        Ok(())
    }

    /// Changes the order of preference among the known servers. Their connections and tunnels stay.
    pub fn reorder(&self, servers: &[String]) {
        let mut clients = self.shared.service.clients.write();
        Arc::make_mut(&mut clients).order_by_key(|(url, _)| servers.iter().position(|server| server == url));
    }

    /// A client for each server, replaced at every reload.
    pub fn servers(&self) -> watch::Receiver<Clients> {
        self.shared.reloaded.subscribe()
    }

    pub fn kube(&self) -> kube::Client {
        kube::Client::new(self.shared.service.clone(), "default")
    }
}
