//! Finds the newest saved copy of a root, so that a backup fetches only the changes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use recovery::roots::Root;
use recovery::say;

use super::parent::Parent;
use super::stored_listing;
use crate::catalog::{Backup, Catalog, State, TREE};
use crate::index::{Index, StoredTree};
use crate::lineage::Lineage;
use crate::restic::Restic;

/// The backups that a new one builds on.
pub struct Earlier<'a> {
    pub catalog: &'a Catalog,
    /// The indexes that were read so far, by their backups' names.
    indexes: Mutex<BTreeMap<String, Index>>,
}

impl<'a> Earlier<'a> {
    pub fn new(catalog: &'a Catalog) -> Earlier<'a> {
        Earlier { catalog, indexes: Mutex::default() }
    }

    /// Also builds on the unfinished backup of this `name`, whose `index` is not in the repository.
    pub fn with_unfinished(catalog: &'a Catalog, name: &str, index: Index) -> Earlier<'a> {
        Earlier { catalog, indexes: Mutex::new([(name.to_owned(), index)].into()) }
    }

    /// The cluster's newest copy that has a listing. That of an interrupted backup serves too, but none that a repair
    /// has rewritten.
    pub(super) fn parent(&self, restic: &Restic, lineage: &Lineage, root: &Root) -> Parent {
        let name = root.stored_name();
        let mut own = self.catalog.0.iter().rev().filter(|backup| backup.is_past_of(lineage));

        match own.find_map(|backup| self.parent_in(restic, backup, &name).transpose()) {
            Some(Ok(parent)) => parent,
            Some(Err(error)) => {
                say!(
                    "warning: all files of {root} are read again, as their last listing is unreadable: {error:#}"
                );
                Parent::default()
            }
            None => Parent::default(),
        }
    }

    /// The root's copy in this very `backup`. Fails unless that copy is a tree with a listing.
    pub(super) fn exact_parent(&self, restic: &Restic, backup: &Backup, root: &Root) -> Result<Parent> {
        let parent = self.parent_in(restic, backup, &root.stored_name())?;
        let usable = parent.filter(|parent| parent.snapshot.is_some());
        usable.with_context(|| format!("the first copy of {root} is no tree with a listing"))
    }

    /// `None` if the backup has no listing of the tree.
    fn parent_in(&self, restic: &Restic, backup: &Backup, name: &str) -> Result<Option<Parent>> {
        let mut parent = Parent::default();
        let add = |record, inode| parent.add(&record, inode);

        let id = if let Some(listing) = backup.find(&stored_listing::file_name(name)) {
            stored_listing::read(restic.read(listing)?, add)?;
            listing.tag(TREE).filter(|_| !listing.is_rewritten()).map(str::to_owned)
        } else if let Some(StoredTree { listing: Some(listing), snapshot, .. }) =
            self.tree(restic, backup, name)?
        {
            listing.read(add)?;
            Some(snapshot)
        } else {
            return Ok(None);
        };

        let snapshot =
            id.and_then(|id| backup.snapshots.iter().find(|snapshot| snapshot.id.starts_with(&id)));
        Ok(Some(snapshot.map(|snapshot| parent.of_snapshot(snapshot.id.clone())).unwrap_or_default()))
    }

    fn tree(&self, restic: &Restic, backup: &Backup, name: &str) -> Result<Option<StoredTree>> {
        if backup.find(name).is_none() {
            return Ok(None);
        }

        let mut indexes = self.indexes.lock();
        let index = match indexes.entry(backup.name.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(_) if backup.state() == State::Unfinished => return Ok(None),
            Entry::Vacant(unknown) => unknown.insert(backup.index(restic)?),
        };
        Ok(index
            .contents()
            .find(|(_, content)| content.file == name)
            .and_then(|(_, content)| content.tree.clone()))
    }
}
