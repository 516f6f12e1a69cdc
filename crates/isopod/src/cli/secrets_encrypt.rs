//! `isopod secrets-encrypt`.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use crate::cli::installation::Installation;
use crate::host::output::print_line;
use crate::server::credentials::{Request, control};
use crate::server::secrets_encryption::Command;

const STATUS_WITHIN: Duration = Duration::from_secs(10);

pub async fn run(installation: &Installation, command: Command) -> Result<()> {
    let data_dir = installation.data_dir()?;
    if !matches!(command, Command::Status) {
        installation.announce();
    }

    print_line!("{}", control::send(data_dir, &Request::Secrets(command)).await?);
    Ok(())
}

/// The line of `isopod status`; `None` unless the caller may ask a server on this machine.
pub async fn status(data_dir: &Path) -> Option<String> {
    let request = Request::Secrets(Command::Status);
    tokio::time::timeout(STATUS_WITHIN, control::ask(data_dir, &request)).await.ok()?.ok()?
}
