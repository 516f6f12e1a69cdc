//! Groups the writes to an application's objects into changes, and finds the steps that undo a change. Pure.
//!
//! A change is all that one command wrote. The writes of an undo do not count as a change, so a repeated or interrupted
//! undo finds the same state to return to, and does only the remaining work.

pub mod additions;
pub mod project;
pub mod read;
pub mod revert;
#[cfg(test)]
pub mod tests;

use std::collections::{BTreeMap, BTreeSet};

use history::{Action, Entry};
use jiff::Timestamp;
use journal::updates::ImageChange;
use recovery::object::{CLAIM, Id, JOB, NAMESPACE, SERVICE, has_manager, is_terminating, kind, remove, uid};
use recovery::recreate::clean::release_allocations;
use recovery::recreate::outcome::is_workload;
use recovery::recreate::{self, is_unfinished};
use recovery::values::is_withheld;
use recovery::writes::UNDO_MANAGER;
use serde_json::Value;

use self::additions::Additions;
use self::revert::Revert;
use crate::images::{UPDATE_RECORDS, exchanged_images, with_replaced_images};
use crate::timeline::{self, BACKUP_CLIENT, COMMAND_DURATION};

/// The field manager of `isopod update`, which the history records as the client of its writes.
pub const UPDATE_CLIENT: &str = "isopod-update";

/// The recorded writes to an application's objects, together with the objects' present state.
#[derive(Clone, Default)]
pub struct Story {
    /// The writes to the application's objects, oldest first, each with the object as it was before the write.
    pub entries: Vec<Entry>,
    pub live: BTreeMap<Id, Value>,
    /// True if the application is a Compose project. Only in a project does an undo remove the objects that a change
    /// has added.
    pub is_project: bool,
}

/// The writes of one command of a user.
pub struct Command {
    /// The command's writes, as indexes into [`Story::entries`]. There is at least one.
    pub writes: Vec<usize>,
    /// An index into [`Story::entries`]: undoing the command returns to the state just before that write. `None` for a
    /// removal that the next command has reversed, such as a `down` before an `up`, and also for that next command if
    /// the two together have changed nothing.
    pub returns_to: Option<usize>,
    /// The objects that the command has left different, and that its undo therefore changes.
    pub objects: BTreeSet<Id>,
}

/// The removals, creations and edits that return an application's objects to an earlier state.
#[derive(Debug, Default)]
pub struct Steps {
    /// The live objects to delete.
    pub removals: Vec<Value>,
    /// The objects to create, as the history has stored them. An object that cannot be changed in place is both here
    /// and in `removals`.
    pub creations: Vec<Value>,
    pub reverts: Vec<Revert>,
    /// The objects that were created after the earlier state, and that the undo leaves in place.
    pub added: Vec<Id>,
    /// The fields that users have added to a Compose project's objects after the earlier state, and that the undo
    /// keeps.
    pub kept: Vec<Additions>,
    /// The fields that users have added to a Compose project's objects, and that these steps would drop.
    pub lost: Vec<Additions>,
    /// The application's objects in the state to which these steps lead, without the objects in `added`.
    pub outcome: Vec<Value>,
}

/// Whether the write has put an earlier state into its object, as undos and restores do. They write under field
/// managers of their own, which also mark an object as unfinished.
pub fn is_by_undo(entry: &Entry) -> bool {
    [UNDO_MANAGER, recreate::MANAGER].contains(&entry.client.as_str())
}

pub fn is_by_user(entry: &Entry) -> bool {
    match entry.action {
        Action::Changed => timeline::is_users_change(entry) && !is_by_undo(entry),
        _ => !entry.is_automatic() && !is_by_undo(entry) && entry.client != BACKUP_CLIENT,
    }
}

/// The ID in the write's stamp.
pub(crate) fn stamp_id(write: &Entry) -> Option<&str> {
    write.stamp.as_ref().map(|stamp| stamp.id.as_str())
}

/// Whether the write `next` belongs to the same run of a user's command as `writes`. Other tools, such as `kubectl
/// apply`, stamp no writes. For them it is guessed from the user, the pause, and whether an object is written again.
fn continues(writes: &[&Entry], next: &Entry) -> bool {
    let (Some(first), Some(last)) = (writes.first(), writes.last()) else { return false };
    if project::begins_command(next) || next.user != last.user {
        return false;
    }
    if last.stamp.is_some() || next.stamp.is_some() {
        return stamp_id(last) == stamp_id(next);
    }
    if project::begins_command(first) {
        return project::continues_command(next);
    }

    // One `kubectl apply` writes each object once.
    let is_repeated =
        !next.action.is_deletion() && writes.iter().any(|write| timeline::id(write) == timeline::id(next));
    !is_repeated && next.time <= last.time + COMMAND_DURATION
}

/// Returns how many of `writes` stay with their command, given that `next` belongs to a new command. The rest moves to
/// the new command.
///
/// Usually all stay. But if `next` only reveals the new command by writing an object a second time, that command may
/// have begun earlier. It is taken to begin after the longest pause since the object's previous write.
fn end_of_command(writes: &[&Entry], next: &Entry) -> usize {
    let is_plain = |entry: &Entry| !project::is_by_compose(entry) && entry.stamp.is_none();
    let is_one_series =
        writes.iter().all(|write| is_plain(write) && write.user == next.user) && is_plain(next);
    let repeated = writes.iter().rposition(|write| timeline::id(write) == timeline::id(next));
    let Some(repeated) = repeated.filter(|_| is_one_series) else { return writes.len() };

    let pause_before =
        |end: &usize| writes.get(*end).unwrap_or(&next).time.duration_since(writes[end - 1].time);
    (repeated + 1..=writes.len()).max_by_key(pause_before).unwrap_or(writes.len())
}

/// Whether two states of an object differ by more than a restart, a stop, or the fields that the cluster assigns. Two
/// claims differ only if their UIDs do, and a Secret with unknown values always differs.
fn differ(one: &Value, other: &Value) -> bool {
    let is_recreated = uid(one) != uid(other);
    if kind(one) == CLAIM {
        return is_recreated;
    }

    let comparable = |object: &Value| {
        let mut object = history::for_applying(project::without_run_state(object));
        remove(&mut object, "/spec/template/metadata/annotations", &["kubectl.kubernetes.io/restartedAt"]);
        if object.pointer("/spec/template/metadata/annotations") == Some(&serde_json::json!({})) {
            remove(&mut object, "/spec/template/metadata", &["annotations"]);
        }
        if is_recreated {
            remove(&mut object, "/metadata/annotations", &UPDATE_RECORDS);
        }
        if is_recreated && kind(&object) == SERVICE {
            release_allocations(&mut object);
        }
        object
    };
    is_withheld(one)
        || is_withheld(other)
        || !history::differences(comparable(one), comparable(other)).is_empty()
}

/// Whether `live` must be deleted and created again to become `earlier`: a Job with another UID, or a Service that was
/// or has become headless. False for all other kinds.
fn must_be_replaced(earlier: &Value, live: &Value) -> bool {
    let is_headless = |service: &Value| service["spec"]["clusterIP"] == "None";
    match kind(live) {
        JOB => uid(earlier) != uid(live),
        SERVICE => is_headless(earlier) != is_headless(live),
        _ => false,
    }
}

impl Story {
    /// Returns the object `id` as it was just before the write at index `position`. `None` if the object did not exist
    /// then, was being deleted, or was created after `time`.
    fn state(&self, id: &Id, position: usize, time: Timestamp) -> Option<&Value> {
        let is_of_object = |entry: &&Entry| {
            (&entry.name, &entry.kind, &entry.group, &entry.namespace)
                == (&id.name, &id.kind, &id.group, &id.namespace)
        };
        let state = match self.entries[position..].iter().find(is_of_object) {
            Some(next) => next.before.as_ref(),
            None => self.live.get(id),
        };
        // The history has no creations of encrypted Secrets.
        state.filter(|object| !is_terminating(object) && history::existed(object, time.as_millisecond()))
    }

    /// Groups the users' writes into commands, oldest first. Each command is a list of indexes into `entries`.
    fn commands(&self) -> Vec<Vec<usize>> {
        let mut commands: Vec<Vec<usize>> = Vec::new();
        for (position, entry) in self.entries.iter().enumerate().filter(|(_, entry)| is_by_user(entry)) {
            let previous = commands.last().and_then(|command| command.last()).map_or(position, |last| *last);
            let follows_undo = self.entries[previous..position].iter().any(is_by_undo);

            match commands.last_mut().filter(|_| !follows_undo) {
                Some(command) if continues(&self.writes(command), entry) => command.push(position),
                Some(command) => {
                    let mut next = command.split_off(end_of_command(&self.writes(command), entry));
                    next.push(position);
                    commands.push(next);
                }
                None => commands.push(vec![position]),
            }
        }
        commands
    }

    fn writes(&self, command: &[usize]) -> Vec<&Entry> {
        command.iter().map(|position| &self.entries[*position]).collect()
    }

    /// The writes of a command, without its writes to the Namespace object itself.
    fn inner_writes(&self, command: &[usize]) -> Vec<&Entry> {
        let mut writes = self.writes(command);
        writes.retain(|write| !write.namespace.is_empty());
        writes
    }

    /// Whether the command is a Compose `down`. A `down` need not delete anything: it only stops the services to which
    /// a user has added fields.
    fn is_down(&self, command: &[usize]) -> bool {
        command.first().is_some_and(|first| project::begins_down(&self.entries[*first]))
    }

    /// Whether the command `later` recreates objects that the command `earlier` has only removed, as `up` does after
    /// `down`.
    fn reinstalls(&self, earlier: &[usize], later: &[usize]) -> bool {
        let is_up_after_down = self.is_down(earlier) && !self.is_down(later);
        let (earlier, later) = (self.inner_writes(earlier), self.inner_writes(later));
        let deleted: BTreeSet<Id> = earlier.iter().copied().map(timeline::id).collect();
        let mut returns = later.iter().filter(|write| deleted.contains(&timeline::id(write)));

        is_up_after_down && returns.clone().any(|write| project::is_by_compose(write))
            || earlier.iter().all(|write| write.action.is_deletion())
                && returns.any(|write| write.action == Action::Created)
    }

    /// Returns the objects that a command has left different. `command` has its writes, as indexes into `entries`.
    pub fn changed_objects(&self, command: &[usize]) -> BTreeSet<Id> {
        let (Some(&first), Some(&last)) = (command.first(), command.last()) else { return BTreeSet::new() };

        let mut ids: BTreeSet<Id> = self.inner_writes(command).into_iter().map(timeline::id).collect();
        ids.retain(|id| {
            let before = self.state(id, first, self.entries[first].time);
            match (before, self.state(id, last + 1, Timestamp::MAX)) {
                (Some(before), Some(after)) => {
                    differ(before, after) || self.is_down(command) && project::must_start(before, after)
                }
                (before, after) => before.is_some() != after.is_some(),
            }
        });
        ids
    }

    /// Whether the objects `ids` are, after the write at index `last`, as an undo to before the write at index `first`
    /// would leave them. Objects that were only created in between may still exist, but if all objects are of that
    /// sort, nothing shows an undo and the result is false.
    pub fn is_as_before(&self, ids: &BTreeSet<Id>, first: usize, last: usize) -> bool {
        let mut states = ids.iter().map(|id| {
            (self.state(id, first, self.entries[first].time), self.state(id, last + 1, Timestamp::MAX))
        });
        if states.clone().all(|states| matches!(states, (None, Some(_)))) {
            return false;
        }

        states.all(|states| match states {
            (Some(before), Some(after)) => {
                kind(after) == CLAIM || !differ(&with_replaced_images(before, after), after)
            }
            (None, Some(after)) => !self.is_project || kind(after) == CLAIM,
            (before, None) => before.is_none(),
        })
    }

    /// Returns the containers of the existing workloads among `ids` that had another image just before the write at
    /// index `position`, with that image as the new one.
    pub fn images_before(&self, position: usize, ids: &BTreeSet<Id>) -> Vec<ImageChange> {
        let live = self.live.iter().filter(|(id, live)| ids.contains(id) && is_workload(live));
        let exchanges = live.filter_map(|(id, live)| {
            let earlier = self.state(id, position, Timestamp::MAX)?;
            Some(exchanged_images(Some(live), &with_replaced_images(earlier, live)))
        });
        exchanges.flatten().collect()
    }

    pub fn position_of(&self, revision: u64) -> Option<usize> {
        self.entries.iter().position(|entry| entry.revision == revision)
    }

    pub fn has_workload_before(&self, ids: &BTreeSet<Id>, position: usize) -> bool {
        let time = self.entries[position].time;
        ids.iter().filter_map(|id| self.state(id, position, time)).any(is_workload)
    }

    pub fn ids(&self) -> BTreeSet<Id> {
        self.entries.iter().map(timeline::id).chain(self.live.keys().cloned()).collect()
    }

    /// Returns the users' commands that have changed the application's objects, oldest first. The writes of undos do
    /// not count. A restart is no change. If a command found the application without workloads, its undo returns to
    /// before the command that removed the workloads.
    pub fn changes(&self) -> Vec<Command> {
        let ids = self.ids();
        let mut commands = self.commands();
        let mut changes = Vec::new();

        while let Some(writes) = commands.pop() {
            let removal = commands.pop_if(|earlier| self.reinstalls(earlier, &writes));
            let whole: Vec<usize> = removal.iter().flatten().chain(&writes).copied().collect();
            let objects = self.changed_objects(&whole);

            let returns_to = whole.first().copied().filter(|_| !objects.is_empty()).map(|first| {
                let earlier = commands.iter().rev().filter_map(|earlier| earlier.first().copied());
                let mut beginnings = std::iter::once(first).chain(earlier);
                beginnings.find(|position| self.has_workload_before(&ids, *position)).unwrap_or(first)
            });
            if returns_to.is_some() || removal.is_some() {
                changes.push(Command { writes, returns_to, objects });
            }
            changes.extend(removal.map(|writes| Command {
                writes,
                returns_to: None,
                objects: BTreeSet::new(),
            }));
        }

        changes.reverse();
        changes
    }

    /// Returns an index into `entries`: undoing the last change returns the objects to their state just before that
    /// write. `None` if there is no change to undo.
    pub fn last_change(&self) -> Option<usize> {
        self.changes().iter().rev().find_map(|command| command.returns_to)
    }

    /// Whether `steps` would overwrite the writes of an earlier undo, such as an undo with `--to`. Such steps do not
    /// complete that undo, but reverse it.
    pub fn is_reversal(&self, steps: &Steps) -> bool {
        let changed =
            steps.reverts.iter().filter(|revert| !revert.changes().is_empty()).map(|revert| &revert.live);

        changed.chain(&steps.removals).filter(|object| kind(object) != NAMESPACE).any(|object| {
            let mut writes = self.entries.iter().filter(|entry| entry.uid == uid(object));
            writes.rfind(|entry| is_by_user(entry) || is_by_undo(entry)).is_some_and(is_by_undo)
        })
    }

    /// Computes the steps that return the application to its state at `time`, which is just before the write at index
    /// `position`. If `only` is given, all other objects stay as they are.
    pub fn steps(&self, position: usize, time: Timestamp, only: Option<&BTreeSet<Id>>) -> Steps {
        let mut steps = Steps::default();
        let mut settings = None;

        for id in self.ids() {
            match (self.state(&id, position, time), self.live.get(&id)) {
                (_, live) if only.is_some_and(|only| !only.contains(&id)) => {
                    steps.outcome.extend(live.filter(|_| !id.namespace.is_empty()).cloned());
                }
                (Some(earlier), Some(live)) if kind(live) == NAMESPACE => {
                    settings = project::revert_of_settings(earlier, live);
                }
                _ if id.namespace.is_empty() => {}
                (Some(earlier), live) => self.add_return(earlier, live, &mut steps),
                (None, Some(live)) if self.is_project && kind(live) != CLAIM => {
                    steps.removals.push(live.clone())
                }
                (None, Some(_)) => steps.added.push(id),
                (None, None) => {}
            }
        }

        if self.is_project {
            additions::note_removed(&mut steps);
        }

        // If only the project's settings differ, they are the trace of an `up` that changed nothing.
        let is_idle = steps.removals.is_empty() && steps.creations.is_empty() && steps.reverts.is_empty();
        steps.reverts.extend(settings.filter(|revert| !is_idle || has_manager(&revert.live, UNDO_MANAGER)));
        steps
    }

    /// Adds to `steps` what is needed to return one object to its `stored` state. `live` is the object now, if it
    /// exists.
    fn add_return(&self, stored: &Value, live: Option<&Value>, steps: &mut Steps) {
        let mut stored = live.map_or_else(|| stored.clone(), |live| with_replaced_images(stored, live));
        if let Some(live) = live.filter(|live| self.is_project && kind(live) != CLAIM) {
            stored = additions::keep(&stored, live, steps);
        }
        let stored = &stored;
        let earlier = project::returning_state(stored, live, self);

        match live {
            // The plan decides what a claim's files need.
            _ if kind(stored) == CLAIM => {
                let deletion = timeline::deletion(&self.entries, uid(stored));
                steps.creations.extend(deletion.and_then(|deletion| deletion.before.clone()));
            }
            None => steps.creations.push(earlier.clone()),
            Some(live) if is_unfinished(stored, live) => steps.creations.push(earlier.clone()),
            Some(live) if !differ(stored, live) && !project::must_start(&earlier, live) => {
                if has_manager(live, UNDO_MANAGER) {
                    steps.reverts.push(Revert { earlier, live: live.clone() });
                }
                steps.outcome.push(live.clone());
                return;
            }
            Some(live) if self.is_project && must_be_replaced(stored, live) => {
                steps.removals.push(live.clone());
                steps.creations.push(earlier.clone());
            }
            Some(live) => steps.reverts.push(Revert { earlier: earlier.clone(), live: live.clone() }),
        }
        steps.outcome.push(earlier);
    }
}
