//! Ends trials, batch by batch.
//!
//! A server goes back only when all before it are done, which keeps the quorum and the order of versions. Agents do not
//! depend on each other, so one that is slow or off is waited for while the next batches go on.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, anyhow};
use erased::Sort;
use futures::StreamExt;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use terminal::print_line;
use tokio::time::timeout;
use why::words::list;

use crate::fleet::Fleet;
use crate::gate::{self, Stage};
use crate::machine::{Machine, Release};
use crate::remote::Answer;
use crate::summary;
use crate::waiting::until;

/// How long the next batch waits for agents that are going back.
const BATCH_LIMIT: Duration = Duration::from_secs(30);

/// A machine on trial.
#[derive(Clone, Copy)]
pub struct Trial<'a> {
    pub machine: &'a Machine,
    /// The release that it goes back to. If that is not known, nothing is printed about the machine.
    pub from: Option<&'a Release>,
    /// It goes back by itself when it has not heard from the command for so long.
    pub patience: Duration,
}

impl<'a> Trial<'a> {
    pub fn name(&self) -> &'a str {
        &self.machine.name
    }
}

/// A machine with its status after it has gone back, or with the reason why that is not confirmed.
pub type Outcome<'a> = (Trial<'a>, Result<Answer>);

/// Ends the trials of these batches, in this order. Returns an outcome for each machine.
pub async fn run<'a>(fleet: &'a impl Fleet, mut batches: Vec<Vec<Trial<'a>>>) -> Vec<Outcome<'a>> {
    batches.retain(|batch| !batch.is_empty());
    if batches.is_empty() {
        return Vec::new();
    }

    // Servers that are down come first, as another restart would cost the quorum.
    let members = fleet.members().await.unwrap_or_default();
    let is_down =
        |trial: &Trial<'_>| members.iter().any(|member| member.name == trial.name() && !member.answers);
    batches.order_by_key(|batch| !is_down(&batch[0]));

    let mut returns = Returns::default();
    let mut batches = batches.into_iter();
    while let Some(batch) = batches.next() {
        let is_server = batch[0].machine.is_server();
        let unready = if is_server { None } else { fleet.unready_nodes().await.ok() };
        if unready.is_none() {
            returns.await_all().await;
        }

        // Without the API, the other machines have not heard from the command either.
        if std::mem::take(&mut returns.has_failed)
            && unready.is_none()
            && let Err(error) = fleet.members().await
        {
            let left = batch.into_iter().chain(batches.flatten());
            returns.outcomes.extend(left.map(|trial| (trial, Err(anyhow!("{error}")))));
            break;
        }

        returns.begin(fleet, &batch);
        if !is_server {
            let unready = unready.unwrap_or_default();
            returns.await_agents(batch.iter().map(Trial::name).filter(|&name| !unready.contains(name))).await;
        } else if !is_down(&batch[0]) {
            returns.await_all().await;
        }
    }

    returns.await_all().await;
    returns.outcomes
}

/// The machines that have been told to go back.
#[derive(Default)]
struct Returns<'a> {
    running: FuturesUnordered<LocalBoxFuture<'a, Outcome<'a>>>,
    outcomes: Vec<Outcome<'a>>,
    /// Whether a machine has been given up since this was last reset.
    has_failed: bool,
}

impl<'a> Returns<'a> {
    fn begin(&mut self, fleet: &'a impl Fleet, batch: &[Trial<'a>]) {
        let named: Vec<&str> = batch.iter().filter(|trial| trial.from.is_some()).map(Trial::name).collect();
        if !named.is_empty() {
            print_line!("{}: undoing the upgrade", list(named));
        }
        for &trial in batch {
            self.running.push(Box::pin(async move { (trial, undo_trial(fleet, trial).await) }));
        }
    }

    async fn await_all(&mut self) {
        let mut ended = Vec::new();
        while let Some(outcome) = self.running.next().await {
            ended.push(outcome);
        }
        self.record(ended);
    }

    /// Waits for these agents, but no longer than [`BATCH_LIMIT`].
    async fn await_agents(&mut self, names: impl Iterator<Item = &'a str>) {
        let mut awaited: BTreeSet<&str> = names.collect();
        let mut ended = Vec::new();
        let waiting = async {
            while !awaited.is_empty()
                && let Some(outcome) = self.running.next().await
            {
                awaited.remove(outcome.0.name());
                ended.push(outcome);
            }
        };

        // The late ones stay in `running`.
        let _ = timeout(BATCH_LIMIT, waiting).await;
        self.record(ended);
    }

    fn record(&mut self, mut ended: Vec<Outcome<'a>>) {
        ended.order_by_key(|(trial, _)| trial.name());
        let back = ended.iter().filter(|(_, status)| status.is_ok());
        let releases = back.filter_map(|(trial, _)| Some((trial.name(), trial.from?.to_string())));
        for group in summary::group(releases) {
            print_line!("{}: back on {}", list(group.names), group.text);
        }

        self.has_failed |= ended.iter().any(|(_, status)| status.is_err());
        self.outcomes.extend(ended);
    }
}

/// Ends a machine's trial, and waits until the installed release runs and its store has caught up. A machine that cannot
/// be reached undoes its trial by itself. Returns the machine's status.
async fn undo_trial(fleet: &impl Fleet, trial: Trial<'_>) -> Result<Answer> {
    let name = trial.name();
    fleet.set_kept(name, false);

    let mut mark = None;
    let status = until(trial.patience + fleet.timeout(), async || {
        fleet.ask(name, "back", &[]).await?;
        let status = fleet.ask(name, "status", &[]).await?;
        gate::process(&status, Stage::Back)?;

        if trial.machine.is_server() {
            let members = fleet.members().await?;
            let own = members.iter().map(|member| member.name.clone()).filter(|member| member == name);
            gate::store(&members, &own.collect::<Vec<_>>(), &mut mark)?;
        }
        Ok(status)
    })
    .await?;

    fleet.set_kept(name, true);
    Ok(status)
}
