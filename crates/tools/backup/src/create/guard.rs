//! Notices a restore that begins during a backup, which could otherwise save half-restored files.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};
use application::jobs::{Job, Place};
use recovery::connection::Connection;
use recovery::journal::Journal;
use recovery::lock::{Loan, Overtaken};

use crate::inventory::Entry;

pub enum Guard<'a> {
    /// Any restore ends a backup of the whole cluster.
    Cluster(&'a Loan),
    /// Only a job on one of its own places ends an application's backup. This has the IDs of the earlier jobs.
    Places(BTreeSet<String>),
    /// The restore itself makes the backup, and has the lock.
    Locked,
}

impl Guard<'_> {
    pub fn of_places(journal: &Journal) -> Guard<'static> {
        Guard::Places(journal.jobs.iter().map(|job| job.id.clone()).collect())
    }

    /// Fails with [`Overtaken`] if the files of the `inventory` may have been restored since the backup began.
    pub fn check(&self, api: &Connection, inventory: &[Entry]) -> Result<()> {
        match self {
            Guard::Cluster(loan) => loan.check_unused(api)?,
            Guard::Places(earlier) => {
                ensure!(!is_disturbed(&Journal::load(api)?.jobs, earlier, inventory), Overtaken)
            }
            Guard::Locked => {}
        }
        Ok(())
    }
}

fn is_disturbed(jobs: &[Job], earlier: &BTreeSet<String>, inventory: &[Entry]) -> bool {
    let overlaps = |place: &Place, entry: &Entry| {
        let is_nested = entry.host.as_ref().is_some_and(|host| {
            let (saved, restored) = (Path::new(&host.path), Path::new(&place.path));
            host.node == place.node
                && !place.path.is_empty()
                && (saved.starts_with(restored) || restored.starts_with(saved))
        });
        place.key == entry.key || is_nested
    };

    let mut places =
        jobs.iter().filter(|job| !earlier.contains(&job.id) && !job.is_cancelled).flat_map(|job| &job.places);
    places.any(|place| inventory.iter().any(|entry| overlaps(place, entry)))
}

/// Whether the `jobs` that are new or have changed since the `earlier` ones were read all belong to updates, and there
/// are some.
pub(super) fn has_only_updates(jobs: &[Job], earlier: &[Job]) -> bool {
    let mut new = jobs.iter().filter(|job| !earlier.contains(job)).peekable();
    let is_harmless = |job: &Job| {
        let entry = jobs.iter().find(|entry| entry.id == job.entry_id());
        entry.is_some_and(|entry| entry.update.is_some())
    };
    new.peek().is_some() && new.all(is_harmless)
}

#[cfg(test)]
mod tests {
    use application::jobs::Kind;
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
            let place = Place { key: key.into(), node: node.into(), path: path.into(), ..Place::default() };
            let job = Job { id: id.into(), places: vec![place], ..Job::default() };
            assert_eq!(is_disturbed(&[job], &["earlier".into()].into(), &inventory), expected, "{id} {key}");
        }
    }

    #[test]
    fn a_backup_starts_again_after_an_update_unless_a_restore_has_interrupted_it_too() {
        let job = |id: &str, kind| Job { id: id.into(), kind, ..Job::default() };
        let update = Job { update: Some(true.into()), ..job("update", Kind::Step) };
        let step = Job { part_of: Some("update".into()), ..job("step", Kind::Step) };
        let earlier = [job("earlier", Kind::Restore)];

        for (new, expected) in [
            (vec![update.clone(), step], true),
            (vec![update, job("restore", Kind::Restore)], false),
            (vec![], false),
        ] {
            let jobs = [&earlier[..], &new].concat();
            assert_eq!(has_only_updates(&jobs, &earlier), expected, "{new:?}");
        }
    }
}
