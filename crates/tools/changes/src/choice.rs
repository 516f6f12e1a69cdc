//! Decides what an undo has to do for a change in the list. Pure.

use std::collections::BTreeSet;

use application::advice;
use application::verdict::Unfinished;
use history::{Change, ChangeKind, ChangeState};
use jiff::{SignedDuration, Timestamp};
use journal::Step;
use journal::updates::{ImageChange, UpdateOutcome};
use recovery::object::Id;
use terminal::{CommandLine, command, printable};

use crate::downgrade::Usage;
use crate::item::Item;
use crate::list::Changes;
use crate::timeline::local;

/// The action with which `isopod undo` answers the request to undo a change.
#[derive(Debug, PartialEq)]
pub enum Choice {
    /// Return objects to their state before a change. With `None`, the list has chosen no change: the history of the
    /// objects is then searched for the last change, and explains it if there is none.
    Objects(Option<Reversal>),
    /// Restore the files, and the values of Secrets and ConfigMaps, that the restores or undos recorded in `steps` have
    /// replaced, in this order. `notes` are printed for the user.
    Files { steps: Vec<Step>, notes: Vec<String> },
    /// Let the crate `update` undo the application's unfinished `isopod update`.
    UnfinishedUpdate,
    /// Change nothing and print this reason, which is no error.
    Nothing(String),
    /// Fail, with this reason and advice.
    Refuse(String),
}

/// A change of objects that an undo is to reverse, and the limits of that undo.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reversal {
    /// The change's ID in the application's list of changes.
    pub id: String,
    /// The store revision of a write in the history, usually the change's first. The objects return to their state just
    /// before that write.
    pub revision: u64,
    /// The only objects that the undo may touch, so that later changes to other objects stay. `None` means all objects
    /// of the application.
    pub only: Option<BTreeSet<Id>>,
    /// True if every later undo of the same objects has undone a later change, or is an unfinished undo of this change.
    /// If false, and this undo would overwrite an undo's write, the command changes nothing and reports the change as
    /// undone already.
    pub may_overwrite_undo: bool,
    pub kind: ChangeKind,
    /// When the change began, which can be long before its first write to an object.
    pub began: Timestamp,
}

impl Changes {
    /// Returns the changes as users see them, each with the command that undoes it if that is possible.
    pub(super) fn shown(&self) -> Vec<Change> {
        let with_undo_command = |(index, item): (usize, &Item)| {
            let has_undo_command = match self.choice_at(index) {
                Choice::Files { steps, .. } => {
                    steps.iter().any(|step| step.trash_command().is_some() || !step.values.is_empty())
                }
                Choice::Objects(_) => !item.is_creation,
                Choice::UnfinishedUpdate => true,
                Choice::Nothing(_) | Choice::Refuse(_) => false,
            };
            Change {
                undo_command: (item.is_in_effect() && has_undo_command).then(|| self.undo_command(item)),
                ..item.change.clone()
            }
        };
        self.items.iter().enumerate().map(with_undo_command).collect()
    }

    /// The images that the undo of any change in effect would exchange.
    pub(super) fn returning_images(&self) -> Vec<ImageChange> {
        let in_effect = self.items.iter().filter(|item| item.is_in_effect());
        in_effect.flat_map(|item| item.returning_images.clone()).collect()
    }

    /// Returns the changes as [`Changes::shown`] does, and says what the undo of each means for the data. An undo that
    /// lacks the data for its images gets no undo command, because that would refuse.
    pub(super) fn shown_with(&self, usage: &Usage) -> Vec<Change> {
        let mut changes = self.shown();
        for (change, item) in changes.iter_mut().zip(&self.items) {
            let images = &item.returning_images;
            let Some((downgrade, command)) = usage.downgrade(images).zip(change.undo_command.clone()) else {
                continue;
            };

            let saved = usage.saved_data_for(images).next().filter(|saved| saved.ended >= change.time);
            change.data_note = Some(match saved {
                Some(saved) => format!(
                    "The undo of the change {} also restores the data as it was at {}{}",
                    change.id,
                    local(saved.state_time),
                    if saved.has_others {
                        ", and needs --with for a database that others use too"
                    } else {
                        ""
                    }
                ),
                None => {
                    change.undo_command = None;
                    format!(
                        "The change {} cannot simply be undone: {downgrade}, and no data was saved before. This command \
                         refuses, and names the choices: {command}",
                        change.id
                    )
                }
            });
        }
        changes
    }

    /// Decides what `undo --change NAME` has to do. `None` if the list has no such change.
    pub fn choose_named(&self, name: &str) -> Option<Choice> {
        if let Some(index) = self.find(name) {
            return Some(self.choice_at(index));
        }

        // The change may have left the journal before its undo.
        let mut undos = self.items.iter().map(|item| &item.change);
        let undo =
            undos.find(|undo| undo.undoes.as_deref() == Some(name) && undo.state == ChangeState::Done)?;
        Some(Choice::Nothing(format!("The change {name} has already been undone, by {}.", undo.id)))
    }

    /// Decides what an undo without `--change` has to do. It chooses an unfinished update or other unfinished work on
    /// files, or else the last change. Repeating such an undo never goes on to an earlier change.
    pub fn choose_last(&self) -> Choice {
        // Unfinished work comes first, even if there are later changes, because pods may be waiting for it.
        let blocks_pods = |item: &Item| {
            item.change.state == ChangeState::Unfinished
                && !item.is_passed_over()
                && (item.change.kind == ChangeKind::Update || item.steps().any(|step| !step.is_finished()))
        };
        let last = self.items.iter().rposition(blocks_pods).or_else(|| self.last_before(self.items.len()));
        let Some(index) = last else { return Choice::Objects(None) };

        let item = &self.items[index];
        if item.change.state == ChangeState::Done && item.change.time < self.begins && item.entry.is_some() {
            return Choice::Refuse(format!(
                "nothing was changed: the history of objects does not reach back to {}, so there may have been later \
                 changes. To undo that change all the same, run: {}",
                describe(item),
                self.undo_command(item)
            ));
        }
        self.choice_after(index)
    }

    /// Whether `name` identifies the last change, not counting the changes that an undo without `--change` skips.
    pub fn is_last(&self, name: &str) -> bool {
        self.last_before(self.items.len()).is_some_and(|last| self.items[last].is_called(name))
    }

    fn last_before(&self, end: usize) -> Option<usize> {
        self.items[..end].iter().rposition(|item| !item.is_passed_over())
    }

    /// Decides what an undo without `--change` does if the change at `index` is the last one. If that change is itself
    /// an undo, the new undo completes it instead of reversing it.
    fn choice_after(&self, index: usize) -> Choice {
        let item = &self.items[index];
        if item.change.kind != ChangeKind::Undo {
            return self.choice_at(index);
        }

        let target = self.target_of(item);
        let mut earlier = std::iter::successors(self.last_before(index), |later| self.last_before(*later));
        let previous = earlier.find(|earlier| {
            let change = &self.items[*earlier].change;
            change.kind != ChangeKind::Undo || change.state != ChangeState::Cancelled
        });

        match (item.change.state, target) {
            // The same command is repeated, so it means the same change.
            (ChangeState::Cancelled, Some(target)) if previous == Some(target) => self.choice_at(target),
            (ChangeState::Cancelled, _) => self.choice_at(index),
            (_, Some(target)) => self.choice_at(target),
            (ChangeState::Unfinished, None) if item.reversible_steps().next().is_some() => {
                refuse_unfinished(item)
            }
            (ChangeState::Unfinished | ChangeState::Failed, None) => Choice::Objects(None),
            // An undo of a single object, or an interrupted one without an entry.
            (_, None) if item.entry.is_none() && previous.is_none_or(|at| self.items[at].is_of_objects()) => {
                Choice::Objects(None)
            }
            (_, None) => {
                Choice::Nothing(format!("The last change is {}. {}", describe(item), self.advise_list()))
            }
        }
    }

    /// Decides what the undo of the change at `index` has to do.
    fn choice_at(&self, index: usize) -> Choice {
        let item = &self.items[index];
        let what = describe(item);

        match (item.change.kind, item.change.state) {
            (_, ChangeState::Cancelled) => Choice::Nothing(format!(
                "There is nothing to undo: {what} was cancelled before it changed anything. {}",
                self.advise_list()
            )),
            (ChangeKind::Update, ChangeState::Unfinished) => Choice::UnfinishedUpdate,
            (ChangeKind::Move, ChangeState::Unfinished) => refuse_unfinished(item),
            (ChangeKind::Move, _) => self.refuse_move(item),
            (ChangeKind::Restore, ChangeState::Unfinished) if item.is_of_objects() => refuse_unfinished(item),
            _ if item.is_of_objects() && item.returns_to.is_some() => self.choose_objects(index),
            (_, ChangeState::Undone) => self.undone_already(item),
            _ if item.reversible_steps().next().is_some() => self.choose_files(index),
            (_, ChangeState::Unfinished) => refuse_unfinished(item),
            (ChangeKind::Restore, _) => Choice::Refuse(format!(
                "nothing was changed: {what} has only created what was missing, and undo deletes no data. {}",
                self.advise_list()
            )),
            _ if item.change.time < self.begins => Choice::Refuse(format!(
                "nothing was changed: the history no longer has the objects from before {what}"
            )),
            _ if item.update().is_some_and(|update| update.outcome == Some(UpdateOutcome::Held)) => {
                Choice::Refuse(format!(
                    "nothing was changed: the history of objects does not show what {what} has written. {}",
                    self.advise_list()
                ))
            }
            _ => Choice::Nothing(format!("There is nothing to undo: nothing is left of {what}.")),
        }
    }

    /// Plans the undo of the change at `index`, which has replaced files, or values of Secrets and ConfigMaps. Later
    /// changes only cause a warning, because the present files go to the trash and are not lost.
    fn choose_files(&self, index: usize) -> Choice {
        let item = &self.items[index];
        let mut steps: Vec<Step> =
            item.reversible_steps().filter(|step| !item.undone_steps.contains(&step.id)).cloned().collect();
        steps.reverse();
        if steps.is_empty() {
            return refuse_unfinished(item);
        }

        // A step that cannot be undone would only explain why, so it must not keep the other steps from being undone.
        let can_return =
            |step: &Step| step.trash_command().is_some() || step.can_be_cancelled() || step.places.is_empty();
        if steps.iter().any(can_return) {
            steps.retain(can_return);
        }

        let mut notes = vec![format!("This undoes {}.", describe(item))];
        for later in self.later_in_effect(index).filter(|later| later.change.kind != ChangeKind::Move) {
            let effect = match later.is_of_objects() {
                true => "stays, and may not suit the earlier files",
                false => "came later. Where it has written the same files, they are replaced too",
            };
            notes.push(format!("warning: {} {effect}", describe(later)));
        }
        Choice::Files { steps, notes }
    }

    /// Plans the undo of the change at `index`, which has edited objects. Refuses if a later change that is still in
    /// effect, other than an undo, has edited one of the same objects.
    fn choose_objects(&self, index: usize) -> Choice {
        let item = &self.items[index];
        let overlaps = |later: &Item| !later.objects.is_disjoint(&item.objects);
        let later: Vec<&Item> = self
            .later_in_effect(index)
            .filter(|later| later.change.kind != ChangeKind::Undo && !later.objects.is_empty())
            .collect();

        if let Some(obstacle) = later.iter().rfind(|later| overlaps(later)) {
            return match item.change.state {
                ChangeState::Undone => self.undone_already(item),
                _ => self.refuse_overwriting(item, obstacle),
            };
        }

        // The undo of this change or of a later one leads to the same state as this undo. Any other undo must stay.
        let has_other_undo = self.later_in_effect(index).any(|undo| {
            self.target_of(undo).is_none_or(|target| target < index) && !undo.objects.is_subset(&item.objects)
        });
        let concerns_later_change = |undo: &Item| {
            let target = self.target_of(undo);
            target.is_some_and(|target| target > index)
                || undo.change.state != ChangeState::Done && target == Some(index)
        };

        let mut undos = self.later_in_effect(index).filter(|later| overlaps(later));
        Choice::Objects(Some(Reversal {
            id: item.change.id.clone(),
            revision: item.returns_to.unwrap_or_default(),
            only: (!later.is_empty() || has_other_undo).then(|| item.objects.clone()),
            may_overwrite_undo: undos.all(concerns_later_change),
            kind: item.change.kind,
            began: item.change.time,
        }))
    }

    /// Returns the index in `items` of the change that `undo` undoes. `None` if `undo` names no change in the list.
    fn target_of(&self, undo: &Item) -> Option<usize> {
        self.find(undo.change.undoes.as_ref()?)
    }

    fn later_in_effect(&self, index: usize) -> impl Iterator<Item = &Item> {
        self.items[index + 1..].iter().filter(|later| later.is_in_effect() && !later.is_passed_over())
    }

    fn undone_already(&self, item: &Item) -> Choice {
        let by = item.undone_by.as_ref().filter(|by| **by != item.change.id).map(|by| format!(", by {by}"));
        Choice::Nothing(format!(
            "There is nothing to undo: {} has already been undone{}. {}",
            describe(item),
            by.unwrap_or_default(),
            self.advise_list()
        ))
    }

    fn refuse_overwriting(&self, item: &Item, obstacle: &Item) -> Choice {
        let shared: Vec<String> = item.objects.intersection(&obstacle.objects).map(Id::to_string).collect();
        let before = local(item.change.time - SignedDuration::from_millis(1));

        Choice::Refuse(format!(
            "nothing was changed: the undo of {} would overwrite {}, which has changed {} too.\n\
             To undo the later change first, run: {}\n\
             To undo what both, and all other changes since, did to objects, run: {}",
            describe(item),
            describe(obstacle),
            terminal::names(&shared),
            self.undo_command(obstacle),
            advice::isopod(command!("undo", ..self.application_arguments(), "--to", before))
        ))
    }

    fn refuse_move(&self, item: &Item) -> Choice {
        let places = item.steps().flat_map(|step| &step.places);
        let commands: BTreeSet<String> = places
            .map(|place| advice::isopod(command!("volume move", place.label, "--to", place.node)))
            .map(|command| format!("\nTo move a volume back, run: {command}"))
            .collect();

        Choice::Refuse(format!(
            "nothing was changed: this command cannot undo {}. {}{}",
            describe(item),
            self.advise_list(),
            commands.into_iter().collect::<String>()
        ))
    }

    /// The arguments `-n NAMESPACE NAME` that name the application in a command. Empty for the list of the whole
    /// journal.
    fn application_arguments(&self) -> CommandLine {
        self.application.as_ref().map(|(namespace, name)| command!("-n", namespace, name)).unwrap_or_default()
    }

    fn undo_command(&self, item: &Item) -> String {
        advice::isopod(command!("undo", ..self.application_arguments(), "--change", item.change.id))
    }

    fn advise_list(&self) -> String {
        match self.application {
            Some(_) => {
                let history = advice::isopod(command!("history", ..self.application_arguments(), "--list"));
                format!("For another change, pass --change with an ID from: {history}")
            }
            None => "isopod history APPLICATION --list shows the other changes.".to_owned(),
        }
    }
}

impl Item {
    /// Whether all or a part of the change may still apply, that is, the change is neither cancelled nor undone.
    fn is_in_effect(&self) -> bool {
        matches!(self.change.state, ChangeState::Done | ChangeState::Unfinished | ChangeState::Failed)
    }

    /// True if undoing this change could only edit objects, because it has no [`Item::reversible_steps`]. False if the
    /// undo would restore replaced files, or values of Secrets and ConfigMaps.
    fn is_of_objects(&self) -> bool {
        self.reversible_steps().next().is_none()
    }
}

fn refuse_unfinished(item: &Item) -> Choice {
    let mut lines =
        vec![format!("nothing was changed: undo cannot end {}, which is unfinished.", describe(item))];
    if let Some(entry) = &item.entry {
        lines.push(Unfinished::advice_to_run(&entry.command));
        lines.extend(
            entry
                .abandon_command()
                .map(advice::isopod)
                .map(|command| format!("To give it up instead, run: {command}")),
        );
    }
    Choice::Refuse(lines.join("\n"))
}

/// Names a change in a message, such as `the change 4711 (changed service/web (port), at 2026-05-01T22:00:04.120)`.
fn describe(item: &Item) -> String {
    let Change { id, summary, time, .. } = &item.change;
    printable(&format!("the change {id} ({summary}, at {})", local(*time)))
}
