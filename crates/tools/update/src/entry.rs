//! The update's entry in the journal, the ConfigMap that records each restore, update, move and undo. The entry holds
//! the update's [`Record`], and locks the application against other changes.
//!
//! The journal is in `kube-system`, so the users of the application's namespace cannot tell an administrator's command
//! what to restore.

use std::cell::RefCell;

use anyhow::{Context, Result, bail, ensure};
use application::Application;
use application::jobs::{self, Job, Scope, earlier_updates};
use application::updates::{UpdateOutcome, UpdateSummary};
use client::JsonApi;
use jiff::Timestamp;
use recovery::connection::Connection;
use recovery::entry::Entry;
use serde_json::json;
use tokio::task::block_in_place;

use crate::record::{Phase, Record};

pub const ONLY_ADMINISTRATORS: &str = "only an administrator can update";
/// The size limit for the [`Record`]s (plan and progress, as JSON) of all unfinished updates together. They are stored
/// in the journal's ConfigMap, which holds 1 MiB, and restores need room in it too.
const RECORDS_BYTES_MAX: usize = 384 << 10;

/// An update that its command has left unfinished.
pub struct Interrupted {
    job: Job,
    pub record: Record,
    /// True if the application's pods have been kept stopped ever since the update's backup, so that the backup is
    /// still current.
    is_held: bool,
}

impl Interrupted {
    /// Finds the application's unfinished update. Fails if its command still runs.
    pub async fn find(api: &JsonApi, namespace: &str, application: &str) -> Result<Option<Interrupted>> {
        let read = async || {
            let jobs = jobs::read(api).await.context("look for an interrupted update")?;
            Interrupted::among(&jobs, namespace, application)
        };
        let Some(found) = read().await? else { return Ok(None) };

        let is_running =
            jobs::is_running(api, &found.job).await? || earlier_updates::is_running(api, &found.job).await?;
        ensure!(!is_running, "another update is running for {application}. Wait until it has ended");
        // The command may have ended in the meantime.
        read().await
    }

    fn among(jobs: &[Job], namespace: &str, application: &str) -> Result<Option<Interrupted>> {
        let found =
            unfinished(jobs).find(|(_, own)| own.namespace == namespace && own.application == application);
        let Some((job, _)) = found else { return Ok(None) };
        let mut record: Record = apimachinery::object::typed(job.update.as_ref().unwrap_or_default())
            .with_context(|| format!("cannot read the unfinished update {}", job.id))?;

        // If the update has changed nothing, the old pods have started again since its backup. That backup must not be
        // restored.
        if !has_changed(jobs, job) {
            record.backup = None;
        }
        let is_held = record.phase == Phase::Preparing && steps(jobs, job).any(|step| !step.is_finished());
        Ok(Some(Interrupted { job: job.clone(), record, is_held }))
    }

    /// Returns the age of the update's backup, such as `3 days old`, if restoring it needs the user's consent again:
    /// the backup is outdated (see [`Record::outdated_backup`]), and the pods have not been kept stopped since.
    pub fn outdated_backup(&self) -> Option<String> {
        self.record.outdated_backup(Timestamp::now()).filter(|_| !self.is_held)
    }
}

/// Returns the open journal entries of updates, each with its summary. These updates are running or were interrupted.
pub fn unfinished(jobs: &[Job]) -> impl Iterator<Item = (&Job, UpdateSummary)> {
    jobs.iter().filter(|job| job.is_open).filter_map(|job| Some((job, UpdateSummary::of(job)?)))
}

fn steps<'a>(jobs: &'a [Job], entry: &'a Job) -> impl Iterator<Item = &'a Job> {
    jobs.iter().filter(|step| step.part_of.as_ref() == Some(&entry.id))
}

fn has_changed(jobs: &[Job], entry: &Job) -> bool {
    entry.has_changed || steps(jobs, entry).any(|step| step.has_changed)
}

/// A running update's entry in the journal (the ConfigMap that records restores and updates). The entry stores the
/// update's [`Record`], and locks the application against other changes. Its methods block, so they need a runtime with
/// several threads.
pub struct UpdateEntry {
    api: Connection,
    entry: RefCell<Entry>,
}

impl UpdateEntry {
    /// Opens the journal entry of a new update. `members` are the updated application and the applications whose data
    /// is backed up with it. Fails if the application has another unfinished update.
    pub async fn open(api: Connection, record: &Record, members: &[&Application]) -> Result<UpdateEntry> {
        check_room(&jobs::read(&api).await?, "", record)?;
        let job = Job {
            command: record.command(),
            scopes: members.iter().map(|member| Scope::of(member)).collect(),
            update: Some(json!(record)),
            ..Job::default()
        };
        let entry = UpdateEntry::with_job(api, job)?;

        // The command that this one has waited for may have been killed.
        let jobs = jobs::read(&entry.api).await?;
        let is_rival = |(job, other): (&Job, UpdateSummary)| {
            job.id != entry.id()
                && other.namespace == record.namespace
                && other.application == record.application
        };
        if unfinished(&jobs).any(is_rival) {
            entry.close(record, None)?;
            bail!("nothing was changed, because another update is unfinished. Repeat the command");
        }
        Ok(entry)
    }

    /// Takes over the journal entry of an interrupted update. Fails if another command has continued the update
    /// meanwhile.
    pub async fn resume(api: Connection, interrupted: &Interrupted) -> Result<UpdateEntry> {
        let jobs = jobs::read(&api).await?;
        let is_continued = |job: &Job| job.id == interrupted.job.id && job.update != interrupted.job.update;
        ensure!(
            !jobs.iter().any(is_continued),
            "nothing was changed, because another command has continued the update meanwhile. Repeat the command"
        );

        let entry = UpdateEntry::with_job(api, interrupted.job.clone())?;
        earlier_updates::delete(&entry.api, &interrupted.job).await?;
        Ok(entry)
    }

    fn with_job(api: Connection, job: Job) -> Result<UpdateEntry> {
        let entry = block_in_place(|| Entry::open(&api, job))?;
        ensure!(entry.is_stored(), ONLY_ADMINISTRATORS);
        Ok(UpdateEntry { api, entry: entry.into() })
    }

    pub fn id(&self) -> String {
        self.entry.borrow().job().id.clone()
    }

    /// Whether `application` is the updated application, or is backed up with it.
    pub fn includes(&self, application: &Application) -> bool {
        self.entry.borrow().job().scopes.contains(&Scope::of(application))
    }

    /// Fails if this command no longer holds the lock of the journal entry. Call it before each change to the cluster.
    pub fn check(&self) -> Result<()> {
        block_in_place(|| self.entry.borrow().check())
    }

    /// Whether the journal says that the update, or one of its steps such as stopping the pods, has begun to change the
    /// application. While this is false, the update can be cancelled with nothing to undo.
    pub async fn has_changed(&self) -> Result<bool> {
        let jobs = jobs::read(&self.api).await?;
        Ok(has_changed(&jobs, self.entry.borrow().job()))
    }

    /// Whether the restore of the data after a failed update has begun to write files, and has not finished.
    pub async fn is_restoring(&self) -> Result<bool> {
        let jobs = jobs::read(&self.api).await.context("look for an unfinished restore")?;
        let entry = self.entry.borrow();

        // In Isopod 0.6.0 and earlier, a step does not name its entry, so steps are matched by their command.
        let mut own = jobs.iter().filter(|job| job.command == entry.job().command);
        Ok(own.any(|job| job.has_changed && job.unfinished_places().next().is_some()))
    }

    /// Fails if `record`, this update's plan and progress, and the records of the other unfinished updates would
    /// together exceed their share of the journal's ConfigMap, [`RECORDS_BYTES_MAX`].
    pub async fn check_room(&self, record: &Record) -> Result<()> {
        check_room(&jobs::read(&self.api).await?, &self.id(), record)
    }

    pub fn store(&self, record: &Record) -> Result<()> {
        let change = |job: &mut Job| {
            job.update = Some(json!(record));
            job.source.clone_from(&record.backup);
            job.has_changed |= record.phase != Phase::Preparing;
        };
        block_in_place(|| self.entry.borrow_mut().record(change)).context("record the update's progress")
    }

    /// Lets the pods start that an interrupted attempt at this update has left stopped.
    pub fn release_pods(&self) -> Result<()> {
        block_in_place(|| self.entry.borrow().release_steps())
    }

    /// Marks the update as ended in the journal, and replaces its stored `record` (plan and progress) by a summary. An
    /// `outcome` of `None` means that the update has changed nothing.
    pub fn close(self, record: &Record, outcome: Option<UpdateOutcome>) -> Result<()> {
        let summary = json!(record.summary(outcome));
        let closing = || {
            self.entry.into_inner().close_with(|job| {
                job.update = Some(summary);
                job.source = job.source.take().filter(|_| outcome.is_some());
            })
        };
        block_in_place(closing).context("record the update's end")
    }
}

/// Fails if `record` and the records of the other unfinished updates would together exceed [`RECORDS_BYTES_MAX`]. `id`
/// is the ID of the record's own journal entry, which is not counted twice.
fn check_room(jobs: &[Job], id: &str, record: &Record) -> Result<()> {
    let others = unfinished(jobs).filter(|(job, _)| job.id != id);
    let used: usize = others.map(|(job, _)| json!(job.update).to_string().len()).sum();
    let needed = json!(record).to_string().len();

    ensure!(
        used + needed <= RECORDS_BYTES_MAX,
        "the journal has no room for this update, whose plan and Jobs take {}. Finish the other updates that isopod \
         update lists as unfinished, or name fewer services",
        terminal::size(needed as u64)
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use application::jobs::Place;
    use k8s_openapi::api::core::v1::ConfigMap;
    use serde_json::Value;

    use super::*;

    fn record(phase: Phase) -> Record {
        let backup = Some("20200101-120000-ab12".into());
        Record { namespace: "home".into(), application: "blog".into(), phase, backup, ..Record::default() }
    }

    fn entry(record: &Record) -> Job {
        let has_changed = record.phase != Phase::Preparing;
        Job { id: "one".into(), is_open: true, has_changed, update: Some(json!(record)), ..Job::default() }
    }

    #[test]
    fn a_backup_is_the_point_of_return_only_if_no_old_pod_could_start_after_it() {
        let stop = |has_changed, is_finished| Job {
            part_of: Some("one".into()),
            has_changed,
            places: vec![Place { is_finished, ..Place::default() }],
            ..Job::default()
        };

        for (case, phase, step, has_backup, is_outdated) in [
            ("killed while the stop could be cancelled", Phase::Preparing, stop(false, false), false, false),
            ("the server has cancelled the stop", Phase::Preparing, stop(false, true), false, false),
            ("the pods are still held", Phase::Preparing, stop(true, false), true, false),
            ("a restore has released the pods", Phase::Preparing, stop(true, true), true, true),
            ("the new version has run", Phase::Updating, stop(true, true), true, true),
        ] {
            let found = Interrupted::among(&[entry(&record(phase)), step], "home", "blog").unwrap().unwrap();

            assert_eq!(found.record.backup.is_some(), has_backup, "{case}");
            assert_eq!(found.outdated_backup().is_some(), is_outdated, "{case}");
        }
    }

    #[test]
    fn only_an_open_entry_of_the_application_is_continued() {
        let open = entry(&record(Phase::Updating));
        let closed = Job { is_open: false, ..open.clone() };

        assert!(Interrupted::among(&[closed], "home", "blog").unwrap().is_none());
        assert!(Interrupted::among(&[open], "work", "blog").unwrap().is_none());
    }

    #[test]
    fn the_released_entry_of_an_interrupted_update_is_continued_with_its_backup() {
        let text = include_str!("../released/journal-entry.json");
        let journal: ConfigMap = client::view(&json!({"data": {"change-1a": text}})).unwrap();

        let found = Interrupted::among(&jobs::stored_in(&journal), "home", "blog").unwrap().unwrap();
        assert_eq!(found.record.phase, Phase::Updating);
        assert_eq!(found.record.backup.as_deref(), Some("20270101-120000-ab12"));

        let written = Job { update: Some(json!(found.record)), ..found.job };
        assert_eq!(json!(written), serde_json::from_str::<Value>(text).unwrap());
    }

    #[test]
    fn large_jobs_cannot_fill_the_journal() {
        let job = json!({"metadata": {"annotations": {"note": "x".repeat(RECORDS_BYTES_MAX / 2)}}});
        let large = Record { jobs: vec![client::view(&job).unwrap()], ..record(Phase::Updating) };
        let jobs = [entry(&large)];

        assert!(check_room(&jobs, "one", &large).is_ok());
        assert!(check_room(&jobs, "two", &large).is_err());
    }
}
