//! Announces load balancer IPs on the local network: one node answers for each pool address.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::{Client, Informer, SERVICE_INDEX};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::controller::load_balancers;
use crate::neighbours::Neighbours;
use crate::plan::{Serving, addresses_now, announcer, key};
use crate::pool::Pool;

const BATCH_PERIOD: Duration = Duration::from_millis(50);

#[derive(Clone, Debug)]
pub struct Config {
    pub node_name: String,
    pub node_ips: Vec<IpAddr>,
    pub pools: Vec<Pool>,
}

/// Runs until `shutdown` on a node.
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    let changed = Arc::new(Notify::new());
    let (services, slices, nodes): (Informer<Service>, Informer<EndpointSlice>, Informer<Node>) =
        (client.informer(), client.informer(), client.informer());
    for informer in [services.raw(), slices.raw()] {
        let wake = changed.clone();
        informer.subscribe(move |_| wake.notify_one());
    }
    let wake = changed.clone();
    let serving = nodes.project(Serving::of, move || wake.notify_one());
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        ((), (), ()) = async { tokio::join!(services.synced(), slices.synced(), nodes.synced()) } => {}
    }
    let mut neighbours = Neighbours::new(config.node_ips);
    loop {
        let services = load_balancers(&services);
        let mut own: BTreeSet<IpAddr> = BTreeSet::new();
        if !services.is_empty() {
            let nodes = serving.values();
            for service in &services {
                let slices = slices.by_index_typed(SERVICE_INDEX, &key(service));
                let addresses = addresses_now(service).into_iter();
                let ours = addresses.filter(|address| {
                    config.pools.iter().any(|pool| pool.contains(*address))
                        && announcer(*address, service, &nodes, &slices) == Some(&config.node_name)
                });
                own.extend(ours);
            }
        }
        neighbours.announce(own);
        tokio::select! {
            () = shutdown.cancelled() => break,
            () = changed.notified() => tokio::time::sleep(BATCH_PERIOD).await,
        }
    }
    neighbours.stop().await;
    Ok(())
}
