//! The list of all entries, and the edits that commands make to it. Pure.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use jiff::Timestamp;
use terminal::{CommandLine, command};

use crate::entry::{Entry, State, Work};
use crate::extent::Extent;
use crate::place::Place;
use crate::scope::Scope;
use crate::step::{Action, Signed, Step};

/// The ID of the step of a rebinding. One ID suffices, because a command completes its predecessor's rebinding first.
const REBINDING: &str = "rebinding";

/// A copy of the journal. Its edits reach the cluster only within [`Journal::edit`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Journal {
    pub(crate) entries: Vec<Entry>,
}

impl Journal {
    /// All entries, in the order in which they were last written.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.iter()
    }

    pub fn entry(&self, id: &str) -> Option<&Entry> {
        self.entries().find(|entry| entry.id == id)
    }

    /// The steps of all entries, without a rebinding.
    pub fn steps(&self) -> impl DoubleEndedIterator<Item = &Step> {
        self.entries().flat_map(Entry::steps)
    }

    pub fn step(&self, id: &str) -> Option<&Step> {
        self.steps().find(|step| step.id == id)
    }

    /// The newest of the unfinished entries that `later` continues.
    pub fn continued_by(&self, later: &Entry) -> Option<&Entry> {
        self.entries().rfind(|entry| entry.is_continued_by(later))
    }

    /// The step that has begun work on the place with this key, and has not released it.
    pub fn unfinished_step(&self, key: &str) -> Option<&Step> {
        self.steps().find(|step| step.unfinished_places().any(|place| place.key == key))
    }

    /// The record that [`Journal::unfinished_step`] has of the place with this key.
    pub fn unfinished(&self, key: &str) -> Option<&Place> {
        self.unfinished_places().find(|place| place.key == key)
    }

    pub fn unfinished_places(&self) -> impl Iterator<Item = &Place> {
        self.steps().flat_map(Step::unfinished_places)
    }

    /// The plan of the unfinished rebinding, if there is one.
    pub fn rebinding(&self) -> Option<&Signed> {
        self.entries().flat_map(|entry| &entry.steps).find_map(Step::rebinding)
    }

    pub fn entry_of_rebinding(&self) -> Option<&Entry> {
        self.entries().find(|entry| entry.steps.iter().any(|step| step.rebinding().is_some()))
    }

    /// Whether a successful undo has reversed `step`, alone or with its entry.
    pub fn is_undone(&self, step: &Step) -> bool {
        let entries = self.entries().filter(|entry| entry.state() == State::Done).filter_map(Entry::undoes);
        let steps = self.steps().filter(|undo| undo.is_finished() && !undo.is_cancelled());

        let mut undone = entries.chain(steps.filter_map(|undo| undo.undoes.as_deref()));
        undone.any(|id| id == step.id || step.is_reversible() && id == step.entry_id())
    }

    /// Fails with [`Outdated`] if a command has changed a part of `extent` since `earlier` was read. The changes of
    /// `own_entry` do not count.
    pub fn refuse_changes_since(
        &self,
        earlier: &Journal,
        extent: &Extent,
        own_entry: Option<&str>,
    ) -> Result<()> {
        for entry in self.entries().filter(|entry| Some(&*entry.id) != own_entry) {
            let is_in_scope = entry.extent().overlaps(extent);
            let is_new = earlier.entry(&entry.id).is_none_or(|known| known.time != entry.time);
            let step_outdates = |step: &Step| {
                step.has_changed()
                    && earlier.step(&step.id).is_none_or(|known| known.time != step.time)
                    && (is_in_scope || step.extent().overlaps(extent))
            };

            if is_in_scope && is_new && entry.has_own_change() || entry.steps().any(step_outdates) {
                bail!(Outdated(entry.command.clone()));
            }
        }
        Ok(())
    }

    /// Stores `entry` as the newest entry. It keeps the steps that the journal has of it.
    pub fn put(&mut self, entry: &Entry) {
        let steps = self.take_entry(&entry.id);
        self.entries.push(Entry { time: Timestamp::now(), steps, ..entry.clone() });
    }

    /// Stores `step` as the newest step of its entry. If it has none, it gets an entry of its own with these `scopes`.
    pub fn put_step(&mut self, step: &Step, scopes: &BTreeSet<Scope>) {
        let others = self.remove_step(&step.id);
        self.insert(Step { time: Timestamp::now(), ..step.clone() }, scopes.clone());
        others.into_iter().for_each(|other| self.insert(other, BTreeSet::new()));
    }

    /// Stores the plan of a rebinding as a step of the entry `part_of`.
    pub fn put_rebinding(&mut self, plan: Signed, part_of: Option<&str>) {
        let command = part_of.and_then(|id| self.entry(id)).map(|entry| entry.command.clone());
        let mut step = Step::new(Action::Rebind(plan), command.unwrap_or_default(), Vec::new());
        (step.id, step.part_of) = (REBINDING.into(), part_of.map(str::to_owned));
        step.begin_changes();
        self.put_step(&step, &BTreeSet::new());
    }

    pub fn remove_rebinding(&mut self) {
        self.remove_step(REBINDING);
    }

    /// Stores the last state of a command's own `entry`, and closes it. A successful undo also closes the entry that it
    /// has undone.
    pub fn finish(&mut self, entry: &Entry, has_failed: bool) {
        self.put(entry);
        let Some(own) = self.entry_mut(&entry.id) else { return };
        own.close(has_failed);

        if let (State::Done, Work::Undo { change: Some(undone) }) = (own.own_state, &entry.work) {
            self.close(undone);
        }
    }

    /// Closes the entry `id` on behalf of its command, which is gone. Does nothing while one of its steps is
    /// unfinished.
    pub fn close(&mut self, id: &str) {
        self.close_as(id, false);
    }

    /// As [`Journal::close`], but only if the entry [`Entry::can_be_closed`] without a decision of the user.
    pub fn close_if_possible(&mut self, id: &str) {
        if self.entry(id).is_some_and(Entry::can_be_closed) {
            self.close(id);
        }
    }

    /// Ends the entry `id` and its steps where they stand. An update or undo then counts as failed.
    pub fn give_up(&mut self, id: &str) {
        self.abandon(|step, _| step.entry_id() == id || step.id == id);
        self.close_as(id, self.entry(id).is_some_and(|entry| !entry.is_restore_from_backup()));
    }

    fn close_as(&mut self, id: &str, has_failed: bool) {
        if let Some(entry) = self.entry_mut(id).filter(|entry| entry.is_open() && entry.are_steps_finished())
        {
            entry.close(has_failed);
        }
    }

    /// Cancels the step `id`, unless it has changed something. The caller has released its places.
    pub fn cancel(&mut self, id: &str) {
        self.steps_mut().filter(|step| step.id == id).for_each(Step::cancel);
    }

    /// Marks the unfinished places that `is_chosen` selects as finished, without letting pods use them again. Returns
    /// their records as they were before.
    pub fn abandon(&mut self, is_chosen: impl Fn(&Step, &Place) -> bool) -> Vec<Place> {
        let mut abandoned = Vec::new();
        for step in self.steps_mut() {
            let before = step.clone();
            for place in
                step.places.iter_mut().filter(|place| !place.is_finished && is_chosen(&before, place))
            {
                abandoned.push(place.clone());
                place.is_finished = true;
            }
        }
        abandoned
    }

    /// Copies from `named` into the journal's step of that ID the names under which the nodes keep its replaced files.
    pub fn name_kept_files(&mut self, named: &Step) {
        let places = self.steps_mut().filter(|step| step.id == named.id).flat_map(|step| &mut step.places);
        for (place, named) in places.zip(&named.places) {
            (place.kept, place.kept_before) = (named.kept.clone(), named.kept_before.clone());
        }
    }

    /// Removes the steps' references to the backups with these names. The replaced files in those backups then no
    /// longer appear in the trash, and the steps can no longer be undone.
    pub fn forget_backups(&mut self, names: &[&str]) {
        for step in self.steps_mut() {
            step.backup.take_if(|backup| names.contains(&backup.name.as_str()));
        }
    }

    pub(crate) fn insert(&mut self, step: Step, scopes: BTreeSet<Scope>) {
        match self.entry_mut(step.entry_id()) {
            Some(entry) => entry.steps.push(step),
            None => self.entries.push(Entry::of_step(step, scopes)),
        }
    }

    /// Removes the step `id`. If it is an entry of its own, that goes too, and its other steps are returned.
    fn remove_step(&mut self, id: &str) -> Vec<Step> {
        self.entries.iter_mut().for_each(|entry| entry.steps.retain(|step| step.id != id));
        self.take_entry(id)
    }

    /// Removes the entry `id`, and returns its steps.
    fn take_entry(&mut self, id: &str) -> Vec<Step> {
        self.entries.extract_if(.., |entry| entry.id == id).flat_map(|entry| entry.steps).collect()
    }

    pub(crate) fn entry_mut(&mut self, id: &str) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.id == id)
    }

    fn steps_mut(&mut self) -> impl Iterator<Item = &mut Step> {
        self.entries.iter_mut().flat_map(|entry| &mut entry.steps)
    }
}

/// The error that a command's plan is outdated, because another command has changed the same things meanwhile. The
/// field has that other command's arguments.
#[derive(Debug)]
pub struct Outdated(Vec<String>);

impl std::fmt::Display for Outdated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let line = command!("isopod", ..CommandLine::arguments(&self.0));
        write!(f, "nothing was changed, because \"{line}\" has run meanwhile. Repeat the command")
    }
}
