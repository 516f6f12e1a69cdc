//! `isopod console`: serves the console on loopback, or manages its permanent address and its logins.

mod local;
mod logins;
mod publish;
mod visit;

use anyhow::{Result, ensure};
use terminal::Consent;

use crate::cli::installation::Installation;

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Flags {
    #[command(subcommand)]
    command: Option<Command>,
    /// Port on 127.0.0.1 [default: any free one]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Only print the link
    #[arg(long)]
    no_browser: bool,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Serve the console permanently at a host name, through the built-in Ingress and with HTTPS
    ///
    /// If the console has another host now, it moves, and all logins are revoked.
    Publish {
        /// A host name for the console alone, such as console.home.arpa
        host: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// End the published console, and revoke all its logins
    Withdraw(Consent),
    /// Print a link that logs one browser in to the published console, with your rights
    Login(logins::LoginFlags),
    /// List the logins of the published console
    Logins(terminal::Output),
    /// End a login of the published console
    Revoke(logins::RevokeFlags),
}

pub async fn run(installation: &Installation, flags: &Flags) -> Result<()> {
    let Some(command) = &flags.command else { return local::run(installation, flags).await };
    ensure!(flags.port == 0 && !flags.no_browser, "--port and --no-browser do not go with a subcommand");

    match command {
        Command::Publish { host, consent } => publish::publish(installation, host, *consent).await,
        Command::Withdraw(consent) => publish::withdraw(installation, *consent).await,
        Command::Login(flags) => logins::login(installation, flags).await,
        Command::Logins(output) => logins::list(installation, *output).await,
        Command::Revoke(flags) => logins::revoke(installation, flags).await,
    }
}
