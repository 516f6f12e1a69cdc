//! Opens and closes an entry: the journal's record of one whole restore, update, move or undo. A command opens its
//! entry before its first change, and closes the entry last.

use anyhow::{Result, ensure};
use application::jobs::Job;
use jiff::Timestamp;

use crate::connection::Connection;
use crate::interrupt::Interruptible;
use crate::journal::Journal;
use crate::lock::{self, Extent, Lock, Share};
use crate::records::is_forbidden;
use crate::volumes::short_hash;
use crate::{cancel, holds};

/// An open entry of the journal (the record of one whole restore, update, move or undo), with the lock on its scopes
/// (the applications or namespaces that it changes). If this value is dropped without [`Entry::close`], the entry stays
/// open as unfinished work, for the user to continue, undo or abandon. Only if it has changed nothing, or is a volume
/// move, does a server end it.
///
/// Opening, recording and closing block, so async code calls them through `block_in_place`.
pub struct Entry {
    api: Connection,
    job: Job,
    /// The lock on the entry's scopes. `None` if the user may not take the lock or write the journal. The entry is then
    /// not stored.
    share: Option<Share>,
    interruptible: Interruptible,
}

impl Entry {
    /// Opens a journal entry for `job`, after waiting for the commands that have locked any of its scopes (applications
    /// or namespaces). `job` needs its kind, command and scopes. An interrupted entry is continued instead if it has
    /// `job`'s ID. If `job` has no ID and is no update, an interrupted entry with the same command and overlapping
    /// scopes is continued.
    pub fn open(api: &Connection, job: Job) -> Result<Entry> {
        Entry::open_if(api, job, |_| Ok(()))
    }

    /// As [`Entry::open`], but fails if another command has changed one of the scopes since [`Lock::reserve`].
    pub fn open_as_planned(api: &Connection, lock: &Lock, job: Job) -> Result<Entry> {
        Entry::open_if(api, job, |job| lock.refuse_outdated_plan(job))
    }

    /// As [`Entry::open`], but opens nothing if `admit` fails. `admit` is a last check of the job, and runs once its
    /// scopes (applications or namespaces) are locked.
    fn open_if(api: &Connection, mut job: Job, admit: impl FnOnce(&Job) -> Result<()>) -> Result<Entry> {
        let before = Journal::load_if_allowed(api)?;
        let mut share = lock::take_as_client(api, &job.command, job.extent())?;
        let journal = Journal::load_if_allowed(api)?;
        admit(&job)?;

        let now = Timestamp::now();
        if job.id.is_empty() {
            job.id = match journal.jobs.iter().rfind(|earlier| repeats(&job, earlier)) {
                Some(earlier) => earlier.id.clone(),
                None => format!("change-{:.10}", short_hash(&[&now.to_string(), &job.command.join(" ")])),
            };
        } else {
            let progress = |journal: &Journal| {
                journal.find(&job.id).filter(|stored| stored.has_changed).map(|stored| stored.time)
            };
            ensure!(
                progress(&journal) == progress(&before),
                "nothing was changed, because another command has continued {} meanwhile. Repeat the command",
                job.id
            );
        }

        share.iter_mut().try_for_each(|share| share.add_job(api, &job.id))?;

        if let Some(earlier) = journal.find(&job.id) {
            inherit(&mut job, earlier.clone());
        }
        job.began.get_or_insert(now);
        (job.is_open, job.is_cancelled) = (true, false);

        let interruptible = Interruptible::new(api, &job, share.is_some(), None)?;
        let entry = Entry { api: api.clone(), job, share, interruptible };
        match entry.save(|_| ()) {
            Err(error) if is_forbidden(&error) => {
                let interruptible = Interruptible::new(api, &entry.job, false, None)?;
                Ok(Entry { share: None, interruptible, ..entry })
            }
            saved => saved.map(|()| entry),
        }
    }

    /// The entry's present state, as the journal records it.
    pub fn job(&self) -> &Job {
        &self.job
    }

    /// Whether the entry is stored in the journal. False if the user may not write the journal.
    pub fn is_stored(&self) -> bool {
        self.share.is_some()
    }

    /// Fails if this command has lost its lock on the entry's scopes (applications or namespaces), and so may no longer
    /// change them.
    pub fn check(&self) -> Result<()> {
        self.share.iter().try_for_each(Share::verify)
    }

    /// Applies `change` to the entry and writes the entry to the journal, for example to set `has_changed` or an
    /// update's progress.
    pub fn record(&mut self, change: impl FnOnce(&mut Job)) -> Result<()> {
        change(&mut self.job);
        self.save(|_| ())
    }

    /// Marks the entry as finished in the journal, and unlocks its applications or namespaces. If neither the entry nor
    /// any of its steps has changed anything, the entry is recorded as cancelled.
    pub fn close(mut self) -> Result<()> {
        let journal = Journal::load_if_allowed(&self.api)?;
        let has_changed = journal.has_changed(&self.job);
        (self.job.is_open, self.job.has_changed, self.job.is_cancelled) = (false, has_changed, !has_changed);

        let undone = self.job.takes_back.as_ref().filter(|_| self.job.has_changed && !self.job.has_failed);
        self.save(|journal| undone.into_iter().for_each(|id| journal.close_superseded(id)))
    }

    /// As [`Entry::close`], but first applies `change` to the entry, within the same write to the journal.
    pub fn close_with(mut self, change: impl FnOnce(&mut Job)) -> Result<()> {
        change(&mut self.job);
        self.close()
    }

    /// Ends the unfinished steps that an interrupted attempt has left in this entry, so that the pods on their volumes
    /// and host paths start. The caller must know that those steps have written no files.
    pub fn release_steps(&self) -> Result<()> {
        let mut journal = Journal::load(&self.api)?;
        let steps: Vec<Job> =
            journal.steps_of(&self.job.id).filter(|step| !step.is_finished()).cloned().collect();

        for step in &steps {
            self.check()?;
            if step.has_changed {
                cancel::release_places(&self.api, step, &journal)?;
                journal.abandon(|job, _| job.id == step.id);
            } else {
                cancel::cancel(&self.api, &mut journal, step)?;
            }
            journal.save(&self.api)?;
        }

        // The executor releases claims only after it has stored its step as finished.
        for place in journal.steps_of(&self.job.id).flat_map(|step| &step.places) {
            if !journal.unfinished_places().any(|other| other.claim == place.claim) {
                self.check()?;
                holds::release_claim(&self.api, place)?;
            }
        }
        Ok(())
    }

    /// Writes the entry to the journal. `change_others` edits other jobs within the same write.
    fn save(&self, change_others: impl FnOnce(&mut Journal)) -> Result<()> {
        self.interruptible.update(&self.job);
        let Some(share) = &self.share else { return Ok(()) };
        share.verify()?;

        let mut journal = Journal::load(&self.api)?;
        change_others(&mut journal);
        journal.put(&self.job);
        journal.save(&self.api)
    }
}

/// Whether `job` repeats the command of the open entry `earlier`, on overlapping scopes (applications or namespaces).
/// The caller has locked the scopes, so the command of `earlier` no longer runs. An update never counts: it is
/// continued only by its ID, because a new plan must not replace its record.
fn repeats(job: &Job, earlier: &Job) -> bool {
    let scopes = |job: &Job| Extent::of_scopes(job.scopes.iter().cloned());
    earlier.is_open
        && job.update.is_none()
        && earlier.command == job.command
        && scopes(job).overlaps(&scopes(earlier))
}

/// Copies into `job`, a journal entry that is being reopened, the progress that its interrupted attempt `earlier` has
/// recorded. A source, undo target or update that `job` already has is kept.
fn inherit(job: &mut Job, earlier: Job) {
    job.has_changed |= earlier.has_changed;
    job.began = earlier.began.or(job.began);
    job.scopes.extend(earlier.scopes);
    job.filled.extend(earlier.filled);
    job.source = job.source.take().or(earlier.source);
    job.takes_back = job.takes_back.take().or(earlier.takes_back);
    job.update = job.update.take().or(earlier.update);
}

#[cfg(test)]
mod tests;
