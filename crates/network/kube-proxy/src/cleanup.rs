//! Removes what the proxy has left on the host.

use anyhow::Context;
use ip_family::IpFamily;
use serde_json::Value;

use crate::conntrack;
use crate::host::{ROUTE_LOCALNET, set_parameter};
use crate::ruleset::{HAIRPINS, LocalTraffic};
use crate::table::TABLE;

/// Removes the tables that this proxy made and their UDP flows, and leaves the tables of another kube-proxy. Safe to
/// repeat.
pub async fn cleanup() -> anyhow::Result<()> {
    let (ipv4, ipv6) = (remove_table(IpFamily::V4).await, remove_table(IpFamily::V6).await);
    ipv4.and(ipv6)
}

async fn remove_table(family: IpFamily) -> anyhow::Result<()> {
    let ip = family.nft_name();
    if !has_own_table(ip).await.with_context(|| format!("inspecting table {ip} {TABLE}"))? {
        return Ok(());
    }

    // Without the table's guard, the setting would open the loopback addresses to the neighbours.
    if family == IpFamily::V4 {
        set_parameter(ROUTE_LOCALNET, "0");
    }
    let frontends = conntrack::frontends_in_kernel(family);
    nftables::apply(&format!("add table {ip} {TABLE}\ndelete table {ip} {TABLE}\n"))
        .await
        .with_context(|| format!("removing table {ip} {TABLE}"))?;

    if let Err(error) = conntrack::forget_stale(family, &frontends, &[], &LocalTraffic::Unknown) {
        tracing::warn!(%error, "failed to delete the UDP conntrack entries of Services");
    }
    Ok(())
}

/// Upstream's table has the same name and comment. Every release of Isopod makes both this chain and this set, while
/// upstream's versions that have the set lack the chain.
async fn has_own_table(family: &str) -> anyhow::Result<bool> {
    Ok(table_has(family, "chain", "filter-output-post-dnat").await?
        && table_has(family, "set", HAIRPINS).await?)
}

async fn table_has(family: &str, kind: &str, name: &str) -> anyhow::Result<bool> {
    let listed: Value = serde_json::from_slice(&nftables::list(&[&format!("{kind}s"), family]).await?)?;
    let mut objects = listed["nftables"].as_array().into_iter().flatten().map(|item| &item[kind]);
    Ok(objects.any(|object| object["table"] == TABLE && object["name"] == name))
}
