//! What the proxy leaves on the host: kernel parameters, and the removal of its tables.

use anyhow::Context;
use serde_json::Value;

use crate::ruleset::HAIRPINS;
use crate::table::TABLE;

/// Lets packets with loopback addresses be routed, as node ports on 127.0.0.1 need.
pub const ROUTE_LOCALNET: &str = "net/ipv4/conf/all/route_localnet";

/// Sets a sysctl. A failure is only logged, because few clusters depend on most of them.
pub fn set_parameter(key: &str, value: &str) {
    if let Err(error) = std::fs::write(format!("/proc/sys/{key}"), value) {
        tracing::warn!(key, value, %error, "failed to set a sysctl that kube-proxy needs; continuing with its current value");
    }
}

/// Removes the tables that this proxy made, and leaves those of another kube-proxy. Safe to repeat.
pub async fn cleanup() -> anyhow::Result<()> {
    for family in ["ip", "ip6"] {
        if !has_own_table(family).await.with_context(|| format!("inspecting table {family} {TABLE}"))? {
            continue;
        }

        // Without the table's guard, the setting would open the loopback addresses to the neighbours.
        if family == "ip" {
            set_parameter(ROUTE_LOCALNET, "0");
        }
        nftables::apply(&format!("add table {family} {TABLE}\ndelete table {family} {TABLE}\n"))
            .await
            .with_context(|| format!("removing table {family} {TABLE}"))?;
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
