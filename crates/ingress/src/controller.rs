//! Runs the listeners, watches the API, and replaces routes and certificates without closing connections.

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use client::{Client, EventRecorder, Informer, SERVICE_INDEX, Selection, reference};
use k8s_openapi::api::core::v1::{Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::api::{PartialObjectMeta, Patch, PatchParams};
use parking_lot::Mutex;
use rustls::ServerConfig;
use serde_json::json;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::certificates::Resolver;
use crate::gateway::attach::{Input, attach};
use crate::gateway::watch::Watched;
use crate::proxy::Tables;
use crate::table::{Objects, is_ours, key, make};
use crate::workers::Workers;
use crate::{NAMESPACE, PROXY_LABEL, server};

const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// Debounce delay: changes come in bursts, as endpoints do during a rollout.
const GATHER: Duration = Duration::from_millis(20);
const TIDY: Duration = Duration::from_secs(60);
const PUBLISH_AGAIN: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct Config {
    pub node_name: String,
    /// One of each IP family at most.
    pub node_ips: Vec<IpAddr>,
    pub http_port: u16,
    pub https_port: u16,
}

struct Informers {
    ingresses: Informer<Ingress>,
    classes: Informer<IngressClass>,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    secrets: Informer<Secret>,
    gateways: Watched,
    ports: [u16; 2],
}

/// Serves Ingresses on this node until `shutdown`, unless another process has one of the ports.
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    let (http, https) = match (server::bind(config.http_port).await, server::bind(config.https_port).await) {
        (Ok(http), Ok(https)) => (http, https),
        (http, https) => {
            for (port, outcome) in [(config.http_port, http), (config.https_port, https)] {
                if let Err(error) = outcome {
                    tracing::warn!(port, %error, "this node serves no Ingresses, as it cannot listen on the port");
                }
            }
            shutdown.cancelled().await;
            return Ok(());
        }
    };
    let resolver = Arc::new(Resolver::new()?);
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut tls = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(resolver.clone());
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let tls = TlsAcceptor::from(Arc::new(tls));
    let tables = Arc::<Tables>::default();
    let workers = Arc::new(Workers::new(tables.clone()));

    let changed = Arc::new(Notify::new());
    // The Services whose endpoints are in the table; endpoint changes of other Services are ignored.
    let used: Arc<Mutex<HashSet<String>>> = Arc::default();
    let informers = watch(&config, &client, &changed, &used);
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        () = informers.synced() => {}
    }
    let events = client.recorder("ingress", config.node_name.clone());
    let mut complaints = BTreeMap::new();
    informers.apply(&tables, &resolver, &used, &events, &mut complaints);
    let mut servers = JoinSet::new();
    let port = config.https_port;
    servers.spawn(server::serve(http, None, port, workers.clone(), shutdown.clone()));
    servers.spawn(server::serve(https, Some(tls), port, workers.clone(), shutdown.clone()));
    tracing::info!(http = config.http_port, https = config.https_port, "serving Ingresses");
    let mut published = publish(&config, &client).await;
    loop {
        tokio::select! {
            () = shutdown.cancelled() => break,
            // Retry, because the Node may not be registered yet.
            () = tokio::time::sleep(PUBLISH_AGAIN), if !published => published = publish(&config, &client).await,
            () = changed.notified() => {
                tokio::time::sleep(GATHER).await;
                informers.apply(&tables, &resolver, &used, &events, &mut complaints);
            }
            () = tokio::time::sleep(TIDY) => {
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

fn watch(
    config: &Config,
    client: &Client,
    changed: &Arc<Notify>,
    used: &Arc<Mutex<HashSet<String>>>,
) -> Informers {
    let informers = Informers {
        ingresses: client.informer(),
        classes: client.informer(),
        services: client.informer(),
        slices: client.informer(),
        // Watch only TLS Secrets.
        secrets: client.informer_selected(Selection::all().with_fields("type=kubernetes.io/tls")),
        gateways: Watched::new(client, changed),
        ports: [config.http_port, config.https_port],
    };
    let wake = changed.clone();
    informers.ingresses.subscribe(move |_| wake.notify_one());
    let wake = changed.clone();
    informers.classes.subscribe(move |_| wake.notify_one());
    let wake = changed.clone();
    informers.secrets.subscribe(move |_| wake.notify_one());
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
        self.secrets.get_key_typed(key)
    }
}

impl Informers {
    async fn synced(&self) {
        tokio::join!(
            self.ingresses.synced(),
            self.classes.synced(),
            self.services.synced(),
            self.slices.synced(),
            self.secrets.synced(),
            self.gateways.synced()
        );
    }

    fn apply(
        &self,
        tables: &Tables,
        resolver: &Resolver,
        used: &Mutex<HashSet<String>>,
        events: &EventRecorder,
        complaints: &mut BTreeMap<String, String>,
    ) {
        let classes = self.classes.list_typed(None);
        let mut ingresses = self.ingresses.list_typed(None);
        ingresses.retain(|ingress| is_ours(ingress, &classes));
        // Register the Services before reading them, so that no change is missed.
        let services = ingresses.iter().flat_map(crate::table::services);
        used.lock().extend(services);
        let mut table = make(ingresses.clone(), self);
        let [http_port, https_port] = self.ports;
        let gateways = self.gateways.read().map(|input| Input { http_port, https_port, ..input });
        let read = || gateways.as_ref().map(|input| attach(input, self)).unwrap_or_default();
        let mut attached = read();
        used.lock().extend(attached.services.iter().cloned());
        if !attached.services.is_empty() {
            // Read again, now that changes of these Services are tracked.
            attached = read();
        }
        table.services.extend(attached.services);
        table.certificates.extend(attached.certificates);
        *used.lock() = table.services.into_iter().collect();
        resolver.certificates.store(Arc::new(table.certificates));
        tables.rules.store(Arc::new(attached.rules));
        tables.routes.store(Arc::new(table.routes));
        for ingress in &ingresses {
            let key = key(ingress);
            if let Some(complaint) = table.complaints.get(&key)
                && complaints.get(&key) != Some(complaint)
            {
                events.warning(&reference(ingress), "InvalidTLS", complaint);
            }
        }
        *complaints = table.complaints;
    }
}

/// Publishes this node's proxy in an EndpointSlice, which is deleted with the Node.
async fn publish(config: &Config, client: &Client) -> bool {
    let outcome = try_publish(config, client).await;
    if let Err(error) = &outcome {
        tracing::debug!(%error, "this node's proxy could not be made known yet");
    }
    outcome.is_ok()
}

async fn try_publish(config: &Config, client: &Client) -> kube::Result<()> {
    let node = client.all::<PartialObjectMeta<Node>>().get(&config.node_name).await?;
    let port = |name: &str, port: u16| json!({"name": name, "port": port, "protocol": "TCP"});
    let api = client.namespaced::<PartialObjectMeta<EndpointSlice>>(NAMESPACE);
    for (index, address) in config.node_ips.iter().enumerate() {
        let suffix = if index == 0 { "" } else { "-second" };
        let name = format!("ingress-{}{suffix}", config.node_name);
        let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": name, "namespace": NAMESPACE,
                "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": config.node_name,
                    "uid": node.metadata.uid}],
                "labels": {PROXY_LABEL: "true", "endpointslice.kubernetes.io/managed-by": "isopod"}},
            "addressType": if address.is_ipv4() { "IPv4" } else { "IPv6" },
            "endpoints": [{"addresses": [address], "nodeName": config.node_name,
                "conditions": {"ready": true, "serving": true, "terminating": false}}],
            "ports": [port("http", config.http_port), port("https", config.https_port)]});
        api.patch(&name, &PatchParams::apply("isopod").force(), &Patch::Apply(slice)).await?;
    }
    Ok(())
}
