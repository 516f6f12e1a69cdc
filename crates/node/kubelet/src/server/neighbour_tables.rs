//! `/neighbourTables`: how full the kernel's tables of neighbours are, for the health check.

use serde_json::json;

use super::{Answer, as_json, failed};

pub async fn serve() -> Answer {
    let tables =
        erased::spawn_blocking(netlink::neighbour_tables::read).await.map_err(failed)?.map_err(failed)?;
    let tables = tables.into_iter().map(|table| {
        let family = if table.is_ipv6 { "ipv6" } else { "ipv4" };
        json!({"family": family, "entries": table.entries, "permanent": table.permanent, "limit": table.limit})
    });
    Ok(as_json(&json!({"tables": tables.collect::<Vec<_>>()})))
}
