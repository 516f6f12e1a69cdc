//! Carries out an approved update, and undoes it if the application does not answer. An update that is undecided is
//! kept, unless a person says otherwise.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use application::advice;
use application::check::{Check, Promise, STEADY_FOR};
use backup::restore::{Caller, UpdateRestore};
use journal::updates::UpdateOutcome;
use recovery::connection::Connection;
use recovery::wait::Wait;
use terminal::{CommandLine, Consent, StandardStreams, Terminal, Undecided, command, note, print_line};
use tokio::task::block_in_place;

use crate::notices::{FAILED, NOT_UPDATED, STILL_WORKING, UNDECIDED, UNDONE, UNFINISHED, UPDATED};
use crate::pull::{self, Wanted};
use crate::record::{Change, Phase, Record};
use crate::session::Update;
use crate::survey::Survey;
use crate::watch::{self, Outcome, Patience};
use crate::way_back::{self, WayBack};
use crate::workloads::{self, Ending, Version};
use crate::wrapped::Ran;
use crate::{jobs, notices};

/// The longest wait for the unchanged workloads to start again after an update's backup, before the update runs its
/// first Job, such as a migration. A Job may need them without naming them as dependencies.
const RESTART_PATIENCE: Duration = Duration::from_secs(60);

/// How an update has ended, so that its journal entry can be closed. The strings are messages for the user. An update
/// that stops with an error has no such value.
enum Ended {
    Updated,
    /// The new images stay, although only the application's owner can tell whether they are good.
    Undecided(String),
    /// The new images have failed, but stay, because the data that they may have changed cannot return.
    Stuck(String),
    /// The user has given the update up before its first change.
    Cancelled,
    /// The wrapped command has failed, and has left the application as it was.
    NotUpdated(String),
    /// The update was undone, and the application is no worse than before it.
    Undone(String),
    /// The update was undone, but the application does not answer on the old images either.
    Failed(String),
    /// The update was abandoned, because somebody else has changed one of its images.
    Superseded(String),
}

/// The result of a command that has run, continued or undone an update, and the words for the notification about it.
pub struct Finished {
    /// The command's result. It is a success if the application ends up as the user has asked: updated and passing its
    /// health check or, for `isopod undo`, on its old images and no worse than before. A failed update is an error even
    /// if it was undone.
    pub result: Result<()>,
    /// The outcome for a notification, such as "is updated". It continues a sentence that begins with the application's
    /// name.
    pub notice: &'static str,
    /// Further lines for the notification, such as the reason of a failure. They quote no log.
    pub remarks: Vec<String>,
    /// Whether the update has ended with the new images in place, whatever its result.
    pub keeps_new_images: bool,
}

impl Finished {
    /// The end of an update that `error` has stopped before its first change.
    pub fn not_updated(error: anyhow::Error) -> Finished {
        Finished::failed(NOT_UPDATED, notices::reason(&error), error)
    }

    fn failed(notice: &'static str, reason: String, error: anyhow::Error) -> Finished {
        Finished { result: Err(error), notice, remarks: vec![reason], keeps_new_images: false }
    }
}

/// How far the trial of the new images has got.
struct Trial {
    outcome: Outcome,
    /// False if the outcome is that of a Job or its dependencies, so that other workloads have yet to start.
    is_complete: bool,
}

impl Update<'_> {
    /// Runs an update from the phase in `record` to its end: installs and watches the new images, and undoes the update
    /// if they fail or the user has asked for that. Then closes its journal entry, unless an error leaves the update
    /// unfinished.
    pub async fn finish(self, record: &mut Record) -> Finished {
        let (api, timeout) = (self.api, self.patience.wait_timeout);
        let mut finished =
            Finished { result: Ok(()), notice: "", remarks: Vec::new(), keeps_new_images: false };
        let work = async |check: &Check| {
            check.accept_release();
            let mut remarks = Vec::new();
            finished = match self.advance(check, record, &mut remarks).await {
                Ok(ended) => self.close(record, ended).await,
                Err(error) => self.give_up(record, error).await,
            };
            finished.remarks.splice(..0, remarks);
            std::mem::replace(&mut finished.result, Ok(()))
        };

        let result = Check::around(api, Promise::Answers, timeout, work).await.map(drop);
        if let (Err(error), UPDATED) = (&result, finished.notice) {
            finished.notice = if Undecided::is_cause_of(error) { UNDECIDED } else { FAILED };
            finished.remarks.push(error.to_string());
        }
        Finished { result, ..finished }
    }

    /// Ends the command after `error`. The journal entry stays open, so that the update can be continued, unless the
    /// update has not changed the application yet.
    pub async fn give_up(self, record: &Record, error: anyhow::Error) -> Finished {
        if self.entry.has_changed().await.unwrap_or(true) {
            return unfinished(record, &error);
        }

        if let Err(also) = self.close(record, Ended::Cancelled).await.result {
            note!("warning: {also:#}");
        }
        Finished::failed(
            NOT_UPDATED,
            notices::reason(&error),
            error.context("the application was not changed"),
        )
    }

    async fn close(self, record: &Record, ended: Ended) -> Finished {
        let keeps_new_images = matches!(ended, Ended::Updated | Ended::Undecided(_) | Ended::Stuck(_));
        let outcome = match ended {
            _ if keeps_new_images => Some(UpdateOutcome::Held),
            Ended::Cancelled | Ended::NotUpdated(_) => None,
            Ended::Superseded(_) => Some(UpdateOutcome::Superseded),
            _ if record.phase == Phase::Restoring => Some(UpdateOutcome::ImagesAndDataUndone),
            _ => Some(UpdateOutcome::ImagesUndone),
        };

        if let Err(error) = self.entry.close(record, outcome) {
            return unfinished(record, &error);
        }
        if let Err(error) = pull::release(self.api, record).await {
            note!("warning: {error:#}");
        }

        let mut remarks = Vec::new();
        let (result, notice) = match ended {
            Ended::Updated => (Ok(()), UPDATED),
            Ended::Undecided(message) => {
                remarks.push(message.clone());
                (Err(Undecided(message).into()), UNDECIDED)
            }
            Ended::Cancelled => (Ok(()), NOT_UPDATED),
            Ended::NotUpdated(message) => {
                remarks.push(message.clone());
                (Err(anyhow!(message)), NOT_UPDATED)
            }
            Ended::Undone(message) if self.is_given_up => {
                print_line!("{message}");
                (Ok(()), UNDONE)
            }
            Ended::Undone(message) => (Err(anyhow!(message)), UNDONE),
            Ended::Failed(message) => {
                remarks.push(message.clone());
                (Err(anyhow!(message)), UNDONE)
            }
            Ended::Stuck(message) | Ended::Superseded(message) => {
                remarks.push(message.clone());
                (Err(anyhow!(message)), FAILED)
            }
        };
        Finished { result, notice, remarks, keeps_new_images }
    }

    /// Takes the update to its end. If the new images do not pass, `reasons` gets the lines for the notification.
    async fn advance(&self, check: &Check, record: &mut Record, reasons: &mut Vec<String>) -> Result<Ended> {
        let is_continued = record.phase != Phase::Preparing;
        check.cover(&record.namespace).await?;

        let mut has_command_failed = false;
        let mut _completing = None;
        if record.is_delegated && matches!(record.phase, Phase::Preparing | Phase::Updating) {
            match Box::pin(self.run_wrapped(check, record)).await? {
                Ran::Succeeded => {}
                Ran::Failed(failure) => {
                    print_line!("The update has failed: {failure}");
                    reasons.push(failure);
                    has_command_failed = true;
                }
                Ran::FailedEarly(failure) => {
                    return Ok(Ended::NotUpdated(format!("{failure}, and has changed nothing")));
                }
                Ran::Refused(refusal) => {
                    return Ok(match self.check_old_images(record, true).await? {
                        Ended::Undone(_) => Ended::Undone(format!("the update was undone: {refusal}")),
                        ended => ended,
                    });
                }
            }
        } else if record.phase == Phase::Preparing && !self.is_given_up {
            _completing = self.switch(check, record).await?;
        }

        let is_data_unused = record.phase == Phase::Preparing;
        match record.phase {
            Phase::Preparing if record.backup.is_none() => {
                self.entry.release_pods()?;
                check.require(&record.namespace, &record.application);
                print_line!("the update was cancelled. It had changed nothing");
                return Ok(Ended::Cancelled);
            }
            // No new image has used the data, so only the images need to be undone.
            Phase::Preparing => self.enter(record, Phase::ReturningImages)?,
            Phase::Updating => {
                self.entry.release_pods()?;
                if !has_command_failed
                    && let Some(ended) = self.judge_new_images(check, record, reasons).await?
                {
                    return Ok(ended);
                }

                match self.choose_way_back(record, is_continued).await? {
                    WayBack::ImagesAndData => self.enter(record, Phase::ReturningData)?,
                    WayBack::OnlyImages => self.enter(record, Phase::ReturningImages)?,
                    WayBack::Blocked(reason) if self.is_given_up => {
                        bail!(way_back::refusal(record, &reason, None))
                    }
                    WayBack::Blocked(reason) => {
                        workloads::start_waiting(self.api, record).await?;
                        return Ok(Ended::Stuck(way_back::refusal(record, &reason, Some(&self.entry.id()))));
                    }
                }
            }
            Phase::ReturningData | Phase::Restoring if self.keeps_data || self.outdated_backup.is_some() => {
                match self.choose_way_back(record, is_continued).await? {
                    WayBack::ImagesAndData => {}
                    WayBack::OnlyImages => {
                        // The restore stops the pods before the record's phase says so.
                        let has_begun = record.phase == Phase::Restoring || self.entry.is_restoring().await?;
                        ensure!(!has_begun, "the restore has begun, so it is too late to keep the data");
                        self.enter(record, Phase::ReturningImages)?;
                    }
                    WayBack::Blocked(reason) => bail!(way_back::refusal(record, &reason, None)),
                }
            }
            Phase::ReturningData | Phase::Restoring | Phase::ReturningImages => {}
        }

        if record.phase == Phase::ReturningImages {
            print_line!("restoring the old images");
            self.set_old_images(check, record, Ending::New).await?;
            self.entry.release_pods()?;
        } else {
            print_line!("restoring the old images and the data");
            block_in_place(|| self.restore(check, record))
                .context("cannot restore the data (unless that has begun, --keep-data does without)")?;
        }
        check.restarting_stuck_pods(self.check_old_images(record, is_data_unused)).await
    }

    /// Reads the applications in the update's namespace.
    pub async fn survey(&self, record: &Record) -> Result<Survey> {
        Survey::read(self.api, Some(&record.namespace)).await?.complete()
    }

    fn enter(&self, record: &mut Record, phase: Phase) -> Result<()> {
        record.phase = phase;
        self.entry.store(record)
    }

    /// Starts and watches the new images. Returns how the update ends, or `None` if it is to be undone.
    async fn judge_new_images(
        &self,
        check: &Check,
        record: &Record,
        reasons: &mut Vec<String>,
    ) -> Result<Option<Ended>> {
        let Trial { outcome, is_complete } = self.try_new_images(record).await?;
        let doubts = match outcome {
            Outcome::Holds(_) => return self.conclude(check, record).await.map(Some),
            Outcome::Superseded(workload) => {
                workloads::start_waiting(self.api, record).await?;
                return Ok(Some(superseded(record, &workload)));
            }
            Outcome::Fails(_) if self.is_given_up => return Ok(None),
            Outcome::Fails(problems) => {
                report("The application does not answer on the new images:", &problems);
                reasons.extend(problems.into_iter().next());
                return Ok(None);
            }
            Outcome::Undecided(doubts) => doubts,
        };

        report("The new images have neither passed nor failed:", &doubts);
        let answer = asks_to_keep(&StandardStreams, self.consent)?;
        if answer == Some(false) {
            reasons.extend(doubts);
            return Ok(None);
        }

        let (name, doubts) = (&record.application, doubts.join("\n"));
        if !is_complete {
            // Only a repeated command starts the workloads that wait for the Job, so the entry stays open.
            let undo = advice::isopod(command!("undo -n", record.namespace, name));
            let command = advice::isopod(CommandLine::arguments(record.command()));
            bail!(Undecided(format!(
                "the update of {name} is unfinished, and goes on working\n{doubts}\nTo continue it, run: {command}\n\
                 To undo it, run: {undo}"
            )));
        }

        let ended = self.conclude(check, record).await?;
        let message = format!(
            "{name} keeps the new images, but the outcome is undecided. Please check it\n{doubts}\nTo undo the update, run: {}",
            self.undo_command(record)
        );
        Ok(Some(if answer.is_some() { ended } else { Ended::Undecided(message) }))
    }

    async fn try_new_images(&self, record: &Record) -> Result<Trial> {
        jobs::complete_project(self.api, record).await?;
        let survey = self.survey(record).await?;
        if let Some(change) = record.changes.iter().find(|change| workloads::is_superseded(&survey, change)) {
            return Ok(Trial { outcome: Outcome::Superseded(change.workload()), is_complete: false });
        }
        if self.is_given_up {
            return Ok(Trial { outcome: Outcome::Fails(Vec::new()), is_complete: false });
        }

        print_line!("starting the new images. If this command is interrupted, repeat it");
        let application = survey.listing.applications.iter().find(|own| own.name == record.application);
        if let Some(application) = application.filter(|_| record.backup.is_some() && !record.jobs.is_empty())
        {
            // A workload that does not start again counts against the update later.
            let wait_timeout =
                Some(self.patience.wait_timeout.unwrap_or(RESTART_PATIENCE).min(RESTART_PATIENCE));
            let patience = Patience { wait_timeout, watch: STEADY_FOR };
            watch::watch(self.api, &jobs::unaffected(application, record), Version::New, patience).await?;
        }

        for stage in application.map(|application| jobs::stages(application, record)).unwrap_or_default() {
            self.entry.check()?;
            let first =
                stage.changes.first().map(Change::workload).or(stage.baseline.workloads.first().cloned());
            if let Some(workload) = first {
                print_line!("waiting for {workload}");
            }
            workloads::set_images(self.api, &survey, &stage, Version::New).await?;
            workloads::start_waiting(self.api, &stage).await?;
            jobs::replace(self.api, &stage, Version::New).await?;

            let patience = Patience { watch: Duration::ZERO, ..self.patience };
            match watch::watch(self.api, &stage, Version::New, patience).await? {
                Outcome::Holds(_) => {}
                outcome => return Ok(Trial { outcome, is_complete: false }),
            }
        }

        self.entry.check()?;
        workloads::set_images(self.api, &survey, record, Version::New).await?;
        workloads::start_waiting(self.api, record).await?;

        print_line!("watching its pods, Services and addresses");
        let outcome = watch::watch(self.api, record, Version::New, self.patience).await?;
        Ok(Trial { outcome, is_complete: true })
    }

    async fn conclude(&self, check: &Check, record: &Record) -> Result<Ended> {
        let survey = self.survey(record).await?;
        if let Err(error) = pull::provide(self.api, &survey, record, Wanted::Tags).await {
            note!("warning: a manifest with the bare tag would install the old image again: {error:#}");
        }

        let changed = survey.workloads().filter(|workload| record.changes_workload(workload));
        let is_running = changed.into_iter().any(|workload| workload.desired_pods > 0);
        let caveat = match is_running {
            _ if record.changes.is_empty() => ", but the command has changed none of its images",
            true => ":",
            false => ", but no pod has tried the new images:",
        };
        print_line!("{} is updated{caveat}", record.application);

        let has_manifests = !is_project(&survey, record) && !record.is_delegated;
        for change in record.changes.iter().filter(|change| !change.is_internal()) {
            let versions = notices::describe(self.api, &record.namespace, change).await;
            print_line!("  {}, container {}: {versions}", change.workload(), change.container);
            if has_manifests {
                print_line!("    image: {}", change.new);
            }
        }

        if has_manifests {
            print_line!("Write these images into your manifests, because applying those replaces them.");
        }

        let undo = self.undo_command(record);
        print_line!("To undo the update, run: {undo}");
        check.offer_undo_command(format!("To restore the old images, run: {undo}"));
        Ok(Ended::Updated)
    }

    fn undo_command(&self, record: &Record) -> String {
        advice::isopod(command!("undo -n", record.namespace, record.application, "--change", self.entry.id()))
    }

    pub async fn set_old_images(&self, check: &Check, record: &Record, ending: Ending) -> Result<()> {
        self.entry.check()?;
        let remaining =
            if record.is_delegated { &self.revert_wrapped_writes(check, record).await? } else { record };

        let survey = self.survey(record).await?;
        jobs::replace(self.api, record, Version::Old).await?;
        workloads::set_images(self.api, &survey, remaining, Version::Old).await?;
        workloads::end_pods(self.api, record, ending).await?;
        workloads::start_waiting(self.api, record).await
    }

    /// Undoes an update together with its data: stops the pods, sets the old images, and restores the update's backup.
    /// It blocks.
    fn restore(&self, check: &Check, record: &mut Record) -> Result<()> {
        let name = &record.backup.clone().context("the record names no backup")?;
        let caller = Caller {
            cluster: self.config.cluster.clone(),
            command: record.command(),
            entry: self.entry.id(),
        };
        let api = &self.connection()?;
        let restore = UpdateRestore { config: self.config.backups.as_ref(), api, check, name, caller };

        restore.of_data(&record.data.clone(), record.phase == Phase::Restoring, || {
            self.enter(record, Phase::Restoring)?;
            self.set_old_images(check, record, Ending::NewAndUnpinned).wait()
        })
    }

    async fn check_old_images(&self, record: &Record, is_data_unused: bool) -> Result<Ended> {
        let data = match restore_command(record) {
            _ if is_data_unused => ". No new image has used its data".to_owned(),
            _ if record.phase == Phase::Restoring => {
                format!(" with the data from before the update in {}", record.data.places())
            }
            Some(command) => {
                format!(
                    ". Its data is as the new version has left it. To restore the earlier data, run: {command}"
                )
            }
            None => ". Its data is as the new version has left it".to_owned(),
        };

        let name = &record.application;
        Ok(match watch::watch(self.api, record, Version::Old, self.patience).await? {
            Outcome::Holds(faults) if !faults.is_empty() => Ended::Undone(format!(
                "the update was undone. As before it, {}. {name} has the old images{data}",
                faults.join(", and ")
            )),
            Outcome::Holds(_) => {
                Ended::Undone(format!("the update was undone. {name} answers on the old images{data}"))
            }
            Outcome::Superseded(workload) => superseded(record, &workload),
            Outcome::Fails(problems) | Outcome::Undecided(problems) => {
                report("The application does not answer on the old images either:", &problems);
                let why = advice::isopod(command!("why -n", record.namespace, name));
                Ended::Failed(format!(
                    "the update was undone, but {name} DOES NOT ANSWER on the old images{data}\nTo find the cause, run: {why}"
                ))
            }
        })
    }

    pub fn connection(&self) -> Result<Connection> {
        Connection::new(self.config.kube.clone())
    }
}

fn unfinished(record: &Record, error: &anyhow::Error) -> Finished {
    if let Some(Undecided(message)) = error.downcast_ref() {
        return Finished::failed(STILL_WORKING, message.clone(), Undecided(message.clone()).into());
    }

    let command = advice::isopod(CommandLine::arguments(record.command()));
    let message = anyhow!("{error:#}\nThe update is unfinished. To continue it, run: {command}");
    Finished::failed(UNFINISHED, notices::reason(error), message)
}

/// Asks a person whether to keep a release that is undecided. `None` if nobody can be asked, or `--yes` forbids that.
pub fn asks_to_keep(terminal: &impl Terminal, consent: Consent) -> Result<Option<bool>> {
    if consent.yes || !terminal.is_interactive() {
        return Ok(None);
    }
    terminal
        .confirm("Keep the new release? Otherwise the update is undone.")
        .map(Some)
        .context("read the answer")
}

fn is_project(survey: &Survey, record: &Record) -> bool {
    let mut applications = survey.listing.applications.iter();
    applications.any(|application| application.name == record.application && application.deployer.is_some())
}

fn report(heading: &str, problems: &[String]) {
    print_line!("{heading}");
    problems.iter().for_each(|problem| print_line!("  {}", terminal::printable(problem)));
}

fn superseded(record: &Record, workload: &str) -> Ended {
    let data = restore_command(record).map(|command| format!(". The earlier data returns with: {command}"));
    Ended::Superseded(format!(
        "the update was given up where it stood, because somebody else has changed {workload}{}",
        data.unwrap_or_default()
    ))
}

fn restore_command(record: &Record) -> Option<String> {
    Some(changes::images::restore_command(record.backup.as_ref()?, &record.namespace, &record.application))
}

#[cfg(test)]
mod tests {
    use terminal::Scripted;

    use super::*;

    #[test]
    fn only_a_person_can_reject_an_undecided_release() {
        for (consent, terminal, expected) in [
            (Consent::YES, Scripted::person(false), None),
            (Consent::default(), Scripted::pipe(false), None),
            (Consent::default(), Scripted::person(false), Some(false)),
            (Consent::default(), Scripted::person(true), Some(true)),
        ] {
            assert_eq!(asks_to_keep(&terminal, consent).unwrap(), expected);
        }
    }
}
