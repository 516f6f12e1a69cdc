//! An entry: one whole restore, update, move or undo.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;
use terminal::{CommandLine, command};

use crate::extent::Extent;
use crate::place::Place;
use crate::scope::Scope;
use crate::step::{Action, Source, Step};
use crate::updates::UpdateSummary;

/// What the command of an [`Entry`] does, and to what.
#[derive(Clone, Debug, PartialEq)]
pub enum Work {
    /// `isopod backup restore`.
    Restore {
        /// The names of the things that are restored, such as `the namespace shop` or the claim `shop/data`.
        subjects: BTreeSet<String>,
        backup: Option<String>,
        /// The keys of the places that a restore of the whole cluster has filled already. Their pods start before the
        /// restore ends, so a repeated command cannot recognize these places by their files.
        filled: BTreeSet<String>,
        /// The values of `--keep-node`.
        kept_nodes: Vec<String>,
    },
    /// `isopod update`.
    Update {
        /// The plan and progress, in a format that the crate `update` defines. It has the fields of an
        /// [`UpdateSummary`], and only those once the entry is closed.
        record: Value,
        /// The backup from before the update.
        backup: Option<String>,
    },
    /// `isopod volume move`, of claims such as `shop/data`.
    Move { claims: BTreeSet<String> },
    /// `isopod undo` of an application's or a namespace's objects. `change` is the ID of the undone change, if the
    /// command has chosen one.
    Undo { change: Option<String> },
    /// A command that consists of one step, such as `isopod trash restore` or the undo of a restore. The journal makes
    /// this entry for a step that names no other. The entry has the step's ID, and is open for as long as the step is.
    #[non_exhaustive]
    OneStep,
}

/// How far the work of an [`Entry`] has come.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum State {
    /// Unfinished, and nothing has changed. If the command is gone, a server cancels the entry, and starts its pods.
    Begun,
    /// Unfinished, and something may have changed. If the command is gone, the entry stays until the user continues,
    /// undoes or abandons it. Only a move is ended by a server.
    Changing,
    Done,
    /// Ended before its first change.
    Cancelled,
    /// An undo or update that was ended with a part of its work done. A failed undo has not undone its change.
    Failed,
}

/// The journal's record of one command's whole change, as users see it.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// The change's ID, such as `change-1f3a9c20be`. Empty until the entry is opened.
    pub id: String,
    pub work: Work,
    /// The arguments of the `isopod` command that continues the work, for messages.
    pub command: Vec<String>,
    /// The applications, namespaces or whole cluster that the entry changes, and locks.
    pub scopes: BTreeSet<Scope>,
    /// When the first attempt opened the entry.
    pub began: Timestamp,
    /// When a command last wrote the entry itself, as opposed to one of its steps.
    pub time: Timestamp,
    /// The state apart from the steps, which [`Entry::state`] adds.
    pub(crate) own_state: State,
    /// The steps, the oldest first.
    pub(crate) steps: Vec<Step>,
}

impl Entry {
    pub fn new(work: Work, command: Vec<String>, scopes: BTreeSet<Scope>) -> Entry {
        let (id, began, time, steps) = Default::default();
        Entry { id, work, command, scopes, began, time, own_state: State::Begun, steps }
    }

    pub(crate) fn of_step(step: Step, scopes: BTreeSet<Scope>) -> Entry {
        let entry = Entry::new(Work::OneStep, step.command.clone(), scopes);
        let (id, time) = (step.id.clone(), step.time);
        Entry { id, began: time, time, own_state: State::Done, steps: vec![step], ..entry }
    }

    /// Opens the entry for a new attempt, with the progress of the interrupted attempt `earlier`. The steps stay in the
    /// journal.
    pub fn open(&mut self, earlier: Option<&Entry>) {
        let has_changed = self.has_own_change() || earlier.is_some_and(Entry::has_own_change);
        self.own_state = if has_changed { State::Changing } else { State::Begun };
        self.began = earlier.map_or_else(Timestamp::now, |earlier| earlier.began);
        self.steps.clear();

        let Some(earlier) = earlier else { return };
        self.scopes.extend(earlier.scopes.iter().cloned());
        if let (Work::Restore { filled, .. }, Work::Restore { filled: before, .. }) =
            (&mut self.work, &earlier.work)
        {
            filled.extend(before.iter().cloned());
        }
    }

    /// Records that the open entry may have changed something, so that it can no longer be cancelled.
    pub fn begin_changes(&mut self) {
        if self.is_open() {
            self.own_state = State::Changing;
        }
    }

    /// Closes the entry. One that has changed nothing is cancelled, even if it `has_failed`.
    pub(crate) fn close(&mut self, has_failed: bool) {
        self.own_state = match self.has_changed() {
            false => State::Cancelled,
            true if has_failed => State::Failed,
            true => State::Done,
        };
    }

    /// The state of the entry together with its steps. An unfinished step keeps even a closed entry unfinished.
    pub fn state(&self) -> State {
        match self.is_finished() {
            false if self.has_changed() => State::Changing,
            false => State::Begun,
            true if self.own_step().is_some_and(Step::is_cancelled) => State::Cancelled,
            true => self.own_state,
        }
    }

    /// Whether the command has work left beside that of its steps.
    pub fn is_open(&self) -> bool {
        matches!(self.own_state, State::Begun | State::Changing)
    }

    pub fn is_finished(&self) -> bool {
        !self.is_open() && self.are_steps_finished()
    }

    pub fn are_steps_finished(&self) -> bool {
        self.steps.iter().all(Step::is_finished)
    }

    pub fn has_changed(&self) -> bool {
        self.has_own_change() || self.steps().any(Step::has_changed)
    }

    pub(crate) fn has_own_change(&self) -> bool {
        self.work != Work::OneStep && !matches!(self.own_state, State::Begun | State::Cancelled)
    }

    /// Whether the entry can be closed without a decision of the user, once its command is gone. Its steps must have
    /// ended, and it must have changed nothing, or be a move: each volume is then complete on the old or the new node.
    pub fn can_be_closed(&self) -> bool {
        self.is_open() && self.are_steps_finished() && (!self.has_changed() || self.is_move())
    }

    /// Whether `later` does all the work of this unfinished entry, whatever its backup and flags, and so continues it.
    /// An update is continued only by its ID, because a new plan must not replace its record.
    pub fn is_continued_by(&self, later: &Entry) -> bool {
        match (&self.work, &later.work) {
            (_, Work::Restore { subjects, .. }) => self.is_unfinished_restore_of(subjects),
            (Work::Move { .. }, _) => self.is_open() && self.work == later.work,
            (Work::Undo { .. }, _) => {
                self.is_open() && self.work == later.work && self.scopes == later.scopes
            }
            _ => false,
        }
    }

    /// Whether the entry is an unfinished restore, and all that it restores is among `wanted`.
    pub fn is_unfinished_restore_of(&self, wanted: &BTreeSet<String>) -> bool {
        let Work::Restore { subjects, .. } = &self.work else { return false };
        !self.is_finished() && !subjects.is_empty() && subjects.is_subset(wanted)
    }

    /// The steps, the oldest first. A rebinding is left out, because it may only have restarted pods.
    pub fn steps(&self) -> impl DoubleEndedIterator<Item = &Step> {
        self.steps.iter().filter(|step| step.rebinding().is_none())
    }

    /// The step of a [`Work::OneStep`].
    pub fn own_step(&self) -> Option<&Step> {
        self.steps.iter().find(|step| step.id == self.id)
    }

    pub fn unfinished_places(&self) -> impl Iterator<Item = &Place> {
        self.steps().flat_map(Step::unfinished_places)
    }

    /// When a command last wrote the entry or one of its steps.
    pub fn last_written(&self) -> Timestamp {
        self.steps.iter().map(|step| step.time).fold(self.time, Timestamp::max)
    }

    /// The things that the entry's command locks: the entry itself, and its scopes.
    pub fn extent(&self) -> Extent {
        Extent { scopes: self.scopes.clone(), ..Extent::of_places(&self.id, []) }
    }

    /// The names of the things that are restored or moved.
    pub fn subjects(&self) -> impl Iterator<Item = &String> {
        match &self.work {
            Work::Restore { subjects, .. } | Work::Move { claims: subjects } => subjects.iter(),
            _ => Default::default(),
        }
    }

    /// The backup that is restored, or that was made before the update.
    pub fn backup(&self) -> Option<&str> {
        match &self.work {
            Work::Restore { backup, .. } | Work::Update { backup, .. } => backup.as_deref(),
            _ => self.own_step()?.source_backup(),
        }
    }

    /// The ID of the change or step that the entry undoes, if it names one.
    pub fn undoes(&self) -> Option<&str> {
        match &self.work {
            Work::Undo { change } => change.as_deref(),
            _ => self.own_step()?.undoes.as_deref(),
        }
    }

    /// The summary of an update, finished or not. `None` for other work.
    pub fn update(&self) -> Option<UpdateSummary> {
        let Work::Update { record, .. } = &self.work else { return None };
        UpdateSummary::deserialize(record).ok()
    }

    /// The summary of an update that runs or was interrupted.
    pub fn open_update(&self) -> Option<UpdateSummary> {
        self.update().filter(|_| self.is_open())
    }

    pub fn is_move(&self) -> bool {
        matches!(self.work, Work::Move { .. })
    }

    pub fn is_restore_from_backup(&self) -> bool {
        let action = self.own_step().map(|step| &step.action);
        matches!(self.work, Work::Restore { .. })
            || matches!(action, Some(Action::Restore(Source::Backup(_)) | Action::Fill(Source::Backup(_))))
    }

    /// The arguments of the `isopod` command that ends this restore without doing the rest of its work. `None` for a
    /// restore of the whole cluster, and for other work.
    pub fn abandon_command(&self) -> Option<CommandLine> {
        (self.is_restore_from_backup() && !self.scopes.contains(&Scope::Cluster))
            .then(|| command!("backup abandon", self.id))
    }

    /// The arguments of the `isopod` command that restores the files which the entry's `step` has replaced, if there is
    /// such a command. That is the undo of the whole entry, unless this would not reverse the step.
    pub fn undo_command(&self, step: &Step) -> Option<CommandLine> {
        let from_trash = step.trash_command()?;
        if !step.is_reversible() {
            return Some(from_trash);
        }

        let application = match self.scopes.first().filter(|_| self.scopes.len() == 1) {
            Some(Scope::Application { namespace, name }) => command!("-n", namespace, name),
            _ => CommandLine::default(),
        };
        Some(command!("undo", ..application, "--change", self.id))
    }
}
