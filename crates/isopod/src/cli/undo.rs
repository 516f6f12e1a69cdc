//! `isopod undo`.

use anyhow::{Context, Result};
use backup::Connection;
use backup::restore::bring_back::{self, Return};
use serde_json::Value;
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
    let refill = async move |refills: Vec<Refill>| {
        erased::spawn_blocking(move || refill_claims(&Connection::new(config)?, &refills)).await?
    };
    flags.arguments.run(kube, &installation.name_for_plan(), refill).await
}

fn refill_claims(api: &Connection, refills: &[Refill]) -> Result<Vec<Value>> {
    let mut returns = Vec::new();
    for Refill { claim, node, directory } in refills {
        let planned = Return::to_claim(api, node, directory, &claim.namespace, &claim.name)?;
        returns.push(planned.with_context(|| format!("{claim} has changed meanwhile. Repeat the command"))?);
    }
    bring_back::run(api, &returns)
}
