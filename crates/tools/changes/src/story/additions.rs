//! Keeps the fields that users have added to a Compose project's objects, such as a site's password, when a change of
//! the project is undone. Pure.

use api::value::Read;
use apimachinery::managed_fields::set;
use application::additions::{self, Addition};
use recovery::object::{Id, kind};
use serde_json::Value;

use super::Steps;

const SERVICE_LABEL: &str = "compose.isopod.io/service";

/// The ID of an object, and some of the fields that users have added to it outside the Compose file.
pub type Additions = (Id, Vec<Addition>);

/// Returns the `stored` state of an object, plus the fields that users have added to `live` since. Records these fields
/// in `steps.kept`, and in `steps.lost` the added lists, such as an Ingress's rules, of which `stored` lacks an item. A
/// field that `stored` has too gets its stored value.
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

/// Merges the users' `managedFields` entries of `live` into `earlier`. The undo gives the object the managers of
/// `earlier`, and an added field is recognized only by its manager.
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

/// Records in `steps.lost` the fields that users have added to objects which the steps remove, unless a remaining or
/// recreated object of the same kind and Compose service has these fields too.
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

/// Lists the added fields for a message, with one indented line for each object.
pub fn describe(objects: &[Additions]) -> String {
    let lines = objects.iter().map(|(id, added)| format!("\n  {id}: {}", additions::names(added)));
    lines.collect()
}
