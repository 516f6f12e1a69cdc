//! The work that this server does for an administrator's requests to the crate `admin-api`.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use admin_api::{Config, Request, Work};
use anyhow::{Context, Result};
use futures::FutureExt as _;
use serde_json::json;
use snapshots::Saver;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::shared_settings::Current;
use crate::settings::secret_flags;

/// The argument of `admin-worker` for [`backup::interrupted::complete`], which only the server itself asks for.
pub const COMPLETE_INTERRUPTED: &str = "complete-interrupted";
const EXTERNAL_DATASTORE: &str = "this server uses an external datastore; save a snapshot with its tools";

pub fn config(
    commands: OwnCommands,
    settings: watch::Receiver<Current>,
    snapshots: snapshots::Config,
    saver: Option<Arc<Saver>>,
    shutdown: CancellationToken,
) -> Config {
    let server_name = commands.server_name.clone();
    let work_for = Box::new(move |request: &Request| {
        work(&commands, &settings.borrow(), &snapshots, saver.clone(), request)
    });
    Config { server_name, work_for, shutdown }
}

fn work(
    commands: &OwnCommands,
    settings: &Current,
    snapshots: &snapshots::Config,
    saver: Option<Arc<Saver>>,
    request: &Request,
) -> Result<Work> {
    Ok(match request {
        Request::CreateSnapshot { name } => {
            let saving = saver.context(EXTERNAL_DATASTORE)?.save_on_request(name.clone())?;
            Work::Task(async move { Ok(json!(saving.await?)) }.boxed())
        }
        Request::ListSnapshots => {
            let mut config = snapshots.clone();
            config.flags.s3 = settings.uploads.clone();
            Work::Task(async move { Ok(json!(snapshots::Listing::read(&config).await?)) }.boxed())
        }
        // In a process of its own, the work can block, print and use memory without harm to the server.
        _ => Work::Process(Box::new(commands.command(settings, &["admin-worker", &request.to_uri()]))),
    })
}

/// Makes commands of this program for this server, which use its settings whatever the files say by now.
#[derive(Clone)]
pub struct OwnCommands {
    pub server_name: String,
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    pub config_file: Option<PathBuf>,
}

impl OwnCommands {
    pub fn command(&self, settings: &Current, arguments: &[&str]) -> Command {
        // This path also works after an upgrade has replaced the program's file.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("isopod").args(arguments);
        command.arg("--data-dir").arg(&self.data_dir).arg("--run-dir").arg(&self.run_dir);
        if let Some(file) = &self.config_file {
            command.arg("--config").arg(file);
        }

        command.env(secret_flags::OF_RUNNING_SERVER, json!(settings.flags).to_string());
        command
    }
}
