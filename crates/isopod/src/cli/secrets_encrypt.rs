//! `isopod secrets-encrypt`.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use credentials::{Request, control};
use secrets_encryption::{Command as Action, has_settled_key};
use terminal::{Consent, Output, Steps, print_line};

use crate::cli::installation::Installation;
use crate::cli::key_change::KeyChange;

const STATUS_WITHIN: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show the key, and how many secrets are encrypted with it
    Status(Output),
    /// Encrypt all secrets, on all servers
    Enable(Consent),
    /// Encrypt all secrets with a new key, and forget the old one
    #[command(alias = "rotate")]
    RotateKeys(Consent),
}

pub async fn run(installation: &Installation, command: Command) -> Result<()> {
    let data_dir = installation.data_dir()?;
    match command {
        Command::Status(output) if output.is_json() => {
            let state: serde_json::Value = control::send(data_dir, &Request::SecretsState).await?.parse()?;
            print_line!("{state:#}");
        }
        Command::Status(_) => {
            print_line!("{}", control::send(data_dir, &Request::Secrets(Action::Status)).await?)
        }
        Command::Enable(consent) if has_settled_key(data_dir)? => {
            let status = control::send(data_dir, &Request::Secrets(Action::Status)).await?;
            consent
                .approve(&installation.name_for_plan(), &Steps::new("Encrypt all secrets?", Vec::new()))?;
            if !consent.is_json() {
                print_line!("{status}");
            }
        }
        Command::Enable(consent) => {
            KeyChange::Encryption(Action::Enable).carry_out(installation, consent).await?
        }
        Command::RotateKeys(consent) => {
            KeyChange::Encryption(Action::RotateKeys).carry_out(installation, consent).await?
        }
    }
    Ok(())
}

/// The line of `isopod status`; `None` unless the caller may ask a server on this machine.
pub async fn status(data_dir: &Path) -> Option<String> {
    let request = Request::Secrets(Action::Status);
    tokio::time::timeout(STATUS_WITHIN, control::ask(data_dir, &request)).await.ok()?.ok()?
}
