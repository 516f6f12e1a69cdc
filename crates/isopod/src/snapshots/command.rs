//! `isopod snapshot`.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use serde_json::json;

use super::{PATH, Snapshot, list, restore};
use crate::output::print_line;
use crate::settings::ServerFlags;
use crate::{run_dir, status};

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
    /// Restore a server's state from a snapshot; the server must be stopped
    Restore {
        file: PathBuf,
        /// Move existing state in the data directory aside
        #[arg(long)]
        force: bool,
    },
}

pub async fn run(flags: &ServerFlags, command: &Command) -> Result<()> {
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
            let directory = flags.snapshots.directory(&flags.data_dir);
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
        Command::Restore { file, force } => {
            if let Some(pid) = run_dir::server(&flags.run_dir) {
                bail!("the server is running (process {pid}). Stop it first: isopod down");
            }
            restore(file, &flags.data_dir, *force)?;
            print_line!(
                "restored {} into {}. Start the server: isopod up",
                file.display(),
                flags.data_dir.display()
            );
        }
    }
    Ok(())
}
