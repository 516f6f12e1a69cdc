//! `isopod log-level`: prints or changes the log filter of the running server or agent.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use host::run_dir;
use logging::control::Request;
use terminal::print_line;

use crate::cli::installation::Installation;

#[derive(Debug, clap::Args)]
pub struct Flags {
    /// The new filter, such as info,scheduler=debug [default: print the current filter]
    filter: Option<logging::Filter>,
    /// Return to the filter that the server or agent started with
    #[arg(long, conflicts_with = "filter")]
    reset: bool,
}

pub async fn run(installation: &Installation, Flags { filter, reset }: Flags) -> Result<()> {
    let request = match filter {
        Some(filter) => Request::Set(filter),
        None if reset => Request::Reset,
        None => Request::Get,
    };
    let local = installation.local()?;
    if !matches!(request, Request::Get) {
        installation.announce();
    }

    let Some(plan) = &local.plan else {
        let filter = ask(&local.run_dir, &request).await?;
        print_line!("{filter}");
        return Ok(());
    };

    let mut failures = Vec::new();
    for number in plan.numbers() {
        match ask(&plan.run_of(number), &request).await {
            Ok(filter) => print_line!("{}: {filter}", plan.name(number)),
            Err(error) => failures.push(format!("{}: {error}", plan.name(number))),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

async fn ask(directory: &Path, request: &Request) -> Result<String> {
    logging::control::ask(directory, request).await.map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => anyhow!("only root can read or change the log filter. Use sudo"),
        ErrorKind::NotFound | ErrorKind::ConnectionRefused => match run_dir::server(directory) {
            Some(pid) => {
                anyhow!("process {pid} is still starting, or is of a release without isopod log-level")
            }
            None => anyhow!("no server or agent is running with the run directory {}", directory.display()),
        },
        _ => anyhow!("the request to the running server or agent failed: {error}"),
    })
}
