//! What the proxy leaves on the host: kernel parameters, and the removal of its tables.

use anyhow::Context;

use crate::table::TABLE;

/// Lets packets with loopback addresses be routed, as node ports on 127.0.0.1 need.
pub const ROUTE_LOCALNET: &str = "net/ipv4/conf/all/route_localnet";

/// Sets a sysctl. A failure is only logged, because few clusters depend on most of them.
pub fn set_parameter(key: &str, value: &str) {
    if let Err(error) = std::fs::write(format!("/proc/sys/{key}"), value) {
        tracing::warn!(key, value, %error, "could not set a kernel parameter");
    }
}

/// Removes the proxy's tables. Safe to repeat.
pub async fn cleanup() -> anyhow::Result<()> {
    // Without the table's guard, the setting would open the loopback addresses to the neighbours.
    if nftables::exists("ip", TABLE).await {
        set_parameter(ROUTE_LOCALNET, "0");
    }
    for family in ["ip", "ip6"] {
        nftables::apply(&format!("add table {family} {TABLE}\ndelete table {family} {TABLE}\n"))
            .await
            .with_context(|| format!("removing table {family} {TABLE}"))?;
    }
    Ok(())
}
