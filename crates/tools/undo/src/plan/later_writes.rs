//! Warns about the writes after the time of `--to` that the undo of a namespace loses or leaves in place.

use std::collections::BTreeSet;

use history::Entry;
use recovery::object::{CLAIM, Id, kind, namespace};
use recovery::recreate;
use serde_json::Value;

use super::Facts;
use changes::timeline;

impl Facts {
    /// For the undo of a namespace or a deleted application: warns about the objects that were created or changed by a
    /// user after the time to which the undo returns, and that it leaves deleted, leaves changed, or recreates without
    /// their later changes. A claim that stays deleted goes to `losses` instead, so the undo needs `--partial`.
    /// `entries` are the writes in the namespace since that time, and `returning` are the objects to recreate.
    pub fn note_later_writes(&mut self, entries: &[Entry], returning: &[Value]) {
        let returning: BTreeSet<Id> = returning.iter().map(Id::of).collect();
        let deletions: Vec<Entry> =
            entries.iter().filter(|entry| entry.action.is_deletion()).cloned().collect();
        let deleted: BTreeSet<Id> = deletions.iter().map(timeline::id).collect();

        for object in recreate::select(timeline::deleted(&deletions, None)).objects {
            let id = Id::of(&object);
            if returning.contains(&id) || namespace(&object).is_empty() {
                continue;
            }
            if kind(&object) == CLAIM {
                self.losses.push(format!("{id}: it was created after that time; give --to a later one"));
            } else {
                self.warnings.push(format!("{id} was created after that time, and stays deleted"));
            }
        }

        let mut named = BTreeSet::new();
        for entry in
            entries.iter().filter(|entry| timeline::is_users_change(entry) && !entry.namespace.is_empty())
        {
            let id = timeline::id(entry);
            if !named.insert(id.clone()) {
                continue;
            }
            // Helm changes its record of a release just before it deletes the record.
            let is_release =
                entry.before.as_ref().is_some_and(|object| object["type"] == "helm.sh/release.v1");

            if !deleted.contains(&id) {
                self.warnings
                    .push(format!("{id} keeps its later changes; to undo them, run isopod undo for that object with the same --to"));
            } else if returning.contains(&id) && !is_release {
                self.warnings.push(format!("{id} returns without its changes after that time"));
            }
        }
    }
}
