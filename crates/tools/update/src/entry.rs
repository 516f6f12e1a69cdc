//! The update's entry in the journal, the ConfigMap that records each restore, update, move and undo. The entry holds
//! the update's [`Record`], and locks the application against other changes.
//!
//! The journal is in `kube-system`, so the users of the application's namespace cannot tell an administrator's command
//! what to restore.

use std::cell::RefCell;

use anyhow::{Context, Result, bail, ensure};
use application::Application;
use client::JsonApi;
use jiff::Timestamp;
use journal::updates::UpdateOutcome;
use journal::{Entry, Journal, Work, lock};
use k8s_openapi::api::core::v1::ConfigMap;
use recovery::connection::Connection;
use recovery::entry::OpenEntry;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use crate::record::{Phase, Record};

pub const ONLY_ADMINISTRATORS: &str = "only an administrator can update";
/// The size limit for the [`Record`]s (plan and progress, as JSON) of all unfinished updates together. They are stored
/// in the journal's ConfigMap, which holds 1 MiB, and restores need room in it too.
const RECORDS_BYTES_MAX: usize = 384 << 10;

/// An update that its command has left unfinished.
pub struct Interrupted {
    entry: Entry,
    pub record: Record,
    /// True if the application's pods have been kept stopped ever since the update's backup, so that the backup is
    /// still current.
    is_held: bool,
}

impl Interrupted {
    /// Finds the application's unfinished update. Fails if its command still runs.
    pub async fn find(api: &JsonApi, namespace: &str, application: &str) -> Result<Option<Interrupted>> {
        let read = async || {
            let journal = Journal::read(api).await.context("look for an interrupted update")?;
            Interrupted::among(&journal, namespace, application)
        };
        let Some(found) = read().await? else { return Ok(None) };

        ensure!(
            !lock::is_running(api, &found.entry.id).await?,
            "another update is running for {application}. Wait until it has ended"
        );
        // The command may have ended in the meantime.
        read().await
    }

    fn among(journal: &Journal, namespace: &str, application: &str) -> Result<Option<Interrupted>> {
        let Some((entry, stored)) =
            open_records(journal).find(|(entry, _)| is_of(entry, namespace, application))
        else {
            return Ok(None);
        };
        let mut record: Record = apimachinery::object::typed(stored)
            .with_context(|| format!("cannot read the unfinished update {}", entry.id))?;

        // If the update has changed nothing, the old pods have started again since its backup. That backup must not be
        // restored.
        if !entry.has_changed() {
            record.backup = None;
        }
        let is_held = record.phase == Phase::Preparing && !entry.are_steps_finished();
        Ok(Some(Interrupted { entry: entry.clone(), record, is_held }))
    }

    /// Returns the age of the update's backup, such as `3 days old`, if restoring it needs the user's consent again:
    /// the backup is outdated (see [`Record::outdated_backup`]), and the pods have not been kept stopped since.
    pub fn outdated_backup(&self) -> Option<String> {
        self.record.outdated_backup(Timestamp::now()).filter(|_| !self.is_held)
    }
}

/// Returns the entries of the updates that run or were interrupted, each with its stored [`Record`].
fn open_records(journal: &Journal) -> impl Iterator<Item = (&Entry, &Value)> {
    journal.entries().filter_map(|entry| match &entry.work {
        Work::Update { record, .. } if entry.is_open() => Some((entry, record)),
        _ => None,
    })
}

/// Whether `entry` is an unfinished update of this application.
fn is_of(entry: &Entry, namespace: &str, application: &str) -> bool {
    entry.open_update().is_some_and(|own| own.namespace == namespace && own.application == application)
}

fn work(record: &Record) -> Work {
    Work::Update { record: json!(record), backup: record.backup.clone() }
}

/// A running update's entry in the journal (the ConfigMap that records restores and updates). The entry stores the
/// update's [`Record`], and locks the application against other changes. Its methods block, so they need a runtime with
/// several threads.
pub struct UpdateEntry {
    api: Connection,
    entry: RefCell<OpenEntry>,
}

impl UpdateEntry {
    /// Opens the journal entry of a new update. `members` are the updated application and the applications whose data
    /// is backed up with it. Fails if the application has another unfinished update.
    pub async fn open(api: Connection, record: &Record, members: &[&Application]) -> Result<UpdateEntry> {
        check_room(&Journal::read(&api).await?, "", record)?;
        let scopes = members.iter().map(|member| member.scope()).collect();
        let entry = UpdateEntry::of(api, Entry::new(work(record), record.command(), scopes))?;

        // The command that this one has waited for may have been killed.
        let is_rival =
            |other: &Entry| other.id != entry.id() && is_of(other, &record.namespace, &record.application);
        if Journal::read(&entry.api).await?.entries().any(is_rival) {
            entry.close(record, None)?;
            bail!("nothing was changed, because another update is unfinished. Repeat the command");
        }
        Ok(entry)
    }

    /// Takes over the journal entry of an interrupted update. Fails if another command has continued the update
    /// meanwhile.
    pub async fn resume(api: Connection, interrupted: &Interrupted) -> Result<UpdateEntry> {
        let Interrupted { entry, .. } = interrupted;
        ensure!(
            Journal::read(&api).await?.entry(&entry.id).is_none_or(|stored| stored.work == entry.work),
            "nothing was changed, because another command has continued the update meanwhile. Repeat the command"
        );
        UpdateEntry::of(api, entry.clone())
    }

    fn of(api: Connection, entry: Entry) -> Result<UpdateEntry> {
        let entry = block_in_place(|| OpenEntry::open(&api, entry))?;
        ensure!(entry.is_stored(), ONLY_ADMINISTRATORS);
        Ok(UpdateEntry { api, entry: entry.into() })
    }

    pub fn id(&self) -> String {
        self.entry.borrow().entry().id.clone()
    }

    /// Whether `application` is the updated application, or is backed up with it.
    pub fn includes(&self, application: &Application) -> bool {
        self.entry.borrow().entry().scopes.contains(&application.scope())
    }

    /// Fails if this command no longer holds the lock of the journal entry. Call it before each change to the cluster.
    pub fn check(&self) -> Result<()> {
        block_in_place(|| self.entry.borrow().check())
    }

    /// Whether the journal says that the update, or one of its steps such as stopping the pods, has begun to change the
    /// application. While this is false, the update can be cancelled with nothing to undo.
    pub async fn has_changed(&self) -> Result<bool> {
        Ok(Journal::read(&self.api).await?.entry(&self.id()).is_none_or(Entry::has_changed))
    }

    /// Whether the restore of the data after a failed update has begun to write files, and has not finished.
    pub async fn is_restoring(&self) -> Result<bool> {
        let journal = Journal::read(&self.api).await.context("look for an unfinished restore")?;
        let mut steps = journal.entry(&self.id()).into_iter().flat_map(Entry::steps);
        Ok(steps.any(|step| step.has_changed() && !step.is_finished()))
    }

    /// Fails if `record`, this update's plan and progress, and the records of the other unfinished updates would
    /// together exceed their share of the journal's ConfigMap, [`RECORDS_BYTES_MAX`].
    pub async fn check_room(&self, record: &Record) -> Result<()> {
        check_room(&Journal::read(&self.api).await?, &self.id(), record)
    }

    pub fn store(&self, record: &Record) -> Result<()> {
        let change = |entry: &mut Entry| {
            entry.work = work(record);
            if record.phase != Phase::Preparing {
                entry.begin_changes();
            }
        };
        block_in_place(|| self.entry.borrow_mut().record(change)).context("record the update's progress")
    }

    /// Stores `record`, and returns a revision of the store that lies between all earlier and all later writes.
    pub async fn store_for_revision(&self, record: &Record) -> Result<u64> {
        self.store(record)?;
        let journal: ConfigMap = self.api.get_object(Some("kube-system"), journal::CONFIG_MAP).await?;
        journal.metadata.resource_version.unwrap_or_default().parse().context("read the journal's revision")
    }

    /// Lets the pods start that an interrupted attempt at this update has left stopped.
    pub fn release_pods(&self) -> Result<()> {
        block_in_place(|| self.entry.borrow().release_steps())
    }

    /// Marks the update as ended in the journal, and replaces its stored `record` (plan and progress) by a summary. An
    /// `outcome` of `None` means that the update has changed nothing.
    pub fn close(self, record: &Record, outcome: Option<UpdateOutcome>) -> Result<()> {
        let entry = self.entry.into_inner();
        let backup = entry.entry().backup().filter(|_| outcome.is_some()).map(str::to_owned);
        let ended = Work::Update { record: json!(record.summary(outcome)), backup };
        let closing = || entry.close_with(|entry| entry.work = ended);
        block_in_place(closing).context("record the update's end")
    }
}

/// Fails if `record` and the records of the other unfinished updates would together exceed [`RECORDS_BYTES_MAX`]. `id`
/// is the ID of the record's own journal entry, which is not counted twice.
fn check_room(journal: &Journal, id: &str, record: &Record) -> Result<()> {
    let others = open_records(journal).filter(|(entry, _)| entry.id != id);
    let used: usize = others.map(|(_, stored)| stored.to_string().len()).sum();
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
    use journal::testing::{journal, records};

    use super::*;

    fn record(phase: Phase) -> Record {
        let backup = Some("20200101-120000-ab12".into());
        Record { namespace: "home".into(), application: "blog".into(), phase, backup, ..Record::default() }
    }

    fn entry(record: &Record, is_open: bool) -> Value {
        json!({"isOpen": is_open, "hasChanged": record.phase != Phase::Preparing, "update": record})
    }

    #[test]
    fn a_backup_is_the_point_of_return_only_if_no_old_pod_could_start_after_it() {
        let stop = |has_changed: bool, is_finished: bool| json!({"partOf": "one", "hasChanged": has_changed, "places": [{"isFinished": is_finished}]});

        for (case, phase, step, has_backup, is_outdated) in [
            ("killed while the stop could be cancelled", Phase::Preparing, stop(false, false), false, false),
            ("the server has cancelled the stop", Phase::Preparing, stop(false, true), false, false),
            ("the pods are still held", Phase::Preparing, stop(true, false), true, false),
            ("a restore has released the pods", Phase::Preparing, stop(true, true), true, true),
            ("the new version has run", Phase::Updating, stop(true, true), true, true),
        ] {
            let journal = journal(json!({"one": entry(&record(phase), true), "stop": step}));
            let found = Interrupted::among(&journal, "home", "blog").unwrap().unwrap();

            assert_eq!(found.record.backup.is_some(), has_backup, "{case}");
            assert_eq!(found.outdated_backup().is_some(), is_outdated, "{case}");
        }
    }

    #[test]
    fn only_an_open_entry_of_the_application_is_continued() {
        let [open, closed] =
            [true, false].map(|is_open| journal(json!({"one": entry(&record(Phase::Updating), is_open)})));

        assert!(Interrupted::among(&closed, "home", "blog").unwrap().is_none());
        assert!(Interrupted::among(&open, "work", "blog").unwrap().is_none());
    }

    #[test]
    fn the_released_entry_of_an_interrupted_update_is_continued_with_its_backup() {
        let stored =
            json!({"change-1a": include_str!("../released/journal-entry.json").parse::<Value>().unwrap()});
        let journal = journal(stored.clone());

        let found = Interrupted::among(&journal, "home", "blog").unwrap().unwrap();
        assert_eq!(found.record.phase, Phase::Updating);
        assert_eq!(found.record.backup.as_deref(), Some("20270101-120000-ab12"));

        assert_eq!(work(&found.record), found.entry.work);
        assert_eq!(records(&journal), stored);
    }

    #[test]
    fn large_jobs_cannot_fill_the_journal() {
        let job = json!({"metadata": {"annotations": {"note": "x".repeat(RECORDS_BYTES_MAX / 2)}}});
        let large = Record { jobs: vec![client::view(&job).unwrap()], ..record(Phase::Updating) };
        let journal = journal(json!({"one": entry(&large, true)}));

        assert!(check_room(&journal, "one", &large).is_ok());
        assert!(check_room(&journal, "two", &large).is_err());
    }
}
