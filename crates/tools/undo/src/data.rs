//! The parts of an undo that change files. They block.

use std::time::Duration;

use anyhow::{Context, Result};
use application::check::Check;
use application::jobs::Job;
use application::{Application, ObjectRef};
use backup::restore::{Handover, WayBack};
use client::JsonApi;
use k8s_openapi::api::core::v1::PodSpec;
use recovery::bring_back::{self, LargerCommand, Return};
use recovery::connection::Connection;
use recovery::object::{kind, name, namespace};
use recovery::rollout;
use recovery::wait::Wait;
use terminal::{Consent, Terminal};
use tokio::task::block_in_place;

use crate::Config;
use crate::images;
use crate::plan::Plan;
use crate::plan::volumes::Refill;

/// Brings back what the jobs have replaced, in their order.
pub fn bring_back(
    config: &Config,
    jobs: &[Job],
    consent: Consent,
    wait_timeout: Option<Duration>,
) -> Result<()> {
    let api = &Connection::new(config.kube.clone())?;
    for (position, job) in jobs.iter().enumerate() {
        // The application cannot be expected to answer before all of its files are back.
        let wait_timeout = if position + 1 < jobs.len() { Some(Duration::ZERO) } else { wait_timeout };
        let way_back =
            WayBack { config: config.backups.as_ref(), api, cluster: &config.cluster, consent, wait_timeout };
        block_in_place(|| way_back.run(job))?;
    }
    Ok(())
}

/// Moves files from the trash into the claims that were created again.
pub fn refill(config: &Config, check: &Check, plan: &Plan, entry: Option<&Job>) -> Result<()> {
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
        bring_back::run(api, check, &returns, Some(undo)).map(drop)
    })
}

/// What to call the backup that has the files of these claims. Only a server can look into the repository.
pub fn backup_of(config: &Config, namespace: &str, claims: &[&str]) -> String {
    let found = config.backups.as_ref().filter(|_| !claims.is_empty()).and_then(|backups| {
        let api = Connection::new(config.kube.clone()).ok()?;
        block_in_place(|| backup::restore::find_backup_of_claims(backups, &api, namespace, claims)).ok()?
    });
    found.unwrap_or_else(|| "latest".to_owned())
}

/// Whether to restore the data from before an update too. That takes rows away from the application, so `--yes` does
/// not cover it.
pub fn asks_for_data(terminal: &impl Terminal, consent: Consent, backup: &str) -> Result<bool> {
    if consent.yes || !terminal.is_interactive() {
        return Ok(false);
    }

    let question = format!(
        "The update may have changed the data. Restore that too, from backup {backup}? What was written since goes to \
         the trash."
    );
    terminal.confirm(&question).context("read the answer")
}

/// Takes an update back as it would itself: `revert` sets the old images while the restore holds the pods back, so that
/// neither version sees the other's data.
pub fn roll_back_update(
    config: &Config,
    check: &Check,
    application: &Application,
    backup: &str,
    entry: Option<&Job>,
    revert: &dyn Fn() -> Result<()>,
) -> Result<()> {
    let backups = config.backups.as_ref().context("only root on a server can restore the data")?;
    let entry = entry.context("only a user who may write the journal can restore the data")?;
    let (command, part_of) = (entry.command.clone(), Some(entry.id.clone()));
    let handover = Handover { check, command, part_of, while_stopped: revert, has_begun: false };

    block_in_place(|| {
        let api = &Connection::new(config.kube.clone())?;
        backup::restore::roll_back_application(backups, api, &config.cluster, backup, application, &handover)
    })
}

/// Ends the pods that run an image which the plan has taken back.
pub fn end_new_pods(api: &JsonApi, plan: &Plan) -> Result<()> {
    let mut outgoing = Vec::new();
    for revert in &plan.reverts {
        let workload = ObjectRef::new(kind(&revert.live).1, namespace(&revert.live), name(&revert.live));
        let taken_back = &images::images(&revert.live) - &images::images(&revert.earlier);
        outgoing.extend((!taken_back.is_empty()).then_some((workload, taken_back)));
    }

    let is_outgoing = |workload: &ObjectRef, spec: &PodSpec| {
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let mut used = containers.filter_map(|container| container.image.as_ref());
        used.any(|image| {
            outgoing.iter().any(|(own, taken_back)| own == workload && taken_back.contains(image))
        })
    };
    let workloads: Vec<ObjectRef> = outgoing.iter().map(|(workload, _)| workload.clone()).collect();
    rollout::end_pods(api, &workloads, is_outgoing).wait()
}
