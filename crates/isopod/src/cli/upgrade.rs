//! `isopod upgrade`: gives the crate `upgrade` its cluster.

use anyhow::Result;

use crate::cli::installation::Installation;

pub async fn run(installation: &Installation, arguments: &upgrade::Arguments) -> Result<()> {
    // Its error explains a cluster that does not answer.
    installation.client().await?;

    let config =
        upgrade::Config { kube: installation.kube_config().await?, cluster: installation.name_for_plan() };
    Box::pin(upgrade::run(&config, arguments)).await
}
