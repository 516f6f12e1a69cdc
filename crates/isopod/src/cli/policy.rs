//! `isopod policy`: explains how network policies affect a pod.

use std::path::PathBuf;

use anyhow::Result;
use clap::Subcommand;

use crate::cli::api_connection::connect;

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
        /// Path to a kubeconfig
        #[arg(long)]
        kubeconfig: Option<PathBuf>,
    },
}

pub async fn run(command: PolicyCommand) -> Result<()> {
    let PolicyCommand::Explain { pod, namespace, kubeconfig } = command;
    let client = connect(kubeconfig.as_deref(), "isopod").await?;
    print!("{}", network_policy::explain(client.kube(), &namespace, &pod).await?);
    Ok(())
}
