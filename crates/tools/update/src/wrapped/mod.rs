//! An update whose images are set by another command, as in `isopod update NAME -- helm upgrade …`.
//!
//! The command begins while the pods are stopped on their saved data. They stay stopped until the command has changed
//! the images, so the old version writes nothing that the saved data lacks. They cannot stay stopped until the command
//! ends, because it may wait for them, and its hooks may need the database.
//!
//! The update learns its changes by comparing the images before and after. It is undone by returning all objects that
//! were written meanwhile to their earlier state, since a chart changes more than images.

pub mod images;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use application::check::Check;
use application::{Application, DeployerKind, advice};
use journal::updates::WrappedRun;
use recovery::connection::Connection;
use recovery::executor::Stopped;
use recovery::wait::Wait;
use terminal::{command, note};
use tokio::task::block_in_place;

use crate::Config;
use crate::entry::Interrupted;
use crate::record::{Change, Phase, Record};
use crate::saving;
use crate::session::Update;
use crate::survey::Survey;
use crate::work::{Running, Work};
use crate::workloads::{self, Ending};

/// How long the pods stay stopped for a command that changes no image and goes on, such as an editor.
const STOP_MAX: Duration = Duration::from_secs(30);
/// How long after a change of an image the pods stay stopped, for a command that changes several workloads in turn.
const NEXT_IMAGE_WITHIN: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How the run of a wrapped command has ended.
pub enum Ran {
    Succeeded,
    /// The command has failed with this message, after it has changed an object or started a hook.
    Failed(String),
    /// The command has failed with this message, and has left the application as it was.
    FailedEarly(String),
    /// The command has set an image that is older than the data. It was stopped, and the earlier objects are back. The
    /// string is the message.
    Refused(String),
}

/// Fails unless the application's deployer is a command that an update can wrap.
pub fn refuse_deployer(application: &Application) -> Result<()> {
    let Application { namespace, name, .. } = application;
    match &application.deployer {
        Some(deployer) if application.is_deployed_by_controller() => bail!(
            "nothing was changed, because {deployer} deploys this application, and would revert an undo. To save its \
             data before you change it, run: {}",
            advice::isopod(command!("backup create -n", namespace, name))
        ),
        Some(deployer) if deployer.kind == DeployerKind::Compose => bail!(
            "nothing was changed, because {name} is a Compose project, whose own command saves the data. Run: {}",
            advice::isopod("compose up")
        ),
        _ => Ok(()),
    }
}

/// Returns the `interrupted` update if a wrapped command may continue it, and `None` after cancelling one that has
/// changed nothing. Fails if the user has to end that update first.
pub fn continuable(config: &Config, interrupted: Option<Interrupted>) -> Result<Option<Interrupted>> {
    let Some(interrupted) = interrupted else { return Ok(None) };
    let Record { namespace, application: name, phase, is_delegated, .. } = &interrupted.record;

    if *phase == Phase::Preparing && interrupted.record.backup.is_none() {
        let api = Connection::new(config.kube.clone())?;
        return block_in_place(|| recovery::executor::clean_up_as_client(&api)).map(|()| None);
    }
    ensure!(
        *is_delegated && *phase == Phase::Updating && interrupted.outdated_backup().is_none(),
        "nothing was changed, because an earlier update of {name} is unfinished. To continue it, run: {}\n\
         To undo it, run: {}",
        advice::isopod(command!("update -n", namespace, name)),
        advice::isopod(command!("undo -n", namespace, name))
    );
    Ok(Some(interrupted))
}

impl Update<'_> {
    /// Runs the wrapped command, after saving the data unless an earlier attempt has, and records what it has changed.
    /// Without a command, it only records what the command of an interrupted update has changed.
    pub async fn run_wrapped(&self, check: &Check, record: &mut Record) -> Result<Ran> {
        // Nobody has looked for the hooks of an interrupted command.
        let is_interrupted = record.wrapped_run.is_some_and(|run| run.until.is_none());
        record.has_new_program |= is_interrupted;

        let Some(work) = &self.work else {
            if is_interrupted {
                self.end_run(record).await?;
            }
            return Ok(Ran::Succeeded);
        };

        let one_offs = one_off_workloads(&self.survey(record).await?);
        if record.phase != Phase::Preparing || record.data.is_empty() {
            self.entry.release_pods()?;
            let running = self.start(check, record, work).await?;
            return self.await_end(record, &one_offs, running).await;
        }

        let survey = Survey::read(self.api, None).await?.complete()?;
        let members = self.members(&survey, record)?;
        let saving = self.saving(check, &members, record);

        // The step is never marked as changed, so the pods start again if this command is killed.
        let while_stopped = |name, _: &mut Stopped<'_>| {
            record.backup = Some(name);
            self.start_while_stopped(check, record, work).wait()
        };
        let saved =
            block_in_place(|| saving.run(|| Ok(saving::pods_of_others(&survey, &members)), while_stopped))?;

        match saved.value {
            Started::Running(running) => self.await_end(record, &one_offs, running).await,
            Started::Refused(message) => Ok(Ran::Refused(message)),
        }
    }

    /// Waits until the command has ended. `one_offs` are the namespace's Jobs and pods from before the command.
    async fn await_end(
        &self,
        record: &mut Record,
        one_offs: &BTreeSet<String>,
        mut running: Running,
    ) -> Result<Ran> {
        let mut judged = with_renamed_images(record).changes;
        loop {
            let has_ended = running.has_ended()?;

            // A failed look must not end the update, which would kill its command. A later one makes up for it.
            if let Ok(survey) = self.survey(record).await {
                note_changes(record, &survey, one_offs);
            }
            if let Ok(Some(refusal)) = self.refuse_new_downgrade(record, &mut judged).await {
                running.kill().await?;
                self.end_run(record).await?;
                return Ok(Ran::Failed(refusal));
            }
            if has_ended {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL * 2).await;
        }

        self.end_run(record).await?;
        if let Some(refusal) = self.refuse_new_downgrade(record, &mut judged).await? {
            return Ok(Ran::Failed(refusal));
        }

        let Some(failure) = running.failure() else { return Ok(Ran::Succeeded) };
        let has_effect = record.may_have_used_data() || self.has_written(record).await?;
        Ok(if has_effect { Ran::Failed(failure) } else { Ran::FailedEarly(failure) })
    }

    async fn start_while_stopped(&self, check: &Check, record: &mut Record, work: &Work) -> Result<Started> {
        let one_offs = one_off_workloads(&self.survey(record).await?);
        let mut running = self.start(check, record, work).await?;
        self.await_new_images(record, &one_offs, &mut running).await?;

        if let Some(refusal) = self.refuse_downgrade(record).await? {
            running.kill().await?;
            self.end_run(record).await?;
            record.phase = Phase::ReturningImages;
            self.entry.store(record)?;
            self.set_old_images(check, record, Ending::New).await?;
            return Ok(Started::Refused(refusal));
        }

        workloads::end_pods(self.api, &with_renamed_images(record), Ending::Old).await?;
        Ok(Started::Running(running))
    }

    /// Records that the command's changes begin, and starts it.
    async fn start(&self, check: &Check, record: &mut Record, work: &Work) -> Result<Running> {
        let after = match record.wrapped_run {
            Some(earlier) => earlier.after,
            None => self.entry.store_for_revision(record).await?,
        };
        record.wrapped_run = Some(WrappedRun { after, until: None });
        record.phase = Phase::Updating;
        self.entry.store(record)?;

        work.start(self.api, check).await
    }

    /// Returns once the pods may start: the command has set its images, has started a hook, or has ended.
    async fn await_new_images(
        &self,
        record: &mut Record,
        one_offs: &BTreeSet<String>,
        running: &mut Running,
    ) -> Result<()> {
        let began = Instant::now();
        let mut last_change: Option<Instant> = None;

        loop {
            let has_ended = running.has_ended()?;
            if note_changes(record, &self.survey(record).await?, one_offs) {
                last_change = Some(Instant::now());
            }

            let has_switched = last_change.is_some_and(|last| last.elapsed() >= NEXT_IMAGE_WITHIN);
            if has_ended || has_switched || record.has_new_program {
                return Ok(());
            }
            if began.elapsed() >= STOP_MAX {
                note!("note: the command has changed no image yet, so the application starts again");
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the message that refuses the changes of `record`, if one of them is to an image that is older than the
    /// data.
    async fn refuse_downgrade(&self, record: &Record) -> Result<Option<String>> {
        if self.keeps_data {
            return Ok(None);
        }

        let planned = with_renamed_images(record).summary(None).changes;
        let application = self.application(record).await?;
        let downgrade =
            changes::downgrade::find(self.api.kube(), &application, &planned, Some(&self.entry.id())).await?;
        let repeat = advice::isopod(command!("update --keep-data -n", record.namespace, record.application));
        Ok(downgrade
            .map(|found| crate::way_back::downgrade_refusal(&found, &format!("run: {repeat} -- COMMAND"))))
    }

    /// As [`Update::refuse_downgrade`], unless the changes are still the `judged` ones.
    async fn refuse_new_downgrade(
        &self,
        record: &Record,
        judged: &mut Vec<Change>,
    ) -> Result<Option<String>> {
        let changes = with_renamed_images(record).changes;
        if changes == *judged {
            return Ok(None);
        }

        let refusal = self.refuse_downgrade(record).await?;
        *judged = changes;
        Ok(refusal)
    }

    /// Records that the command has ended, and which images it has changed.
    async fn end_run(&self, record: &mut Record) -> Result<()> {
        let now = present_images(&self.survey(record).await?, record);
        record.changes = images::changed(&record.images_before, &now);
        record.has_new_program |= images::has_added(&record.images_before, &now);

        let until = Some(self.entry.store_for_revision(record).await?);
        record.wrapped_run = record.wrapped_run.map(|run| WrappedRun { until, ..run });
        self.entry.store(record)
    }

    /// Whether the history has a write of the command to the application.
    async fn has_written(&self, record: &Record) -> Result<bool> {
        let application = self.application(record).await?;
        let changes = changes::of(self.api.kube().clone(), application).await?;
        Ok(changes.iter().any(|change| change.id == self.entry.id() && !change.revisions.is_empty()))
    }

    /// Returns the objects that the wrapped command has written to their earlier state. The result is `record` with
    /// only the changes whose old images are not back yet, as for a tag that has moved.
    pub async fn revert_wrapped_writes(&self, check: &Check, record: &Record) -> Result<Record> {
        let application = self.application(record).await?;
        let reverting = undo::revert_writes(self.api.kube(), check, application, self.entry.id());
        Box::pin(reverting).await.context("restore the objects that the command has changed")?;

        let passed = Record { changes: record.passing_changes.clone(), ..record.clone() };
        workloads::end_pods(self.api, &passed, Ending::New).await?;

        let survey = self.survey(record).await?;
        let mut remaining = record.clone();
        remaining.changes.retain(|change| workloads::present_image(&survey, change) != Some(&change.old));
        if !with_renamed_images(&remaining).changes.is_empty() {
            note!(
                "warning: the history lacks writes of the command. The old images return, but check whether it has \
                 changed anything else"
            );
        }
        Ok(remaining)
    }

    async fn application(&self, record: &Record) -> Result<Application> {
        let survey = self.survey(record).await?;
        backup::find_application(&survey.listing, Some(&record.namespace), &record.application).cloned()
    }
}

/// The state of a wrapped command once the pods may start.
enum Started {
    Running(Running),
    Refused(String),
}

/// Records in `record` what the running command has done so far, and returns whether it has changed an image since the
/// last call. `one_offs` are the namespace's Jobs and pods from before the command.
fn note_changes(record: &mut Record, survey: &Survey, one_offs: &BTreeSet<String>) -> bool {
    let earlier = with_renamed_images(record).changes;
    record.changes = images::changed(&record.images_before, &present_images(survey, record));

    let gone: Vec<Change> =
        earlier.iter().filter(|change| !record.changes.contains(change)).cloned().collect();
    record.has_new_program |= !gone.is_empty() || !one_off_workloads(survey).is_subset(one_offs);
    record.passing_changes.extend(gone);
    with_renamed_images(record).changes != earlier
}

/// Returns `record` without the changes of tags that may have moved, whose old and new images have the same name.
fn with_renamed_images(record: &Record) -> Record {
    let mut renamed = record.clone();
    renamed.changes.retain(|change| change.new != change.written);
    renamed
}

fn present_images(survey: &Survey, record: &Record) -> Vec<Change> {
    let applications = survey.listing.applications.iter().filter(|own| own.name == record.application);
    applications.flat_map(|application| images::present(survey, application)).collect()
}

/// The UIDs of the namespace's Jobs, and of its pods without a controller.
fn one_off_workloads(survey: &Survey) -> BTreeSet<String> {
    let jobs = survey.objects.jobs.iter().map(|job| &job.metadata);
    let pods = survey.workloads().filter(|workload| images::runs_once(workload)).map(|own| &own.metadata);
    let unowned = jobs.chain(pods).filter(|metadata| metadata.owner_references.is_none());
    unowned.filter_map(|metadata| metadata.uid.clone()).collect()
}
