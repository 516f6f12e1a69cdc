//! `isopod snapshot`.

mod delete;
mod restore;
mod save;

use std::path::{Path, PathBuf};

use admin_api::Request;
use anyhow::{Result, bail};
use serde_json::json;
use snapshots::{Listing, RestoreOptions, SCHEDULED, Snapshot};
use terminal::{Consent, Output, command};

use crate::cli::installation::{Installation, Outage};
use crate::cli::remote;
use crate::cli::server::ServerParts;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Save a snapshot of the running server
    #[command(name = "create", alias = "save")]
    Save {
        /// Prefix of the file name
        #[arg(default_value = "on-demand")]
        prefix: String,
    },
    /// List the snapshots on the server and in its bucket
    #[command(alias = "ls")]
    List(Output),
    /// Check that a snapshot can be restored
    Verify {
        /// Path or file name, as listed by isopod snapshot list
        file: PathBuf,
    },
    /// Delete snapshots; a file name means the copies on this machine and in the bucket
    #[command(aliases = ["rm", "remove"])]
    Delete {
        /// Paths or file names, as listed by isopod snapshot list
        #[arg(required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Delete all but the newest --etcd-snapshot-retention snapshots that this server saved under a name
    Prune {
        /// The name that they were saved with
        #[arg(default_value = SCHEDULED)]
        prefix: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Restore a server's state from a snapshot; the server must be stopped
    Restore {
        /// Path or file name, as listed by isopod snapshot list
        file: PathBuf,
        /// Move existing state in the data directory aside
        #[arg(long)]
        force: bool,
        /// Make a copy to try the snapshot on, which runs no pods and cannot reach the live cluster
        #[arg(long)]
        rehearse: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

/// Adds advice for those who know `--name` from k3s to the error about an unknown cluster.
pub fn explain_name(error: anyhow::Error, name: Option<&str>) -> anyhow::Error {
    match (error.downcast_ref::<Outage>(), name) {
        (Some(outage), Some(name)) if outage.cause == "no-cluster" => anyhow::anyhow!(
            "{outage}\n  Unlike in k3s, --name chooses a cluster; to name a snapshot, run: {}",
            command!("isopod snapshot create", name)
        ),
        _ => error,
    }
}

pub async fn run(installation: &Installation, command: &Command) -> Result<()> {
    match command {
        Command::Save { prefix } => save::run(installation, prefix).await,
        Command::List(output) => list(installation, *output).await,
        Command::Verify { file } => restore::verify(&config(&installation.server()?)?, file).await,
        Command::Delete { files, consent } => delete::by_name(installation, files, *consent).await,
        Command::Prune { prefix, consent } => delete::surplus(installation, prefix, *consent).await,
        Command::Restore { file, force, rehearse, consent } => {
            restore::run(installation, file, RestoreOptions { force: *force, rehearse: *rehearse }, *consent)
                .await
        }
    }
}

fn config(server: &ServerParts) -> Result<snapshots::Config> {
    let config = server.snapshots()?;
    config.flags.s3.source()?;
    Ok(config)
}

/// For a command that adds or deletes snapshots, which in a rehearsal must not be those of the live cluster.
fn config_for_changes(server: ServerParts) -> Result<snapshots::Config> {
    config(&server.restricted_if_rehearsal())
}

async fn list(installation: &Installation, output: Output) -> Result<()> {
    let listing: Listing = match remote::ask_unless_local(installation, &Request::ListSnapshots).await? {
        Some(result) => serde_json::from_value(result)?,
        None => Listing::read(&config(&remote::server_for_listing(installation)?)?).await?,
    };

    let mut lines = Vec::new();
    for location in &listing.locations {
        if location.snapshots.is_empty() {
            lines.push(format!("no snapshots in {}", location.path.display()));
        }
        lines.extend(location.snapshots.iter().map(describe));
    }
    let items = Vec::from_iter(listing.locations.iter().flat_map(|location| &location.snapshots));
    output.print(&json!({"server": listing.server, "items": items}), || lines.join("\n"))?;

    match listing.bucket_failure {
        Some(why) => bail!(why),
        None => Ok(()),
    }
}

fn describe(Snapshot { path, bytes, saved }: &Snapshot) -> String {
    format!("{}  {:>9} KB  {}", saved.strftime("%F %T UTC"), bytes.div_ceil(1000), path.display())
}

fn is_name(file: &Path) -> bool {
    file.file_name() == Some(file.as_os_str())
}

fn is_in_bucket(file: &Path) -> bool {
    file.to_string_lossy().starts_with("s3://")
}
