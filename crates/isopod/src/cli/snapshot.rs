//! `isopod snapshot`.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use serde_json::json;

use crate::cli::status;
use crate::host::output::print_line;
use crate::host::run_dir;
use crate::server::snapshots::restore::{restore, verify};
use crate::server::snapshots::{PATH, SCHEDULED, Snapshot, list, prune};
use crate::settings::ServerFlags;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Save a snapshot of the running server
    Save {
        /// Prefix of the file name
        #[arg(default_value = "on-demand")]
        prefix: String,
    },
    /// List the snapshots saved on this machine
    List,
    /// Check that a snapshot can be restored
    Verify { file: PathBuf },
    /// Delete snapshots on this machine
    Delete {
        /// Paths or file names, as listed by isopod snapshot list
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// Delete all but the newest --etcd-snapshot-retention snapshots of a name
    Prune {
        /// Prefix of the file names
        #[arg(default_value = SCHEDULED)]
        prefix: String,
    },
    /// Restore a server's state from a snapshot; the server must be stopped
    Restore {
        file: PathBuf,
        /// Move existing state in the data directory aside
        #[arg(long)]
        force: bool,
    },
}

pub async fn run(flags: &ServerFlags, command: &Command) -> Result<()> {
    let directory = flags.snapshots.directory(&flags.data_dir);
    match command {
        Command::Save { prefix } => {
            let client = status::client(flags).await?;
            let body = serde_json::to_vec(&json!({"name": prefix}))?;
            let request = http::Request::post(PATH)
                .header(http::header::CONTENT_TYPE, "application/json")
                .body(body)?;
            let saved: Snapshot = match client.request(request).await {
                Err(kube::Error::Api(status)) if status.code == 404 => {
                    bail!("this server uses an external datastore; save a snapshot with its tools")
                }
                Err(kube::Error::Api(status)) => bail!("{}", status.message),
                saved => saved.context("save a snapshot")?,
            };
            print_line!("{} ({} KB)", saved.path.display(), saved.bytes.div_ceil(1000));
        }
        Command::List => {
            let snapshots = list(&directory)?;
            if snapshots.is_empty() {
                print_line!("no snapshots in {}", directory.display());
            }
            for Snapshot { path, bytes, saved } in snapshots {
                print_line!(
                    "{}  {:>9} KB  {}",
                    saved.strftime("%F %T UTC"),
                    bytes.div_ceil(1000),
                    path.display()
                );
            }
        }
        Command::Verify { file } => {
            print_line!("{} is intact, at revision {}", file.display(), verify(file)?)
        }
        Command::Delete { files } => {
            let snapshots = list(&directory)?;
            let find = |file: &PathBuf| {
                let found = snapshots.iter().find(|snapshot| snapshot.path == directory.join(file));
                found.with_context(|| {
                    format!("{} is not among the snapshots in {}", file.display(), directory.display())
                })
            };
            for Snapshot { path, .. } in files.iter().map(find).collect::<Result<Vec<_>>>()? {
                std::fs::remove_file(path).with_context(|| format!("delete {}", path.display()))?;
                print_line!("deleted {}", path.display());
            }
        }
        Command::Prune { prefix } => {
            for Snapshot { path, .. } in prune(&directory, prefix, flags.snapshots.kept())? {
                print_line!("deleted {}", path.display());
            }
        }
        Command::Restore { file, force } => {
            if let Some(pid) = run_dir::server(&flags.run_dir) {
                bail!("the server is running (process {pid}). Stop it first: isopod down");
            }
            if let Some(aside) = restore(file, flags, *force)? {
                print_line!("moved the previous state to {}", aside.display());
            }
            print_line!(
                "restored {} into {}. Stop the cluster's other servers, if any, and start this one: isopod up",
                file.display(),
                flags.data_dir.display()
            );
        }
    }
    Ok(())
}
