//! The parts of an undo that change files. These functions block their thread.

use std::time::Duration;

use anyhow::{Context, Result};
use application::check::Check;
use application::{Application, ObjectRef};
use backup::restore::{Caller, UndoRestore, UpdateRestore};
use client::JsonApi;
use journal::{Entry, Step};
use k8s_openapi::api::core::v1::PodSpec;
use recovery::connection::Connection;
use recovery::object::{annotation, kind, name, namespace};
use recovery::restore_from_trash::{self, LargerCommand, Return};
use recovery::rollout;
use recovery::wait::Wait;
use terminal::{Consent, Terminal};
use tokio::task::block_in_place;

use crate::Config;
use crate::plan::volumes::Refill;
use crate::plan::{Plan, Revert};
use changes::Reversal;
use changes::images::{self, UPDATE_BACKUP};

/// Undoes the restores or undos that the journal has recorded as `steps`, one after another: restores the files, and
/// the values of Secrets and ConfigMaps, that they have replaced. Only the last one waits for the applications.
pub fn restore_replaced(
    config: &Config,
    steps: &[Step],
    consent: Consent,
    wait_timeout: Option<Duration>,
) -> Result<()> {
    let api = &Connection::new(config.kube.clone())?;
    for (position, step) in steps.iter().enumerate() {
        // The application cannot be expected to answer before all of its files are back.
        let wait_timeout = if position + 1 < steps.len() { Some(Duration::ZERO) } else { wait_timeout };
        let undo = UndoRestore {
            config: config.backups.as_ref(),
            api,
            cluster: &config.cluster,
            consent,
            wait_timeout,
        };
        block_in_place(|| undo.run(step))?;
    }
    Ok(())
}

/// Carries out `plan.refills`: moves the files of deleted claims into the new claims that have their names now. `entry`
/// is the journal's record of the whole undo, if it has one.
pub fn refill(config: &Config, check: &Check, plan: &Plan, entry: Option<&Entry>) -> Result<()> {
    block_in_place(|| {
        let api = &Connection::new(config.kube.clone())?;
        let mut returns = Vec::new();
        for Refill { claim, node, directory } in &plan.refills {
            let planned = Return::to_claim(api, node, directory, &claim.namespace, &claim.name)?;
            returns
                .push(planned.with_context(|| format!("{claim} has changed meanwhile. Repeat the command"))?);
        }

        let entry = entry.map(|entry| entry.id.as_str());
        let undo = LargerCommand { entry, has_changed: !plan.begins_with_files() };
        restore_from_trash::run(api, check, &returns, Some(undo), None).map(drop)
    })
}

/// Returns the name of a backup that has the files of these claims, for use in advice. Falls back to `latest`, for
/// example because only a server can look into the repository.
pub fn backup_of(config: &Config, namespace: &str, claims: &[&str]) -> String {
    let found = config.backups.as_ref().filter(|_| !claims.is_empty()).and_then(|backups| {
        let api = Connection::new(config.kube.clone()).ok()?;
        block_in_place(|| backup::restore::find_backup_of_claims(backups, &api, namespace, claims)).ok()?
    });
    found.unwrap_or_else(|| "latest".to_owned())
}

/// Returns the name of the backup from before the update that `reverts` undo, if there is one. `reversal` is the change
/// that was chosen from the list of changes, if any. The workloads' backup annotation supplies the name only if the
/// list of changes cannot, because anybody who may edit a workload can set it.
pub fn backup_before(reverts: &[Revert], reversal: Option<&Reversal>) -> Option<String> {
    let mut names = reverts.iter().map(|Revert { earlier, live }| {
        (annotation(earlier, UPDATE_BACKUP), annotation(live, UPDATE_BACKUP))
    });

    match reversal.filter(|reversal| !reversal.is_update_without_entry) {
        Some(reversal) => reversal.backup.clone().filter(|_| names.any(|(earlier, live)| earlier != live)),
        // A backup's name begins with its time. An undo that leads to a later name installs an update again.
        None => names.find(|(earlier, live)| earlier < live)?.1.map(str::to_owned),
    }
}

/// Whether the `reverts`, an undo's edits of existing objects, give some workload other container images.
pub fn exchanges_images(reverts: &[Revert]) -> bool {
    reverts.iter().any(|Revert { earlier, live }| images::images(earlier) != images::images(live))
}

/// Asks the user whether to restore the data from before an update too, and returns the answer. With `--yes` or without
/// a terminal it returns false, because the restore removes newer rows from the application.
pub fn asks_for_data(terminal: &impl Terminal, consent: Consent, backup: &str) -> Result<bool> {
    if consent.yes || !terminal.is_interactive() {
        return Ok(false);
    }

    let question = format!(
        "The present data may not suit the images that return. Restore that too, from backup {backup}? What was written \
         since goes to the trash."
    );
    terminal.confirm(&question).context("read the answer")
}

/// Undoes an update together with its data, as a failed update does itself. It restores `backup`, and calls `revert` to
/// set the old images while the pods are stopped, so that neither version sees the other's data. Fails without access
/// to the backup repository, or without `entry`, the journal's record of the undo.
pub fn roll_back_update(
    config: &Config,
    check: &Check,
    application: &Application,
    backup: &str,
    entry: Option<&Entry>,
    revert: &dyn Fn() -> Result<()>,
) -> Result<()> {
    let entry = entry.context("only a user who may write the journal can restore the data")?;
    let caller =
        Caller { cluster: config.cluster.clone(), command: entry.command.clone(), entry: entry.id.clone() };

    block_in_place(|| {
        let api = &Connection::new(config.kube.clone())?;
        UpdateRestore { config: config.backups.as_ref(), api, check, name: backup, caller }
            .of_application(application, revert)
    })
}

/// For the undo of an update with its data: ends the pods that still run an image which the plan has removed from their
/// workload, and waits until they are gone.
pub fn end_new_pods(api: &JsonApi, plan: &Plan) -> Result<()> {
    let mut outgoing = Vec::new();
    for revert in &plan.reverts {
        let workload = ObjectRef::new(kind(&revert.live).1, namespace(&revert.live), name(&revert.live));
        let replaced = &images::images(&revert.live) - &images::images(&revert.earlier);
        outgoing.extend((!replaced.is_empty()).then_some((workload, replaced)));
    }

    let is_outgoing = |workload: &ObjectRef, spec: &PodSpec| {
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let mut used = containers.filter_map(|container| container.image.as_ref());
        used.any(|image| outgoing.iter().any(|(own, replaced)| own == workload && replaced.contains(image)))
    };
    let workloads: Vec<ObjectRef> = outgoing.iter().map(|(workload, _)| workload.clone()).collect();
    rollout::end_pods(api, &workloads, is_outgoing).wait()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_backup_of_the_update_that_is_undone_is_advised() {
        let after = |backup: &str| json!({"metadata": {"annotations": {UPDATE_BACKUP: backup}}});
        let recorded = Reversal { backup: Some("recorded".into()), ..Reversal::default() };
        let unrecorded = Reversal { is_update_without_entry: true, ..Reversal::default() };

        for (case, reversal, earlier, expected) in [
            ("an update with an entry", Some(&recorded), "1", Some("recorded")),
            ("an update that is undone already", Some(&recorded), "2", None),
            ("an update without an entry", Some(&unrecorded), "1", Some("2")),
            ("an edit that has set the annotation", Some(&Reversal::default()), "1", None),
            ("the undo of an update", Some(&Reversal::default()), "3", None),
            ("a time before an update", None, "1", Some("2")),
            ("a time after an update", None, "2", None),
            ("a time before the undo of an update", None, "3", None),
        ] {
            let reverts = [Revert { earlier: after(earlier), live: after("2") }];
            assert_eq!(backup_before(&reverts, reversal).as_deref(), expected, "{case}");
        }
    }
}
