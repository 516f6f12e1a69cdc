//! Shares the repository's room among the places, so that one that does not fit costs no other its backup.
//!
//! Each group is measured before its upload. A small one is saved at once, and the large ones follow by size. The
//! measure is only an upper bound, since restic compresses and deduplicates. So a group that seems too large is still
//! tried, and its data is deleted again if the repository fills up.

use std::collections::BTreeSet;

use ::application::advice;
use anyhow::{Context, Result};
use jiff::Timestamp;
use journal::lock::Overtaken;
use recovery::roots::Root;
use recovery::say;
use terminal::command;

use super::places::{Saving, StalledNodes};
use super::{Guard, Run};
use crate::catalog::Catalog;
use crate::files::stored_listing;
use crate::inventory::{EXCLUDE, InventoryItem, Objects, State};
use crate::repository_use::RepositoryUse;
use crate::status::Status;

/// Begins the problem of a place. The next backup recognizes it.
const NO_ROOM: &str = "it does not fit into the repository";
/// A tenth of the free space remains for the backup's index and for restic's own files, within these bounds.
const RESERVE_BYTES_MIN: u64 = 1 << 20;
const RESERVE_BYTES_MAX: u64 = 512 << 20;
/// Up to this size, a group counts as small if the repository cannot be measured.
const SMALL_BYTES_MAX: u64 = 256 << 20;

/// What one attempt to save a group may take.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Allowance {
    /// A group with more to upload is only measured.
    pub upload_bytes: u64,
    pub kept_free: u64,
}

impl Allowance {
    pub const UNLIMITED: Allowance = Allowance { upload_bytes: u64::MAX, kept_free: 0 };

    /// An equal share of the `free` bytes, so that all `groups` fit if none takes more.
    fn share(free: Option<u64>, groups: usize) -> Allowance {
        let Some(free) = free else { return Allowance { upload_bytes: SMALL_BYTES_MAX, kept_free: 0 } };
        let kept_free = (free / 10).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX);
        Allowance { upload_bytes: free.saturating_sub(kept_free) / groups.max(1) as u64, kept_free }
    }

    /// For a large group: all but the reserve, and the room of the small roots in the groups that still wait.
    fn rest(self, waiting: &[Unsaved]) -> Allowance {
        let sizes = waiting.iter().flat_map(|group| &group.0).map(|(_, bytes)| *bytes);
        let small: u64 = sizes.filter(|bytes| *bytes <= self.upload_bytes).sum();
        Allowance { upload_bytes: u64::MAX, kept_free: self.kept_free + small }
    }
}

/// The roots of a group that has had no room so far, each with the bytes that it has to upload at most.
pub(super) struct Unsaved(pub Vec<(Root, u64)>);

impl Unsaved {
    fn roots(&self) -> Vec<Root> {
        self.0.iter().map(|(root, _)| root.clone()).collect()
    }

    fn bytes(&self) -> u64 {
        self.0.iter().map(|(_, bytes)| bytes).sum()
    }

    fn largest(&self) -> usize {
        (0..self.0.len()).max_by_key(|position| self.0[*position].1).unwrap_or_default()
    }

    /// Storage that hangs must not keep the node's own disks from being saved.
    fn rank(&self) -> (bool, u64) {
        (self.0.iter().any(|(root, _)| root.mounted().is_some()), self.bytes())
    }
}

/// What decides the fate of a place that does not fit.
pub(super) struct Facts<'a> {
    pub places: &'a [InventoryItem],
    pub objects: &'a Objects,
    pub status: &'a Status,
    /// The keys of the places of which an earlier backup has a copy.
    pub saved_before: &'a BTreeSet<&'a str>,
}

impl Run<'_> {
    /// The roots of a group are on one node, and are saved as of one instant.
    pub(super) fn save_groups(
        &mut self,
        groups: Vec<Vec<Root>>,
        saving: &Saving<'_>,
        facts: &Facts<'_>,
    ) -> Result<()> {
        let share = Allowance::share(self.restic.free_bytes(), groups.len());
        let mut stalled = StalledNodes::default();
        let mut waiting = Vec::new();
        for group in groups {
            waiting.extend(self.try_group(group, share, saving, &mut stalled)?);
        }

        // These groups were measured, so their disks are not the ones that have stalled.
        let mut stalled = StalledNodes::default();
        while let Some(next) = (0..waiting.len()).min_by_key(|position| waiting[*position].rank()) {
            let group = waiting.remove(next);
            let unsaved = if self.is_hopeless(&group, saving.earlier.catalog, facts) {
                Some(group)
            } else {
                self.try_group(group.roots(), share.rest(&waiting), saving, &mut stalled)?
            };
            if let Some(group) = unsaved {
                waiting.extend(self.give_up_largest(group, facts)?);
            }
        }
        Ok(())
    }

    /// Filling the disk in vain can take hours, so scheduled backups do that only once a week for a new place.
    fn is_hopeless(&self, group: &Unsaved, earlier: &Catalog, facts: &Facts<'_>) -> bool {
        let (root, bytes) = &group.0[group.largest()];
        let key = root.key();
        let had_no_room = facts.status.inventory.iter().any(|entry| {
            entry.key == key && matches!(&entry.state, State::Problem(why) if why.starts_with(NO_ROOM))
        });

        let week = |time: Timestamp| time.strftime("%G-%V").to_string();
        let mut own = earlier.past_of(&self.backup.lineage);
        self.is_scheduled
            && had_no_room
            && !facts.saved_before.contains(&*key)
            && own.any(|backup| backup.is_of_whole_cluster() && week(backup.began) == week(self.backup.began))
            && self.restic.ensure_free(*bytes).is_err()
    }

    /// Records that the largest root does not fit. Returns the others if they can be saved without it.
    fn give_up_largest(&mut self, mut group: Unsaved, facts: &Facts<'_>) -> Result<Option<Unsaved>> {
        let (root, bytes) = group.0.remove(group.largest());
        let key = root.key();
        let place = facts.places.iter().find(|place| place.key == key).context("the place is unknown")?;

        let mut why = NO_ROOM.to_owned();
        if let Some(free) = self.restic.free_bytes().filter(|_| bytes > 0) {
            why += &format!(" ({} to upload, {} free)", terminal::size(bytes), terminal::size(free));
        }
        why += &format!(". Make room there, or exclude it: {}", exclusion(place, facts.objects));
        self.miss(std::slice::from_ref(&root), anyhow::Error::msg(why.clone()))?;
        // A command that is cut short could exclude the directory above.
        self.settle(&root, State::Problem(why));

        // A restore would put its earlier copy beside new copies of the others, such as a database beside a later log.
        if facts.saved_before.contains(&*key) && !group.0.is_empty() {
            let why = anyhow::anyhow!("it is saved only together with {root}, which does not fit");
            return self.miss(&group.roots(), why).map(|()| None);
        }
        Ok(Some(group).filter(|group| !group.0.is_empty()))
    }

    /// Deletes what this backup has uploaded under these names, so that the rest has room.
    pub(super) fn discard(&mut self, names: &[String], guard: &Guard<'_>) {
        if let Err(error) = self.try_discard(names, guard) {
            say!("warning: failed to free space in the backup repository: {error:#}");
            self.prune_deferred_since.get_or_insert(self.backup.began);
        }
    }

    fn try_discard(&self, names: &[String], guard: &Guard<'_>) -> Result<()> {
        let _deleting =
            RepositoryUse::try_delete(self.config)?.context("a restore or a verification is reading it")?;
        self.restic.remove_stale_locks()?;

        let files: Vec<String> = names
            .iter()
            .flat_map(|name| [format!("{name}.tar"), stored_listing::file_name(name), name.clone()])
            .collect();
        let catalog = Catalog::read(self.restic)?;
        let own = catalog.0.iter().filter(|backup| backup.name == self.backup.name);
        let snapshots = own.flat_map(|backup| &backup.snapshots);
        let failed = snapshots.filter(|snapshot| files.iter().any(|file| file == snapshot.file()));
        self.restic.forget(&failed.collect::<Vec<_>>())?;

        self.restic.discard_failed_uploads(|| {
            RepositoryUse::is_awaited(self.config)
                || guard.check(self.api, &self.index.inventory).is_err_and(|error| error.is::<Overtaken>())
        })
    }
}

/// The command that makes backups leave out a place. All who use the place must agree.
fn exclusion(place: &InventoryItem, objects: &Objects) -> String {
    let Some(root) = &place.root else { return String::new() };
    let mut commands = Vec::new();
    let mut namespaces = place.namespaces.clone();

    for volume in place.volumes.iter().chain(root.volume()) {
        let (namespace, claim) = volume.claim();
        namespaces.remove(namespace);
        let owner = match objects.claim_of(&volume.0) {
            Some(_) => command!("pvc -n", namespace, claim),
            None => command!("pv", volume.name()),
        };
        commands.push(advice::kubectl(command!("annotate --overwrite", ..owner, "isopod.io/backup=false")));
    }

    for namespace in namespaces {
        // A comma would end the entry.
        let path = root.path().replace(',', "*");
        let annotation = match recovery::typed::annotation(objects.scope(&namespace), EXCLUDE) {
            Some(listed) => format!("{EXCLUDE}={},{path}", listed.trim().replace('\n', ",")),
            None => format!("{EXCLUDE}={path}"),
        };
        commands.push(advice::kubectl(command!("annotate --overwrite namespace", namespace, annotation)));
    }
    commands.join(" && ")
}

#[cfg(test)]
mod tests {
    use recovery::roots::HostPath;
    use recovery::testing::typed;
    use recovery::volumes::Volume;
    use serde_json::json;

    use super::*;
    use crate::inventory::Rule;

    fn host(path: &str) -> Root {
        Root::Host(HostPath { node: "a".into(), path: path.into() })
    }

    #[test]
    fn a_large_group_leaves_room_for_the_index_and_for_the_small_roots_that_wait() {
        let share = Allowance::share(Some(100_000_000), 3);
        assert_eq!(share, Allowance { upload_bytes: 30_000_000, kept_free: 10_000_000 });

        let media = Unsaved(vec![(host("/config"), 2_000_000), (host("/films"), 900_000_000)]);
        assert_eq!(media.largest(), 1);
        assert_eq!(share.rest(&[media]), Allowance { upload_bytes: u64::MAX, kept_free: 12_000_000 });
    }

    #[test]
    fn the_advice_keeps_other_exclusions_and_names_the_claim_of_a_volume() {
        let volume = json!({"metadata": {"name": "pvc-1"},
            "spec": {"claimRef": {"namespace": "media", "name": "films", "uid": "1"}}});
        let objects = Objects {
            namespaces: typed(json!([{"metadata": {"name": "media", "annotations": {EXCLUDE: "/cache\n"}}}])),
            claims: typed(json!([{"metadata": {"namespace": "media", "name": "films", "uid": "1"}}])),
            ..Objects::default()
        };

        for (root, expected) in [
            (host("/my films"), "namespace media 'isopod.io/backup-exclude=/cache,/my films'"),
            (Root::Volume(Volume(typed(volume))), "pvc -n media films isopod.io/backup=false"),
        ] {
            let place = InventoryItem {
                key: root.key(),
                label: root.to_string(),
                root: Some(root),
                namespaces: ["media".into()].into(),
                volumes: Vec::new(),
                rule: Rule::Save,
            };
            assert_eq!(exclusion(&place, &objects), format!("kubectl annotate --overwrite {expected}"));
        }
    }
}
