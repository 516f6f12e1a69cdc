//! Simulated nodes and pod webhooks, for workloads that another client creates.

use std::sync::Arc;

use anyhow::{Context, Result};
use tokio::task::JoinSet;

use super::api::Api;
use super::nodes::Node;
use super::webhook::Webhook;
use crate::load::TargetFlags;

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Flags {
    #[command(flatten)]
    target: TargetFlags,
    #[arg(long)]
    nodes: u16,
}

/// Returns only if a node or the webhook fails.
pub async fn run(flags: Flags) -> Result<()> {
    let target = flags.target.resolve()?;

    let mut tasks = JoinSet::new();
    tasks.spawn(Webhook::register(&Api::connect(&target).await?).await?.run());
    for number in 0..flags.nodes {
        tasks.spawn(Node::register(&target, number, Arc::default()).await?.run());
    }

    while let Some(ended) = tasks.join_next().await {
        ended?.context("a simulated node or the webhook")?;
    }
    Ok(())
}
