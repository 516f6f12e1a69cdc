//! `isopod trash`: the flags for `recovery::trash`, and what that module needs from the installation.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use backup::restore::UndoRestore;
use changes::downgrade;
use futures::future::BoxFuture;
use journal::Step;
use recovery::connection::Connection;
use recovery::trash::{self, Request};
use terminal::{Consent, Output};

use crate::cli::backup::local_backups;
use crate::cli::installation::Installation;

#[derive(Debug, clap::Args)]
pub struct Flags {
    #[command(subcommand)]
    command: Command,
    /// Only the trash of this node [default: all nodes]
    #[arg(long, global = true)]
    node: Option<String>,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the deleted volumes, with their sizes and when they expire
    #[command(alias = "ls")]
    List(Output),
    /// Erase deleted volumes for good
    #[command(aliases = ["rm", "remove"])]
    Delete {
        /// Volumes as `isopod trash list` names them [default: all]
        #[arg(value_name = "VOLUME")]
        volumes: Vec<String>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Restore files into their claim or host path, or else only move them out of the trash
    Restore(RestoreOptions),
}

#[derive(Debug, clap::Args)]
struct RestoreOptions {
    /// Volumes as `isopod trash list` names them
    #[arg(value_name = "VOLUME", required = true)]
    volumes: Vec<String>,
    /// Leave the claim alone: only move the directory out of the trash, and print its path
    #[arg(long)]
    directory_only: bool,
    /// Restore a part of a volume although the rest has changed since, which can corrupt a database
    #[arg(long, conflicts_with = "directory_only")]
    allow_mixed: bool,
    /// How long to wait for the applications to answer; 0 skips that check [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = terminal::duration::parse, conflicts_with = "directory_only")]
    wait_timeout: Option<Duration>,
    #[command(flatten)]
    consent: Consent,
}

pub async fn run(installation: &Installation, flags: Flags) -> Result<()> {
    let request = match flags.command {
        Command::List(output) => Request::List(output),
        Command::Delete { volumes, consent } => Request::Delete { volumes, consent },
        Command::Restore(RestoreOptions { volumes, directory_only, allow_mixed, wait_timeout, consent }) => {
            Request::Restore(trash::RestoreOptions {
                volumes,
                directory_only,
                allow_mixed,
                wait_timeout,
                consent,
            })
        }
    };

    let client = installation.client().await?;
    trash::run(installation, client, flags.node.as_deref(), request, find_down_nodes).await
}

/// Returns the names of the nodes that are known to be down. The commands that list volumes skip these nodes.
pub fn find_down_nodes(client: &kube::Client) -> BoxFuture<'_, BTreeSet<String>> {
    Box::pin(health::down_nodes(client))
}

impl trash::Cluster for Installation {
    async fn kube_config(&self) -> Result<kube::Config> {
        Ok(Installation::kube_config(self).await?)
    }

    fn name_for_plan(&self) -> String {
        Installation::name_for_plan(self)
    }

    async fn refuse_older_images(
        &self,
        place: journal::Place,
        name: &str,
        deleted: jiff::Timestamp,
    ) -> Result<()> {
        let kube = self.client().await?;
        let journal = changes::read_journal(&client::JsonApi::new(kube.clone())).await?;
        let saved = downgrade::saved_at(&journal, name).unwrap_or(deleted);

        match downgrade::find_on_files(&kube, &[place], Some(saved)).await? {
            Some(downgrade) => anyhow::bail!(downgrade.refuse_files()),
            None => Ok(()),
        }
    }

    async fn undo_restore(
        &self,
        step: &Step,
        consent: Consent,
        wait_timeout: Option<Duration>,
    ) -> Result<()> {
        let api = &Connection::new(self.kube_config().await?)?;
        let config = local_backups(self);
        let cluster = &self.name_for_plan();

        let undo = UndoRestore { config: config.as_ref(), api, cluster, consent, wait_timeout };
        tokio::task::block_in_place(|| undo.run(step))
    }
}
