//! Only for the upgrade from 0.7.0: guesses the stamps of writes that a command or a server of that release has left
//! without one. Pure.
//!
//! Delete this module when no history can have such writes any more.

use std::collections::BTreeSet;

use application::compose::FAILED_IMAGES;
use history::{Entry, Stamp};
use jiff::{SignedDuration, Timestamp};
use recovery::object::Id;

use crate::images::UPDATE_BACKUP;
use crate::story::{Story, UPDATE_CLIENT, is_by_undo, is_by_user, stamp_id};
use crate::timeline::{self, BACKUP_CLIENT};

/// How far a write may lie outside its [`Period`], because the write has the server's clock.
const CLOCK_MARGIN: SignedDuration = SignedDuration::from_secs(2);
/// The longest pause for pods between two writes of one undo.
const UNDO_PAUSE_MAX: SignedDuration = SignedDuration::from_mins(2);
/// The longest pause for pods between two writes of one update.
const UPDATE_PAUSE_MAX: SignedDuration = SignedDuration::from_mins(15);

/// The time in which the command of a journal entry ran, by the clock of that command's machine.
pub struct Period {
    pub(crate) id: String,
    pub(crate) is_update: bool,
    pub(crate) began: Timestamp,
    /// `Timestamp::MAX` while the entry is unfinished.
    pub(crate) ended: Timestamp,
}

/// Gives a stamp to each of an application's `writes` that an update, a restore or an undo has made without one.
/// `periods` are those of the entries that may have written to the application, as far as they are known.
pub fn stamp_writes(writes: &mut [Entry], periods: &[Period]) {
    for position in 0..writes.len() {
        let (earlier, write) = (&writes[..position], &writes[position]);
        if write.stamp.is_some() {
            continue;
        }

        let own = write.revision.to_string();
        let entry = || entry_at(periods, write);
        let id = match write.client.as_str() {
            UPDATE_CLIENT => continued_update(earlier, write).or_else(entry).unwrap_or(&own),
            _ if is_by_undo(write) => {
                entry().or_else(|| continued_undo(earlier, write, periods)).unwrap_or(&own)
            }
            BACKUP_CLIENT if let Some(entry) = entry() => entry,
            _ => continue,
        };
        writes[position].stamp = Some(Stamp { id: id.to_owned(), undoes_since: None });
    }
}

/// The ID of the entry whose command ran nearest to the time of `write`. Of several, the one that began last counts.
fn entry_at<'a>(periods: &'a [Period], write: &Entry) -> Option<&'a str> {
    let fitting = periods.iter().filter(|period| period.is_update || write.client != UPDATE_CLIENT);
    let distances = fitting.map(|Period { id, began, ended, .. }| {
        let distance = began.duration_since(write.time).max(write.time.duration_since(*ended));
        (distance.max(SignedDuration::ZERO), std::cmp::Reverse(began), id.as_str())
    });
    distances.min().filter(|(distance, ..)| *distance <= CLOCK_MARGIN).map(|(.., id)| id)
}

fn last_deliberate(writes: &[Entry]) -> Option<&Entry> {
    writes.iter().rfind(|write| is_by_user(write) || is_by_undo(write))
}

/// The ID of the undo without an entry that `next` continues.
fn continued_undo<'a>(earlier: &'a [Entry], next: &Entry, periods: &[Period]) -> Option<&'a str> {
    let last = last_deliberate(earlier)
        .filter(|last| is_by_undo(last) && next.time <= last.time + UNDO_PAUSE_MAX)?;
    stamp_id(last).filter(|id| periods.iter().all(|period| period.id != *id))
}

/// The ID of the update that `next` continues. An update names its backup once in each workload, and may come back much
/// later to undo its images.
fn continued_update<'a>(earlier: &'a [Entry], next: &Entry) -> Option<&'a str> {
    let last =
        last_deliberate(earlier).filter(|last| last.client == next.client && last.user == next.user)?;
    let is_repeated = !next.action.is_deletion()
        && earlier.iter().any(|write| write.stamp == last.stamp && timeline::id(write) == timeline::id(next));

    let continues = match (is_repeated, sets(next, UPDATE_BACKUP)) {
        (true, true) => false,
        (true, false) if sets(next, FAILED_IMAGES) => true,
        _ => next.time <= last.time + UPDATE_PAUSE_MAX,
    };
    stamp_id(last).filter(|_| continues)
}

/// Whether a write gives the annotation a new value.
fn sets(entry: &Entry, annotation: &str) -> bool {
    entry.changes.iter().any(|change| change.path.contains(annotation) && change.after.is_some())
}

/// Guesses [`Stamp::undoes_since`] for the undo that has changed `objects` by the writes at the indexes `first` to
/// `last`: the time of the latest write before which the objects were as the undo has left them.
pub(crate) fn undoes_since(
    story: &Story,
    objects: &BTreeSet<Id>,
    first: usize,
    last: usize,
) -> Option<Timestamp> {
    let mut earlier = story.entries[..first].iter().enumerate();
    let (_, write) = earlier.rfind(|(position, write)| {
        objects.contains(&timeline::id(write)) && story.is_as_before(objects, *position, last)
    })?;
    Some(write.time)
}
