//! Opens and closes an entry of the journal. A command opens its entry before its first change, and closes it last.

use anyhow::{Result, ensure};
use jiff::Timestamp;
use journal::lock::{self, Lock, Share};
use journal::{Entry, Journal, is_forbidden};

use crate::connection::Connection;
use crate::interrupt::{Interruptible, Running};
use crate::volumes::short_hash;
use crate::{cancel, holds};

/// The entry that this command runs, with the lock on its scopes. If this value is dropped without
/// [`OpenEntry::close`], the entry stays open, as if the command had been killed: see [`journal::State`].
///
/// Opening, recording and closing block, so async code calls them through `block_in_place`.
pub struct OpenEntry {
    api: Connection,
    /// The entry without its steps, which the executor writes.
    entry: Entry,
    /// The lock on the entry's scopes. `None` if the user may not take the lock or write the journal. The entry is then
    /// not stored.
    share: Option<Share>,
    interruptible: Interruptible,
}

impl OpenEntry {
    /// Opens `entry`, after waiting for the commands that have locked any of its scopes. It continues the interrupted
    /// entry that has its ID or, if it has no ID, its subject.
    pub fn open(api: &Connection, entry: Entry) -> Result<OpenEntry> {
        OpenEntry::open_as_planned(api, None, entry)
    }

    /// As [`OpenEntry::open`], but fails if another command has changed one of the scopes since `planned` was reserved.
    pub fn open_as_planned(api: &Connection, planned: Option<&Lock>, mut entry: Entry) -> Result<OpenEntry> {
        let before = Journal::load_if_allowed(api)?;
        find_id(&mut entry, &before);
        let mut share = lock::take_as_client(api, &entry.command, entry.extent())?;
        planned.iter().try_for_each(|lock| lock.refuse_outdated_plan(&entry.extent(), None))?;

        let journal = Journal::load_if_allowed(api)?;
        let progress = |journal: &Journal| {
            journal.entry(&entry.id).filter(|stored| stored.has_changed()).map(|stored| stored.time)
        };
        ensure!(
            progress(&journal) == progress(&before),
            "nothing was changed, because another command has continued {} meanwhile. Repeat the command",
            entry.id
        );

        // The command that this one has waited for may have been killed.
        find_id(&mut entry, &journal);
        if entry.id.is_empty() {
            entry.id = new_id("change", &entry.command);
        }
        share.iter_mut().try_for_each(|share| share.add_id(api, &entry.id))?;
        entry.open(journal.entry(&entry.id));

        let interruptible = Interruptible::new(api, Running::Entry(entry.clone()), share.is_some(), None)?;
        let mut open = OpenEntry { api: api.clone(), entry, share, interruptible };
        match open.record(|_| ()) {
            Err(error) if is_forbidden(&error) => {
                let interruptible = Interruptible::new(api, Running::Entry(open.entry.clone()), false, None)?;
                Ok(OpenEntry { share: None, interruptible, ..open })
            }
            saved => saved.map(|()| open),
        }
    }

    /// The entry as this command has last recorded it, without its steps.
    pub fn entry(&self) -> &Entry {
        &self.entry
    }

    /// The entry as the journal has it now, with its steps.
    pub fn load(&self) -> Result<Entry> {
        Ok(Journal::load_if_allowed(&self.api)?.entry(&self.entry.id).unwrap_or(&self.entry).clone())
    }

    /// Whether the entry is stored in the journal. False if the user may not write the journal.
    pub fn is_stored(&self) -> bool {
        self.share.is_some()
    }

    /// Fails if this command has lost its lock on the entry's scopes, and so may no longer change them.
    pub fn check(&self) -> Result<()> {
        self.share.iter().try_for_each(Share::verify)
    }

    /// Applies `change` to the entry, and writes the entry to the journal.
    pub fn record(&mut self, change: impl FnOnce(&mut Entry)) -> Result<()> {
        change(&mut self.entry);
        self.save(|journal| journal.put(&self.entry))
    }

    /// Records that the entry's changes begin, unless it has recorded that before. It can then no longer be cancelled.
    pub fn begin_changes(&mut self) -> Result<()> {
        if self.entry.has_changed() { Ok(()) } else { self.record(Entry::begin_changes) }
    }

    /// Closes the entry in the journal, and unlocks its scopes. If neither the entry nor any of its steps has changed
    /// anything, the entry is recorded as cancelled.
    pub fn close(self) -> Result<()> {
        self.close_with(|_| ())
    }

    /// As [`OpenEntry::close`], but first applies `change` to the entry, within the same write to the journal.
    pub fn close_with(mut self, change: impl FnOnce(&mut Entry)) -> Result<()> {
        change(&mut self.entry);
        self.save(|journal| journal.finish(&self.entry, false))
    }

    /// As [`OpenEntry::close`], but records that the work is not complete.
    pub fn close_as_failed(self) -> Result<()> {
        self.save(|journal| journal.finish(&self.entry, true))
    }

    /// Ends the unfinished steps that an interrupted attempt has left in this entry, so that the pods on their places
    /// start. The caller must know that those steps have written no files.
    pub fn release_steps(&self) -> Result<()> {
        let entry = self.load()?;
        let mut journal = Journal::load(&self.api)?;

        for step in entry.steps().filter(|step| !step.is_finished()) {
            self.check()?;
            cancel::release_places(&self.api, step, &journal)?;
            journal = Journal::edit(&self.api, |journal| {
                journal.cancel(&step.id);
                journal.abandon(|other, _| other.id == step.id);
            })?;
        }

        // The executor releases claims only after it has stored its step as finished.
        for place in entry.steps().flat_map(|step| &step.places) {
            if !journal.unfinished_places().any(|other| other.claim == place.claim) {
                self.check()?;
                holds::release_claim(&self.api, place)?;
            }
        }
        Ok(())
    }

    fn save(&self, change: impl Fn(&mut Journal)) -> Result<()> {
        self.interruptible.update(Running::Entry(self.entry.clone()));
        let Some(share) = &self.share else { return Ok(()) };
        share.verify()?;
        Journal::edit(&self.api, change).map(drop)
    }
}

/// Gives an entry without an ID that of the interrupted entry which it continues, if there is one.
fn find_id(entry: &mut Entry, journal: &Journal) {
    if let Some(earlier) = journal.continued_by(entry).filter(|_| entry.id.is_empty()) {
        entry.id.clone_from(&earlier.id);
    }
}

/// Makes the ID of a new entry or step.
pub(crate) fn new_id(prefix: &str, command: &[String]) -> String {
    format!("{prefix}-{:.10}", short_hash(&[&Timestamp::now().to_string(), &command.join(" ")]))
}

#[cfg(test)]
mod tests;
