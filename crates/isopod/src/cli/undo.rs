//! `isopod undo`.

use anyhow::{Context, Result};
use application::check::Check;
use backup::restore::bring_back::{self, Return};
use recovery::connection::Connection;
use undo::Refill;

use crate::cli::installation::Installation;

#[derive(Debug, clap::Args)]
pub struct Flags {
    #[command(flatten)]
    arguments: undo::Arguments,
}

pub async fn run(installation: &Installation, flags: &Flags) -> Result<()> {
    let kube = installation.client().await?;
    let config = installation.kube_config().await?;
    let refill = |refills: &[Refill], check: &Check| {
        tokio::task::block_in_place(|| refill_claims(&Connection::new(config)?, check, refills))
    };
    flags.arguments.run(kube, &installation.name_for_plan(), refill).await
}

fn refill_claims(api: &Connection, check: &Check, refills: &[Refill]) -> Result<()> {
    let mut returns = Vec::new();
    for Refill { claim, node, directory } in refills {
        let planned = Return::to_claim(api, node, directory, &claim.namespace, &claim.name)?;
        returns.push(planned.with_context(|| format!("{claim} has changed meanwhile. Repeat the command"))?);
    }
    bring_back::run(api, check, &returns).map(drop)
}
