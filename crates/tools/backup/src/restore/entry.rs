//! The journal entry of a restore, which is open from before the restore's first change until after its last.

use std::collections::BTreeSet;

use anyhow::Result;
use application::advice;
use journal::{Entry, Journal, Scope, Work};
use recovery::entry::OpenEntry;
use recovery::roots::Root;

use super::request::Subject;
use super::source::Restore;
use crate::application_data::{read_applications, scopes_of};

/// The name among [`Entry::subjects`] by which the journal entry of a whole cluster's restore is recognized. A restore
/// of lost volumes has the same subject, because only those volumes are left to restore once the restored cluster runs.
pub const CLUSTER: &str = "the cluster";

/// The part of the cluster that a restore changes, as its journal entry records it.
pub struct Extent {
    /// The names of the things that are restored, such as `the namespace shop`. A later restore finds an interrupted
    /// entry by these names. See [`Work::Restore`].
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

        let restore = Work::Restore {
            subjects: extent.subjects,
            backup: Some(self.source.backup.name.clone()),
            filled: BTreeSet::new(),
            kept_nodes: self.request.keep_node.clone(),
        };
        let mut entry = Entry::new(restore, self.command(), extent.scopes);
        if !extent.has_work && Journal::load(self.api)?.continued_by(&entry).is_none() {
            return work();
        }

        // A whole cluster's restore has put its snapshot in place already.
        if self.request.is_whole_cluster() {
            entry.begin_changes();
        }
        self.entry.replace(Some(OpenEntry::open_as_planned(self.api, Some(self.lock), entry)?));

        let outcome = work();
        let Some(entry) = self.entry.take() else { return outcome };
        match outcome {
            Ok(value) => self.close(entry).map(|()| value),
            Err(error) => {
                if let Err(also) = close_if_unchanged(entry) {
                    terminal::note!("warning: failed to record the end of the restore: {also:#}");
                }
                Err(error)
            }
        }
    }

    /// The ID of the journal's open record of this whole restore (its entry). The records of single writes name it in
    /// `part_of`. `None` if no entry is open.
    pub fn entry_id(&self) -> Option<String> {
        self.entry.borrow().as_ref().map(|entry| entry.entry().id.clone())
    }

    /// Verifies that this command still has its lock, and records in the journal entry that the restore has begun to
    /// change things. The entry cannot be cancelled afterwards. Call this before any change that the executor does not
    /// record itself.
    pub fn begin_changes(&self) -> Result<()> {
        self.lock.verify()?;
        self.entry.borrow_mut().iter_mut().try_for_each(OpenEntry::begin_changes)
    }

    /// Records in the journal entry that the volume or host path with this `key` has got the backup's files. Only a
    /// whole cluster's restore records this. See [`Work::Restore`].
    pub fn record_filled(&self, key: &str) -> Result<()> {
        match self.entry.borrow_mut().as_mut().filter(|_| self.request.is_whole_cluster()) {
            Some(entry) => entry.record(|entry| {
                if let Work::Restore { filled, .. } = &mut entry.work {
                    filled.insert(key.to_owned());
                }
            }),
            None => Ok(()),
        }
    }

    /// Whether any attempt at this restore has recorded, with [`Restore::record_filled`], that the volume or host path
    /// with this `key` has got the backup's files.
    pub fn has_filled(&self, key: &str) -> bool {
        let is_filled = |work: &Work| matches!(work, Work::Restore { filled, .. } if filled.contains(key));
        self.entry.borrow().as_ref().is_some_and(|entry| is_filled(&entry.entry().work))
    }

    /// Closes the journal `entry`, and also the other interrupted entries whose work this restore has done.
    fn close(&self, entry: OpenEntry) -> Result<()> {
        let own = entry.entry();
        Journal::edit(self.api, |journal| {
            let done = journal.entries().filter(|other| other.id != own.id && other.is_continued_by(own));
            let done: Vec<String> = done.map(|other| other.id.clone()).collect();
            done.iter().for_each(|id| journal.close(id));
        })?;
        entry.close()
    }
}

/// Closes the journal `entry` of a failed restore if the restore has changed nothing. Otherwise leaves the entry open,
/// and prints how to continue or abandon it.
fn close_if_unchanged(entry: OpenEntry) -> Result<()> {
    let stored = entry.load()?;
    if !stored.has_changed() {
        return entry.close();
    }

    if let Some(command) = stored.abandon_command().map(advice::isopod) {
        terminal::note!(
            "note: the restore counts as unfinished until you repeat it, with this backup or another. To give it up \
             instead, run: {command}"
        );
    }
    Ok(())
}
