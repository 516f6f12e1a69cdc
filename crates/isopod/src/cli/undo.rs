//! `isopod undo`.

use anyhow::Result;

use crate::cli::installation::Installation;

#[derive(Debug, clap::Args)]
pub struct Flags {
    #[command(flatten)]
    arguments: undo::Arguments,
}

pub async fn run(installation: &Installation, flags: &Flags) -> Result<()> {
    let kube = installation.client().await?;
    flags.arguments.run(kube, &installation.name_for_plan()).await
}
