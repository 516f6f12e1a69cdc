//! Connects the history to the API server's writes and authorizers, and to the other servers.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use apimachinery::status::Status;
use apimachinery::user::SYSTEM_MASTERS;
use bytes::Bytes;
use client::Client;
use component::Supervisor;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use history::{History, Kind};
use http::Method;
use kube_apiserver::cache::ROOT;
use kube_apiserver::encryption::Encrypted;
use kube_apiserver::interfaces::{Objects as _, RequestInfo};
use kube_apiserver::registry::Entry;
use kube_apiserver::registry::access::Access;
use kube_apiserver::server::Asked;
use kube_apiserver::{Committed, Handle};
use parking_lot::Mutex;
use pki::Pki;
use serde_json::Value;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use crate::server::ApiConfig;
use crate::server::earlier_secrets::Keeper;
use crate::settings;

/// A stalled disk does not keep the server from stopping for longer.
const CLOSED_WITHIN: Duration = Duration::from_secs(2);
/// Only API servers have a certificate for this name.
const SERVER_NAME: &str = "kubernetes.default.svc";

/// The history of a running server, unless it is turned off.
pub struct Recording(Option<(History, JoinHandle<()>, DropGuard)>);

impl Recording {
    pub fn start(
        limits: Option<history::Limits>,
        config: &ApiConfig,
        api: &Handle,
        secrets: &Keeper,
        has_own_configuration: bool,
    ) -> Recording {
        let Some(limits) = limits else { return Recording(None) };
        let encryption = Encryption { store: api.encryption().cloned(), has_own_configuration };
        let history = History::new(config.data_dir.join(data_dir::HISTORY), limits, encryption);
        let recording = history.clone();
        let keep_secret = secrets.observer();
        api.observe_writes(move |committed| {
            let is_encrypted = committed.is_encrypted
                && !is_recorded_anyway(has_own_configuration, &committed.group, &committed.resource);
            let write = convert(committed);
            keep_secret(&write);
            if !is_encrypted {
                recording.record(write);
            }
        });
        let reading = history.clone();
        api.add_reader(history::PATH, Box::new(move |asked| answer(reading.clone(), asked).boxed()));
        let copying = history.clone();
        api.add_reader(history::COPY_PATH, Box::new(move |asked| blocks(copying.clone(), asked).boxed()));
        let stop = CancellationToken::new();
        Recording(Some((history.clone(), erased::spawn(history.run(stop.clone())), stop.drop_guard())))
    }

    /// Copies the history of each other server among the endpoints of the Service `kubernetes`.
    pub fn follow_servers(&self, components: &mut Supervisor, config: &ApiConfig, api: &Handle) {
        let Some((history, ..)) = &self.0 else { return };
        let own = config.advertised();
        let port = config.port;
        let (history, pki_dir, objects) = (history.clone(), config.pki_dir(), Access(api.registry().clone()));
        components.keep_running("history", move |shutdown| {
            let (history, pki_dir, objects) = (history.clone(), pki_dir.clone(), objects.clone());
            async move {
                let mut changes = objects.changes("", "endpoints");
                let mut following = BTreeMap::new();
                loop {
                    let servers = servers(&objects);
                    following.retain(|address, _| servers.contains(address));
                    for address in servers.into_iter().filter(|address| *address != own) {
                        following.entry(address).or_insert_with(|| {
                            let url = settings::url(address, port);
                            let server = Server { url, pki_dir: pki_dir.clone(), client: Mutex::default() };
                            AbortOnDropHandle::new(erased::spawn(history.clone().follow(Arc::new(server))))
                        });
                    }
                    match shutdown.run_until_cancelled(changes.changed()).await {
                        Some(changed) => changed?,
                        None => return anyhow::Ok(()),
                    }
                }
            }
        });
    }

    /// Saves the last writes.
    pub async fn close(self) {
        let Some((_, running, stop)) = self.0 else { return };
        drop(stop);
        if tokio::time::timeout(CLOSED_WITHIN, running).await.is_err() {
            tracing::warn!(
                "timed out saving the change history at shutdown; `isopod history` may lack the latest changes"
            );
        }
    }
}

fn servers(objects: &Access) -> Vec<IpAddr> {
    let endpoints = objects.get("", "endpoints", "default", "kubernetes");
    let endpoints: Value = endpoints.and_then(|endpoints| endpoints.to_value().ok()).unwrap_or_default();
    let addresses = endpoints["subsets"][0]["addresses"].as_array().into_iter().flatten();
    addresses.filter_map(|address| address["ip"].as_str()?.parse().ok()).collect()
}

fn convert(write: Committed) -> history::Write {
    history::Write {
        time: write.time,
        revision: write.revision,
        group: write.group,
        resource: write.resource,
        kind: write.kind,
        subresource: write.subresource,
        user: write.user,
        impersonator: write.impersonator,
        client: write.manager,
        stamp: write.change.and_then(|header| history::Stamp::parse(header.to_str().ok()?)),
        namespace: write.namespace,
        before: write.before,
        after: write.after,
    }
}

async fn answer(history: History, asked: Asked) -> Result<(&'static str, Bytes), Status> {
    if asked.method != Method::GET {
        return Err(Status::no_such_method());
    }
    let query = asked.query.clone();
    let caller = Caller { asked, runtime: tokio::runtime::Handle::current() };
    Ok(("application/json", history.answer(&query, caller).await?))
}

async fn blocks(history: History, asked: Asked) -> Result<(&'static str, Bytes), Status> {
    if asked.method != Method::POST {
        return Err(Status::no_such_method());
    }
    // A role for all non-resource URLs must not give away all objects.
    if !asked.user.in_group(SYSTEM_MASTERS) {
        return Err(Status::forbidden("history", "", "", "only servers may copy it"));
    }
    Ok(("application/octet-stream", history.blocks(&asked.body, &asked.server.registry.ending).await?))
}

struct Encryption {
    store: Option<Arc<Encrypted>>,
    has_own_configuration: bool,
}

/// Whether the history has a resource although it is encrypted. Isopod's default encryption protects the values of
/// Secrets, which the history never has. Only the user's own configuration keeps the rest of a Secret out too.
fn is_recorded_anyway(has_own_configuration: bool, group: &str, resource: &str) -> bool {
    !has_own_configuration && group.is_empty() && resource == "secrets"
}

impl history::Encryption for Encryption {
    fn is_used(&self) -> bool {
        self.has_own_configuration
    }

    fn covers(&self, group: &str, resource: &str) -> bool {
        if is_recorded_anyway(self.has_own_configuration, group, resource) {
            return false;
        }

        // Not by the served resources: the history outlasts the definition of a custom one.
        let key = match apimachinery::resources::find_any_version(group, resource) {
            Some(builtin) => format!("{ROOT}{}/", builtin.storage_prefix()),
            None => format!("{ROOT}{group}/{resource}/"),
        };
        self.store.as_ref().is_some_and(|store| store.encrypts(key.as_bytes()))
    }
}

struct Caller {
    asked: Asked,
    runtime: tokio::runtime::Handle,
}

impl Caller {
    fn objects(&self) -> Access {
        Access(self.asked.server.registry.clone())
    }
}

impl history::Caller for Caller {
    fn may(&self, verb: &str, group: &str, resource: &str, namespace: &str, name: &str) -> bool {
        let registry = &self.asked.server.registry;
        let version = registry.table.load().find_any(group, resource).map(|entry| entry.version.clone());
        let request = RequestInfo {
            verb: verb.to_owned(),
            is_resource: true,
            group: group.to_owned(),
            version: version.unwrap_or_default(),
            resource: resource.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            ..RequestInfo::default()
        };
        self.runtime.block_on(self.asked.allows(&request))
    }

    fn kind(&self, text: &str) -> Option<Kind> {
        let (name, group) = text.split_once('.').map_or((text, None), |(name, group)| (name, Some(group)));
        let is_meant = |entry: &&Arc<Entry>| {
            let mut names =
                [&entry.resource, &entry.singular, &entry.kind].into_iter().chain(&entry.short_names);
            !name.is_empty()
                && entry.cache.is_some()
                && names.any(|known| known.eq_ignore_ascii_case(name))
                && group.is_none_or(|group| group == entry.group)
        };
        let table = self.asked.server.registry.table.load_full();
        let entry = table.entries().filter(is_meant).min_by_key(|entry| entry.strategy.is_unstructured())?;
        Some(kind_of(entry))
    }

    fn kinds(&self) -> Vec<Kind> {
        let table = self.asked.server.registry.table.load_full();
        table.entries().filter(|entry| entry.cache.is_some()).map(|entry| kind_of(entry)).collect()
    }

    fn object(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Bytes> {
        Some(self.objects().get(&kind.group, &kind.resource, namespace, name)?.body.clone())
    }

    fn namespace_uid(&self, name: &str) -> Option<String> {
        Some(self.objects().get("", "namespaces", "", name)?.uid().to_owned())
    }
}

fn kind_of(entry: &Entry) -> Kind {
    Kind {
        group: entry.group.clone(),
        resource: entry.resource.clone(),
        kind: entry.kind.clone(),
        is_namespaced: entry.namespaced,
    }
}

/// Another server.
struct Server {
    url: String,
    pki_dir: PathBuf,
    /// Made anew after a failure, since certificates change.
    client: Mutex<Option<kube::Client>>,
}

impl Server {
    async fn connect(&self) -> Result<kube::Client> {
        let pki = Pki::open(&self.pki_dir)?;
        let text = pki::kubeconfig(&self.url, &pki.trusted_cas(), pki::holders::ADMIN, &pki.admin()?);
        let mut config = client::kubeconfig::config(client::kubeconfig::parse(text.as_bytes())?).await?;
        config.tls_server_name = Some(SERVER_NAME.to_owned());
        config.proxy_url = None;
        Ok(Client::from_config(config, "isopod")?.kube())
    }

    async fn send(&self, body: Vec<u8>) -> Result<Bytes> {
        let known = self.client.lock().clone();
        let client = match known {
            Some(client) => client,
            None => self.connect().await?,
        };
        *self.client.lock() = Some(client.clone());
        let response = client.send(http::Request::post(history::COPY_PATH).body(body.into())?).await?;
        ensure!(response.status().is_success(), "it answers {}", response.status());
        Ok(response.into_body().collect_bytes().await?)
    }
}

impl history::Peer for Server {
    fn name(&self) -> String {
        self.url.clone()
    }

    fn post(&self, body: Vec<u8>) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async move {
            self.send(body).await.map_err(|error| {
                *self.client.lock() = None;
                io::Error::other(format!("{error:#}"))
            })
        })
    }
}
