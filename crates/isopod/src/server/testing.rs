//! Servers within a test, which share a store as they would an external datastore.

use std::path::PathBuf;
use std::sync::Arc;

use apimachinery::user::SYSTEM_MASTERS;
use client::{Client, Informers};
use in_process::Local;
use membership::claims::Claims;
use pki::Pki;
use pki::keyring::{Keyring, Wait};
use storage::Store;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::api_config::apiserver_config;
use super::identities::component;

/// The servers `a` and `b`, and one API server.
pub struct TwoServers {
    pub admin: Client,
    pub local: Local,
    pub claims: [Claims; 2],
    directory: tempfile::TempDir,
    _stop: DropGuard,
}

impl TwoServers {
    pub async fn start() -> TwoServers {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let directory = tempfile::tempdir().unwrap();
        let [a, b, etcd] = ["a", "b", "etcd"].map(|name| directory.path().join(name));
        let disk = Arc::new(etcd::Directory::open(&etcd).unwrap());
        let options = etcd::Options { sync: false, ..etcd::Options::default() };
        let store: Arc<dyn Store> = Arc::new(etcd::Engine::open(disk, options).unwrap());
        let pki = Pki::open(&a.join("pki")).unwrap();
        pki::adopt(&b.join("pki"), &pki::shared(&a.join("pki")).unwrap()).unwrap();
        let join = async |name: &str| {
            let data_dir = directory.path().join(name);
            let keyring = Keyring::shared(&data_dir, name.to_owned(), store.clone(), None).await.unwrap();
            // Makes it known to the other.
            drop(keyring.begin(Wait::Running).await.unwrap());
            Claims { name: name.to_owned(), store: store.clone(), member: None, keyring: Arc::new(keyring) }
        };
        let claims = [join("a").await, join("b").await];
        let server = super::Config::of(&format!(
            "--node-name a --bind-address 127.0.0.1 --https-listen-port 0 --data-dir {}",
            a.display()
        ));
        let config = apiserver_config(&server.unwrap().api, &pki, store.clone()).unwrap();
        let (handle, prepared) = kube_apiserver::prepare(config).await.unwrap();
        let stop = CancellationToken::new();
        tokio::spawn(prepared.run(stop.clone()));
        handle.ready().await;
        let local = Local::new(handle, Informers::new(stop.clone()));
        let admin = component(&local, "system:isopod", &[SYSTEM_MASTERS], "isopod");
        TwoServers { admin, local, claims, directory, _stop: stop.drop_guard() }
    }

    pub fn data_dir(&self, server: usize) -> PathBuf {
        self.directory.path().join(&self.claims[server].name)
    }
}
