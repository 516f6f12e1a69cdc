//! Carries out an approved update, and takes it back if the application does not answer.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use application::Application;
use application::advice;
use application::check::{Check, Promise};
use backup::restore::Handover;
use client::JsonApi;
use terminal::{Consent, StandardStreams, Terminal, command, note, print_line};
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use crate::journal::{Change, Journal, Phase};
use crate::lock::Lock;
use crate::plan::Plan;
use crate::pull::{self, Wanted};
use crate::survey::Survey;
use crate::watch::{self, Outcome, Patience};
use crate::workloads::{self, Ending, Version};
use crate::{Config, UserLogins, declarations, jobs, notices};

pub struct Update<'a> {
    pub config: &'a Config,
    pub api: &'a JsonApi,
    pub lock: &'a Lock,
    pub consent: Consent,
    pub patience: Patience,
    /// Whether only the images return after a failure.
    pub keeps_data: bool,
    /// See [`Journal::outdated_backup`]. Neither `--yes` nor an earlier answer covers the return of such data.
    pub outdated_backup: Option<String>,
    /// Whether the user wants the old images back, whatever the new ones do.
    pub is_given_up: bool,
}

/// How an update has ended. After any error instead, its journal is still there.
enum Ended {
    Updated,
    /// The application is no worse than before the update.
    TakenBack(String),
    Failed(String),
}

impl Update<'_> {
    /// Pulls and backs up, and returns the stored journal. `members` begins with the application. A failure leaves it
    /// as it was.
    pub async fn prepare(
        &self,
        user: &impl UserLogins,
        survey: &Survey,
        members: &[&Application],
        plan: Plan,
    ) -> Result<Journal> {
        let mut journal = Journal { changes: plan.changes, data: plan.data, ..Journal::new(members[0]) };
        let preparing = async {
            print_line!("pulling the new images");
            self.pull(user, survey, members[0], &journal).await?;
            workloads::record_tags(self.api, user, &members[0].workloads, &journal.changes).await?;
            journal.baseline = watch::baseline(self.api, members).await?;
            journal.keep_jobs(jobs::read(self.api, &journal).await?);

            // Last, because a restore loses what is written between the backup and the update.
            if let Some(config) = self.config.backups.as_ref().filter(|_| !journal.data.is_empty()) {
                let save = || backup::save_before_update(config, &self.connection()?, members);
                journal.backup =
                    Some(block_in_place(save).context("back up its data (--no-backup does without)")?);
            }
            self.record(&journal).await
        };

        if let Err(error) = preparing.await {
            self.release_images(&journal).await;
            return Err(error.context("the application was not changed"));
        }
        Ok(journal)
    }

    async fn pull(
        &self,
        user: &impl UserLogins,
        survey: &Survey,
        application: &Application,
        journal: &Journal,
    ) -> Result<()> {
        pull::release(self.api, journal).await?;
        let is_project = application.deployer.is_some();
        for change in journal.changes.iter().filter(|_| is_project) {
            for node in &change.nodes {
                pull::as_user(user, node, &change.new).await?;
            }
        }

        pull::provide(self.api, survey, journal, Wanted::OldAndNew).await?;
        if is_project {
            declarations::check(self.api, &journal.changes).await?;
        }
        Ok(())
    }

    /// Does what is left of the journal. Succeeds only if the application answers on the new images.
    pub async fn finish(&self, journal: &mut Journal) -> Result<()> {
        let work = async |check: &Check| self.complete(check, journal).await;
        Check::around(self.api, Promise::Answers, Some(self.patience.wait_timeout), work).await.map(drop)
    }

    async fn complete(&self, check: &Check, journal: &mut Journal) -> Result<()> {
        let ended = self.advance(check, journal).await.map_err(|error| {
            let command = advice::isopod(command!("update -n", journal.namespace, journal.application));
            anyhow!("{error:#}. The update is unfinished. To continue it, run: {command}")
        })?;

        journal.delete(self.api).await?;
        self.release_images(journal).await;
        match ended {
            Ended::Updated => Ok(()),
            Ended::TakenBack(message) if self.is_given_up => {
                print_line!("{message}");
                Ok(())
            }
            Ended::TakenBack(message) | Ended::Failed(message) => bail!(message),
        }
    }

    async fn advance(&self, check: &Check, journal: &mut Journal) -> Result<Ended> {
        check.cover(&journal.namespace).await?;

        if journal.phase == Phase::Updating {
            match self.try_new_images(journal).await? {
                Outcome::Holds(_) => return self.conclude(check, journal).await,
                Outcome::Superseded(workload) => return Ok(superseded(journal, &workload)),
                Outcome::Fails(_) if self.is_given_up => {}
                Outcome::Fails(problems) => {
                    report("The application does not answer on the new images:", &problems)
                }
            }

            let returns_data = self.asks_for_data(journal)?;
            journal.phase = if returns_data { Phase::ReturningData } else { Phase::ReturningImages };
            self.record(journal).await?;
        } else if journal.phase != Phase::ReturningImages
            && (self.keeps_data || self.outdated_backup.is_some() && !self.asks_for_data(journal)?)
        {
            // The restore holds the pods back before the journal learns of it.
            let jobs = application::jobs::read(self.api).await.context("look for an unfinished restore")?;
            let is_restoring = jobs.iter().any(|job| job.has_changed && !job.is_finished());
            let has_begun = journal.phase == Phase::Restoring || is_restoring;
            ensure!(!has_begun, "the restore has begun, so it is too late to keep the data");
            journal.phase = Phase::ReturningImages;
            self.record(journal).await?;
        }

        if journal.phase == Phase::ReturningImages {
            print_line!("bringing back the old images");
            self.set_old_images(journal, Ending::NewPods).await?;
        } else {
            print_line!("bringing back the old images and the data");
            self.restore(check, journal)?;
        }
        self.check_old_images(journal).await
    }

    async fn try_new_images(&self, journal: &Journal) -> Result<Outcome> {
        jobs::complete_project(self.api, journal).await?;
        let survey = Survey::read(self.api, Some(&journal.namespace)).await?.complete()?;
        if let Some(change) = journal.changes.iter().find(|change| workloads::is_superseded(&survey, change))
        {
            return Ok(Outcome::Superseded(change.workload()));
        }
        if self.is_given_up {
            return Ok(Outcome::Fails(Vec::new()));
        }

        print_line!("starting the new images. If this command is interrupted, repeat it");
        let application = survey.listing.applications.iter().find(|own| own.name == journal.application);
        for stage in application.map(|application| jobs::stages(application, journal)).unwrap_or_default() {
            self.lock.check()?;
            print_line!("waiting for {}", stage.changes.first().map(Change::workload).unwrap_or_default());
            workloads::set_images(self.api, &survey, &stage, Version::New).await?;
            jobs::replace(self.api, &stage, Version::New).await?;

            let patience = Patience { watch: Duration::ZERO, ..self.patience };
            match watch::watch(self.api, &stage, Version::New, patience).await? {
                Outcome::Holds(_) => {}
                outcome => return Ok(outcome),
            }
        }

        self.lock.check()?;
        workloads::set_images(self.api, &survey, journal, Version::New).await?;

        print_line!("watching its pods, Services and addresses");
        watch::watch(self.api, journal, Version::New, self.patience).await
    }

    async fn conclude(&self, check: &Check, journal: &Journal) -> Result<Ended> {
        let survey = Survey::read(self.api, Some(&journal.namespace)).await?.complete()?;
        if let Err(error) = pull::provide(self.api, &survey, journal, Wanted::Tags).await {
            note!("warning: a manifest with the bare tag would bring back the old image: {error:#}");
        }

        let changed =
            survey.workloads().filter(|workload| journal.changes.iter().any(|change| change.is_of(workload)));
        let is_running = changed.into_iter().any(|workload| workload.desired_pods > 0);
        let caveat = if is_running { "" } else { ", but no pod has tried the new images" };
        print_line!("{} is updated{caveat}:", journal.application);
        let has_manifests = !is_project(&survey, journal);
        for change in journal.changes.iter().filter(|change| !change.is_internal()) {
            let versions = notices::describe(self.api, change).await;
            print_line!("  {}, container {}: {versions}", change.workload(), change.container);
            if has_manifests {
                print_line!("    image: {}", change.new);
            }
        }

        if has_manifests {
            print_line!("Write these images into your manifests, because applying those replaces them.");
        }

        let undo = advice::isopod(command!("undo -n", journal.namespace, journal.application));
        print_line!("To take the update back, run: {undo}");
        if let Some(command) = restore_command(journal) {
            print_line!("The data from before the update returns with: {command}");
        }
        check.offer_way_back(format!("To bring back the old images, run: {undo}"));
        Ok(Ended::Updated)
    }

    fn asks_for_data(&self, journal: &Journal) -> Result<bool> {
        let Some(backup) = journal.backup.as_ref().filter(|_| !self.keeps_data) else { return Ok(false) };
        asks_for_data(&StandardStreams, self.consent, backup, self.outdated_backup.as_deref())
    }

    async fn set_old_images(&self, journal: &Journal, ending: Ending) -> Result<()> {
        self.lock.check()?;
        let survey = Survey::read(self.api, Some(&journal.namespace)).await?.complete()?;
        jobs::replace(self.api, journal, Version::Old).await?;
        workloads::set_images(self.api, &survey, journal, Version::Old).await?;
        workloads::end_pods(self.api, journal, ending).await
    }

    /// Exchanges the images while the restore holds the pods back.
    fn restore(&self, check: &Check, journal: &mut Journal) -> Result<()> {
        let config = self.config.backups.as_ref().context("only root on a server can restore the data")?;
        let name = journal.backup.as_deref().context("the journal names no backup")?;
        let restoring = Journal { phase: Phase::Restoring, ..journal.clone() };
        let while_stopped = || {
            Handle::current().block_on(async {
                self.record(&restoring).await?;
                self.set_old_images(&restoring, Ending::AlsoUnpinnedPods).await
            })
        };

        let command = ["update", "-n", &journal.namespace, &journal.application].map(str::to_owned).into();
        let handover = Handover {
            part_of: None,
            check,
            command,
            while_stopped: &while_stopped,
            has_begun: journal.phase == Phase::Restoring,
        };
        let cluster = &self.config.cluster;
        block_in_place(|| {
            backup::restore::roll_back(config, &self.connection()?, cluster, name, &journal.data, &handover)
        })
        .context("cannot bring back the data (unless that has begun, --keep-data does without)")?;
        *journal = restoring;
        Ok(())
    }

    async fn check_old_images(&self, journal: &Journal) -> Result<Ended> {
        let data = match restore_command(journal) {
            _ if journal.phase == Phase::Restoring => {
                format!(" with the data from before the update in {}", journal.data.places())
            }
            Some(command) => {
                format!(". Its data is as the new version has left it. To bring that back, run: {command}")
            }
            None => ". Its data is as the new version has left it".to_owned(),
        };

        let name = &journal.application;
        Ok(match watch::watch(self.api, journal, Version::Old, self.patience).await? {
            Outcome::Holds(faults) if !faults.is_empty() => Ended::TakenBack(format!(
                "the update was taken back. As before it, {}. {name} has the old images{data}",
                faults.join(", and ")
            )),
            Outcome::Holds(_) => {
                Ended::TakenBack(format!("the update was taken back. {name} answers on the old images{data}"))
            }
            Outcome::Superseded(workload) => superseded(journal, &workload),
            Outcome::Fails(problems) => {
                report("The application does not answer on the old images either:", &problems);
                let why = advice::isopod(command!("why -n", journal.namespace, name));
                Ended::Failed(format!(
                    "the update was taken back, but {name} DOES NOT ANSWER on the old images{data}\nTo find the cause, run: {why}"
                ))
            }
        })
    }

    async fn record(&self, journal: &Journal) -> Result<()> {
        self.lock.check()?;
        journal.save(self.api).await
    }

    async fn release_images(&self, journal: &Journal) {
        if let Err(error) = pull::release(self.api, journal).await {
            note!("warning: {error:#}");
        }
    }

    fn connection(&self) -> Result<recovery::connection::Connection> {
        recovery::connection::Connection::new(self.config.kube.clone())
    }
}

/// Whether the data is to return from `backup`. `age` is that of an outdated one.
fn asks_for_data(
    terminal: &impl Terminal,
    consent: Consent,
    backup: &str,
    age: Option<&str>,
) -> Result<bool> {
    let loss = match age {
        None if consent.yes => return Ok(true),
        None => "What was written since goes to the trash.".to_owned(),
        Some(age) => {
            ensure!(
                !consent.yes && terminal.is_interactive(),
                "the data was not brought back, because backup {backup} is {age} and all that was written since would \
                 leave the application. To be asked, leave out --yes. To bring back only the images, add --keep-data"
            );
            format!("That backup is {age}, and ALL that was written since goes to the trash.")
        }
    };

    let question = format!(
        "The new version may have changed the data. Bring that back too, from backup {backup}? {loss}"
    );
    terminal.confirm(&question).context("read the answer")
}

fn is_project(survey: &Survey, journal: &Journal) -> bool {
    let mut applications = survey.listing.applications.iter();
    applications.any(|application| application.name == journal.application && application.deployer.is_some())
}

fn report(heading: &str, problems: &[String]) {
    print_line!("{heading}");
    problems.iter().for_each(|problem| print_line!("  {}", terminal::printable(problem)));
}

fn superseded(journal: &Journal, workload: &str) -> Ended {
    let data = restore_command(journal).map(|command| format!(". The earlier data returns with: {command}"));
    Ended::Failed(format!(
        "the update was given up where it stood, because somebody else has changed {workload}{}",
        data.unwrap_or_default()
    ))
}

fn restore_command(journal: &Journal) -> Option<String> {
    Some(undo::images::restore_command(journal.backup.as_ref()?, &journal.namespace, &journal.application))
}

#[cfg(test)]
mod tests {
    use terminal::Scripted;

    use super::*;

    #[test]
    fn outdated_data_returns_only_if_a_person_agrees_again() {
        for (consent, age, terminal, returns) in [
            (Consent::YES, None, Scripted::pipe(false), Some(true)),
            (Consent::YES, Some("3 days old"), Scripted::person(true), None),
            (Consent::default(), Some("3 days old"), Scripted::pipe(true), None),
            (Consent::default(), Some("3 days old"), Scripted::person(false), Some(false)),
            (Consent::default(), Some("3 days old"), Scripted::person(true), Some(true)),
        ] {
            let answer = asks_for_data(&terminal, consent, "b", age);
            assert!(answer.as_ref().err().is_none_or(|error| error.to_string().contains("3 days old")));
            assert_eq!(answer.ok(), returns);
        }
    }
}
