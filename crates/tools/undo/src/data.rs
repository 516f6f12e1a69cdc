//! The parts of an undo that change files. These functions block their thread.

use std::time::Duration;

use anyhow::{Context, Result};
use application::ObjectRef;
use application::check::Check;
use backup::restore::{Caller, UndoRestore, UpdateRestore};
use client::JsonApi;
use journal::{Entry, Step};
use k8s_openapi::api::core::v1::PodSpec;
use recovery::connection::Connection;
use recovery::object::{JOB, kind, name, namespace};
use recovery::restore_from_trash::{self, LargerCommand, Return};
use recovery::rollout;
use recovery::wait::Wait;
use terminal::Consent;
use tokio::task::block_in_place;

use crate::Config;
use crate::data_choice::DataReturn;
use crate::plan::Plan;
use crate::plan::volumes::Refill;
use changes::images;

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

/// Undoes an update together with its data, as a failed update does itself. It restores `returning`, and calls `revert`
/// to set the old images while the pods are stopped, so that neither version sees the other's data. Fails without
/// `entry`, the journal's record of the undo.
pub fn roll_back_update(
    config: &Config,
    check: &Check,
    returning: &DataReturn,
    entry: Option<&Entry>,
    revert: &dyn Fn() -> Result<()>,
) -> Result<()> {
    let entry = entry.context("only a user who may write the journal can restore the data")?;
    let caller =
        Caller { cluster: config.cluster.clone(), command: entry.command.clone(), entry: entry.id.clone() };

    block_in_place(|| {
        let api = &Connection::new(config.kube.clone())?;
        UpdateRestore { config: config.backups.as_ref(), api, check, name: &returning.name, caller }.of_data(
            &returning.data,
            false,
            revert,
        )
    })
}

/// Points the plan at the present Jobs. Stopping the pods has replaced each running Job of a Compose service with a
/// copy, which the plan would take for somebody else's and leave on its newer image.
pub fn follow_replaced_jobs(api: &JsonApi, plan: &mut Plan) -> Result<()> {
    let planned = plan.removals.iter_mut().chain(plan.reverts.iter_mut().map(|revert| &mut revert.live));
    for job in planned.filter(|object| kind(object) == JOB) {
        if let Some(live) = api.live(job).wait()?.filter(|live| images::images(live) == images::images(job)) {
            *job = live;
        }
    }
    Ok(())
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
