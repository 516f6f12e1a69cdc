//! Finds the places that an update can save. A copy on the nodes follows nearly the same rules as a backup.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;

use anyhow::{Result, bail};
use recovery::connection::Connection;
use recovery::roots::{HostPath, Root};
use recovery::update_copy::Original;
use volume_copy::{HostPathState, client};

use crate::application_data::ApplicationData;
use crate::config::Config;
use crate::inventory::admission::{Admission, admit};
use crate::inventory::{
    Inventory, InventoryItem, NOT_REQUESTED, Objects, Rule, State, exclusions, inner_disks,
};
use crate::status::Status;

/// The places of an application that an update does not save, with a sentence for each.
#[derive(Default)]
pub struct UnsavedData {
    /// All such places.
    pub left_out: Vec<String>,
    /// The places that cannot be saved, and that their owner has not excluded either.
    pub unsaveable: Vec<String>,
}

impl UnsavedData {
    /// Removes from `data` what an [`super::UpdateBackup`] with this `config` does not save.
    pub fn take_from(
        data: &mut ApplicationData,
        config: Option<&Config>,
        api: &Connection,
    ) -> Result<UnsavedData> {
        let (_, mut inventory) = places_of(api, data)?;
        if config.is_none() {
            include_host_paths(&mut inventory);
        }

        let problem = |place: &InventoryItem| match place.state_if_skipped()? {
            State::Problem(why) => Some(format!("{}: {why}", place.label)),
            _ => None,
        };
        let unsaveable = inventory.0.iter().filter_map(problem).collect();
        Ok(UnsavedData { left_out: data.keep_covered_by(&inventory), unsaveable })
    }
}

fn places_of(api: &Connection, data: &ApplicationData) -> Result<(Objects, Inventory)> {
    let mut objects = Objects::read(api)?;
    objects.try_templates(api);

    let mut inventory = Inventory::of(&objects, &Status::load(api)?.inventory);
    inventory.0.retain(|place| data.includes(place));
    Ok((objects, inventory))
}

/// A backup takes a pod's host path off its machine only on request. A copy stays there, and needs no request.
fn include_host_paths(inventory: &mut Inventory) {
    for place in &mut inventory.0 {
        if matches!(&place.rule, Rule::Uncovered(why) if why == NOT_REQUESTED) {
            place.rule = Rule::Save;
        }
    }
}

/// The places of `data` that have files, and the disks that are mounted within them. Fails if one cannot be copied.
pub(super) fn find(api: &Connection, data: &ApplicationData) -> Result<Vec<Original>> {
    let examine = |host: &HostPath| {
        anyhow::Ok(client::find_host_path(api.connect(&host.node)?, Path::new(&host.path))?)
    };
    let (objects, mut inventory) = places_of(api, data)?;
    include_host_paths(&mut inventory);

    let mut pending = VecDeque::from(inventory.0);
    let mut seen = BTreeSet::new();
    let mut directories: Vec<CopiedDirectory> = Vec::new();
    let mut originals = Vec::new();
    while let Some(place) = pending.pop_front() {
        let (root, found) = match (&place.root, place.state_if_skipped()) {
            _ if !seen.insert(place.key.clone()) => continue,
            (_, Some(State::Excluded(_))) => continue,
            (_, Some(State::Problem(why))) => bail!("cannot copy {}: {why}", place.label),
            (Some(root @ Root::Host(host)), _) => (root, Some(examine(host)?)),
            (Some(root), _) => (root, None),
            (None, _) => continue,
        };
        let excluded = exclusions::within(&place, &objects);

        if let Some(found) = found {
            match admit(&place, &found, false, &[]) {
                Admission::Save => pending.extend(inner_disks::find(&place, &objects, &[], examine)?),
                Admission::Skip(State::Problem(why)) | Admission::Miss(why) => {
                    bail!("cannot copy {}: {why}", place.label)
                }
                Admission::Skip(_) | Admission::Forget => continue,
            }

            let host = root.location();
            if directories.iter().any(|outer| outer.contains(&host, &found.real_path)) {
                continue;
            }
            if excluded.is_empty() {
                directories.push(CopiedDirectory { host, found });
            }
        }
        originals.push(Original { root: root.clone(), excluded });
    }
    Ok(originals)
}

/// A host path that is copied with all that is on its disk.
struct CopiedDirectory {
    host: HostPath,
    found: HostPathState,
}

impl CopiedDirectory {
    /// Whether its copy has the files of `inner`, whose links lead to `real_path`.
    fn contains(&self, inner: &HostPath, real_path: &Path) -> bool {
        let Ok(relative) = real_path.strip_prefix(&self.found.real_path) else { return false };
        inner.node == self.host.node
            && Path::new(&inner.path).starts_with(&self.host.path)
            && !self.found.inner_mounts.iter().any(|mount| relative.starts_with(mount))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_within_a_copied_directory_needs_a_copy_only_if_its_files_are_elsewhere() {
        let host = |node: &str, path: &str| HostPath { node: node.into(), path: path.into() };
        let found = HostPathState {
            real_path: "/srv/blog".into(),
            inner_mounts: vec!["disk".into()],
            ..Default::default()
        };
        let outer = CopiedDirectory { host: host("a", "/srv/blog"), found };

        for (node, path, real_path, is_contained) in [
            ("a", "/srv/blog/db", "/srv/blog/db", true),
            ("b", "/srv/blog/db", "/srv/blog/db", false),
            ("a", "/srv/blogs", "/srv/blogs", false),
            ("a", "/srv/blog/link", "/mnt/photos", false),
            ("a", "/srv/blog/disk/db", "/srv/blog/disk/db", false),
        ] {
            assert_eq!(
                outer.contains(&host(node, path), Path::new(real_path)),
                is_contained,
                "{node}:{path}"
            );
        }
    }
}
