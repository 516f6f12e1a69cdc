//! `isopod volume`.

use admin_api::Request;
use anyhow::Result;
use backup::MoveOptions;
use client::JsonApi;
use recovery::connection::Connection;
use terminal::Output;

use crate::cli::backup::{check_live, move_here};
use crate::cli::installation::Installation;
use crate::cli::{remote, trash};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the persistent volumes, with their nodes and how much they hold
    #[command(alias = "ls")]
    List {
        /// Only the volumes on this node [default: all]
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        output: Output,
    },
    /// Move local-path volumes to another node; their pods are stopped meanwhile
    Move(MoveOptions),
}

pub async fn run(installation: &Installation, command: Command) -> Result<()> {
    match command {
        Command::List { node, output } => {
            let api = JsonApi::new(installation.client().await?);
            recovery::volume_list::run(&api, node.as_deref(), output, trash::find_down_nodes).await
        }
        Command::Move(options) => move_volumes(installation, options).await,
    }
}

/// The plan is confirmed here, where the user is. A server carries it out, so that the files take no detour.
async fn move_volumes(installation: &Installation, options: MoveOptions) -> Result<()> {
    let MoveOptions { namespace, claims, to, consent: _ } = options.clone();
    let request = Request::MoveVolumes { namespace, claims, to };
    if remote::is_for_this_machine(installation, &request) {
        check_live(installation.data_dir()?)?;
    }

    // This explains why a cluster does not answer.
    installation.client().await?;
    let api = Connection::new(installation.kube_config().await?)?;
    let cluster = installation.name_for_plan();
    let planned = options.clone();
    let is_approved =
        erased::spawn_blocking(move || backup::approve_move(&api, &cluster, &planned)).await??;

    if is_approved && remote::ask_unless_local(installation, &request).await?.is_none() {
        move_here(installation, options).await?;
    }
    Ok(())
}
