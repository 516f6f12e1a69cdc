//! `isopod undo`.

use anyhow::Result;

use crate::cli::backup::local_backups;
use crate::cli::installation::Installation;

#[derive(Debug, clap::Args)]
pub struct Flags {
    #[command(flatten)]
    arguments: undo::Arguments,
}

pub async fn run(installation: &Installation, flags: &Flags) -> Result<()> {
    let kube = installation.client().await?;
    let config = undo::Config {
        kube: installation.kube_config().await?,
        cluster: installation.name_for_plan(),
        backups: local_backups(installation),
    };
    let roll_back_update = async |request: &undo::OfApplication<'_>| {
        Box::pin(update::undo_unfinished::run(&super::update::config(installation).await?, request)).await
    };
    Box::pin(flags.arguments.run(kube, &config, roll_back_update)).await
}
