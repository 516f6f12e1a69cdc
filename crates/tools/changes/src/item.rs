//! One change in the list: its records in the journal, and its writes to objects. Pure.

use std::collections::BTreeSet;

use application::jobs::{Job, Kind, Scope};
use application::updates::{UpdateOutcome, UpdateSummary};
use application::{Application, ObjectRef};
use history::{Change, ChangeKind, ChangeState, Entry};
use jiff::Timestamp;
use recovery::object::Id;

use crate::story::{Story, stamp_id};
use crate::upgrade_from_0_7::Period;

/// One change in the list, with the facts that are needed to undo it.
#[derive(Default)]
pub(super) struct Item {
    pub change: Change,
    /// The journal's records of the change: first that of the whole command (its entry), then those of its steps, the
    /// oldest first. Empty if only the history of objects has the change.
    pub jobs: Vec<Job>,
    /// The change's writes to objects, as indexes into [`Story::entries`].
    pub writes: Vec<usize>,
    /// When the change last wrote an object, or `None` if it wrote none. An update writes long after its journal entry
    /// was opened, because its backup comes first.
    pub last_write: Option<Timestamp>,
    /// The revision of a write: undoing the change returns the objects to their state just before that write. `None` if
    /// the change has left no object different.
    pub returns_to: Option<u64>,
    /// True if the application had no workload before the change. Such a change cannot be undone, because undo removes
    /// no application.
    pub is_creation: bool,
    /// The objects that the change has created, deleted or left different.
    pub objects: BTreeSet<Id>,
    /// The IDs among `jobs`, the journal's records of this change, whose work a later undo has reversed already.
    pub undone_jobs: BTreeSet<String>,
    /// The ID of the undo that has undone this change, or the change's own ID for an update that has undone itself.
    /// `None` if the change is not undone.
    pub undone_by: Option<String>,
    /// For an undo, the names of the changes or steps that it undoes. See [`Item::is_called`].
    pub targets: Vec<String>,
}

impl Item {
    pub fn of_entry(entry: &Job, jobs: &[Job]) -> Item {
        let steps = jobs.iter().filter(|step| step.part_of.as_ref() == Some(&entry.id));
        let jobs: Vec<Job> = std::iter::once(entry).chain(steps).cloned().collect();

        let kind = match entry.kind {
            _ if entry.update.is_some() => ChangeKind::Update,
            Kind::Move => ChangeKind::Move,
            _ if jobs.iter().any(|job| job.kind == Kind::WayBack) => ChangeKind::Undo,
            // The undo of a claim's deletion has no entry but the job that refills the claim.
            Kind::Step if entry.is_from_trash => ChangeKind::Undo,
            _ => ChangeKind::Restore,
        };
        let state = match jobs.iter().all(Job::is_finished) {
            false => ChangeState::Unfinished,
            true if entry.is_cancelled => ChangeState::Cancelled,
            true if entry.has_failed => ChangeState::Failed,
            true => ChangeState::Done,
        };

        let time = entry.began.unwrap_or(entry.time);
        let targets = jobs.iter().filter_map(|job| job.takes_back.clone()).collect();
        let change = Change { id: entry.id.clone(), kind, time, state, ..Change::default() };
        Item { change, jobs, targets, ..Item::default() }
    }

    pub fn of_write(kind: ChangeKind, first: &Entry) -> Item {
        let change = Change { id: first.revision.to_string(), kind, time: first.time, ..Change::default() };
        Item { change, ..Item::default() }
    }

    pub fn add_write(&mut self, story: &Story, position: usize) {
        let write = &story.entries[position];
        self.writes.push(position);
        self.last_write = self.last_write.max(Some(write.time));
        self.change.revisions.push(write.revision);
        self.change.author.get_or_insert_with(|| write.author());
    }

    /// Dates the change by its first write, if the journal's times leave that write out. The clock of the command's
    /// machine was then wrong, and would put the change in the wrong place among the others.
    pub fn correct_time(&mut self, story: &Story) {
        let Some(first) = self.writes.iter().min().map(|position| story.entries[*position].time) else {
            return;
        };
        if first < self.change.time || self.ended().is_some_and(|ended| ended < first) {
            self.change.time = first;
        }
    }

    /// When the journal last recorded the change, or `Timestamp::MAX` while it is unfinished. `None` without an entry.
    fn ended(&self) -> Option<Timestamp> {
        let last = self.jobs.iter().map(|job| job.time).max()?;
        Some(if self.change.state == ChangeState::Unfinished { Timestamp::MAX } else { last })
    }

    /// Marks an update as undone if it failed and has set the old images again itself. Such an update has left nothing
    /// to undo.
    pub fn note_failed_update(&mut self) {
        if self.update().and_then(|update| update.outcome).is_some_and(UpdateOutcome::is_taken_back) {
            (self.returns_to, self.objects) = (None, BTreeSet::new());
            self.undone_by = Some(self.change.id.clone());
        }
    }

    /// The summary of the update that this change is. `None` unless the change is an update with a journal entry.
    pub fn update(&self) -> Option<UpdateSummary> {
        UpdateSummary::of(self.jobs.first()?)
    }

    /// Whether `name` is the ID of one of the change's journal jobs, or the revision of one of its writes. Any of these
    /// identifies the change, because a running command knows only its own steps and writes.
    pub fn is_called(&self, name: &str) -> bool {
        self.jobs.iter().any(|job| job.id == name)
            || name.parse().is_ok_and(|revision: u64| self.change.revisions.contains(&revision))
    }

    /// Returns the change's jobs (records in the journal) that have replaced files, or values of Secrets and
    /// ConfigMaps, which an undo restores. The oldest is first, and cancelled jobs do not count. The jobs of an update
    /// or of an update's undo are left out, because the files that they replaced suit only the other images.
    pub fn reversible_jobs(&self) -> impl Iterator<Item = &Job> {
        let is_alone =
            matches!(&self.jobs[..], [job] if job.is_from_trash || self.change.kind == ChangeKind::Restore);
        self.jobs.iter().filter(move |job| {
            (is_alone || matches!(job.kind, Kind::Restore | Kind::WayBack))
                && has_data(job)
                && !job.is_cancelled
        })
    }

    /// Whether an undo without `--change` skips this change when it looks for the last one. It skips a removal that the
    /// next command has reversed, such as a Compose `down` before an `up`, and that next command only if the two
    /// together have changed nothing. It also skips a restore that was one step of a command which the journal lacks.
    pub fn is_passed_over(&self) -> bool {
        match self.jobs.first() {
            Some(entry) => entry.kind == Kind::Step && self.change.kind == ChangeKind::Restore,
            None => self.returns_to.is_none(),
        }
    }

    fn scopes(&self) -> impl Iterator<Item = &Scope> {
        self.jobs.iter().flat_map(|job| &job.scopes)
    }

    /// Whether the command of this journal entry may have written to the application's objects. The time of a write
    /// alone does not show that, because commands on other applications can run at the same time.
    pub fn may_have_written_to(&self, application: &Application) -> bool {
        let own = Scope::of(application);
        let mut values = self.jobs.iter().flat_map(|job| &job.values);

        self.scopes().any(|scope| scope.contains(&own))
            || self.jobs.iter().any(|job| job.concerns(application))
            || values.any(|values| {
                application.contains(&ObjectRef::new(&values.kind, &values.namespace, &values.name))
            })
    }

    /// Whether this change belongs in the application's list of changes. It does if it has written the application's
    /// objects or files, and in some cases if it was only aimed at the application.
    pub fn concerns(&self, application: &Application) -> bool {
        if let Some(update) = self.update().filter(|_| self.writes.is_empty()) {
            return (&update.namespace, &update.application) == (&application.namespace, &application.name);
        }
        if !self.writes.is_empty() || self.jobs.iter().any(|job| job.concerns(application)) {
            return true;
        }

        // A restore's scopes also have the applications that only had to stop for it. An application without workloads
        // does not show which files it uses.
        let own = Scope::of(application);
        let is_of_other_files = self.jobs.iter().any(has_data) && !application.workloads.is_empty();
        let may_have_meant_it = self.change.state != ChangeState::Done;
        !is_of_other_files
            && self.scopes().any(|scope| *scope == own || may_have_meant_it && scope.contains(&own))
    }

    /// When the command of this journal entry ran. `None` if it has written nothing.
    pub fn period(&self) -> Option<Period> {
        let Change { id, kind, time, state, .. } = &self.change;
        let ended = self.ended().filter(|_| *state != ChangeState::Cancelled)?;
        Some(Period { id: id.clone(), is_update: *kind == ChangeKind::Update, began: *time, ended })
    }

    /// Whether `write` has the stamp of this change. Without a journal entry, the change takes only writes of its own
    /// `kind` and user, because anybody can copy a stamp.
    pub fn owns(&self, story: &Story, write: &Entry, kind: ChangeKind) -> bool {
        let Some(id) = stamp_id(write) else { return false };
        if !self.jobs.is_empty() {
            return self.change.state != ChangeState::Cancelled
                && self.jobs.iter().any(|job| job.entry_id() == id);
        }

        let first = &story.entries[self.writes[0]];
        self.change.kind == kind && stamp_id(first) == Some(id) && first.user == write.user
    }
}

fn has_data(job: &Job) -> bool {
    !job.places.is_empty() || !job.values.is_empty()
}
