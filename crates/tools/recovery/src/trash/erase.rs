//! `isopod trash delete`.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use client::JsonApi;
use http::Method;
use journal::Journal;
use serde::Serialize;
use terminal::{Consent, Plan, WithoutTerminal, note, print_line};

use super::backed_up;
use super::item::{DeletedVolume, table, total};
use super::request::Cluster;
use crate::connection::Connection;
use crate::update_copy::{self, CopyName};
use crate::{node_directories, restore_from_trash};

/// Returns the items among `volumes`, the contents of the trash, that have one of these names. Fails if a name matches
/// none.
pub fn select(mut volumes: Vec<DeletedVolume>, names: &[String]) -> Result<Vec<DeletedVolume>> {
    for name in names {
        ensure!(volumes.iter().any(|volume| volume.is_called(name)), "found no volume {name} in the trash");
    }
    volumes.retain(|volume| names.iter().any(|name| volume.is_called(name)));
    Ok(volumes)
}

/// The plan of `isopod trash delete`. It names each volume to erase, so that a volume that enters the trash while the
/// user reads the question stays.
#[derive(Serialize)]
pub struct Erasure {
    pub volumes: Vec<DeletedVolume>,
}

impl Plan for Erasure {
    fn lines(&self) -> Vec<String> {
        table(&self.volumes).lines().map(String::from).collect()
    }

    fn question(&self) -> String {
        format!("Erase {}? This cannot be undone.", total(&self.volumes))
    }

    fn is_empty(&self) -> bool {
        self.volumes.is_empty()
    }

    fn without_terminal(&self) -> WithoutTerminal {
        WithoutTerminal::Refuse
    }
}

impl Erasure {
    pub async fn run(&self, cluster: &impl Cluster, api: &JsonApi, consent: Consent) -> Result<()> {
        let name = &cluster.name_for_plan();
        let erased = consent.carry_out(
            name,
            self,
            async || self.erase(cluster, api).await,
            async |_| self.check(api).await,
        );
        if erased.await?.is_some() {
            let on_nodes: Vec<_> =
                self.volumes.iter().filter(|volume| volume.backup.is_none()).cloned().collect();
            print_line!("erased {}", total(&on_nodes));
        }
        Ok(())
    }

    async fn erase(&self, cluster: &impl Cluster, api: &JsonApi) -> Result<()> {
        let mut failures = 0;
        for volume in &self.volumes {
            if let Err(error) = volume.erase(cluster, api).await {
                note!("isopod: failed to erase {}: {error:#}", volume.label());
                failures += 1;
            }
        }
        ensure!(failures == 0, "failed to erase {failures} of {}", total(&self.volumes));
        Ok(())
    }

    /// Fails if a node's trash still has any of the erased volumes.
    async fn check(&self, api: &JsonApi) -> Result<()> {
        let on_nodes = self.volumes.iter().filter(|volume| volume.backup.is_none());
        for node in on_nodes.map(|volume| &volume.node).collect::<BTreeSet<_>>() {
            let left = node_directories::list(api, node, "").await?;
            for volume in self.volumes.iter().filter(|volume| volume.node == *node) {
                let is_gone =
                    left.trash.iter().chain(&left.replaced).all(|other| other.name != volume.directory.name);
                ensure!(is_gone, "{} is still in the trash", volume.label());
            }
        }
        Ok(())
    }
}

impl DeletedVolume {
    async fn erase(&self, cluster: &impl Cluster, api: &JsonApi) -> Result<()> {
        if let Some(backup) = &self.backup {
            let api = Connection::new(cluster.kube_config().await?)?;
            return backed_up::forget(&api, &self.volume, backup);
        }
        if self.directory.expires.is_some() {
            return Ok(self.change(api, Method::DELETE, "trash").await.map(drop)?);
        }

        if let Some(copy) = self.copy_name().and_then(CopyName::parse) {
            let journal = Journal::read_if_allowed(api).await?;
            ensure!(
                update_copy::interrupted_restore(&journal, &copy).is_none(),
                "an unfinished restore needs these files. Repeat its command first"
            );
        }

        let api = Connection::new(cluster.kube_config().await?)?;
        let DeletedVolume { node, directory, .. } = self.clone();
        erased::spawn_blocking(move || {
            restore_from_trash::erase(&api, &node, &directory.name, directory.persistent_volume.as_deref())
        })
        .await?
    }
}
