//! Isopod's Kubernetes API server: HTTP, authentication, authorization, admission, the resource registry, the watch
//! cache, discovery and OpenAPI.
//!
//! A request passes through these modules in order: `http` (socket, filters), `authentication`, `authorization`,
//! `registry` (with `admission` and `allocators` for writes), `resource`, `cache`, and the store beneath.
//!
//! A request can be dropped at any `await`. Steps that must finish run through `registry/uninterrupted.rs`.
//!
//! # Modules
//!
//! - `resource` defines the served resources. The trait `Resource` has one implementation for built-in resources and
//!   one for custom resources, so the registry knows no resource by name. `resource/stored` converts and defaults the
//!   objects that upstream Kubernetes or any previous release of Isopod has stored. `resource/origin.rs` detects that a
//!   CRD has changed: the CRD's watches then end, and other requests start over.
//! - `registry/compaction.rs` expires the history of the store and the watch caches. `discovery/leftovers.rs` drops the
//!   metric series of deleted CRDs, webhooks and the like.
//! - `allocators` reserves cluster IPs and node ports in the store, because other servers also write to it.
//! - `bootstrap` creates the default objects, and `bootstrap/keep.rs` keeps them in place while the server runs.
//! - `security` builds authentication, authorization and admission from the configuration, and `reload` takes new
//!   certificates and CAs while the server runs.
//! - `flow_control` is API Priority and Fairness, and its `bulk` makes lists and new watches give way to other
//!   requests. `backlog` limits the memory that waits for clients to read it.
//! - `audit` records requests, and `encryption` wraps the store.
//! - `census` counts which values the objects of a resource hold, such as the cluster IPs of Services, without scanning
//!   all objects again.
//! - `proxy` forwards to kubelets, through a node's tunnel if it has one. `resource_metrics` serves
//!   `metrics.k8s.io` from their statistics.
//! - `outbound` calls token issuers and the webhooks that kubeconfigs configure. `service_reference` finds the
//!   endpoints of webhooks and extension servers.
//!
//! # Shortcuts
//!
//! A subresource may declare fields that its updates do not read (`Rules::partial_updates`).
//! `registry/partial_update.rs` copies these fields as text, and in debug builds a lookup of such a field panics. The
//! other shortcuts are in `apimachinery`: `patch/plain.rs`, and `created.rs` and `status.rs` in `managed_fields`. A
//! webhook or policy whose rules may match the request always gets whole objects.
//!
//! # Add an admission plugin
//!
//! 1. Write a function `fn(&Context, &mut AdmissionRequest) -> Result<(), Status>` in `admission`. It reads a
//!    namespace only through `namespaces::of`, which fails if the namespace is missing.
//! 2. Add its row to `MUTATING` or `VALIDATING` in `admission/mod.rs`, in upstream's order, its name to
//!    `admission/plugins.rs`, and any settings to `configuration_file.rs`.
//!
//! # Terms
//!
//! | term | meaning |
//! | --- | --- |
//! | encoded object | an object's stored JSON, with the labels, owners and fields that selectors need |
//! | entry | a served resource in one version: names, rules, strategy and cache |
//! | rules | what distinguishes one resource from the others, as data |
//! | strategy | how the objects of a resource are read, written and shown: the trait `Resource` |
//! | schema | the types and fields of an object, from `types.tsv` or a CRD |
//! | working form | the version in which a write handles an object before it is stored |
//! | presented version | the version in which a webhook or policy gets an object |
//! | watch cache | the objects and last events of one resource, which answer lists and watches |
//! | attributes | what the watch cache knows of an object without decoding it |
//! | policy | a request's authentication, authorization and admission; the server's own writes have none |
//!
//! # Invariants
//!
//! - Only `http/request_info.rs` parses a request's path and selectors, so authorization and handlers cannot disagree
//!   about them.
//! - Handlers never see secret credentials. A route of the embedding program may ask for the client's certificate.
//! - An object that cannot be decoded is an error (`cache::Unreadable`), and is never treated as missing.

#![forbid(unsafe_code)]

pub mod admission;
mod aggregate;
pub mod aggregation;
pub mod allocators;
pub mod audit;
pub mod authentication;
pub mod authorization;
pub mod backlog;
pub mod bootstrap;
pub mod cache;
mod census;
mod config;
mod config_file;
pub mod discovery;
pub mod encode;
pub mod encryption;
mod file_watch;
mod flags;
pub mod flow_control;
pub mod http;
pub mod interfaces;
pub mod metrics;
mod outbound;
pub mod proxy;
pub mod registry;
mod reload;
mod renewable;
pub mod resource;
pub mod resource_metrics;
pub mod security;
pub mod server;
mod server_id;
mod service_reference;
pub mod tasks;
pub mod tokens;
mod ttl_cache;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ::http::{Request, Response};
use anyhow::Context;
use apimachinery::user::UserInfo;
use futures::Stream;
use futures::future::BoxFuture;
use storage::Store;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use crate::config::Config;
pub use crate::flags::{
    AuditWebhookFlags, AuthenticationFlags, AuthorizationFlags, ConnectionFlags, EncryptionFlags, Flags,
};
pub use crate::http::Body;
pub use crate::http::delegate::Delegate;
pub use crate::http::streaming::{StreamingHandler, StreamingRequest};
pub use crate::registry::access::{SourceEvent, Wanted};
pub use crate::registry::committed::Committed;
pub use crate::registry::component_status::Component;
pub use crate::renewable::{Certificate, NamedCertificate};

use crate::bootstrap::live_servers::LiveServers;
use crate::http::connection::Admitting;
use crate::http::filters::{self, Caller};
use crate::metrics::Metrics;
use crate::registry::Registry;
use crate::registry::access::Access;
use crate::renewable::{ByName, Renewable};
use crate::security::keys::Keys;
use crate::server::Server;
use crate::tasks::Tasks;

/// A handle to the API server for the program that embeds it. Requests through the handle need no TLS and no HTTP
/// framing.
#[derive(Clone)]
pub struct Handle {
    server: Arc<Server>,
    address: SocketAddr,
    serving: Arc<Renewable>,
    keys: Keys,
    admitting: watch::Sender<Admitting>,
    /// The data with which the ConfigMap `extension-apiserver-authentication` is recreated if it is deleted.
    extension_data: Arc<arc_swap::ArcSwap<serde_json::Map<String, serde_json::Value>>>,
}

impl Handle {
    /// Handles an in-process request as `user`, who counts as authenticated already.
    pub async fn call(&self, request: Request<Body>, user: UserInfo) -> Response<Body> {
        self.call_boxed(request, user).await
    }

    /// The body of [`Handle::call`]. The future is boxed so that it is compiled in this crate; see
    /// [`spawn_request_tasks`].
    #[inline(never)]
    fn call_boxed(&self, request: Request<Body>, user: UserInfo) -> BoxFuture<'_, Response<Body>> {
        Box::pin(filters::handle(&self.server, request, Caller::Known(user)))
    }

    /// Lists and then watches the objects that `wanted` selects, indefinitely and without authorization.
    pub fn list_watch(&self, wanted: Wanted) -> impl Stream<Item = SourceEvent> + Send + 'static + use<> {
        self.server.registry.list_watch(wanted)
    }

    /// Whether `/readyz` would succeed, assuming that the store is healthy.
    pub fn is_ready(&self) -> bool {
        discovery::health::ready(&self.server)
    }

    /// Waits until the server is ready.
    pub async fn ready(&self) {
        let mut started = self.server.registry.subscribe_started();
        // The sender lives in the registry, which this handle keeps.
        let _ = started.wait_for(|started| *started).await;
        self.server.registry.cache.wait_for(1, Duration::MAX).await;
    }

    /// Returns a `Notify` that fires after large deallocations, so that the allocator can return memory to the kernel.
    pub fn freed(&self) -> Arc<tokio::sync::Notify> {
        self.server.registry.cache.freed()
    }

    /// Replaces one of the server's certificates for new connections. `chain` and `key` are PEM.
    pub fn renew(&self, certificate: Certificate, chain: &[u8], key: &[u8]) -> anyhow::Result<()> {
        let renewable = match certificate {
            Certificate::Serving => Some(&self.serving),
            Certificate::KubeletClient => self.server.kubelets.identity(),
            Certificate::ProxyClient => self.server.aggregator.identity(),
        };
        renewable.context("the server was started without this certificate")?.renew(chain, key)
    }

    /// Replaces the whole set of extra serving certificates that are chosen by the client's SNI name, for new
    /// connections. The default serving certificate stays.
    pub fn renew_named(&self, named: Vec<NamedCertificate>) {
        let certificates = Arc::new(ByName { named, others: self.serving.clone() });
        self.admitting
            .send_modify(|admitting| Arc::make_mut(&mut admitting.tls).cert_resolver = certificates);
    }

    /// Reloads the certificates, CAs, service account keys and static tokens from `config`, and ignores its other
    /// fields. Closes the connections of clients that may no longer be trusted.
    pub async fn reload_keys(&self, config: &Config) -> anyhow::Result<()> {
        let security = &security::Config { clock: config.clock.clone(), ..config.security.clone() };
        self.keys.replace(&Keys::new(security, &self.server.metrics.families)?);
        let mut admitting = reload::admitting(config, &self.serving, &self.keys)?;
        self.admitting.send_modify(|current| {
            Arc::make_mut(&mut admitting.tls).alpn_protocols.clone_from(&current.tls.alpn_protocols);
            *current = admitting;
        });

        self.renew(Certificate::Serving, &config.tls_certificate, &config.tls_key)?;
        if let (Some(chain), Some(key)) = (&config.kubelet.certificate, &config.kubelet.key) {
            self.renew(Certificate::KubeletClient, chain, key)?;
        }
        self.server.kubelets.trust(config.kubelet.ca.as_deref())?;
        if let (Some(chain), Some(key)) = (&security.proxy_client_certificate, &security.proxy_client_key) {
            self.renew(Certificate::ProxyClient, chain, key)?;
        }

        self.extension_data.store(Arc::new(security::extension_authentication(security)));
        reload::publish_cas(&self.server.registry, security).await
    }

    /// Returns a view of which administrators' certificates are in use. Unlike a `Handle`, the view does not keep the
    /// server alive, so a route handler may own it.
    pub fn seen_administrators(&self) -> authentication::trust::SeenAdministrators {
        authentication::trust::SeenAdministrators(self.keys.trust.clone())
    }

    /// The encrypting store, if the server was started with an encryption configuration.
    pub fn encryption(&self) -> Option<&Arc<encryption::Encrypted>> {
        self.server.encrypted.as_ref()
    }

    /// Serves the non-Kubernetes `path` with the handler `extension`. Requests for the path are authorized as usual.
    pub fn extend(&self, path: &'static str, extension: server::Extension) {
        self.server.extensions.write().insert(path, Arc::new(extension));
    }

    /// Like [`Handle::extend`], for a handler that needs the request's query or user.
    pub fn add_reader(&self, path: &'static str, reader: server::Reader) {
        self.server.readers.write().insert(path, Arc::new(reader));
    }

    /// Like [`Handle::extend`], for long-running requests with streamed bodies. `handler` serves `root` and all paths
    /// below it.
    pub fn add_streaming(&self, root: &'static str, handler: StreamingHandler) {
        self.server.streaming_handlers.write().insert(root, Arc::new(handler));
    }

    /// Offers a further ALPN protocol on the server's port, and hands the connections that choose it to `handler`.
    pub fn add_protocol(&self, name: &'static str, handler: server::ProtocolHandler) {
        self.server.protocol_handlers.write().insert(name.as_bytes(), Arc::new(handler));
        self.admitting
            .send_modify(|admitting| Arc::make_mut(&mut admitting.tls).alpn_protocols.push(name.into()));
    }

    /// Returns a client that calls this server as the holder of a client certificate. The client's requests have that
    /// holder's rights. `certificates` must be a chain that [`server::Asked::identifying_certificates`] has returned.
    pub fn delegate(&self, certificates: Arc<[Vec<u8>]>) -> Delegate {
        Delegate::new(self.server.clone(), certificates)
    }

    /// Calls `observer` for each write that this server stores. The observer must not block. If a write has
    /// [`Committed::is_encrypted`] set, the observer must not put its data on a disk unencrypted. Only the first
    /// observer is registered; later calls do nothing.
    pub fn observe_writes(&self, observer: impl Fn(Committed) + Send + Sync + 'static) {
        let encrypted = self.server.encrypted.clone();
        let _ = self.server.registry.observer.set(Arc::new(move |write: Committed| {
            let is_encrypted = encrypted.as_ref().is_some_and(|store| store.encrypts(&write.key));
            observer(Committed { is_encrypted, ..write });
        }));
    }

    /// Returns a function that counts the clients' open connections. The function does not keep the server alive.
    pub fn connection_counter(&self) -> impl Fn() -> u64 + Send + Sync + use<> {
        let server = Arc::downgrade(&self.server);
        move || server.upgrade().map_or(0, |server| server.metrics.connections())
    }

    /// Adds metrics that are collected at each request for `/metrics`.
    pub fn add_metrics(&self, source: server::MetricSource) {
        self.server.metric_sources.write().push(source);
    }

    /// Allows a POST to `path` only with the static bearer token that this server has for `user`. Everybody else is
    /// refused, whatever the authorizers allow.
    pub fn reserve(&self, path: &'static str, user: &'static str) {
        self.server.reserved.write().insert(path, user);
    }

    /// Lets nodes open tunnels at [`tunnel::PATH`], subject to authorization. The server then reaches a node's kubelet
    /// through that node's tunnel.
    pub fn accept_tunnels(&self) {
        self.server.kubelets.tunnels.get_or_init(Arc::default);
    }

    /// The address on which the server listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The registry, for tests and tools.
    pub fn registry(&self) -> &Arc<Registry> {
        &self.server.registry
    }
}

/// An API server that has bound its port but serves no requests until [`Prepared::run`].
pub struct Prepared {
    server: Arc<Server>,
    listener: TcpListener,
    tls: watch::Receiver<Admitting>,
    bootstrap: bootstrap::Bootstrap,
    live_servers: LiveServers,
    /// How long a shutdown waits for open requests; it then waits as long again for streams to kubelets, and again for
    /// audit events to be written.
    grace: Duration,
    /// How long the server goes on serving after its shutdown has begun and its readiness check fails.
    delay: Duration,
}

/// Builds a server and binds its port, without serving yet. Returns a handle to the server, and the server to run. All
/// configuration errors are reported here.
pub async fn prepare(config: Config) -> anyhow::Result<(Handle, Prepared)> {
    let serving = Renewable::new(&config.tls_certificate, &config.tls_key)
        .context("the serving certificate and key")?;
    let metrics = Metrics::default();
    let keys = Keys::new(
        &security::Config { clock: config.clock.clone(), ..config.security.clone() },
        &metrics.families,
    )?;
    let (admitting, tls) = watch::channel(reload::admitting(&config, &serving, &keys)?);

    let wanted = SocketAddr::new(config.bind_address, config.secure_port);
    let listener = listen(wanted).with_context(|| format!("cannot listen on {wanted}"))?;
    let address = listener.local_addr()?;

    let emulated = config.security.feature_gates.version();
    let served = resource::served::Served { runtime_config: &config.runtime_config, emulated };
    for key in served.unknown_keys() {
        tracing::warn!(
            key,
            "ignoring a --runtime-config key that names no API that Isopod has in Kubernetes {emulated}"
        );
    }

    let encrypted = match &config.encryption {
        Some(encryption) => {
            let (store, clock) = (config.store.clone(), config.clock.clone());
            let store = encryption::Encrypted::new(store, encryption, clock, &metrics.families).await;
            Some(Arc::new(store.context("the encryption provider configuration")?))
        }
        None => None,
    };
    let store: Arc<dyn Store> = match &encrypted {
        Some(encrypted) => encrypted.clone(),
        None => config.store.clone(),
    };

    config
        .security
        .feature_gates
        .activate(component::feature_gates::Component::ApiServer, &metrics.families)?;
    let group_features = served.features(config.security.group_features);
    let (clock, event_ttl) = (config.clock.clone(), config.event_ttl);
    let registry = Registry::with_group_features(store, clock, served, group_features, event_ttl);
    registry.cache.read_past_from(config.store.clone());

    let kubelets = proxy::Kubelets::new(&config.kubelet)?;
    let proxy_client = &config.security;
    let identity =
        proxy_client.proxy_client_certificate.as_deref().zip(proxy_client.proxy_client_key.as_deref());
    let aggregator = aggregation::Aggregator::new(identity, emulated, &metrics.families)
        .context("the front-proxy client certificate and key")?;
    let audit = match &config.audit {
        Some(config) => Some(Arc::new(audit::Audit::start(config, &metrics.families).await?)),
        None => None,
    };
    let server = Server::new(registry.clone(), metrics, kubelets, aggregator, &config, audit, encrypted);

    let access = Arc::new(Access(registry.clone()));
    let mut security = config.security.clone();
    security.group_features = group_features;
    security.secure_port = address.port();
    security.clock = config.clock.clone();
    let tasks = Tasks::new(server.kubelets.tasks.clone(), registry.ending.clone());
    let families = &server.metrics.families;
    let (policy, bootstrap) =
        security::build_with_keys(security, keys.clone(), access.clone(), access, families, &tasks).await?;
    registry.policy.store(Some(Arc::new(policy)));

    let live_servers = LiveServers::new(config.store.clone(), config.security.advertise_address);
    let bootstrap = bootstrap
        .with_servers(live_servers.subscribe())
        .with_pod_groups(served.has_any_version("podgroups"))
        .with_device_taint_rules(served.has_any_version("devicetaintrules"));

    let extension_data = bootstrap.extension_data.clone();
    let handle = Handle { server: server.clone(), address, serving, keys, admitting, extension_data };
    let (grace, delay) = (config.shutdown_grace, config.shutdown_delay);
    let prepared = Prepared { server, listener, tls, bootstrap, live_servers, grace, delay };
    Ok((handle, prepared))
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    TcpListener::from_std(transport::socket::listen(address)?)
}

/// Starts the watch cache and the listener.
///
/// This is not an `async fn`, because an `async fn` is compiled in the crate that awaits it, together with everything
/// that it awaits. The whole path of a request would end up in the binary's crate, which is optimized for size.
#[inline(never)]
fn spawn_request_tasks(
    server: &Arc<Server>,
    listener: tokio::net::TcpListener,
    tls: watch::Receiver<Admitting>,
    grace: Duration,
) -> [tokio::task::JoinHandle<()>; 2] {
    let ending = &server.registry.ending;
    [
        erased::spawn(server.registry.cache.clone().run(ending.clone())),
        erased::spawn(http::connection::serve(listener, tls, server.clone(), ending.clone(), grace)),
    ]
}

impl Prepared {
    /// Serves until `shutdown`.
    pub async fn run(self, shutdown: CancellationToken) -> anyhow::Result<()> {
        let Prepared { server, listener, tls, bootstrap, live_servers, grace, delay } = self;
        let registry = server.registry.clone();
        let ending = registry.ending.clone();
        let registry_after = registry.clone();
        let [caches, accepting] = spawn_request_tasks(&server, listener, tls, grace);

        let mut ready = bootstrap.ready();
        let starting = {
            let (registry, ending, server) = (registry.clone(), ending.clone(), server.clone());
            erased::spawn(async move {
                // Wait for the caches to sync before writing: bootstrap reads the existing objects from them.
                tokio::select! {
                    () = ending.cancelled() => return,
                    _ = registry.cache.wait_for(1, Duration::MAX) => {}
                }

                let marking_started = {
                    let registry = registry.clone();
                    async move {
                        if ready.wait_for(|ready| *ready).await.is_ok() {
                            registry.set_started();
                        }
                    }
                };
                let access = Arc::new(Access(registry.clone()));
                let clock = registry.clock.clone();

                let mut local_versions = registry.table.load().group_versions();
                if server.serves_resource_metrics {
                    let emulated = registry.table.load().emulated;
                    for version in resource_metrics::versions(emulated) {
                        local_versions.push((resource_metrics::GROUP.to_owned(), version.to_owned()));
                    }
                } else {
                    aggregation::withdraw_resource_metrics(&*access, &*access).await;
                }

                let aggregating =
                    server.aggregator.keep(access.clone(), access, clock, local_versions, ending.clone());
                let clean_up = || discovery::leftovers::forget(&server);
                let compacting = registry::compaction::run(registry.clone(), clean_up, ending.clone());
                let type_checking = admission::policies::type_checking::run(registry.clone(), ending.clone());
                let definitions = registry::definitions::Controller::new(registry).run(ending.clone());
                tokio::join!(
                    live_servers.run(ending.clone()),
                    bootstrap.run(ending.clone()),
                    definitions,
                    type_checking,
                    marking_started,
                    aggregating,
                    compacting
                );
            })
        };

        shutdown.cancelled().await;
        // Fail readiness first, so that load balancers send requests to other servers.
        registry_after.begin_to_end();
        tokio::time::sleep(delay).await;
        ending.cancel();

        let (accepting, starting, caches) = tokio::join!(accepting, starting, caches);
        server.kubelets.tasks.close();
        if tokio::time::timeout(grace, server.kubelets.tasks.wait()).await.is_err() {
            tracing::info!("streams to kubelets are still open");
        }
        if let Some(audit) = &server.audit
            && tokio::time::timeout(grace, audit.end()).await.is_err()
        {
            tracing::error!(
                "timed out writing audit events during shutdown; the remaining events may be lost"
            );
        }
        if let Some(encrypted) = &server.encrypted {
            encrypted.end();
        }

        accepting.and(starting).and(caches).context("a task of the API server crashed")?;
        Ok(())
    }
}

/// Sets a server up and serves until `shutdown`.
pub async fn run(config: Config, shutdown: CancellationToken) -> anyhow::Result<()> {
    let (_, prepared) = prepare(config).await?;
    prepared.run(shutdown).await
}
