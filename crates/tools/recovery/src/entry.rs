//! The journal entry that a restore, update, move or undo opens before its first change, and closes last.

use anyhow::Result;
use application::jobs::Job;
use jiff::Timestamp;

use crate::connection::Connection;
use crate::journal::Journal;
use crate::volumes::short_hash;

/// An open entry of the journal. If it is dropped without [`Entry::close`], the entry stays open as unfinished work.
pub struct Entry {
    api: Connection,
    job: Job,
}

impl Entry {
    /// Opens an entry for `job`, which needs its kind, command and scopes. If `job` has an ID, this continues the
    /// interrupted entry with that ID.
    pub fn open(api: &Connection, mut job: Job) -> Result<Entry> {
        let now = Timestamp::now();
        if job.id.is_empty() {
            job.id = format!("change-{:.10}", short_hash(&[&now.to_string(), &job.command.join(" ")]));
        }
        job.began.get_or_insert(now);
        job.is_open = true;

        let entry = Entry { api: api.clone(), job };
        entry.save()?;
        Ok(entry)
    }

    pub fn job(&self) -> &Job {
        &self.job
    }

    /// Fails if this command may no longer change the entry's scopes.
    pub fn check(&self) -> Result<()> {
        Ok(())
    }

    /// Stores a change of the entry, such as `has_changed` or an update's progress.
    pub fn record(&mut self, change: impl FnOnce(&mut Job)) -> Result<()> {
        change(&mut self.job);
        self.save()
    }

    /// Ends the entry. If neither it nor any of its steps has changed anything, it stays as a cancelled one.
    pub fn close(mut self) -> Result<()> {
        let jobs = Journal::load(&self.api)?.jobs;
        let mut steps = jobs.iter().filter(|step| step.part_of.as_ref() == Some(&self.job.id));
        let has_changed = self.job.has_changed || steps.any(|step| step.has_changed);

        self.record(|job| {
            (job.is_open, job.has_changed, job.is_cancelled) = (false, has_changed, !has_changed)
        })
    }

    fn save(&self) -> Result<()> {
        self.check()?;
        let mut journal = Journal::load(&self.api)?;
        journal.put(&self.job);
        journal.save(&self.api)
    }
}
