//! The earlier states of an application's data that the journal names. Pure.

use application::{Application, advice};
use history::Change;
use jiff::{SignedDuration, Timestamp};
use journal::updates::ImageChange;
use journal::{Action, Entry, Journal, Step, Work};
use recovery::update_copy::CopyName;
use terminal::command;

use super::Usage;

/// An application's data as it was before an update, or before an undo replaced it.
#[derive(Clone, Debug, PartialEq)]
pub struct SavedData {
    /// The name of the backup, or of the copy on the nodes.
    pub name: String,
    /// The ID of the update or undo that has saved the data.
    pub change: String,
    /// When that change began. No image that it installed has used the saved data.
    pub time: Timestamp,
    /// The [`state_time`] of the data.
    pub state_time: Timestamp,
    /// When that change ended.
    pub ended: Timestamp,
    /// True if the data includes that of other applications, such as a database's.
    pub has_others: bool,
}

impl SavedData {
    /// The data that the updates and undos of `application` have saved, the oldest first.
    pub fn of(journal: &Journal, application: &Application) -> Vec<SavedData> {
        let saved_by = |entry: &Entry| {
            let name = match &entry.work {
                Work::Update { backup, .. } => {
                    let update = entry.update().filter(|_| entry.has_changed())?;
                    let is_own = update.is_of(&application.namespace, &application.name);
                    // A copy has no places if the application's directories did not exist yet.
                    let is_empty =
                        |name: &String| CopyName::parse(name).is_some_and(|copy| copy.places() == 0);
                    backup.clone().filter(|name| is_own && !is_empty(name))?
                }
                Work::Undo { .. } if entry.scopes.contains(&application.scope()) => {
                    let fill = entry.steps().find(|step| matches!(step.action, Action::Fill(_)))?;
                    match &fill.backup {
                        Some(backup) => backup.name.clone(),
                        None => CopyName::of_replaced(fill)?.to_string(),
                    }
                }
                _ => return None,
            };
            let has_others = entry.scopes.len() > 1;
            Some(SavedData {
                state_time: state_time(journal, &name).unwrap_or(entry.began),
                name,
                change: entry.id.clone(),
                time: entry.began,
                ended: entry.last_written(),
                has_others,
            })
        };
        journal.entries().filter_map(saved_by).collect()
    }
}

/// Returns the time from which the files called `name` are. That is the name of a backup, of an update's copy, or of
/// replaced files in the trash. `None` if neither the journal nor the name says so.
pub fn saved_at(journal: &Journal, name: &str) -> Option<Timestamp> {
    let has_replaced = |step: &Step| has_replaced(step, name);
    let has_saved =
        |entry: &&Entry| matches!(entry.work, Work::Update { .. }) && entry.backup() == Some(name);
    if let Some(update) = journal.entries().find(has_saved) {
        return Some(update.began);
    }

    let Some(entry) = journal.entries().find(|entry| entry.steps().any(has_replaced)) else {
        return recovery::latest_backup::time_in_name(name);
    };
    // A failed update replaces the files that its new images have used, and an undo those from before its own images.
    let step = entry.steps().find(|step| has_replaced(step))?;
    Some(if matches!(entry.work, Work::Update { .. }) { step.time } else { entry.began })
}

/// As [`saved_at`], but for users to read. An update or undo saves the files as they are while its pods are stopped,
/// which can be long after it has begun.
pub fn state_time(journal: &Journal, name: &str) -> Option<Timestamp> {
    let stop_in = |entry: &Entry| {
        let is_saving = |step: &&Step| match step.action {
            Action::ExchangeImages => entry.backup() == Some(name),
            _ => has_replaced(step, name),
        };
        entry.steps().rfind(is_saving).map(|step| step.time)
    };
    journal.entries().find_map(stop_in).or_else(|| saved_at(journal, name))
}

fn has_replaced(step: &Step, name: &str) -> bool {
    step.id == name
        || step.backup.as_ref().is_some_and(|backup| backup.name == name)
        || step.names_in_trash().contains(&name)
}

impl Usage {
    /// The data that the update or undo with this ID has saved.
    pub fn saved_by(&self, change: &str) -> Option<&SavedData> {
        self.saved.iter().find(|saved| saved.change == change)
    }

    /// The saved data that no image newer than the `planned` ones has used, the newest first.
    pub fn saved_data_for(&self, planned: &[ImageChange]) -> impl Iterator<Item = &SavedData> {
        self.saved.iter().rev().filter(move |saved| self.downgrade_at(planned, saved.time).is_none())
    }

    /// The command that returns to the newest saved data that suits the `planned` images, and to the images that have
    /// used it. `changes` is the application's list of changes.
    pub(super) fn undo_command(
        &self,
        application: &Application,
        planned: &[ImageChange],
        changes: &[Change],
    ) -> Option<String> {
        let saved = self.saved_data_for(planned).next()?;
        let is_restored_since = self.places.iter().flatten().any(|reset| reset.time > saved.ended);

        // Without pods, a later change may have removed the workloads, as `compose down` does.
        let has_pods = self.runs.iter().any(|run| run.period.end == Timestamp::MAX);
        let is_undoable =
            changes.iter().any(|change| change.id == saved.change && change.undo_command.is_some());
        let state = if self.saved.last() == Some(saved) && !is_restored_since && has_pods && is_undoable {
            command!("--change", saved.change)
        } else {
            let time = self.end_of_use(saved, planned, changes) - SignedDuration::from_millis(1);
            command!("--to", crate::timeline::local(time))
        };
        Some(advice::isopod(command!("undo -n", application.namespace, application.name, ..state)))
    }

    /// When the change began that ended the pods on the `saved` data. That is an earlier change than the saving one if
    /// the application was down by then, and a return to a time without workloads would restore nothing.
    fn end_of_use(&self, saved: &SavedData, planned: &[ImageChange], changes: &[Change]) -> Timestamp {
        let runs = planned.iter().flat_map(|change| self.users(change, saved.time));
        let last_end = runs.map(|run| run.period.end).max().filter(|end| *end < saved.time);
        let ending = last_end
            .and_then(|end| changes.iter().map(|change| change.time).filter(|began| *began <= end).max());
        ending.unwrap_or(saved.time)
    }
}
