//! `isopod admin-worker`: the process in which a server runs a command for an administrator elsewhere.

use admin_api::Request;
use anyhow::{Result, anyhow, bail};
use backup::{CreateOptions, ListOptions, MoveOptions};
use terminal::{Consent, Format, Output};

use crate::cli::backup::{Command, complete_interrupted, move_here, run_here};
use crate::cli::installation::Installation;
use crate::cli::{status, tools};
use crate::server::admin_commands::COMPLETE_INTERRUPTED;

pub async fn run(installation: &Installation, uri: &str) -> Result<()> {
    if uri == COMPLETE_INTERRUPTED {
        return complete_interrupted(installation).await;
    }

    let output = |is_json| Output { output: if is_json { Format::Json } else { Format::Text } };

    match Request::from_uri(uri).map_err(|status| anyhow!("{uri} is no valid request: {}", status.message))? {
        Request::Status { json, check, verbose } => {
            // The permission to ask for the status is none to read logs.
            status::print(
                installation,
                status::Flags { check, verbose, without_logs: true, output: output(json) },
                None,
            )
            .await
        }
        Request::Logs { follow, tail } => tools::print_own_log(installation, follow, tail),
        Request::CreateBackup { init } => {
            run_here(installation, Command::Create(CreateOptions { init, ..CreateOptions::default() })).await
        }
        Request::BackUpApplication { name, namespace } => {
            let options = CreateOptions { application: Some(name), namespace, ..CreateOptions::default() };
            run_here(installation, Command::Create(options)).await
        }
        Request::ListBackups { backup, json } => {
            run_here(installation, Command::List(ListOptions { backup, output: output(json) })).await
        }
        Request::MoveVolumes { namespace, claims, to } => {
            move_here(installation, MoveOptions { namespace, claims, to, consent: Consent::YES }).await
        }
        Request::CreateSnapshot { .. } | Request::ListSnapshots => bail!("the server answers {uri} itself"),
    }
}
