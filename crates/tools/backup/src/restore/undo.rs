//! Undoes a restore, for `isopod undo` and `isopod trash restore`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use application::check::{Check, Promise};
use application::verdict::Unfinished;
use journal::{Action, Journal, ReplacedBackup, Step, lock};
use recovery::connection::Connection;
use recovery::executor::{self, Executor, PlannedStep, Stop};
use recovery::restore_from_trash::{self, Return};
use recovery::values::{Live, Values};
use recovery::wait::Wait;
use terminal::{Consent, Steps, WithoutTerminal};

use super::plan::in_place::Purpose;
use super::request::{ChosenFiles, Request};
use super::running_cluster::Session;
use super::source::{Repository, Source};
use super::{chosen_files, images};
use crate::config::Config;

/// The connection and options with which a step of the journal, such as a restore, is undone.
pub struct UndoRestore<'a> {
    /// The backup configuration, which is needed if the replaced files are in a backup. `None` unless this machine is a
    /// server whose repository the user can reach.
    pub config: Option<&'a Config>,
    pub api: &'a Connection,
    /// The cluster's name in plans.
    pub cluster: &'a str,
    pub consent: Consent,
    /// How long to wait for the applications to be healthy after the undo. `None` means the default.
    pub wait_timeout: Option<Duration>,
}

impl UndoRestore<'_> {
    /// Undoes `step`, a change that the journal records: restores the files and the values of Secrets and ConfigMaps
    /// that the step has replaced, and checks that the applications are healthy. An interrupted step that has changed
    /// nothing is cancelled instead.
    pub fn run(&self, step: &Step) -> Result<()> {
        if step.is_finished() {
            let saved = changes::downgrade::saved_at(&Journal::load(self.api)?, &step.id);
            images::refuse_older(self.api, &step.places, saved)?;
        }

        Check::around_blocking(self.api, Promise::Recovers, self.wait_timeout, |check| {
            if !self.consent.dry_run {
                executor::cover(self.api, check, step)?;
            }

            step.caveat.iter().for_each(|caveat| terminal::note!("warning: {caveat}"));
            match &step.backup {
                _ if step.can_be_cancelled() => self.cancel(check, step),
                Some(backup) => self.restore_backup(check, step, backup),
                None => self.restore_from_nodes(check, step),
            }
        })
    }

    /// Asks the user, and cancels an interrupted `step` that has changed nothing, so that its pods start again.
    fn cancel(&self, check: &Check, step: &Step) -> Result<()> {
        ensure!(
            !lock::is_running(self.api, step.entry_id()).wait()?,
            "nothing was changed, because the restore still runs. Interrupt it or let it end, and repeat the command"
        );

        let steps =
            vec!["Cancel the interrupted restore, which has changed nothing, and start its pods.".into()];
        if self.consent.approve(self.cluster, &Steps::new("Cancel it?", steps))? {
            drop(Executor::as_client(self.api, check)?);
            require_cancelled(&Journal::load(self.api)?, &step.id)?;
        }
        Ok(())
    }

    /// Undoes `step` by restoring `saved`, the backup of the files that the step has replaced.
    fn restore_backup(&self, check: &Check, step: &Step, saved: &ReplacedBackup) -> Result<()> {
        let name = &saved.name;
        let config = self.config.with_context(|| {
            format!("the replaced files are in backup {name}, which only root on a server can restore. Repeat this there")
        })?;
        let request = Request {
            backup: name.clone(),
            namespace: Some(saved.namespace.clone()),
            host_paths: saved.host_paths.clone(),
            consent: self.consent,
            ..Request::default()
        };
        let request = request.on_server(config, self.cluster)?;

        let Repository { restic, catalog, .. } = &Repository::open(config)?;
        let backup = catalog
            .select(name, None)
            .context("cannot find the replaced files. Is the same disk connected?")?;
        ensure!(
            backup.has_replaced_files,
            "backup {name} does not have the files that a restore has replaced"
        );

        let source = Source::open(restic, catalog, backup, &request)?;
        let mut elsewhere: BTreeMap<String, ChosenFiles> = BTreeMap::new();
        for (namespace, claim) in source.copies.iter().map(|copy| copy.saved.volume.claim()) {
            elsewhere.entry(namespace.to_owned()).or_default().claims.push(claim.to_owned());
        }
        let claims = elsewhere.remove(&saved.namespace).unwrap_or_default().claims;
        let application = backup.owner().map(|(_, name)| name.to_owned());
        let files = &ChosenFiles { application, claims, elsewhere, ..ChosenFiles::default() };
        let session = Session::begin(config, self.api, check, source, request.with_files(files))?;
        session.end(chosen_files::run(&session.restore(), files, Purpose::Undo(step.clone().into())))
    }

    /// Asks the user, and undoes the journal's step `recorded` with the replaced files that the nodes have kept in
    /// their trash. Also restores the values of the Secrets and ConfigMaps that the step has replaced.
    fn restore_from_nodes(&self, check: &Check, recorded: &Step) -> Result<()> {
        let api = self.api;
        ensure!(
            recorded.is_finished() || recorded.is_undone_by_id(),
            "nothing was changed: the last restore is unfinished, and keeps no earlier files. {}",
            Unfinished::advice_to_run(&recorded.command)
        );

        let step = &restore_from_trash::with_kept_files(api, recorded)?;
        let returns = Return::of_step(api, step)?;
        ensure!(
            !returns.is_empty() || step.places.is_empty() || !step.is_finished(),
            "nothing was changed: the restore has kept no earlier files, or they have left the \
             trash. To undo an earlier change, pass --change with an ID from isopod history APPLICATION --list"
        );

        let values = values_before(api, step)?;
        let mut steps = restore_from_trash::steps(api, &returns)?;
        steps
            .extend((!step.is_finished()).then(|| "End the interrupted restore, and start its pods.".into()));
        steps.extend(values.steps().iter().map(|(verb, rest)| format!("Also {verb} {rest}.")));
        values.warnings.iter().for_each(|warning| terminal::note!("warning: {warning}"));

        let plan = Steps::new("Undo the restore?", steps).with_rule(WithoutTerminal::Refuse);
        if !self.consent.approve(self.cluster, &plan)? {
            return Ok(());
        }

        if step != recorded {
            restore_from_trash::record_kept_files(api, recorded, step)?;
        }
        let id = executor::announce_step();
        values.write(api).wait()?;

        if returns.is_empty() {
            let mut work =
                PlannedStep::new(Action::Undo(journal::Source::None), Vec::new(), Vec::new(), Stop::NoPods);
            work.step.id = id;
            (work.step.values, work.step.undoes) = (values.in_journal(), Some(step.id.clone()));
            Executor::as_client(api, check)?.run(work, |_, _| Ok(()), |_| Ok(()))?;
            values.offer_undo_commands(check);
        } else {
            restore_from_trash::run(api, check, &returns, None, Some(id))?;
        }

        values.restart(api, check).wait()?;
        Ok(values.check(api).wait()?)
    }
}

/// Fails unless the journal shows the step `id` as cancelled. The executor's clean-up skips a step that another command
/// has continued, or whose volumes and host paths it cannot release.
fn require_cancelled(journal: &Journal, id: &str) -> Result<()> {
    ensure!(
        journal.step(id).is_some_and(Step::is_cancelled),
        "the restore was not cancelled: it has gone on, or its pods cannot start yet. Repeat the command"
    );
    Ok(())
}

/// Plans to give the Secrets and ConfigMaps that the journal's `step` has changed their earlier values. It writes
/// nothing.
pub(super) fn values_before(api: &Connection, step: &Step) -> Result<Values> {
    let live =
        Live::read(api, step.values.iter().map(|values| values.namespace.as_str()).collect()).wait()?;
    Ok(Values::undoing(&step.values, &live))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_cancellation_fails_if_the_restore_has_gone_on() {
        for (stored, is_ok) in [
            (json!({"places": [{}]}), false),
            (json!({"places": [{"isFinished": true}], "hasChanged": true}), false),
            (json!({"places": [{"isFinished": true}], "isCancelled": true}), true),
        ] {
            assert_eq!(
                require_cancelled(&journal::testing::journal(json!({"step": stored})), "step").is_ok(),
                is_ok
            );
        }
    }
}
