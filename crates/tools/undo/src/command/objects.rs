//! Runs an undo of objects, from its plan to its last line.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use anyhow::ensure;
use application::check::{Check, Checked, Promise};
use changes::images;
use changes::records::Records;
use client::JsonApi;
use history::ChangeKind;
use journal::{Entry, Journal};
use recovery::recreate::outcome::await_binding;
use recovery::wait::Wait;
use terminal::{CommandLine, note, printable};
use tokio::task::block_in_place;

use super::Arguments;
use super::outcome::{
    POLL_INTERVAL, conclude, offer_undo_command, prepare_check, print, print_report, watch_reverts,
};
use super::proposal::Proposal;
use crate::data_choice::{DataChoice, DataOptions, DataSurvey};
use crate::error::{Error, cannot};
use crate::execute::{check_pod_security, execute};
use crate::plan::Plan;
use crate::survey::{releases, survey};
use crate::target::Target;
use crate::{Config, data, entry};

/// How long the planning of an undo waits for an object's deletion that is under way, before it fails. By default, pods
/// have 30 seconds to stop.
const DELETION_TIMEOUT: Duration = Duration::from_secs(90);

impl Arguments {
    /// Plans an undo of objects, asks the user, carries the plan out, and checks the applications.
    pub(super) async fn revert(
        &self,
        kube: &kube::Client,
        config: &Config,
        target: &Target,
        journal: &Journal,
    ) -> anyhow::Result<()> {
        let api = JsonApi::new(kube.clone());
        let undoes = target.reversal.as_ref().map(|reversal| reversal.id.as_str());
        let (mut plan, data) = self.plan_with_data(kube, config, target, journal).await?;
        check_pod_security(&api, &plan).await?;
        if let Some(workload) = plan.reverts.iter().find(|revert| !images::images(&revert.live).is_empty()) {
            let namespace = recovery::object::namespace(&workload.live);
            plan.labels = application::versions::read_labels(&api, namespace).await;
        }

        let proposal = Proposal::new(config, target, &plan, &data, self.partial);
        let is_approved = self.consent.approve(&config.cluster, &proposal)?;
        if self.consent.dry_run {
            return Ok(());
        }

        // One object may be only the first of several that have to return.
        let is_whole = (target.application.is_some() || target.is_namespace()) && plan.losses.is_empty();
        let promise = if is_whole { Promise::Recovers } else { Promise::NoWorse };
        let returning = data.returning();
        let owners = returning.map_or(&[][..], |returning| &returning.scopes);
        let planned = entry::plan(target, undoes, self.flags(), owners)
            .filter(|entry| is_approved || journal.continued_by(entry).is_some());

        recovery::stamp::begin_undo(plan.since);

        // Even an empty plan is checked: an earlier run may have been interrupted while it waited.
        let work = async |check: &Check| {
            prepare_check(check, target, &plan).await?;
            let mut entry = match planned {
                Some(entry) => entry::open(config, &api, entry).await?,
                None => None,
            };
            // The executor records a change of files itself, once the pods have stopped.
            let begins_with_objects = is_approved && returning.is_none() && !plan.begins_with_files();
            if let Some(entry) = entry.as_mut().filter(|_| begins_with_objects) {
                block_in_place(|| entry.begin_changes())?;
            }

            let recorded = entry.as_ref().map(|entry| entry.entry());
            offer_undo_command(check, target, &plan, recorded);

            let outcome = match returning {
                Some(returning) => {
                    let plan = RefCell::new(&mut plan);
                    let revert = || {
                        let plan = &mut **plan.borrow_mut();
                        data::follow_replaced_jobs(&api, plan)?;
                        carry_out(config, &api, check, plan, recorded).wait()?;
                        data::end_new_pods(&api, plan)
                    };
                    data::roll_back_update(config, check, returning, recorded, &revert)
                }
                None if is_approved => carry_out(config, &api, check, &mut plan, recorded).await,
                None => Ok(()),
            };

            // A restore that finds the files unchanged has no journal step that would record the change of the objects.
            if let Some(entry) = entry.as_mut().filter(|_| outcome.is_ok()) {
                block_in_place(|| entry.begin_changes())?;
            }
            let closed = entry.map_or(Ok(()), |entry| entry::close(entry, outcome.is_err()));
            outcome.and(closed)
        };
        let Checked { all_answer, .. } = Check::around(&api, promise, self.wait_timeout, work).await?;

        if is_approved {
            conclude(&api, &plan, self.to.is_some(), all_answer).await?;
        }
        Ok(())
    }

    /// Makes the plan for the objects, and decides about the data. Leaves a Helm release to Helm, unless Isopod has
    /// made the change, or Helm would start an older image on newer data.
    async fn plan_with_data(
        &self,
        kube: &kube::Client,
        config: &Config,
        target: &Target,
        journal: &Journal,
    ) -> anyhow::Result<(Plan, DataChoice)> {
        let api = &JsonApi::new(kube.clone());
        let undoes = target.reversal.as_ref().map(|reversal| reversal.id.as_str());
        let options = DataOptions {
            keep_data: self.keep_data,
            with: &self.with,
            with_shared_databases: self.with_shared_databases,
            data_from: self.data_from.as_deref(),
            command: CommandLine::arguments(entry::command(target, undoes)),
        };

        let plan = plan_when_settled(kube, api, target).await;
        let data = match &plan {
            Ok(plan) => DataSurvey { kube, api, config, journal, target, plan, options }.choose().await?,
            Err(_) => DataChoice::Suits,
        };

        let is_by_isopod =
            target.reversal.as_ref().is_some_and(|reversal| reversal.kind != ChangeKind::Objects);
        let is_undone_already = plan.as_ref().is_ok_and(Plan::is_empty);
        if let Some(application) = target.application.as_ref().filter(|_| target.deletion.is_none())
            && !(releases::can_rewind(application)
                && (is_by_isopod || is_undone_already || !matches!(data, DataChoice::Suits)))
        {
            releases::refuse(kube, application).await?;
        }
        Ok((plan?, data))
    }

    /// The flags that a command needs to continue this undo.
    pub(super) fn flags(&self) -> Vec<String> {
        let mut flags = Vec::new();
        flags.extend(self.partial.then(|| "--partial".to_owned()));
        flags.extend(self.keep_data.then(|| "--keep-data".to_owned()));
        flags.extend(self.with.iter().map(|name| format!("--with={name}")));
        flags.extend(self.data_from.iter().map(|name| format!("--data-from={name}")));
        flags
    }
}

/// Makes the plan. While a deletion that the plan depends on is under way, it retries for up to [`DELETION_TIMEOUT`].
pub(super) async fn plan_when_settled(
    kube: &kube::Client,
    api: &JsonApi,
    target: &Target,
) -> Result<Plan, Error> {
    let began = Instant::now();
    let mut last_reason = String::new();
    loop {
        match survey(api, Records::new(kube.clone()), target).await.and_then(Plan::new) {
            Err(Error::Busy(reason)) if began.elapsed() < DELETION_TIMEOUT => {
                if reason != last_reason {
                    note!("Waiting: {}", printable(&reason));
                }
                last_reason = reason;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            outcome => return outcome,
        }
    }
}

async fn carry_out(
    config: &Config,
    api: &JsonApi,
    check: &Check,
    plan: &mut Plan,
    entry: Option<&Entry>,
) -> anyhow::Result<()> {
    plan.values.write(api).await?;
    plan.values.undo_commands().iter().for_each(|line| print(line));

    if !plan.refills.is_empty() {
        data::refill(config, check, plan, entry)?;
    }
    print_report(&execute(api, plan, check).await?)?;

    let unbound = await_binding(api, &plan.claims).await.map_err(cannot("check the claims".into()))?;
    for id in &unbound {
        print(&format!("The files of {id} are not restored: it is not bound to its volume"));
    }
    ensure!(unbound.is_empty(), Error::Incomplete);

    if plan.deployer.is_some() {
        watch_reverts(api, plan).await?;
    }
    Ok(())
}
