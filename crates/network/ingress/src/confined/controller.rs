//! Runs the listeners, watches the API, and replaces routes and certificates without closing connections.

use std::collections::{BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use client::{Client, Informer, Projection, SERVICE_INDEX, Selection};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{ConfigMap, Node, ObjectReference, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::config::certificates::Resolver;
use crate::config::gateway::attach::{Input, attach};
use crate::config::node::Config;
use crate::config::objects::{self, Objects};
use crate::config::ports::ports_taken_by;
use crate::config::settings::ranges_of_node;
use crate::config::table::{self, Warning, is_ours, key};
use crate::config::{annotations, global, meters};
use crate::confined::proxy::Tables;
use crate::confined::warnings::{Reporter, missing_class};
use crate::confined::workers::Workers;
use crate::confined::{datagrams, failure_events, server};
use crate::watch::cluster_certificates;
use crate::watch::gateways::Watched;
use crate::watch::record::WatchedRecord;
use crate::watch::referenced::Referenced;
use crate::watch::server_names::WatchedServerNames;

const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// Debounce delay: changes come in bursts, as endpoints do during a rollout.
const GATHER: Duration = Duration::from_millis(20);
const TIDY: Duration = Duration::from_secs(60);

struct Informers {
    ingresses: Informer<Ingress>,
    classes: Informer<IngressClass>,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    secrets: Informer<Secret>,
    named_secrets: Referenced,
    config_maps: Referenced,
    /// Those that may be ingress-nginx's, by label and by namespace.
    nginx_config_maps: [Informer<ConfigMap>; 2],
    nodes: Informer<Node>,
    /// The addresses and pod ranges of each node.
    cluster: Arc<Projection<Vec<IpNet>>>,
    gateways: Arc<Watched>,
    record: WatchedRecord,
    server_names: WatchedServerNames,
    /// A message for each service that has one of the ports.
    rivals: Arc<Projection<String>>,
    ports: [u16; 2],
}

/// Serves Ingresses on this node until `shutdown`, unless another process has one of the ports. It needs no more of the
/// API than its [`gate`](crate::new_gate) lets through.
pub async fn serve(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    serve_and(config, client, Servers::Isopod, async {}, shutdown).await
}

/// Whose servers the cluster has.
#[derive(PartialEq)]
pub enum Servers {
    /// They publish their names, and no shared certificate is served before they have.
    Isopod,
    /// Their names are reserved if they publish them.
    Any,
}

/// As [`serve`], and runs `once_serving` when the ports are open.
pub async fn serve_and(
    config: Config,
    client: Client,
    servers: Servers,
    once_serving: impl Future<Output = ()> + Send + 'static,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let (http, https) = match (server::bind(config.http_port).await, server::bind(config.https_port).await) {
        (Ok(http), Ok(https)) => (http, https),
        (http, https) => {
            let mut messages = vec![];
            for (port, outcome) in [(config.http_port, http), (config.https_port, https)] {
                if let Err(error) = outcome {
                    tracing::warn!(
                        port,
                        %error,
                        "failed to listen on the ingress controller's port; this node serves no Ingresses"
                    );
                    let node = &config.node_name;
                    messages.push(format!(
                        "Node {node} serves no Ingresses: it cannot listen on port {port}: {error}"
                    ));
                }
            }
            privsep::serving();
            shutdown.run_until_cancelled(report_only(&config, &client, &messages)).await;
            return Ok(());
        }
    };
    let resolver = Arc::new(Resolver::new()?);
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut tls = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(resolver.clone());
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let tls = TlsAcceptor::from(Arc::new(tls));
    let tables = Arc::<Tables>::default();
    tables.challenges.follow(&client);
    let workers = Arc::new(Workers::new(tables.clone()));

    let changed = Arc::new(Notify::new());
    // The Services whose endpoints are in the table; endpoint changes of other Services are ignored.
    let used: Arc<Mutex<HashSet<String>>> = Arc::default();
    let mut informers = watch(&config, &client, &changed, &used);
    informers.server_names.are_expected = servers == Servers::Isopod;
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        () = informers.synced() => {}
    }
    let mut reporter = Reporter::new(client.recorder("ingress", config.node_name.clone()));
    informers.apply(&tables, &resolver, &used, &mut reporter).await;
    let mut tidy = tokio::time::interval_at(tokio::time::Instant::now() + TIDY, TIDY);
    let mut servers = JoinSet::new();
    let port = config.https_port;
    servers.spawn(server::serve(http, None, port, workers.clone(), shutdown.clone()));
    servers.spawn(server::serve(https, Some(tls), port, workers.clone(), shutdown.clone()));
    let datagrams = datagrams::serve(tables.clone(), config.node_ips.clone());
    let stopped = shutdown.clone();
    servers.spawn(async move { stopped.run_until_cancelled(datagrams).await.unwrap_or_default() });
    let events = client.recorder("ingress", config.node_name.clone());
    let failures = failure_events::run(tables.clone(), workers.clone(), events, informers.references());
    let stopped = shutdown.clone();
    servers.spawn(async move { stopped.run_until_cancelled(failures).await.unwrap_or_default() });
    tracing::info!(http = config.http_port, https = config.https_port, "serving Ingresses");
    privsep::serving();
    let stopped = shutdown.clone();
    servers.spawn(async move { stopped.run_until_cancelled(once_serving).await.unwrap_or_default() });

    let mut silent = liveness::SilentNodes::from(privsep::silent_nodes());
    loop {
        let services = used.lock().clone();
        tables
            .silent
            .update(&silent.current(), services.iter().flat_map(|service| informers.slices(service)));
        tokio::select! {
            () = shutdown.cancelled() => break,
            _ = silent.changed() => {}
            () = changed.notified() => {
                tokio::time::sleep(GATHER).await;
                informers.apply(&tables, &resolver, &used, &mut reporter).await;
            }
            _ = tidy.tick() => {
                if reporter.is_due() {
                    changed.notify_one();
                }
                meters::tidy();
                let routes = tables.routes.load_full();
                let mut endpoints: HashSet<SocketAddr> = routes.endpoints().collect();
                endpoints.extend(tables.rules.load().backends().flat_map(|b| b.endpoints.iter().copied()));
                for pool in workers.pools() {
                    pool.prune(|address| endpoints.contains(address));
                }
            }
        }
    }
    while servers.join_next().await.is_some() {}
    Ok(())
}

fn ports_lost(ingress: &Ingress, messages: &[String]) -> Vec<Warning> {
    let warning = |message: &String| Warning {
        ingress: key(ingress),
        reason: "PortUnavailable",
        message: message.clone(),
    };
    messages.iter().map(warning).collect()
}

/// Runs instead of the proxy. It does not try again: the other program may only be restarting when the port is free.
async fn report_only(config: &Config, client: &Client, messages: &[String]) {
    let (ingresses, classes): (Informer<Ingress>, Informer<IngressClass>) =
        (client.informer(), client.informer());
    let changed = Arc::new(Notify::new());
    for informer in [ingresses.raw(), classes.raw()] {
        let wake = changed.clone();
        informer.subscribe(move |_| wake.notify_one());
    }
    let mut reporter = Reporter::new(client.recorder("ingress", config.node_name.clone()));
    loop {
        let _ = tokio::time::timeout(TIDY, changed.notified()).await;
        tokio::time::sleep(GATHER).await;
        let (all, classes) = (ingresses.list_typed(None), classes.list_typed(None));
        let ours = all.iter().filter(|ingress| is_ours(ingress, &classes));
        reporter.report(&all, &ours.flat_map(|ingress| ports_lost(ingress, messages)).collect());
    }
}

fn watch(
    config: &Config,
    client: &Client,
    changed: &Arc<Notify>,
    used: &Arc<Mutex<HashSet<String>>>,
) -> Informers {
    let (wake, addresses, ports) =
        (changed.clone(), config.node_ips.clone(), [config.http_port, config.https_port]);
    let services: Informer<Service> = client.informer();
    let rivals = services.project(move |s| ports_taken_by(s, &addresses, ports), move || wake.notify_one());
    let (wake, nodes) = (changed.clone(), client.informer::<Node>());
    let cluster = nodes.project(|node| Some(ranges_of_node(node)), move || wake.notify_one());
    let of_nginx = [
        Selection::all().with_labels(format!("{} in ({})", global::LABEL, global::LABEL_VALUES.join(","))),
        Selection::namespace(global::USUAL_NAMESPACE),
    ];
    let informers = Informers {
        nginx_config_maps: of_nginx.map(|selection| client.informer_selected(selection)),
        ingresses: client.informer(),
        classes: client.informer(),
        services,
        slices: client.informer(),
        // Watch only TLS Secrets.
        secrets: client.informer_selected(Selection::all().with_fields("type=kubernetes.io/tls")),
        gateways: Arc::new(Watched::new(client, changed)),
        record: WatchedRecord::new(client, changed),
        server_names: WatchedServerNames::new(client, changed),
        named_secrets: Referenced::new(client, changed, "secrets", "proxy"),
        config_maps: Referenced::new(client, changed, "configmaps", "proxy"),
        nodes,
        cluster,
        rivals,
        ports,
    };
    let wake = changed.clone();
    informers.ingresses.subscribe(move |_| wake.notify_one());
    let wake = changed.clone();
    informers.classes.subscribe(move |_| wake.notify_one());
    let wake = changed.clone();
    informers.secrets.subscribe(move |_| wake.notify_one());
    for informer in &informers.nginx_config_maps {
        let wake = changed.clone();
        informer.subscribe(move |_| wake.notify_one());
    }
    let (wake, of_use) = (changed.clone(), used.clone());
    informers.services.subscribe(move |delta| {
        if of_use.lock().contains(&delta.key()) {
            wake.notify_one();
        }
    });
    let (wake, of_use) = (changed.clone(), used.clone());
    informers.slices.subscribe(move |delta| {
        let slice = delta.object();
        let service = slice.attributes.label(SERVICE_LABEL).unwrap_or_default();
        if of_use.lock().contains(&format!("{}/{service}", slice.namespace())) {
            wake.notify_one();
        }
    });
    informers
}

impl Objects for Informers {
    fn service(&self, key: &str) -> Option<Service> {
        self.services.get_key_typed(key)
    }

    fn slices(&self, service: &str) -> Vec<EndpointSlice> {
        self.slices.by_index_typed(SERVICE_INDEX, service)
    }

    fn secret(&self, key: &str) -> Option<Secret> {
        self.secrets.get_key_typed(key).or_else(|| self.named_secrets.get(key))
    }

    fn config_map(&self, key: &str) -> Option<ConfigMap> {
        self.config_maps.get(key)
    }
}

impl Informers {
    /// Finds the Ingress or route that a meter belongs to.
    fn references(&self) -> impl Fn(&meters::Id) -> Option<ObjectReference> + use<> {
        let ingresses = self.ingresses.raw().clone();
        let gateways = self.gateways.clone();
        move |[kind, namespace, name]: &meters::Id| {
            let key = format!("{namespace}/{name}");
            match kind.as_str() {
                "Ingress" => ingresses
                    .get_key(&key)
                    .map(|found| client::reference_to(&found, "networking.k8s.io/v1", kind)),
                _ => gateways.route_reference(kind, &key),
            }
        }
    }

    async fn synced(&self) {
        tokio::join!(
            self.ingresses.synced(),
            self.classes.synced(),
            self.services.synced(),
            self.slices.synced(),
            self.secrets.synced(),
            self.nginx_config_maps[0].synced(),
            self.nginx_config_maps[1].synced(),
            self.nodes.synced(),
            self.record.synced(),
            self.server_names.synced(),
            self.gateways.synced()
        );
    }

    async fn apply(
        &mut self,
        tables: &Tables,
        resolver: &Resolver,
        used: &Mutex<HashSet<String>>,
        reporter: &mut Reporter,
    ) {
        let (all, classes) = (self.ingresses.list_typed(None), self.classes.list_typed(None));
        let mut ingresses: Vec<Ingress> =
            all.iter().filter(|ingress| is_ours(ingress, &classes)).cloned().collect();
        let mut settings = table::settings(&classes).with_console(&ingresses);
        settings.cluster = self.cluster.values().concat();
        settings.cluster_certificates =
            cluster_certificates::read(&self.secrets, &self.server_names, &settings);
        let [http_port, https_port] = self.ports;
        let ingress_claims = table::claims(&ingresses);
        let input = self.gateways.read().unwrap_or_default();
        let record = self.record.for_routing();
        let input =
            Input { http_port, https_port, ingress_claims, record, settings: settings.clone(), ..input };
        let (secrets, config_maps): (Vec<_>, Vec<_>) = ingresses
            .iter()
            .map(annotations::references)
            .map(|named| (named.secrets, named.config_maps))
            .unzip();
        self.named_secrets.follow(secrets.into_iter().flatten().collect()).await;
        let config_maps = config_maps.into_iter().flatten().chain(input.config_maps());
        self.config_maps.follow(config_maps.chain(settings.nginx_config_maps.clone()).collect()).await;

        let found = self.nginx_config_maps.iter().flat_map(|informer| informer.list_typed(None));
        let named = settings.nginx_config_maps.iter().filter_map(|key| self.config_map(key));
        let of_nginx: Vec<ConfigMap> = found.chain(named).collect();
        global::apply(&of_nginx, &mut settings, &mut ingresses);

        // Register the Services before reading them, so that no change is missed.
        let mut services: HashSet<String> =
            ingresses.iter().flat_map(table::services).chain(input.services()).collect();
        used.lock().extend(services.iter().cloned());
        services.extend(services.iter().filter_map(|key| objects::alias(&*self, key)).collect::<Vec<_>>());
        *used.lock() = services;

        let _span = tracing::debug_span!("sync_routes").entered();
        let served = ingresses.len();
        let attached = attach(&input, &*self);
        let rivals = self.rivals.values();
        let mut warnings: BTreeSet<Warning> = ingresses.iter().flat_map(|i| ports_lost(i, &rivals)).collect();
        warnings.extend(all.iter().filter_map(|ingress| missing_class(ingress, &classes)));
        let mut table = table::make(ingresses, &*self, &attached.claims, &settings);
        warnings.extend(table.warnings);
        table.certificates.extend(attached.certificates);
        tracing::debug!(
            ingresses = served,
            of_other_classes = all.len() - served,
            ingress_endpoints = table.routes.endpoints().count(),
            gateway_backends = attached.rules.backends().count(),
            warnings = warnings.len(),
            "rebuilt the routing table"
        );

        tables.settings.store(Arc::new(settings));
        resolver.certificates.store(Arc::new(table.certificates));
        tables.rules.store(Arc::new(attached.rules));
        tables.routes.store(Arc::new(table.routes));
        tables.changed.notify_one();
        reporter.report(&all, &warnings);
    }
}
