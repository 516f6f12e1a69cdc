//! Finds out which changes in the list are undone, and by which undo. Pure.

use history::{ChangeKind, ChangeState};

use crate::item::Item;
use crate::story::Story;
use crate::upgrade_from_0_7;

/// Gives each undo the ID of the change that it undoes, and each undone change its state. `items` are sorted oldest
/// first.
pub(crate) fn mark(items: &mut [Item], story: &Story) {
    for index in 0..items.len() {
        let (earlier, undo) = items.split_at_mut(index);
        let undo = &mut undo[0];
        if undo.change.kind == ChangeKind::Undo && undo.targets.is_empty() {
            note_undos(earlier);
            undo.targets = targets_in_stamp(undo, earlier, story).unwrap_or_default();
        }

        // A target may be the name of a step or a write, but users see the ID of the whole change.
        let Some(name) = items[index].targets.first() else { continue };
        let id = items.iter().find(|item| item.is_called(name)).map_or(name, |item| &item.change.id);
        items[index].change.undoes = Some(id.clone());
    }

    note_undos(items);
    for item in items.iter_mut().filter(|item| item.undone_by.is_some()) {
        if matches!(item.change.state, ChangeState::Done | ChangeState::Failed) {
            item.change.state = ChangeState::Undone;
        }
    }
}

/// For an undo whose target is not in the journal: the IDs of the `earlier` changes since the time in its stamp, oldest
/// first. Anybody can send a stamp, so a change counts only if the undo has really left its objects as they were.
fn targets_in_stamp(undo: &Item, earlier: &[Item], story: &Story) -> Option<Vec<String>> {
    let (&first, &last) = undo.writes.iter().min().zip(undo.writes.iter().max())?;
    let stamped = story.entries[last].stamp.as_ref()?.undoes_since;
    let since = stamped.or_else(|| upgrade_from_0_7::undoes_since(story, &undo.objects, first, last))?;
    let beginning = story.entries.partition_point(|write| write.time < since);

    let mut targets = Vec::new();
    for (number, item) in earlier.iter().filter(|item| item.last_write >= Some(since)).enumerate() {
        let can_be_target = match item.change.kind {
            ChangeKind::Restore => false,
            // To undo an undo puts its target back into effect. No stamp may do that to what the journal records.
            ChangeKind::Undo => number == 0 && item.entry.is_none(),
            _ => item.undone_by.is_none(),
        };
        let before = item.returns_to.and_then(|revision| story.position_of(revision));

        if can_be_target
            && !item.objects.is_disjoint(&undo.objects)
            && before.is_some_and(|before| story.is_as_before(&item.objects, before.min(beginning), last))
        {
            targets.push(item.change.id.clone());
        }
    }
    Some(targets)
}

/// Sets [`Item::undone_by`] and [`Item::undone_steps`] from the undos among `items`. An undo counts only if it has
/// succeeded, and has not been undone itself.
fn note_undos(items: &mut [Item]) {
    for item in items.iter_mut() {
        item.undone_steps.clear();
        item.undone_by.take_if(|by| *by != item.change.id);
    }

    for index in (0..items.len()).rev() {
        let Item { change, undone_by, targets, .. } = &items[index];
        if change.kind != ChangeKind::Undo || change.state != ChangeState::Done || undone_by.is_some() {
            continue;
        }

        let by = change.id.clone();
        for name in targets.clone() {
            let Some(item) = items.iter_mut().find(|item| item.is_called(&name)) else { continue };
            let is_one_step = item.reversible_steps().any(|step| step.id == name);
            item.undone_steps.insert(name);
            if !is_one_step || item.reversible_steps().all(|step| item.undone_steps.contains(&step.id)) {
                item.undone_by = Some(by.clone());
            }
        }
    }
}
