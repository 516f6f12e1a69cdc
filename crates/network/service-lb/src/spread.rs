//! Keeps the kernel's tables in line with the load balancers whose connections are spread.

use std::collections::BTreeMap;
use std::io;
use std::time::Instant;

use netwatch::{Firewall, Pace};
use nftables::{Part, Table};

use crate::rules::{Balancer, Family, base};

/// Without the prefix, flannel would take it for the host's firewall and insert rules.
const TABLE: &str = "isopod-service-lb";
/// `dup` is not available in tables of the family `inet`.
const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

/// Removes all rules. Safe to repeat.
pub async fn cleanup() -> anyhow::Result<()> {
    for Family { ip, .. } in FAMILIES {
        // Most nodes never had the tables, and a transaction would wake every firewall watcher.
        if nftables::exists(ip, TABLE).await {
            nftables::apply(&format!("delete table {ip} {TABLE}\n")).await?;
        }
    }
    Ok(())
}

pub struct Spreader {
    tables: Vec<(Family, Table)>,
    /// The addresses that have parts in the tables.
    owners: Vec<String>,
    /// The tables have to be replaced, which forgets their flows: at first, and after a failure.
    full: bool,
    firewall: Option<Firewall>,
    restore: Pace,
}

impl Spreader {
    /// `in_use` selects the families that get a table, as a kernel may lack IPv6.
    pub fn new(in_use: impl Fn(&Family) -> bool) -> Spreader {
        let table = |family: Family| (family, Table::new(format!("{} {TABLE}", family.ip), base(family)));
        Spreader {
            tables: FAMILIES.into_iter().filter(in_use).map(table).collect(),
            owners: vec![],
            full: true,
            firewall: Firewall::open().inspect_err(warn_unwatched).ok(),
            restore: Pace::default(),
        }
    }

    pub async fn sync(&mut self, balancers: &[Balancer]) -> io::Result<()> {
        let now = Instant::now();
        self.full |= self.firewall.as_mut().is_some_and(|firewall| firewall.pending().touch(TABLE));
        let mut script = String::new();
        for (family, table) in &mut self.tables {
            let mut parts: BTreeMap<String, Option<Part>> = BTreeMap::new();
            parts.extend(self.owners.iter().map(|owner| (owner.clone(), None)));
            let of_family = balancers.iter().filter(|balancer| Family::of(balancer.address) == *family);
            parts.extend(of_family.map(|balancer| (balancer.address.to_string(), Some(balancer.part()))));
            let difference = table.update(parts.into_iter().collect(), now) + &table.sweep(now);
            script += &if self.full { table.full().concat() } else { difference };
        }
        self.owners = balancers.iter().map(|balancer| balancer.address.to_string()).collect();
        if script.is_empty() {
            return Ok(());
        }
        let outcome = nftables::apply(&script).await;
        if let Some(firewall) = &mut self.firewall {
            // Discards the events of this transaction.
            firewall.pending();
        }
        self.full = outcome.is_err();
        outcome
    }

    /// Waits until the tables are due to be restored, after a failed sync or a change by another program.
    pub async fn damaged(&mut self) {
        while !self.full {
            let Some(firewall) = &mut self.firewall else { return std::future::pending().await };
            match firewall.changed().await.inspect_err(warn_unwatched) {
                Ok(changes) => self.full = self.tables.iter().any(|(f, _)| changes.damaged(f.ip, TABLE)),
                Err(_) => self.firewall = None,
            }
        }
        tokio::time::sleep(self.restore.pause(Instant::now())).await;
    }
}

fn warn_unwatched(error: &io::Error) {
    tracing::warn!(%error, "rules that another program removes will not be restored");
}
