//! `isopod policy`: explains how network policies affect a pod.

use anyhow::Result;
use clap::Subcommand;

use crate::cli::installation::Installation;

#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// List the policies that apply to a pod, what each allows, and recently denied traffic
    ///
    /// Denied traffic is shown only when run as root on the pod's node.
    Explain {
        pod: String,
        /// The pod's namespace
        #[arg(long, short, default_value = "default")]
        namespace: String,
    },
}

pub async fn run(installation: &Installation, command: PolicyCommand) -> Result<()> {
    let PolicyCommand::Explain { pod, namespace } = command;
    let client = installation.client().await?;
    terminal::print_line!("{}", network_policy::explain(client, &namespace, &pod).await?.trim_end());
    Ok(())
}
