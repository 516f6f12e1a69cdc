//! Keeps the table of [`crate::port_rules`] in the kernel while policies exist.

use std::time::Instant;

use netwatch::pod_ports;
use nftables::{Driver, Part, Table};

use crate::port_rules::{TABLE, TABLE_NAME, base};
use crate::ruleset::{Guard, PodNetwork};

pub struct PortFilter {
    pub bridge: String,
    table: Table,
    /// `None` while there are no policies.
    driver: Option<Driver>,
    /// The outcome of the last sync.
    guard: Option<Guard>,
}

impl PortFilter {
    pub fn new(network: &PodNetwork) -> PortFilter {
        let table = Table::new(TABLE, base(&network.ranges));
        PortFilter { bridge: network.bridge.clone(), table, driver: None, guard: None }
    }

    /// Applies the changes, and returns what is left for the policies' own table to guard.
    pub async fn sync(&mut self, has_policies: bool, changes: Vec<(String, Option<Part>)>) -> Guard {
        let difference = self.table.update(changes, Instant::now());

        if !has_policies {
            self.driver = None;
            if self.guard != Some(Guard::Off) {
                match remove().await {
                    Ok(()) => self.guard = Some(Guard::Off),
                    Err(error) => {
                        tracing::warn!(
                            %error,
                            table = TABLE_NAME,
                            "failed to remove the nftables bridge table that network policies no longer need"
                        )
                    }
                }
            }
            return Guard::Off;
        }

        let outcome = self.filter_all_ports(&difference).await;
        if let Err(error) = &outcome
            && self.guard != Some(Guard::AllAddresses)
        {
            tracing::warn!(
                table = TABLE_NAME,
                %error,
                "failed to apply the nftables bridge rules for network policies; no pod on this node can use multicast or act as a router"
            );
        }
        *self.guard.insert(if outcome.is_ok() { Guard::PodAddresses } else { Guard::AllAddresses })
    }

    async fn filter_all_ports(&mut self, difference: &str) -> anyhow::Result<()> {
        let driver = self.driver.get_or_insert_with(|| Driver::new(TABLE_NAME, "for the pods' ports"));
        driver.sync("bridge", difference, || vec![self.table.full().concat()]).await?;

        anyhow::ensure!(
            pod_ports::are_all_named(&self.bridge)?,
            "an older release or another plugin attached pods to {}; recreate them, or reboot the node",
            self.bridge
        );
        Ok(())
    }

    /// Waits until a sync is due, after a failure or a change by another program. Safe to cancel.
    pub async fn due(&mut self) {
        match &mut self.driver {
            Some(driver) => driver.due().await,
            None => std::future::pending().await,
        }
    }
}

/// Safe to repeat, also on a kernel without nftables for bridges.
pub async fn remove() -> std::io::Result<()> {
    if nftables::exists("bridge", TABLE_NAME).await {
        nftables::apply(&format!("delete table {TABLE}\n")).await?;
    }
    Ok(())
}
