//! Keeps the kernel's tables in line with the load balancers whose connections are spread.

use std::collections::BTreeMap;
use std::io;
use std::time::Instant;

use ip_family::IpFamily;
use nftables::{Driver, Part, Table};

use crate::rules::{Balancer, base};

/// Without the prefix, flannel would take it for the host's firewall and insert rules.
const TABLE: &str = "isopod-service-lb";

/// Removes all rules. Safe to repeat.
pub async fn cleanup() -> anyhow::Result<()> {
    remove_tables(TABLE).await?;
    remove_tables(crate::hand_over::TABLE).await
}

pub async fn remove_tables(name: &str) -> anyhow::Result<()> {
    for ip in IpFamily::ALL.map(IpFamily::nft_name) {
        // Most nodes never had the tables, and a transaction would wake every firewall watcher.
        if nftables::exists(ip, name).await {
            nftables::apply(&format!("delete table {ip} {name}\n")).await?;
        }
    }
    Ok(())
}

pub struct Spreader {
    /// One table for each family, because `dup` is not available in tables of the family `inet`.
    tables: Vec<(IpFamily, Table)>,
    /// The addresses that have parts in the tables.
    owners: Vec<String>,
    driver: Driver,
}

impl Spreader {
    /// `in_use` selects the families that get a table, as a kernel may lack IPv6.
    pub fn new(in_use: impl Fn(&IpFamily) -> bool) -> Spreader {
        let table =
            |family: IpFamily| (family, Table::new(format!("{} {TABLE}", family.nft_name()), base(family)));
        Spreader {
            tables: IpFamily::ALL.into_iter().filter(in_use).map(table).collect(),
            owners: vec![],
            driver: Driver::new(TABLE, "for load balancers"),
        }
    }

    pub async fn sync(&mut self, balancers: &[Balancer]) -> io::Result<()> {
        let now = Instant::now();
        let mut outcome = Ok(());
        for (family, table) in &mut self.tables {
            let mut parts: BTreeMap<String, Option<Part>> = BTreeMap::new();
            parts.extend(self.owners.iter().map(|owner| (owner.clone(), None)));
            let of_family = balancers.iter().filter(|balancer| IpFamily::of(balancer.address) == *family);
            parts.extend(of_family.map(|balancer| (balancer.address.to_string(), Some(balancer.part()))));
            let difference = table.update(parts.into_iter().collect(), now) + &table.sweep(now);
            // Replacing a table forgets its flows.
            let synced =
                self.driver.sync(family.nft_name(), &difference, || vec![table.full().concat()]).await;
            outcome = outcome.and(synced.map(drop));
        }
        self.owners = balancers.iter().map(|balancer| balancer.address.to_string()).collect();
        outcome
    }

    /// Waits until the tables are due to be restored, after a failed sync or a change by another program.
    pub async fn damaged(&mut self) {
        self.driver.due().await;
    }
}
