//! `isopod undo` of an application whose update is unfinished. Only the update's own rollback can end its journal.

use std::time::Duration;

use anyhow::{Context, Result};
use application::verdict::Unfinished;
use client::JsonApi;
use terminal::{StandardStreams, Terminal as _};

use crate::Config;
use crate::execute::Update;
use crate::journal::Journal;
use crate::lock::Lock;
use crate::plan::Plan;
use crate::survey::Survey;
use crate::watch::Patience;

const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns false, and changes nothing, unless the application has an unfinished update.
pub async fn run(config: &Config, request: &undo::OfApplication<'_>) -> Result<bool> {
    let api = &JsonApi::new(client::connect(config.kube.clone())?);
    let has_its_name = |work: &Unfinished| matches!(work, Unfinished::Update { application, .. } if application == request.name);
    if !Unfinished::read_all(api).await.context("look for an interrupted update")?.iter().any(has_its_name) {
        return Ok(false);
    }

    let survey = Survey::read(api, request.namespace).await?;
    let Ok(application) = survey.listing.find(request.name) else { return Ok(false) };
    let lock = match request.consent.dry_run {
        true => None,
        false => Some(Lock::take(&config.kube, api, application).await?),
    };

    let outcome = async {
        let Some(journal) = Journal::load(api, application).await? else { return Ok(false) };
        roll_back(config, api, request, lock.as_ref(), journal).await.map(|()| true)
    };
    let outcome = outcome.await;
    if let Some(lock) = lock {
        lock.release().await;
    }
    outcome
}

/// A dry run has no `lock`.
async fn roll_back(
    config: &Config,
    api: &JsonApi,
    request: &undo::OfApplication<'_>,
    lock: Option<&Lock>,
    mut journal: Journal,
) -> Result<()> {
    let consent = request.consent;
    let outdated_backup = journal.outdated_backup(jiff::Timestamp::now());
    let is_approved =
        consent.approve(&config.cluster, &Plan::taking_back(&journal, outdated_backup.as_deref()))?;
    let Some(lock) = lock.filter(|_| is_approved) else { return Ok(()) };

    // A rollback starts its pods in their order, so it waits even if the user wants no check.
    let wait_timeout = request.wait_timeout.filter(|timeout| !timeout.is_zero()).unwrap_or(WAIT_TIMEOUT);
    let cannot_ask = consent.yes || !StandardStreams.is_interactive();
    let update = Update {
        config,
        api,
        lock,
        consent,
        patience: Patience { wait_timeout, watch: Duration::ZERO },
        keeps_data: config.backups.is_none() || outdated_backup.is_some() && cannot_ask,
        outdated_backup,
        is_given_up: true,
    };
    update.finish(&mut journal).await
}
