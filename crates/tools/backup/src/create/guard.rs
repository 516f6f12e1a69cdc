//! Notices a restore that begins during a backup, which could otherwise save half-restored files.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};
use journal::lock::{Loan, Overtaken};
use journal::{Journal, Place};
use recovery::connection::Connection;

use crate::inventory::Entry;

pub enum Guard<'a> {
    /// Any restore ends a backup of the whole cluster.
    Cluster(&'a Loan),
    /// Only a step on one of its own places ends an application's backup. This has the IDs of the earlier steps.
    Places(BTreeSet<String>),
    /// The restore itself makes the backup, and has the lock.
    Locked,
}

impl Guard<'_> {
    pub fn of_places(journal: &Journal) -> Guard<'static> {
        Guard::Places(journal.steps().map(|step| step.id.clone()).collect())
    }

    /// Fails with [`Overtaken`] if the files of the `inventory` may have been restored since the backup began.
    pub fn check(&self, api: &Connection, inventory: &[Entry]) -> Result<()> {
        match self {
            Guard::Cluster(loan) => loan.check_unused(api)?,
            Guard::Places(earlier) => {
                ensure!(!is_disturbed(&Journal::load(api)?, earlier, inventory), Overtaken)
            }
            Guard::Locked => {}
        }
        Ok(())
    }
}

fn is_disturbed(journal: &Journal, earlier: &BTreeSet<String>, inventory: &[Entry]) -> bool {
    let overlaps = |place: &Place, entry: &Entry| {
        let is_nested = entry.host.as_ref().is_some_and(|host| {
            let (saved, restored) = (Path::new(&host.path), Path::new(&place.path));
            host.node == place.node
                && !place.path.is_empty()
                && (saved.starts_with(restored) || restored.starts_with(saved))
        });
        place.key == entry.key || is_nested
    };

    let new = journal.steps().filter(|step| !earlier.contains(&step.id) && !step.is_cancelled());
    let mut places = new.flat_map(|step| &step.places);
    places.any(|place| inventory.iter().any(|entry| overlaps(place, entry)))
}

/// Whether the entries that are new or have changed since `earlier` was read are all updates, and there are some.
pub(super) fn has_only_updates(journal: &Journal, earlier: &Journal) -> bool {
    let mut new = journal.entries().filter(|entry| earlier.entry(&entry.id) != Some(entry)).peekable();
    new.peek().is_some() && new.all(|entry| entry.update().is_some())
}

#[cfg(test)]
mod tests {
    use journal::testing::journal;
    use recovery::testing::typed;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_new_restore_of_its_own_files_ends_an_applications_backup() {
        let inventory: Vec<Entry> = typed(json!([
            {"key": "pvc-1", "label": "", "namespaces": [], "state": "saved"},
            {"key": "h", "label": "", "namespaces": [], "state": "saved", "host": {"node": "a", "path": "/srv/blog"}},
        ]));

        for (id, key, node, path, expected) in [
            ("new", "pvc-1", "a", "/v/pvc-1", true),
            ("new", "pvc-2", "a", "/v/pvc-2", false),
            ("new", "pvc-3", "a", "", false),
            ("new", "inner", "a", "/srv/blog/db", true),
            ("new", "outer", "a", "/srv", true),
            ("new", "elsewhere", "b", "/srv/blog", false),
            ("earlier", "pvc-1", "a", "/v/pvc-1", false),
        ] {
            let journal = journal(json!({id: {"places": [{"key": key, "node": node, "path": path}]}}));
            assert_eq!(
                is_disturbed(&journal, &["earlier".into()].into(), &inventory),
                expected,
                "{id} {key}"
            );
        }
    }

    #[test]
    fn a_backup_starts_again_after_an_update_unless_a_restore_has_interrupted_it_too() {
        let update = json!({"update": {"namespace": "shop", "application": "blog"}});
        let restore = json!({"kind": "restore"});
        let earlier = journal(json!({"earlier": restore}));

        for (now, expected) in [
            (json!({"earlier": restore, "update": update, "step": {"partOf": "update"}}), true),
            (json!({"earlier": restore, "update": update, "restore": restore}), false),
            (json!({"earlier": restore, "update": update, "step": {"partOf": "earlier"}}), false),
            (json!({"earlier": restore}), false),
        ] {
            assert_eq!(has_only_updates(&journal(now.clone()), &earlier), expected, "{now}");
        }
    }
}
