//! Announces load balancer IPs on the local network: one node answers for each pool address.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::{Client, Informer, SERVICE_INDEX};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::controller::load_balancers;
use crate::neighbours::{Neighbours, interfaces, peer};
use crate::plan::{Mode, Serving, addresses_now, affinity_s, announcer, is_local, key, targets};
use crate::pool::Pool;
use crate::rules::{Balancer, Family, Target};
use crate::spread::{Spreader, cleanup};

const BATCH_PERIOD: Duration = Duration::from_millis(50);

#[derive(Clone, Debug)]
pub struct Config {
    pub node_name: String,
    pub node_ips: Vec<IpAddr>,
    pub pools: Vec<Pool>,
}

/// Runs until `shutdown` on a node.
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    run_with(config, Mode::Single, client, shutdown).await
}

/// Like [`run`], in a mode that all nodes share. The rules of [`Mode::Spread`] outlast it; see [`cleanup`].
pub async fn run_with(
    config: Config,
    mode: Mode,
    client: Client,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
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
    let in_use = |family: &Family| config.pools.iter().any(|pool| Family::of(pool.first()) == *family);
    let mut spreader = (mode == Mode::Spread).then(|| Spreader::new(in_use));
    if spreader.is_none()
        && let Err(error) = cleanup().await
    {
        tracing::warn!(%error, "failed to remove old nftables rules of load balancers");
    }
    let mut neighbours = Neighbours::new(config.node_ips.clone());
    loop {
        let services = load_balancers(&services);
        let nodes = if services.is_empty() { vec![] } else { serving.values() };
        let (mut own, mut balancers) = (BTreeSet::new(), vec![]);
        for service in &services {
            let slices = slices.by_index_typed(SERVICE_INDEX, &key(service));
            let addresses = addresses_now(service).into_iter();
            for address in addresses.filter(|ip| config.pools.iter().any(|pool| pool.contains(*ip))) {
                if announcer(address, service, &nodes, &slices, mode) == Some(&config.node_name) {
                    own.insert(address);
                }
                if mode == Mode::Spread && is_local(service) {
                    let affinity_s = affinity_s(service);
                    let mut balancer = Balancer { address, affinity_s, interfaces: vec![], targets: vec![] };
                    if own.contains(&address) {
                        let targets = targets(address, &nodes, &slices);
                        add_targets(&mut balancer, &targets, &config.node_name, &neighbours)?;
                    }
                    balancers.push(balancer);
                }
            }
        }
        // The rules come first, so that they are in place when an announcement draws traffic.
        if let Some(spreader) = &mut spreader
            && let Err(error) = spreader.sync(&balancers).await
        {
            tracing::error!(
                %error,
                "failed to apply the rules that spread load balancer connections over nodes; will retry"
            );
        }
        neighbours.announce(own);
        tokio::select! {
            () = shutdown.cancelled() => break,
            () = changed.notified() => tokio::time::sleep(BATCH_PERIOD).await,
            () = damaged(spreader.as_mut()) => {}
        }
    }
    neighbours.stop().await;
    Ok(())
}

/// Completes a load balancer that this node announces. Nodes behind a router are left out.
fn add_targets(
    balancer: &mut Balancer,
    nodes: &[(&Serving, bool)],
    own_name: &str,
    neighbours: &Neighbours,
) -> io::Result<()> {
    let interfaces = interfaces()?;
    balancer.interfaces = neighbours.indexes(balancer.address, &interfaces);
    for &(node, draining) in nodes {
        if node.name == own_name {
            balancer.targets.push(Target { peer: None, draining });
        } else if let Some(peer) = peer(balancer.address, &node.all_addresses, &interfaces) {
            balancer.targets.push(Target { peer: Some(peer), draining });
        } else {
            tracing::debug!(address = %balancer.address, node = node.name, "no shared link to spread connections over");
        }
    }
    Ok(())
}

async fn damaged(spreader: Option<&mut Spreader>) {
    match spreader {
        Some(spreader) => spreader.damaged().await,
        None => std::future::pending().await,
    }
}
