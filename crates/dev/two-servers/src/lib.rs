//! A test fixture with two servers in one process. They share one API server, and one store, as real servers share an
//! external datastore.

#![allow(clippy::unwrap_used)]

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use apimachinery::user::{SYSTEM_MASTERS, UserInfo};
use client::{Client, Informers};
use in_process::Local;
use membership::claims::Claims;
use pki::Pki;
use pki::keyring::{Keyring, Wait};
use storage::Store;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Two test servers called `a` and `b`, with their shared API server. Dropping this value stops the API server.
pub struct TwoServers {
    /// A client with all rights.
    pub admin: Client,
    /// Creates clients for other users.
    pub local: Local,
    /// Each server's access to the records that servers publish in the store for each other, such as their names and
    /// their manifests' objects: first for `a` and then for `b`.
    pub claims: [Claims; 2],
    directory: tempfile::TempDir,
    _stop: DropGuard,
}

impl TwoServers {
    /// Starts the servers, with an API server that has its default configuration.
    pub async fn start() -> TwoServers {
        TwoServers::start_with(|_, pki, store| {
            let serving = pki::self_signed("kube-apiserver", &[], &[Ipv4Addr::LOCALHOST.into()]).unwrap();
            let mut config = kube_apiserver::Config::new(
                store,
                serving.certificate.into_bytes(),
                serving.key.into_bytes(),
            );
            config.bind_address = Ipv4Addr::LOCALHOST.into();
            config.secure_port = 0;
            config.security.service_account_signing_key = Some(pki.service_account_key().into());
            config.security.advertise_address = Ipv4Addr::new(192, 0, 2, 1).into();
            config
        })
        .await
    }

    /// Starts the servers. `configure` makes the API server's configuration from the data directory of server `a`, the
    /// cluster's keys and the store.
    pub async fn start_with(
        configure: impl FnOnce(&Path, &Pki, Arc<dyn Store>) -> kube_apiserver::Config,
    ) -> TwoServers {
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
            // Beginning a change makes this server known to the other server.
            drop(keyring.begin(Wait::Running).await.unwrap());
            Claims { name: name.to_owned(), store: store.clone(), member: None, keyring: Arc::new(keyring) }
        };
        let claims = [join("a").await, join("b").await];

        let config = configure(&a, &pki, store.clone());
        let (handle, prepared) = kube_apiserver::prepare(config).await.unwrap();
        let stop = CancellationToken::new();
        tokio::spawn(prepared.run(stop.clone()));
        handle.ready().await;
        let local = Local::new(handle, Informers::new(stop.clone()));
        let admin = local.client(UserInfo::new("system:isopod", &[SYSTEM_MASTERS]), "isopod");
        TwoServers { admin, local, claims, directory, _stop: stop.drop_guard() }
    }

    /// The data directory of server `a` (0) or `b` (1).
    pub fn data_dir(&self, server: usize) -> PathBuf {
        self.directory.path().join(&self.claims[server].name)
    }
}
