//! A client with certificate rotation and failover: requests use the newest certificate, and switch to another server
//! when one does not respond.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use anyhow::{Context as _, Result};
use client::{Client, Informers, RemoteSource};
use kube::config::KubeConfigOptions;
use parking_lot::RwLock;

use super::certificates::{Certificates, Identity};
use crate::pki;

/// How one identity reaches the API servers. Cheap to clone.
#[derive(Clone)]
pub struct Connection {
    shared: Arc<Shared>,
}

struct Shared {
    certificates: Certificates,
    identity: Identity,
    /// A client for each server, all with the same certificate.
    clients: RwLock<Vec<kube::Client>>,
    /// The server in use; others follow in order.
    server: AtomicUsize,
}

impl Connection {
    pub async fn open(
        certificates: &Certificates,
        identity: Identity,
        servers: &[String],
    ) -> Result<Connection> {
        let shared = Shared {
            certificates: certificates.clone(),
            identity,
            clients: RwLock::default(),
            server: AtomicUsize::new(0),
        };
        let connection = Connection { shared: Arc::new(shared) };
        connection.reload(servers).await?;
        Ok(connection)
    }

    /// Reloads certificates, CAs and the server list. In-flight requests are unaffected.
    pub async fn reload(&self, servers: &[String]) -> Result<()> {
        let shared = &self.shared;
        let pair = shared.certificates.stored(shared.identity).with_context(|| {
            format!("{} is missing or expired", shared.certificates.path(shared.identity, "crt").display())
        })?;
        let ca = std::fs::read_to_string(shared.certificates.directory.join("ca.crt"))?;
        let mut clients = Vec::with_capacity(servers.len());
        for server in servers {
            let text = pki::kubeconfig(server, &ca, shared.identity.file(), &pair);
            if clients.is_empty() {
                // For users who inspect the cluster from this machine.
                pki::write_private(&shared.certificates.path(shared.identity, "kubeconfig"), &text)?;
            }
            let kubeconfig = client::kubeconfig::parse(text.as_bytes())?;
            let config =
                kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
            clients.push(Client::from_config(config, shared.identity.file())?.kube());
        }
        *shared.clients.write() = clients;
        Ok(())
    }

    pub fn kube(&self) -> kube::Client {
        kube::Client::new(Service(self.shared.clone()), "default")
    }

    /// A component's client. It reads lists and watches as `reader`, and does all else as this identity.
    pub fn client(&self, reader: &Connection, component: &str, informers: &Informers) -> Client {
        let source = Arc::new(RemoteSource::new(reader.kube()));
        Client::new(self.kube(), source, informers.clone(), component)
    }
}

struct Service(Arc<Shared>);

impl tower_service::Service<http::Request<kube::client::Body>> for Service {
    type Response = http::Response<kube::client::Body>;
    type Error = kube::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, kube::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), kube::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<kube::client::Body>) -> Self::Future {
        let shared = self.0.clone();
        let server = shared.server.load(Ordering::Relaxed);
        let client = {
            let clients = shared.clients.read();
            clients[server % clients.len()].clone()
        };
        Box::pin(async move {
            let outcome = client.send(request).await;
            if outcome.is_err() {
                // When concurrent requests fail, only the first switches servers.
                let next = server.wrapping_add(1);
                let _ = shared.server.compare_exchange(server, next, Ordering::Relaxed, Ordering::Relaxed);
            }
            outcome
        })
    }
}
