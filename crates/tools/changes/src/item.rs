//! One change in the list: its records in the journal, and its writes to objects. Pure.

use std::collections::BTreeSet;

use application::Application;
use history::{Change, ChangeKind, ChangeState, Entry};
use jiff::Timestamp;
use journal::updates::{ImageChange, UpdateOutcome, UpdateSummary};
use journal::{Action, Scope, State, Step, Work};
use recovery::object::Id;

use crate::story::{Story, stamp_id};
use crate::upgrade_from_0_7::Period;

/// One change in the list, with the facts that are needed to undo it.
#[derive(Default)]
pub(super) struct Item {
    pub change: Change,
    /// The change's entry in the journal. `None` if only the history of objects has the change.
    pub entry: Option<journal::Entry>,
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
    /// The images that an undo of the change would exchange.
    pub returning_images: Vec<ImageChange>,
    /// The IDs of the change's steps whose work a later undo has reversed already.
    pub undone_steps: BTreeSet<String>,
    /// The ID of the undo that has undone this change, or the change's own ID for an update that has undone itself.
    /// `None` if the change is not undone.
    pub undone_by: Option<String>,
    /// For an undo, the names of the changes or steps that it undoes. See [`Item::is_called`].
    pub targets: Vec<String>,
}

impl Item {
    pub fn of_entry(entry: &journal::Entry) -> Item {
        let kind = match (&entry.work, entry.own_step().map(|step| &step.action)) {
            (Work::Update { .. }, _) => ChangeKind::Update,
            (Work::Move { .. }, _) | (_, Some(Action::Move)) => ChangeKind::Move,
            (Work::Undo { .. }, _) | (_, Some(Action::Undo(_))) => ChangeKind::Undo,
            // The undo of a claim's deletion has no entry but the step that refills the claim.
            (_, Some(Action::Fill(journal::Source::Trash(_)))) => ChangeKind::Undo,
            _ => ChangeKind::Restore,
        };
        let state = match entry.state() {
            State::Begun | State::Changing => ChangeState::Unfinished,
            State::Cancelled => ChangeState::Cancelled,
            State::Failed => ChangeState::Failed,
            State::Done => ChangeState::Done,
        };

        let parts =
            entry.steps().filter(|step| step.id != entry.id).filter_map(|step| step.undoes.as_deref());
        let targets = entry.undoes().into_iter().chain(parts).map(str::to_owned).collect();
        let change = Change { id: entry.id.clone(), kind, time: entry.began, state, ..Change::default() };
        Item { change, entry: Some(entry.clone()), targets, ..Item::default() }
    }

    /// The steps of the change's entry, the oldest first.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.entry.iter().flat_map(journal::Entry::steps)
    }

    /// The names of the things that the change's entry restores or moves.
    pub fn subjects(&self) -> impl Iterator<Item = &String> {
        self.entry.iter().flat_map(journal::Entry::subjects)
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
        let last = self.entry.as_ref()?.last_written();
        Some(if self.change.state == ChangeState::Unfinished { Timestamp::MAX } else { last })
    }

    /// Marks an update as undone if it failed and has set the old images again itself. Such an update has left nothing
    /// to undo.
    pub fn note_failed_update(&mut self) {
        if self.update().and_then(|update| update.outcome).is_some_and(UpdateOutcome::is_undone) {
            (self.returns_to, self.objects) = (None, BTreeSet::new());
            self.undone_by = Some(self.change.id.clone());
        }
    }

    /// The summary of the update that this change is. `None` unless the change is an update with a journal entry.
    pub fn update(&self) -> Option<UpdateSummary> {
        self.entry.as_ref()?.update()
    }

    /// Whether `name` is the ID of the change's entry or of one of its steps, or the revision of one of its writes. Any
    /// of these identifies the change, because a running command knows only its own steps and writes.
    pub fn is_called(&self, name: &str) -> bool {
        self.entry.as_ref().is_some_and(|entry| entry.id == name)
            || self.steps().any(|step| step.id == name)
            || name.parse().is_ok_and(|revision: u64| self.change.revisions.contains(&revision))
    }

    /// Returns the change's steps that have replaced files, or values of Secrets and ConfigMaps, which an undo
    /// restores. The oldest is first, and cancelled steps do not count. The steps of an update or of an update's undo
    /// are left out, because the files that they replaced suit only the other images.
    pub fn reversible_steps(&self) -> impl Iterator<Item = &Step> {
        self.steps().filter(|step| {
            let is_alone = step.id == self.change.id
                && (step.is_from_trash() || self.change.kind == ChangeKind::Restore);
            (is_alone || step.is_reversible()) && has_data(step) && !step.is_cancelled()
        })
    }

    /// Whether an undo without `--change` skips this change when it looks for the last one. It skips a removal that the
    /// next command has reversed, such as a Compose `down` before an `up`, and that next command only if the two
    /// together have changed nothing. It also skips a restore that was one step of a command which the journal lacks,
    /// and an update whose wrapped command has written nothing.
    pub fn is_passed_over(&self) -> bool {
        match &self.entry {
            Some(entry) if self.update().is_some_and(|update| update.wrapped_run.is_some()) => {
                self.writes.is_empty() && entry.is_finished()
            }
            Some(entry) => {
                entry.own_step().is_some_and(|step| !step.is_reversible())
                    && self.change.kind == ChangeKind::Restore
            }
            None => self.returns_to.is_none(),
        }
    }

    fn scopes(&self) -> impl Iterator<Item = &Scope> {
        self.entry.iter().flat_map(|entry| &entry.scopes)
    }

    /// Whether the command of this journal entry may have written to the application's objects. The time of a write
    /// alone does not show that, because commands on other applications can run at the same time.
    pub fn may_have_written_to(&self, application: &Application) -> bool {
        let own = application.scope();
        let mut values = self.steps().flat_map(|step| &step.values);

        self.scopes().any(|scope| scope.contains(&own))
            || self.steps().any(|step| application.is_restored_by(step))
            || values.any(|values| application.has_values(values))
    }

    /// Whether this change belongs in the application's list of changes. It does if it has written the application's
    /// objects or files, and in some cases if it was only aimed at the application.
    pub fn concerns(&self, application: &Application) -> bool {
        if let Some(update) = self.update().filter(|_| self.writes.is_empty()) {
            return (&update.namespace, &update.application) == (&application.namespace, &application.name);
        }
        if !self.writes.is_empty() || self.steps().any(|step| application.is_restored_by(step)) {
            return true;
        }

        // A restore's scopes also have the applications that only had to stop for it. An application without workloads
        // does not show which files it uses.
        let own = application.scope();
        let is_of_other_files = self.steps().any(has_data) && !application.workloads.is_empty();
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
        if let Some(entry) = &self.entry {
            return self.change.state != ChangeState::Cancelled && entry.id == id;
        }

        let first = &story.entries[self.writes[0]];
        self.change.kind == kind && stamp_id(first) == Some(id) && first.user == write.user
    }
}

fn has_data(step: &Step) -> bool {
    !step.places.is_empty() || !step.values.is_empty()
}
