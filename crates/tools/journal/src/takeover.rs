//! How a new step takes over the places that interrupted steps have left unfinished. Pure.

use anyhow::{Result, ensure};

use crate::entry::Work;
use crate::journal::Journal;
use crate::place::Place;
use crate::scope::Scope;
use crate::step::{Action, Step};

/// Whether an interrupted command has half written the files of a step's places before the step begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Found {
    /// The files are the application's own.
    Untouched,
    /// An interrupted attempt at the same work has half written the files.
    OwnAttempt,
    /// Another command has half written the files.
    OtherAttempt,
}

impl Step {
    /// Gives this new step the holds that interrupted steps have on its places. If it continues such a step, it also
    /// gets that step's ID and replaced files, so that one undo reverses both attempts.
    pub fn inherit(&mut self, journal: &Journal) -> Result<Found> {
        let mut found = Found::Untouched;
        let mut continued = None;
        for position in 0..self.places.len() {
            let key = &self.places[position].key;
            let Some((earlier, begun)) = journal.unfinished_step(key).zip(journal.unfinished(key)) else {
                continue;
            };
            let is_continued = self.continues(earlier);

            let place = &mut self.places[position];
            place.held.extend(begun.held.iter().cloned());
            if !earlier.has_changed() {
                continue;
            }
            ensure!(
                !place.was_empty || begun.was_empty,
                "{} is being restored in place. Finish that first, with --claim or --bind-mount",
                place.label
            );

            found = found.max(if is_continued { Found::OwnAttempt } else { Found::OtherAttempt });
            if is_continued {
                (place.kept, place.kept_before) = (begun.kept.clone(), begun.kept_before.clone());
                continued = Some(earlier);
            }
        }

        if let Some(earlier) = continued.filter(|_| found == Found::OwnAttempt) {
            self.values.retain(|values| !earlier.values.contains(values));
            self.values.splice(..0, earlier.values.iter().cloned());
            (self.keeps_on_nodes, self.backup) = (earlier.keeps_on_nodes, earlier.backup.clone());
            if earlier.action != Action::Unknown {
                self.id.clone_from(&earlier.id);
            }
        }
        if found != Found::Untouched {
            self.begin_changes();
        }
        Ok(found)
    }

    /// Whether this step repeats the work of the interrupted step `earlier`, on all of its unfinished places. It does
    /// if it has the same source for the same purpose. A restore from a backup also continues a restore from any other
    /// backup, unless it adds places.
    fn continues(&self, earlier: &Step) -> bool {
        let is_forward = |step: &Step| !matches!(step.action, Action::Undo(_)) && !step.is_from_trash();
        let has_same_purpose = self.part_of == earlier.part_of && self.undoes == earlier.undoes;

        let is_same_work = self.source() == earlier.source() && (self.is_from_trash() || has_same_purpose)
            || is_forward(self)
                && is_forward(earlier)
                && (earlier.action == Action::Unknown || self.places.iter().all(|place| earlier.has(place)));
        is_same_work && earlier.unfinished_places().all(|place| self.has(place))
    }

    fn has(&self, place: &Place) -> bool {
        self.places.iter().any(|own| own.key == place.key)
    }
}

impl Journal {
    /// Ends the work of other steps on the places of `successor`, which has inherited from them.
    pub fn hand_over(&mut self, successor: &Step) {
        let is_replaced =
            |step: &&Step| !step.is_finished() && step.unfinished_places().all(|place| successor.has(place));
        let replaced: Vec<Step> = self.steps().filter(is_replaced).cloned().collect();
        self.abandon(|_, place| successor.has(place));

        for earlier in &replaced {
            self.cancel(&earlier.id);
            self.close_entry_of(earlier, successor);
        }
    }

    /// Ends the step that `undo` has undone. The caller has released its places.
    pub fn end_undone(&mut self, undo: &Step) {
        let Some(undone) = undo.undoes.as_deref().and_then(|id| self.step(id)).cloned() else { return };
        self.abandon(|step, _| step.id == undone.id);
        self.close_entry_of(&undone, undo);
    }

    /// Closes the entry of `step`, after `successor` has taken over or undone the step's places. The entry stays open
    /// if it has other work: an update has images to set too, and the restore of a namespace or an application has
    /// objects to create.
    fn close_entry_of(&mut self, step: &Step, successor: &Step) {
        let Some(id) = step.part_of.as_ref().filter(|_| step.part_of != successor.part_of) else { return };
        let Some(entry) = self.entry_mut(id) else { return };
        // The step may move to the successor's entry, and a server would then cancel this entry as a change of nothing.
        if step.has_changed() {
            entry.begin_changes();
        }

        let is_of_applications = entry.scopes.iter().all(|scope| matches!(scope, Scope::Application { .. }));
        let has_only_files =
            entry.subjects().all(|subject| step.places.iter().any(|place| place.label == *subject));
        let is_undone = matches!(successor.action, Action::Undo(_)) || successor.undoes.is_some();
        if !matches!(entry.work, Work::Update { .. }) && is_of_applications && (has_only_files || is_undone) {
            self.close(id);
        }
    }
}
