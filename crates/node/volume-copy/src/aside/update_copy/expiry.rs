//! Decides for how long a node keeps the copies from before updates, so that they cannot fill its disks.

use std::io;
use std::time::Duration;

use super::{find_mount, remove_abandoned};
use crate::aside::{Records, Replaced, Stage, erase, now};
use crate::awaited::check_holds;
use crate::node::Node;
use crate::room::Room;

/// How long a copy is kept at most. An update's backup is kept as long.
pub const KEPT_FOR: Duration = Duration::from_hours(30 * 24);
/// A younger copy stays even if its disk is nearly full, because its update may still be watched or undone.
const KEPT_AT_LEAST: Duration = Duration::from_hours(24);
/// How many copies of one place are kept, and so how many updates in a row can be undone. Without reflinks, each takes
/// as much room as the place.
const COPIES_MAX: usize = 3;

/// The complete copies that are not on their way back into their place, oldest first.
fn copies(records: &Records) -> io::Result<Vec<Replaced>> {
    let mut all = records.list()?;
    all.retain(|copy| copy.update.is_some() && copy.stage == Stage::Kept);
    Ok(all)
}

/// Fails unless `bytes` fit into the `room` for the new copy `draft`. Erases the earlier copies of its place that exceed
/// [`COPIES_MAX`], and further ones if only that lets the new copy fit. The first copy of the last day stays, because the
/// later ones may all be of attempts to repair a release that has migrated the data.
pub(super) fn make_room(node: &dyn Node, draft: &Replaced, room: &Room, bytes: u64) -> io::Result<()> {
    let mut earlier = copies(&Records::of(node))?;
    earlier.retain(|copy| copy.site.key() == draft.site.key());

    let first_of_day = earlier.iter().position(|copy| age_of(copy) < KEPT_AT_LEAST);
    let kept = first_of_day.map(|position| earlier.remove(position));
    let erasable_max = COPIES_MAX - usize::from(kept.is_some());

    // Copies with reflinks need no room, and erasing them may free none.
    let erasable = if bytes == 0 { 0 } else { earlier.iter().map(|copy| copy.bytes).sum() };
    room.require_after_freeing(bytes, erasable)?;

    for (position, copy) in earlier.iter().enumerate() {
        if earlier.len() - position >= erasable_max || room.require(bytes).is_err() {
            erase(node, &copy.name)?;
        }
    }
    room.require(bytes)
}

/// Erases abandoned drafts, expired copies, and the oldest copies on a disk that is nearly full. Returns whether the
/// node has further copies or drafts.
pub fn clean_up(node: &dyn Node) -> io::Result<bool> {
    let records = Records::of(node);
    remove_abandoned(node, &records)?;

    // One copy that cannot be erased must not keep the others.
    let mut outcome = Ok(());
    for copy in copies(&records)? {
        outcome = outcome.and(erase_if_due(node, copy));
    }
    outcome?;
    Ok(!copies(&records)?.is_empty() || !records.drafts()?.is_empty())
}

fn erase_if_due(node: &dyn Node, mut copy: Replaced) -> io::Result<()> {
    let age = age_of(&copy);
    let is_half_erased = !copy.is_exact;
    if age < KEPT_AT_LEAST && !is_half_erased {
        return Ok(());
    }

    // Pods that wait for the place may be waiting for this copy, and a missing holder may be a disk that returns.
    if !find_mount(node, &mut copy)?
        || check_holds(&node.awaited_path_records(), &copy.site.path).is_err()
        || !copy.holder.try_exists()? && age < KEPT_FOR
    {
        return Ok(());
    }

    if is_half_erased || age >= KEPT_FOR || is_disk_low(node, &copy)? {
        erase(node, &copy.name)?;
        tracing::info!(
            copy = copy.update,
            place = %copy.site.path.display(),
            is_expired = age >= KEPT_FOR,
            "erased a copy from before an update"
        );
    }
    Ok(())
}

fn age_of(copy: &Replaced) -> Duration {
    Duration::from_millis(now().saturating_sub(copy.began).try_into().unwrap_or(0))
}

fn is_disk_low(node: &dyn Node, copy: &Replaced) -> io::Result<bool> {
    Ok(Room::of(&copy.holder, |bytes, inodes| node.reserve(bytes, inodes))?.require(0).is_err())
}
