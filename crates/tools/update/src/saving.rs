//! Saves an application's data before its images change, for every kind of update: decides what is saved and where, and
//! completes the saved data while the pods are stopped.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use application::Application;
use application::check::Check;
use backup::status::Status;
use backup::{ApplicationData, Completing, Members, UpdateBackup};
use journal::Action;
use recovery::connection::Connection;
use recovery::executor::{PlannedStep, Stop, Stopped};
use terminal::note;
use tokio::task::block_in_place;

use crate::Config;
use crate::plan::{Backups, Plan};
use crate::survey::Survey;

/// Adds to `plan` which data of the `members` is saved and where, or why the update is refused. `is_declined` stands
/// for `--no-backup`.
pub fn add_to_plan(
    plan: &mut Plan,
    config: &Config,
    survey: &Survey,
    members: &Members<'_>,
    is_declined: bool,
) -> Result<()> {
    let (mut data, mut left_out) = ApplicationData::own(&survey.listing, &members.all);
    let backups = block_in_place(|| {
        let api = Connection::new(config.kube.clone())?;
        if is_declined {
            return Ok(Backups::Declined);
        }

        let unsaved = backup::UnsavedData::take_from(&mut data, config.backups.as_ref(), &api)?;
        plan.refuse_unsaveable(&unsaved.unsaveable);
        left_out.extend(unsaved.left_out);
        anyhow::Ok(if config.backups.is_some() {
            Backups::Here
        } else if Status::load(&api)?.is_on() {
            Backups::OutOfReach
        } else {
            Backups::Off
        })
    })?;

    plan.add_data(backups, data, left_out);
    if backups != Backups::Declined {
        plan.add_dependencies(members);
    }
    if members.all[0].deployer.is_none() {
        plan.warn_of_neighbours(survey, members);
    }
    Ok(())
}

/// The saving of an update's data, as a step of its journal entry.
pub struct Saving<'a> {
    pub config: &'a Config,
    pub check: &'a Check,
    /// The updated application, followed by those whose data is saved with it.
    pub members: &'a [&'a Application],
    pub data: ApplicationData,
    /// The ID and the command of the journal's entry.
    pub entry: String,
    pub command: Vec<String>,
}

/// The result of [`Saving::run`].
pub struct Saved<T> {
    /// The result of the work that was done while the pods were stopped.
    pub value: T,
    /// The upload of the last changes to the repository. Dropping it waits for its end.
    pub completing: Option<Completing>,
}

impl Saving<'_> {
    /// Saves the data while the pods run, stops the pods, and saves their last changes. It blocks.
    ///
    /// `before_stop` returns the UIDs of the pods that keep running. `while_stopped` gets the name of the saved data.
    /// The pods start again when it returns, unless it fails after it has marked the step as changed.
    pub fn run<T>(
        self,
        before_stop: impl FnOnce() -> Result<BTreeSet<String>>,
        while_stopped: impl FnOnce(String, &mut Stopped<'_>) -> Result<T>,
    ) -> Result<Saved<T>> {
        const FAILED: &str = "save its data (--no-backup does without)";
        let api = &Connection::new(self.config.kube.clone())?;
        let backup =
            UpdateBackup::new(self.config.backups.as_ref(), api, self.members, self.data).context(FAILED)?;
        let mut upload = backup.upload().context(FAILED)?;

        let spared_pods = before_stop()?;
        note!("stopping the application, to save its last changes");
        let mut work = PlannedStep {
            spared_pods,
            ..PlannedStep::new(Action::ExchangeImages, self.command, upload.roots(), Stop::AllPods)
        };
        work.step.part_of = Some(self.entry);
        let mut stopped = backup.executor(self.check)?.stop(work)?;

        let value = match upload.complete().context(FAILED).and_then(|name| while_stopped(name, &mut stopped))
        {
            Ok(value) => value,
            Err(error) => return Err(stopped.fail(error)),
        };
        stopped.end(Ok(()))?;

        Ok(Saved { value, completing: upload.clean_up() })
    }
}

/// Returns the UIDs of the pods of all applications that are not among the update's `members`. If such a pod uses the
/// saved data, it only reads that data, or has mounted a directory above it.
pub fn pods_of_others(survey: &Survey, members: &[&Application]) -> BTreeSet<String> {
    let is_member = |other: &&Application| members.iter().any(|member| member.scope() == other.scope());
    let others = survey.listing.applications.iter().filter(|other| !is_member(other));
    let workloads = others.flat_map(|other| &other.workloads);
    workloads.flat_map(|workload| workload.restarts.keys().cloned()).collect()
}
