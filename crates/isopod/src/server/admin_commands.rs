//! The work that this server does for an administrator's requests to the crate `admin-api`.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

use admin_api::{Config, Request, Work};
use anyhow::{Context, Result};
use clap::ValueEnum as _;
use futures::FutureExt as _;
use serde_json::json;
use snapshots::Saver;
use tokio_util::sync::CancellationToken;

use crate::settings::ServerFlags;

pub const EXTERNAL_DATASTORE: &str = "this server uses an external datastore; save a snapshot with its tools";

pub fn config(flags: &ServerFlags, saver: Option<Arc<Saver>>, shutdown: CancellationToken) -> Result<Config> {
    let server_name = flags.node_name()?;
    let flags = ServerFlags { node_name: Some(server_name.clone()), ..flags.clone() };
    let work_for = Box::new(move |request: &Request| work(&flags, saver.clone(), request));
    Ok(Config { server_name, work_for, shutdown })
}

fn work(flags: &ServerFlags, saver: Option<Arc<Saver>>, request: &Request) -> Result<Work> {
    Ok(match request {
        Request::CreateSnapshot { name } => {
            let saving = saver.context(EXTERNAL_DATASTORE)?.save_on_request(name.clone())?;
            Work::Task(async move { Ok(json!(saving.await?)) }.boxed())
        }
        Request::ListSnapshots => {
            let config = super::snapshots_config(flags)?;
            Work::Task(async move { Ok(json!(snapshots::Listing::read(&config).await?)) }.boxed())
        }
        // In a process of its own, the work can block, print and use memory without harm to the server.
        _ => Work::Process(Box::new(own_command(flags, &["admin-worker", &request.to_uri()]))),
    })
}

/// A command of this program for this server, with the settings that it may not find in files.
pub fn own_command(flags: &ServerFlags, arguments: &[&str]) -> Command {
    // This path also works after an upgrade has replaced the program's file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("isopod").args(arguments);
    command.arg("--data-dir").arg(&flags.data_dir).arg("--run-dir").arg(&flags.run_dir);
    if let Some(file) = &flags.config {
        command.arg("--config").arg(file);
    }

    command.envs(flags.backups.variables());
    if let Some(name) = &flags.node_name {
        command.env("ISOPOD_NODE_NAME", name);
    }
    let disabled: Vec<String> = flags
        .disable
        .iter()
        .filter_map(|part| Some(part.to_possible_value()?.get_name().to_owned()))
        .collect();
    if !disabled.is_empty() {
        command.env("ISOPOD_DISABLE", disabled.join(","));
    }
    command
}
