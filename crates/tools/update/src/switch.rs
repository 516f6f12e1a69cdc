//! Takes an update from the user's consent to the moment at which the new images may start.
//!
//! The backup is in the repository, or else a copy on the nodes. With a backup, the pods that use the data are stopped
//! for the backup's last part. They stay stopped until every workload has its new image and no old pod is left, so the
//! backup has every write that the old version has acknowledged. Without a backup, nothing is stopped, and each
//! workload rolls by its own strategy.

use std::cell::RefCell;
use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use application::Application;
use application::check::Check;
use backup::Completing;
use recovery::executor::Stopped;
use recovery::wait::Wait;
use terminal::print_line;
use tokio::task::block_in_place;

use crate::pull::{self, Wanted};
use crate::record::{Baseline, Phase, Record};
use crate::saving::{self, Saving};
use crate::session::Update;
use crate::survey::Survey;
use crate::workloads::{self, Ending};
use crate::{UserLogins, declarations, jobs, watch};

impl Update<'_> {
    /// Takes the first step of an approved update: pulls the old and new images, and stores in the update's `record`
    /// which workloads and ports work now, and copies of the Jobs that it will replace. It changes nothing that runs.
    pub async fn prepare(&self, user: &impl UserLogins, record: &mut Record) -> Result<()> {
        let survey = self.survey_unchanged(record).await?;
        let members = self.members(&survey, record)?;

        if !record.changes.is_empty() {
            print_line!("pulling the new images");
            self.pull(user, &survey, members[0], record).await?;
            workloads::record_tags(self.api, user, &members[0].workloads, &record.changes).await?;
        }

        // After an interruption, the pods may not have started again yet.
        if record.baseline == Baseline::default() {
            record.baseline = watch::baseline(self.api, &members).await?;
        }
        record.jobs = jobs::read(self.api, record).await?;
        self.entry.check_room(record).await?;
        self.entry.store(record)
    }

    async fn pull(
        &self,
        user: &impl UserLogins,
        survey: &Survey,
        application: &Application,
        record: &Record,
    ) -> Result<()> {
        pull::release(self.api, record).await?;
        let is_project = application.deployer.is_some();
        for change in record.changes.iter().filter(|_| is_project) {
            for node in &change.nodes {
                pull::as_user(user, node, &change.new).await?;
            }
        }

        pull::provide(self.api, survey, record, Wanted::OldAndNew).await?;
        if is_project {
            declarations::check(self.api, &record.changes).await?;
        }
        Ok(())
    }

    /// Moves an update whose images are pulled into the phase [`Phase::Updating`]. If the update has data to save, this
    /// backs it up, unless an earlier attempt has, and sets the new images while the pods are stopped. Otherwise it
    /// only records the phase. Returns the backup's last upload, if that goes on because workloads wait for Jobs.
    pub async fn switch(&self, check: &Check, record: &mut Record) -> Result<Option<Completing>> {
        let mut completing = None;
        if record.backup.is_some() {
            self.exchange_images(record).await?;
        } else if record.data.is_empty() {
            self.entry.store(&Record { phase: Phase::Updating, ..record.clone() })?;
        } else {
            let survey = self.survey_unchanged(record).await?;
            let members = self.members(&survey, record)?;

            let saving = self.saving(check, &members, record);
            completing = block_in_place(|| self.save_and_exchange_images(saving, record))?;
        }

        record.phase = Phase::Updating;
        Ok(completing)
    }

    /// Saves the data, and exchanges the images before any pod has used that data again. It blocks.
    fn save_and_exchange_images(
        &self,
        saving: Saving<'_>,
        record: &mut Record,
    ) -> Result<Option<Completing>> {
        let record = RefCell::new(record);
        let while_stopped = |name, stopped: &mut Stopped<'_>| {
            let record = &mut **record.borrow_mut();
            record.backup = Some(name);
            self.entry.store(record)?;

            // Up to here, a failure or a kill starts the old pods again.
            stopped.begin_writing()?;
            self.exchange_images(record).wait()
        };
        let saved = saving.run(|| self.prepare_stop(&mut record.borrow_mut()).wait(), while_stopped)?;
        Ok(saved.completing.filter(|_| !record.borrow().waiting.is_empty()))
    }

    pub fn saving<'s>(
        &'s self,
        check: &'s Check,
        members: &'s [&'s Application],
        record: &Record,
    ) -> Saving<'s> {
        let (data, command) = (record.data.clone(), record.command());
        Saving { config: self.config, check, members, data, entry: self.entry.id(), command }
    }

    /// Fails unless the cluster would accept the new images, and makes sure that a stopped pod returns with its old
    /// image. Returns the UIDs of the pods that keep running.
    async fn prepare_stop(&self, record: &mut Record) -> Result<BTreeSet<String>> {
        let survey = self.survey_unchanged(record).await?;
        record.waiting = jobs::waiting_workloads(&survey, record);
        workloads::try_switch(self.api, &survey, record).await?;

        self.entry.check()?;
        let members = self.members(&survey, record)?;
        workloads::pin_old_images(self.api, members[0], record).await?;
        Ok(saving::pods_of_others(&survey, &members))
    }

    /// Gives the workloads their new images while no pod may use the data, and ends all pods of the old images. That
    /// includes pods without a volume, which would write to the database again as soon as the database restarts.
    async fn exchange_images(&self, record: &Record) -> Result<()> {
        self.entry.check()?;
        let survey = self.survey(record).await?;
        workloads::switch(self.api, &survey, record).await?;
        jobs::replace_running(self.api, record).await?;
        workloads::end_pods(self.api, record, Ending::Old).await?;

        self.entry.store(&Record { phase: Phase::Updating, ..record.clone() })
    }

    /// Reads the applications of all namespaces. Fails if a container that the update in `record` changes no longer has
    /// the image from which the user has agreed to update.
    async fn survey_unchanged(&self, record: &Record) -> Result<Survey> {
        let own = self.survey(record).await?;
        for change in &record.changes {
            ensure!(
                workloads::present_image(&own, change)
                    .is_some_and(|image| image == change.written || image == change.old),
                "somebody else has changed {} meanwhile. Repeat the command",
                change.workload()
            );
        }
        Survey::read(self.api, None).await?.complete()
    }

    /// Returns the updated application, followed by the applications whose data is backed up with it.
    pub fn members<'s>(&self, survey: &'s Survey, record: &Record) -> Result<Vec<&'s Application>> {
        let own = backup::find_application(&survey.listing, Some(&record.namespace), &record.application)?;
        let all = survey.listing.applications.iter();
        let companions = all.filter(|other| other.scope() != own.scope() && self.entry.includes(other));
        Ok([own].into_iter().chain(companions).collect())
    }
}
