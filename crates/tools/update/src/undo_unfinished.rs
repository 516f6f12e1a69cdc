//! `isopod undo` of an application whose update is unfinished. It is in this crate because only the update's own code
//! can undo such an update and close its journal entry.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::JsonApi;
use journal::{Entry, Journal};
use recovery::connection::Connection;

use crate::Config;
use crate::entry::{Interrupted, UpdateEntry};
use crate::plan::Plan;
use crate::session::Update;
use crate::watch::Patience;

/// Undoes the application's unfinished update, if the user agrees. Returns false, and changes nothing, if the
/// application has no such update or the user may not read the journal.
pub async fn run(config: &Config, request: &undo::OfApplication<'_>) -> Result<bool> {
    let api = &JsonApi::new(recovery::stamp::client(client::connect(config.kube.clone())?));
    let journal = Journal::read_if_allowed(api).await.context("look for an interrupted update")?;
    let mut named = journal.entries().filter_map(Entry::open_update).filter(|update| {
        update.application == request.name && request.namespace.is_none_or(|own| own == update.namespace)
    });
    let Some(update) = named.next() else { return Ok(false) };

    // Without a namespace, the name must not also be that of another application.
    let listing = application::list(api, request.namespace).await?;
    ensure!(
        named.next().is_none()
            && listing.named(request.name).iter().all(|own| own.namespace == update.namespace),
        "several namespaces have an application {}. Name one with -n",
        request.name
    );

    let Some(interrupted) = Interrupted::find(api, &update.namespace, &update.application).await? else {
        return Ok(false);
    };
    undo_update(config, api, request, interrupted).await.map(|()| true)
}

async fn undo_update(
    config: &Config,
    api: &JsonApi,
    request: &undo::OfApplication<'_>,
    mut interrupted: Interrupted,
) -> Result<()> {
    let consent = request.consent;
    let outdated_backup = interrupted.outdated_backup();
    let labels = application::versions::read_labels(api, &interrupted.record.namespace).await;
    let plan = Plan::undoing(&interrupted.record, outdated_backup.as_deref()).with_labels(labels);
    if !consent.approve(&config.cluster, &plan)? {
        return Ok(());
    }

    // The undo starts the pods in their order, so it has to wait even if the user wants no check.
    let wait_timeout = request.wait_timeout.filter(|timeout| !timeout.is_zero());
    let update = Update {
        config,
        api,
        entry: UpdateEntry::resume(Connection::new(config.kube.clone())?, &interrupted).await?,
        consent,
        patience: Patience { wait_timeout, watch: Duration::ZERO },
        keeps_data: request.keep_data,
        outdated_backup,
        is_given_up: true,
        work: None,
    };
    update.finish(&mut interrupted.record).await.result
}
