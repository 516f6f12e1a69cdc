//! The cluster's DNS server: resolves the names of Services and pods, and forwards all other queries.
//!
//! [`index`] caches services and endpoints, [`zone`] answers from the index (pure), [`server`] implements the protocol,
//! [`forward`] queries the node's resolvers, and [`clients`] decides who gets answers. [`following`] watches the nodes
//! and the ConfigMaps, from which [`hosts`] and [`settings`] are made (both pure).
//!
//! `relayed` keeps the records of forwarded answers intact. `outage` reports when no resolver answers.

#![forbid(unsafe_code)]

mod clients;
mod containers;
mod corefile;
mod following;
mod forward;
mod gate;
mod hosts;
mod http;
mod index;
mod metrics;
pub mod names;
mod networks;
mod outage;
mod relayed;
mod resolver;
mod rewrites;
mod server;
mod settings;
#[cfg(test)]
mod tests;
mod udp;
mod zone;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use client::{Client, Delta, Informer};
use component::plain;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::clients::Clients;
pub use crate::corefile::Custom;
use crate::following::Following;
use crate::forward::{Forwarder, Upstreams};
pub use crate::gate::new_gate;
use crate::index::Index;
use crate::metrics::Counts;
use crate::server::Shared;
pub use crate::settings::{CONFIG_MAP, CUSTOM_CONFIG_MAP, coredns_custom_problems};
use crate::zone::Zone;

/// The settings of the DNS server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Config {
    /// The addresses to listen on, each for UDP and TCP. On an unspecified address such as `0.0.0.0`, a reply is sent
    /// from the address that the query was sent to.
    pub listen: Vec<SocketAddr>,
    pub cluster_domain: String,
    /// The resolvers for names outside the cluster. If the list is empty, the resolvers in the file `resolv_conf` are
    /// used.
    pub upstreams: Vec<SocketAddr>,
    pub resolv_conf: PathBuf,
    /// The address at which `/health`, `/ready` and `/metrics` are served; `None` turns them off.
    pub http: Option<SocketAddr>,
    /// The address ranges whose clients get answers, besides the nodes and this machine. If the list is empty,
    /// everybody gets answers.
    pub allow_from: Vec<IpNet>,
}

impl Config {
    pub fn new(listen: Vec<SocketAddr>) -> Config {
        Config {
            listen,
            cluster_domain: "cluster.local".into(),
            upstreams: vec![],
            resolv_conf: "/etc/resolv.conf".into(),
            http: None,
            allow_from: vec![],
        }
    }
}

#[derive(Clone, Debug, clap::Args)]
pub struct Flags {
    /// Addresses to answer at, UDP and TCP.
    #[arg(long, value_delimiter = ',', default_value = "0.0.0.0:53")]
    pub listen: Vec<SocketAddr>,
    /// The domain of the cluster.
    #[arg(long, default_value = "cluster.local")]
    pub cluster_domain: String,
    /// Resolvers for other names, instead of those of --resolv-conf.
    #[arg(long, value_delimiter = ',')]
    pub upstream: Vec<SocketAddr>,
    #[arg(long, default_value = "/etc/resolv.conf")]
    pub resolv_conf: PathBuf,
    /// Address of /health, /ready and /metrics.
    #[arg(long)]
    pub http: Option<SocketAddr>,
    /// Answer only these ranges, the nodes and this machine [default: everybody]
    #[arg(long, value_delimiter = ',', value_name = "CIDR")]
    pub allow_from: Vec<IpNet>,
    /// Path to a kubeconfig.
    #[arg(long)]
    pub kubeconfig: Option<PathBuf>,
}

impl Flags {
    pub fn into_config(self) -> Config {
        Config {
            listen: self.listen,
            cluster_domain: self.cluster_domain,
            upstreams: self.upstream,
            resolv_conf: self.resolv_conf,
            http: self.http,
            allow_from: self.allow_from,
        }
    }
}

/// Serves DNS until `shutdown`. The DNS ports are bound only once the informers have synced, so that no client gets
/// NXDOMAIN for a name that exists.
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    let index = Arc::new(RwLock::new(Index::avoiding(privsep::silent_nodes().into())));
    let services: Informer<Service> = client.informer();
    let slices: Informer<EndpointSlice> = client.informer();
    let namespaces: Informer<Namespace> = client.informer();

    let exists = |delta: &Delta| !matches!(delta, Delta::Deleted(_));
    let target = index.clone();
    services.subscribe(move |delta| target.write().apply_service(delta.object(), exists(delta)));
    let target = index.clone();
    slices.subscribe(move |delta| target.write().apply_slice(delta.object(), exists(delta)));
    let target = index.clone();
    namespaces.subscribe(move |delta| target.write().apply_namespace(delta.object(), exists(delta)));

    let shared = Arc::new(shared(&config, index)?);
    let ready = Arc::new(AtomicBool::new(false));
    let mut tasks = JoinSet::new();
    let following = Following::new(&client, shared.clone(), config.listen.clone());
    let handler = http::handler(shared.clone(), ready.clone());
    if let Some(address) = config.http {
        tasks.spawn(plain::serve(plain::bind(address).await?, handler.clone(), shutdown.clone()));
    }
    if let Some(scrapes) = privsep::passed_connections() {
        tasks.spawn(plain::serve(scrapes, handler, shutdown.clone()));
    }

    let synced = async {
        tokio::join!(services.synced(), slices.synced(), namespaces.synced());
        following.begin().await;
    };
    if shutdown.run_until_cancelled(synced).await.is_none() {
        return Ok(());
    }

    let followed = shutdown.clone().run_until_cancelled_owned(following.run());
    tasks.spawn(async move { followed.await.unwrap_or_default() });

    let outages = outage::watch(shared.clone(), privsep::report_upstream_down);
    let outages = shutdown.clone().run_until_cancelled_owned(outages);
    tasks.spawn(async move { outages.await.unwrap_or_default() });

    serve(&config.listen, shared, &mut tasks, &shutdown).await?;
    privsep::serving();
    ready.store(true, Ordering::Relaxed);

    while let Some(ended) = tasks.join_next().await {
        ended.context("a task of cluster-dns panicked")?;
    }
    Ok(())
}

/// Builds the state that all of the server's tasks share.
fn shared(config: &Config, index: Arc<RwLock<Index>>) -> anyhow::Result<Shared> {
    let domain = &config.cluster_domain;
    let upstreams = match config.upstreams.is_empty() {
        true => Upstreams::File(config.resolv_conf.clone()),
        false => Upstreams::Fixed(config.upstreams.clone()),
    };
    Ok(Shared {
        zone: Zone::new(domain).with_context(|| format!("cluster domain {domain:?}"))?,
        index,
        nodes: RwLock::default(),
        settings: RwLock::default(),
        clients: Clients::new(config.allow_from.clone()),
        forwarder: Forwarder::new(upstreams, config.listen.clone()),
        turn: Default::default(),
        counts: Counts::default(),
    })
}

/// Binds the address `wanted` for both UDP and TCP. Port 0 means any port that is free for both. Returns the bound
/// address and both sockets.
async fn bind(wanted: SocketAddr) -> anyhow::Result<(SocketAddr, udp::Socket, TcpListener)> {
    // The port that the kernel chooses for UDP may be in use for TCP.
    let mut retries = if wanted.port() == 0 { 20 } else { 0 };
    loop {
        let socket =
            udp::Socket::bind(wanted).await.with_context(|| format!("listening on {wanted} (UDP)"))?;
        let address = socket.local_address().unwrap_or(wanted);

        match privsep::listen_tcp(address).await {
            Ok(listener) => return Ok((address, socket, listener)),
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse && retries > 0 => retries -= 1,
            Err(error) => return Err(error).with_context(|| format!("listening on {address} (TCP)")),
        }
    }
}

/// Binds each address in `listen`, and spawns its UDP and TCP servers on `tasks`. Returns the bound addresses.
async fn serve(
    listen: &[SocketAddr],
    shared: Arc<Shared>,
    tasks: &mut JoinSet<()>,
    shutdown: &CancellationToken,
) -> anyhow::Result<Vec<SocketAddr>> {
    let mut bound = vec![];
    for address in listen {
        let (address, socket, listener) = bind(*address).await?;
        tracing::info!(%address, "answering DNS");
        tasks.spawn(server::serve_udp(socket, shared.clone(), shutdown.clone()));
        tasks.spawn(server::serve_tcp(listener, shared.clone(), shutdown.clone()));
        bound.push(address);
    }
    Ok(bound)
}
