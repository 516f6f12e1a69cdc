//! The journal entry of a restore, which is open from before the restore's first change until after its last.

use std::collections::BTreeSet;

use anyhow::Result;
use application::jobs::{Job, Kind, Scope};
use recovery::entry::Entry;
use recovery::journal::Journal;
use recovery::roots::Root;

use super::request::Subject;
use super::source::Restore;
use crate::application_data::{read_applications, scopes_of};

/// The name in [`Job::subjects`] by which the journal entry of a whole cluster's restore is recognized. A restore of
/// lost volumes has the same subject, because only those volumes are left to restore once the restored cluster runs.
pub const CLUSTER: &str = "the cluster";

/// The part of the cluster that a restore changes, as its journal entry records it.
pub struct Extent {
    /// The names of the things that are restored, such as `the namespace shop`. A later restore finds an interrupted
    /// entry by these names. See [`Job::subjects`].
    pub subjects: BTreeSet<String>,
    /// The cluster, namespaces or applications that the entry changes, and so locks.
    pub scopes: BTreeSet<Scope>,
    /// False if the plan has nothing to do. The restore then opens no new entry, but closes an interrupted one.
    pub has_work: bool,
}

impl Restore<'_> {
    /// The [`Extent`] (what the journal entry names and locks) of everything that the request names: the cluster, a
    /// namespace, or some Secrets and ConfigMaps. `has_work` is false if the plan has nothing to do.
    pub fn extent(&self, has_work: bool) -> Extent {
        let Some(namespace) = self.request.scope() else {
            return Extent { subjects: [CLUSTER.into()].into(), scopes: [Scope::Cluster].into(), has_work };
        };

        let subjects = match &self.request.subject {
            Subject::Values(names) => names.iter().map(|name| format!("{name} in {namespace}")).collect(),
            _ => [format!("the namespace {namespace}")].into(),
        };
        Extent { subjects, scopes: [Scope::Namespace(namespace.into())].into(), has_work }
    }

    /// The [`Extent`] (what the journal entry names and locks) of a restore that changes only the volumes and host
    /// paths in `roots`, and the applications that use them. `has_work` is false if the plan has nothing to do.
    pub fn extent_of_roots<'r>(
        &self,
        roots: impl Iterator<Item = &'r Root>,
        has_work: bool,
    ) -> Result<Extent> {
        let listing = read_applications(self.api)?;
        let mut extent = Extent { subjects: BTreeSet::new(), scopes: BTreeSet::new(), has_work };

        for place in roots.map(Root::in_journal) {
            extent.scopes.extend(scopes_of(&listing, &place, self.request.scope().unwrap_or_default()));
            extent.subjects.insert(place.label);
        }
        Ok(extent)
    }

    /// The arguments of the `isopod` command that continues this restore, beginning with `backup restore`.
    pub fn command(&self) -> Vec<String> {
        let arguments = self.request.arguments(&self.source.backup.name);
        ["backup", "restore"].map(str::to_owned).into_iter().chain(arguments).collect()
    }

    /// Runs `work` with the restore's journal entry (its record as unfinished work) open, and closes the entry
    /// afterwards. An interrupted entry whose subjects `extent` covers is continued. In a nested call, `work` is a part
    /// of the outer call's entry.
    ///
    /// If `work` fails after a change, the entry stays open. If `extent` has no work and continues nothing, `work` runs
    /// without an entry.
    pub fn in_entry<T>(&self, extent: Extent, work: impl FnOnce() -> Result<T>) -> Result<T> {
        if self.entry_id().is_some() {
            return work();
        }

        let journal = Journal::load(self.api)?;
        let interrupted = interrupted(&journal.jobs, &extent.subjects).next_back().cloned();
        if interrupted.is_none() && !extent.has_work {
            return work();
        }

        let job = Job {
            kind: Kind::Restore,
            command: self.command(),
            source: Some(self.source.backup.name.clone()),
            subjects: extent.subjects,
            scopes: extent.scopes,
            // A whole cluster's restore has put its snapshot in place already. A continued entry keeps the record of
            // its earlier changes.
            has_changed: self.request.is_whole_cluster(),
            ..interrupted.unwrap_or_default()
        };
        self.entry.replace(Some(Entry::open_as_planned(self.api, self.lock, job)?));

        let outcome = work();
        let Some(entry) = self.entry.take() else { return outcome };
        match outcome {
            Ok(value) => self.close(entry).map(|()| value),
            Err(error) => {
                if let Err(also) = self.close_if_unchanged(entry) {
                    terminal::note!("warning: failed to record the end of the restore: {also:#}");
                }
                Err(error)
            }
        }
    }

    /// The ID of the journal's open record of this whole restore (its entry). The records of single writes name it in
    /// `part_of`. `None` if no entry is open.
    pub fn entry_id(&self) -> Option<String> {
        self.entry.borrow().as_ref().map(|entry| entry.job().id.clone())
    }

    /// Verifies that this command still has its lock, and records in the journal entry that the restore has begun to
    /// change things. The entry cannot be cancelled afterwards. Call this before any change that the executor does not
    /// record itself.
    pub fn begin_changes(&self) -> Result<()> {
        self.lock.verify()?;
        match self.entry.borrow_mut().as_mut() {
            Some(entry) if !entry.job().has_changed => entry.record(|job| job.has_changed = true),
            _ => Ok(()),
        }
    }

    /// Records in the journal entry that the volume or host path with this `key` has got the backup's files. Only a
    /// whole cluster's restore records this. See [`Job::filled`].
    pub fn record_filled(&self, key: &str) -> Result<()> {
        match self.entry.borrow_mut().as_mut().filter(|_| self.request.is_whole_cluster()) {
            Some(entry) => entry.record(|job| job.filled.extend([key.to_owned()])),
            None => Ok(()),
        }
    }

    /// Whether any attempt at this restore has recorded, with [`Restore::record_filled`], that the volume or host path
    /// with this `key` has got the backup's files.
    pub fn has_filled(&self, key: &str) -> bool {
        self.entry.borrow().as_ref().is_some_and(|entry| entry.job().filled.contains(key))
    }

    /// Closes the journal `entry`, and also the other interrupted entries whose work this restore has done.
    fn close(&self, entry: Entry) -> Result<()> {
        let own = entry.job();
        let mut journal = Journal::load(self.api)?;
        let others = interrupted(&journal.jobs, &own.subjects).filter(|job| job.id != own.id);
        let done: Vec<String> = others.map(|job| job.id.clone()).collect();

        if !done.is_empty() {
            done.iter().for_each(|id| journal.close_superseded(id));
            journal.save(self.api)?;
        }
        entry.close()
    }

    /// Closes the journal `entry` of a failed restore if the restore has changed nothing. Otherwise leaves the entry
    /// open, and tells the user how to continue or abandon it.
    fn close_if_unchanged(&self, entry: Entry) -> Result<()> {
        let own = entry.job();
        let journal = Journal::load(self.api)?;
        if !journal.has_changed(own) {
            return entry.close();
        }

        if let Some(command) = own.way_to_abandon() {
            terminal::note!(
                "note: the restore counts as unfinished until you repeat it, with this backup or another. To give it \
                 up instead, run: {command}"
            );
        }
        Ok(())
    }
}

/// The journal's records among `jobs` that are parts of `entry`, the record of a whole restore.
fn steps<'a>(jobs: &'a [Job], entry: &'a Job) -> impl Iterator<Item = &'a Job> {
    jobs.iter().filter(|job| job.part_of.as_ref() == Some(&entry.id))
}

/// The unfinished journal entries that a restore of `subjects` (names such as `the namespace shop`) completes, whatever
/// its backup and flags. These are the entries of restores whose subjects are all among `subjects`. The oldest entry is
/// first.
pub fn interrupted<'a>(
    jobs: &'a [Job],
    subjects: &'a BTreeSet<String>,
) -> impl DoubleEndedIterator<Item = &'a Job> {
    let entries = jobs.iter().filter(|job| {
        job.kind == Kind::Restore && !job.subjects.is_empty() && job.subjects.is_subset(subjects)
    });
    entries.filter(|entry| !entry.is_finished() || steps(jobs, entry).any(|step| !step.is_finished()))
}

#[cfg(test)]
mod tests {
    use application::jobs::Place;

    use super::*;

    fn subjects(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| name.to_string()).collect()
    }

    fn continued(jobs: &[Job], names: &[&str]) -> Vec<String> {
        interrupted(jobs, &subjects(names)).map(|job| job.id.clone()).collect()
    }

    #[test]
    fn a_restore_continues_only_the_entries_whose_work_it_does_in_full() {
        let entry = |id: &str, names: &[&str], is_open| Job {
            id: id.into(),
            kind: Kind::Restore,
            subjects: subjects(names),
            is_open,
            ..Job::default()
        };
        let jobs = [
            entry("closed", &["shop/a"], false),
            entry("one", &["shop/a"], true),
            entry("both", &["shop/a", "shop/b"], true),
            entry("update", &[], true),
        ];

        assert_eq!(continued(&jobs, &["shop/a"]), ["one"]);
        assert_eq!(continued(&jobs, &["shop/a", "shop/b"]), ["one", "both"]);
        assert!(continued(&jobs, &["shop/b", "the namespace shop"]).is_empty());
    }

    #[test]
    fn a_closed_entry_is_continued_while_one_of_its_steps_is_unfinished() {
        let entry = Job {
            id: "first".into(),
            kind: Kind::Restore,
            subjects: subjects(&["the cluster"]),
            ..Job::default()
        };
        let step = Job { part_of: Some("first".into()), places: vec![Place::default()], ..Job::default() };

        assert_eq!(continued(&[entry, step], &["the cluster"]), ["first"]);
    }
}
