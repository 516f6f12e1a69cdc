//! Keeps what users have added to a Compose project's objects through its undo, such as a site's password. Pure.

use api::value::Read;
use apimachinery::managed_fields::set;
use application::additions::{self, Addition};
use recovery::object::{Id, kind};
use serde_json::Value;

use super::Steps;

const SERVICE_LABEL: &str = "compose.isopod.io/service";

/// An object, and some of its additions.
pub type Additions = (Id, Vec<Addition>);

/// The `stored` state of an object, with the additions that `live` has got since. Notes those in `steps`.
pub(super) fn keep(stored: &Value, live: &Value, steps: &mut Steps) -> Value {
    let (mut cut, kept): (Vec<_>, Vec<_>) =
        additions::of(live).into_iter().partition(|addition| addition.is_set_in(stored));
    cut.retain(|addition| addition.is_cut_by(stored));
    steps.lost.extend((!cut.is_empty()).then(|| (Id::of(live), cut)));

    let mut earlier = stored.clone();
    if !kept.is_empty() {
        kept.iter().for_each(|addition| addition.add_to(&mut earlier));
        keep_managers(&mut earlier, live);
        steps.kept.push((Id::of(live), kept));
    }
    earlier
}

/// The object gets the managers of `earlier` back, and an addition is known only by its manager.
fn keep_managers(earlier: &mut Value, live: &Value) {
    let mut entries = earlier.list("metadata.managedFields").to_vec();
    for later in live.list("metadata.managedFields").iter().filter(|entry| additions::is_by_user(entry)) {
        let is_same = |entry: &Value| {
            ["manager", "operation", "subresource"].iter().all(|key| entry[key] == later[key])
        };
        let Some(index) = entries.iter().position(is_same) else {
            entries.push(later.clone());
            continue;
        };
        if let Some((fields, more)) =
            entries[index]["fieldsV1"].as_object_mut().zip(later["fieldsV1"].as_object())
        {
            set::union(fields, more);
        }
    }
    earlier["metadata"]["managedFields"] = entries.into();
}

/// Notes the additions of the removed objects that no returning object of the same kind and service has.
pub(super) fn note_removed(steps: &mut Steps) {
    for live in &steps.removals {
        let is_heir = |other: &&Value| {
            kind(other) == kind(live)
                && other["metadata"]["labels"][SERVICE_LABEL] == live["metadata"]["labels"][SERVICE_LABEL]
        };

        let mut lost = additions::of(live);
        lost.retain(|addition| !steps.outcome.iter().filter(is_heir).any(|heir| addition.is_in(heir)));
        steps.lost.extend((!lost.is_empty()).then(|| (Id::of(live), lost)));
    }
}

/// One line for each object.
pub fn describe(objects: &[Additions]) -> String {
    let lines = objects.iter().map(|(id, added)| format!("\n  {id}: {}", additions::names(added)));
    lines.collect()
}
