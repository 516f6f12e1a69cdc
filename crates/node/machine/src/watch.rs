//! Compares the assumptions with the machine whenever the kernel reports a change of links, addresses or routes.

use std::time::Duration;

use anyhow::{Context, Result};
use netwatch::{Events, Protocol};
use tokio::time::{Instant, sleep};

use crate::assumptions::Assumptions;
use crate::config::Config;
use crate::decision::reconsider;
use crate::facts::Facts;
use crate::preparation::restore;

const GROUPS: [u32; 6] = [
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_IPV4_IFADDR,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV6_IFADDR,
    libc::RTNLGRP_IPV6_ROUTE,
    libc::RTNLGRP_IPV6_IFINFO,
];

/// The least time between two comparisons. Each pod that starts causes events.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long new addresses must stay before the node follows them: a lease arrives in several steps.
const CHANGE_DELAY: Duration = Duration::from_secs(2);
/// How long an address may be missing, as it is while the network service restarts.
const LOSS_DELAY: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Completes when the components have to start again with other assumptions. Until then it keeps the machine prepared
/// and the stored problems current. `config` is called each time, because other servers may join.
pub async fn changed(config: impl Fn() -> Config, assumed: &Assumptions) {
    while let Err(error) = watch(&config, assumed).await {
        tracing::warn!("failed to watch this node's IP addresses for changes; will retry: {error:#}");
        sleep(RETRY_DELAY).await;
    }
}

async fn watch(config: &impl Fn() -> Config, assumed: &Assumptions) -> Result<()> {
    let mut events = Events::open(Protocol::Route, &GROUPS).context("subscribe to the kernel's events")?;
    let mut seen = assumed.addresses.clone();
    let mut seen_since = Instant::now();

    loop {
        sleep(CHECK_INTERVAL).await;
        events.drain(|_| {})?;
        let config = config();
        let facts = Facts::read()?;

        let now = reconsider(&config, &facts, assumed);
        if now.addresses != seen {
            seen = now.addresses.clone();
            seen_since = Instant::now();
        }

        let is_unchanged =
            if config.has_node { now.addresses == assumed.addresses } else { now.ips() == assumed.ips() };
        let delay = if now.lost.len() > assumed.lost.len() { LOSS_DELAY } else { CHANGE_DELAY };
        if is_unchanged {
            update_record(&config, &now);
            restore(&config, assumed, &facts)?;
            events.ready().await?;
        } else if seen_since.elapsed() >= delay {
            let addresses = now.describe_addresses();
            tracing::info!("the machine has changed; starting again with {addresses}. Pods keep running");
            return Ok(());
        }
    }
}

/// Leaves a record with other addresses alone: the cluster has not accepted the new ones yet.
fn update_record(config: &Config, now: &Assumptions) {
    let stored = Assumptions::load(&config.file).ok().flatten();
    if stored.is_some_and(|stored| stored.ips() == now.ips() && stored != *now) {
        now.record(&config.file);
    }
}
