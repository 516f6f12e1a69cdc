//! Saves the volumes and host paths, and records in the inventory what has become of each.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Result, ensure};
use recovery::mounts::{self, Holder, Mount};
use recovery::roots::{HostPath, Root};
use recovery::say;
use recovery::typed::{PersistentVolume, Pod};
use recovery::volumes::Volume;
use recovery::wait::Wait;
use volume_copy::client::{self, exists};
use volume_copy::exclusions::Exclusions;

use super::down_nodes::DownNodes;
use super::room::{Allowance, Facts, Unsaved};
use super::{Guard, Pass, Run, tolerate};
use crate::catalog::Catalog;
use crate::files::{self, Earlier, stored_listing};
use crate::index::{Content, SavedPath, SavedVolume};
use crate::inventory::admission::{self, Admission};
use crate::inventory::{
    self, Inventory, InventoryItem, Objects, Rule, State, exclusions, inclusions, inner_disks,
};
use crate::restic::{WriteFailed, is_repository_full};
use crate::status::Status;

/// The inventory has to fit into a ConfigMap.
const REASON_CHARS_MAX: usize = 200;

/// The nodes whose disk hangs. Each of their other volumes would delay the backup as long again.
#[derive(Default)]
pub(super) struct StalledNodes(BTreeSet<String>);

impl StalledNodes {
    fn attempt<T>(&mut self, node: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
        ensure!(!self.0.contains(node), "skipped, because node {node} has stalled");

        work().inspect_err(|error| {
            if error.root_cause().to_string() == volume_copy::STALLED {
                self.0.insert(node.to_owned());
            }
        })
    }
}

/// What is the same for all groups of a backup.
pub(super) struct Saving<'a> {
    /// By the key of each root.
    pub excluded: &'a BTreeMap<String, Exclusions>,
    pub earlier: &'a Earlier<'a>,
    pub guard: &'a Guard<'a>,
}

/// A group has more to upload than its [`Allowance`], so nothing was uploaded.
#[derive(Debug)]
struct Postponed;

impl std::fmt::Display for Postponed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("smaller places are saved first")
    }
}

/// What a node has at the path of a root.
#[derive(PartialEq)]
pub(super) enum Shape {
    Directory,
    File,
    Mount { identity: String, is_used_elsewhere: bool },
}

impl<'a> Run<'a> {
    pub(super) fn save_places(
        &mut self,
        guard: &Guard<'_>,
        earlier: &Catalog,
        status: &Status,
    ) -> Result<()> {
        let mut objects = Objects::read(self.api)?;
        self.down_nodes = DownNodes::among(&objects.nodes);
        objects.try_templates(self.api);
        let mut inventory = Inventory::of(&objects, &status.inventory);
        let mut of_other_applications = Vec::new();
        match self.application {
            Some(data) => {
                of_other_applications.extend(inventory.0.extract_if(.., |place| !data.includes(place)))
            }
            None => self.index.not_covered.extend(inventory.refused_paths(&objects)),
        }

        let mut pending = VecDeque::from(inventory.0);
        let past = earlier.past_of(&self.backup.lineage);
        let saved_before: BTreeSet<&str> = past.flat_map(|backup| backup.volumes().into_keys()).collect();

        let mut wanted = Vec::new();
        let mut places: Vec<InventoryItem> = Vec::new();
        while let Some(place) = pending.pop_front() {
            if places.iter().any(|known| known.key == place.key) {
                continue;
            }
            self.index.static_volumes.extend(place.volumes.iter().cloned());
            self.index.host_paths.extend(place.volumes.iter().map(|volume| volume.path().to_owned()));
            let admission = match self.journal.unfinished(&place.key).is_some() {
                true => Admission::Miss("its restore is unfinished".into()),
                false => self.admit(&place, saved_before.contains(&*place.key)),
            };
            tracing::debug!(place = place.label, rule = ?place.rule, ?admission, "decided whether to save a place");

            // Restores take an earlier copy only of what is listed as missing.
            if let Some(Root::Host(host)) = &place.root
                && admission.falls_back(saved_before.contains(&*place.key))
            {
                self.index.missing_paths.push(host.clone());
            }

            if let Some(Root::Volume(volume)) = &place.root
                && admission.falls_back(saved_before.contains(&*place.key))
            {
                self.index.missing.push(volume.clone());
            }

            if admission == Admission::Save {
                match self.disks_within(&place, &objects, status) {
                    Ok(disks) => pending.extend(disks),
                    Err(error) => self.fail(&format!("the disks inside {}", place.label), error)?,
                }
                wanted.push(place.clone());
            }
            self.enter(&place, admission)?;
            places.push(place);
        }

        let namespace = self.application.map(|data| data.namespace.as_str());
        let mut warnings =
            inclusions::warnings(&[&places[..], &of_other_applications].concat(), &objects, namespace);
        if self.application.is_none() {
            warnings.extend(exclusions::warnings(&places, &objects));
        }
        warnings.iter().for_each(|warning| say!("warning: {warning}"));

        let excluded =
            wanted.iter().map(|place| (place.key.clone(), exclusions::within(place, &objects))).collect();
        self.save_groups(
            inventory::groups(wanted.iter().collect(), &objects.pods),
            &Saving { excluded: &excluded, earlier: &Earlier::new(earlier), guard },
            &Facts { places: &wanted, objects: &objects, status, saved_before: &saved_before },
        )?;
        guard.check(self.api, &self.index.inventory)?;
        if self.application.is_some() {
            return Ok(());
        }
        self.guard_paths(&places, status);

        let new = self.index.paths.iter().filter(|saved| !saved_before.contains(&*saved.host.key()));
        let sizes: Vec<u64> = new.map(|saved| saved.content.bytes).collect();
        if !sizes.is_empty() {
            say!(
                "this is the first backup of {}, which adds {}. To leave one out, list it in its namespace's annotation {}",
                terminal::count(sizes.len(), "host path"),
                terminal::size(sizes.iter().sum()),
                inventory::EXCLUDE
            );
        }
        Ok(())
    }

    /// A connection for one request to a node. Fails at once if the node is down.
    fn connect(&self, node: &str) -> Result<UnixStream> {
        self.down_nodes.check(self.api, node).wait()?;
        self.api.connect(node)
    }

    fn disks_within(
        &self,
        place: &InventoryItem,
        objects: &Objects,
        status: &Status,
    ) -> Result<Vec<InventoryItem>> {
        let examine = |host: &HostPath| {
            anyhow::Ok(client::find_host_path(self.connect(&host.node)?, Path::new(&host.path))?)
        };
        let mut disks = inner_disks::find(place, objects, &status.inventory, examine)?;

        // The kubelet mounts every pod's volumes there.
        let is_own = |root: &Root| Path::new(root.path()).starts_with(&self.config.data_dir);
        disks.retain(|disk| !disk.root.as_ref().is_some_and(is_own));
        Ok(disks)
    }

    /// Has the nodes guard the host paths that were saved with files, and give up those that backups no longer cover.
    fn guard_paths(&self, places: &[InventoryItem], status: &Status) {
        let guard = |host: &HostPath, is_guarded| {
            let ask =
                || anyhow::Ok(client::guard(self.connect(&host.node)?, Path::new(&host.path), is_guarded)?);
            if let Err(error) = ask() {
                say!("warning: cannot set whether pods wait for {host} if it is lost: {error:#}");
            }
        };
        for SavedPath { host, content } in &self.index.paths {
            guard(host, content.tree.as_ref().is_none_or(|tree| tree.files > 0));
        }

        for entry in status.inventory.iter().filter(|entry| !matches!(entry.state, State::Excluded(_))) {
            let Some(host) = &entry.host else { continue };
            let place = places.iter().find(|place| place.key == entry.key);
            let has_node = self.api.node(&host.node).is_ok_and(|node| node.is_some());
            if has_node && place.is_none_or(|place| matches!(place.rule, Rule::Exclude(_))) {
                guard(host, false);
            }
            if entry.state == State::Saved && self.index.inventory.iter().all(|now| now.key != entry.key) {
                say!("note: {host} is no longer saved, because it is gone or no workload uses it");
            }
        }
    }

    fn admit(&self, place: &InventoryItem, was_saved: bool) -> Admission {
        let (root, skipped) = match (&place.root, place.state_if_skipped()) {
            (Some(root @ Root::Host(_)), skipped @ (None | Some(State::Problem(_)))) => (root, skipped),
            (_, skipped) => return skipped.map_or(Admission::Save, Admission::Skip),
        };

        let mut own = vec![self.config.data_dir.clone(), self.restic.location().into()];
        own.extend(self.config.flags.second_repository().map(Into::into));
        let own = if root.node() == self.config.node_name { &own[..] } else { &[] };
        let find = || {
            if skipped.is_none() && (was_saved || matches!(place.rule, Rule::Save | Rule::Requested)) {
                root.admit_if_local(self.config.server())?;
            }
            anyhow::Ok(client::find_host_path(self.connect(root.node())?, Path::new(root.path()))?)
        };
        match find() {
            Ok(found) => admission::admit(place, &found, was_saved, own),
            Err(error) => skipped.map_or(Admission::Miss(format!("{error:#}")), Admission::Skip),
        }
    }

    /// Adds a place to the inventory. One that is to be saved counts as a problem until it is.
    fn enter(&mut self, place: &InventoryItem, admission: Admission) -> Result<()> {
        let why = match admission {
            Admission::Forget => {
                self.index.without_files.insert(place.key.clone());
                return Ok(());
            }
            Admission::Skip(state) => {
                if let State::Excluded(why) = &state {
                    self.index.not_covered.push(format!("{}: {why}", place.label));
                }
                let entry = place.entry(state);
                let is_missed =
                    entry.host.as_ref().is_some_and(|host| self.index.missing_paths.contains(host));
                self.uncovered += usize::from(entry.problem().is_some() && !is_missed);
                self.place_failures.extend(entry.problem());
                self.index.inventory.push(entry);
                return Ok(());
            }
            Admission::Save => None,
            Admission::Miss(why) => Some(why),
        };

        self.index.inventory.push(place.entry(State::Problem("it was not saved".into())));
        why.map_or(Ok(()), |why| self.miss(place.root.as_slice(), anyhow::Error::msg(why)))
    }

    pub(super) fn settle(&mut self, root: &Root, state: State) {
        let key = root.key();
        if let Some(entry) = self.index.inventory.iter_mut().find(|entry| entry.key == key) {
            entry.state = state;
        }
    }

    /// Saves a group, or records why that failed. Returns its roots instead if the `allowance` does not suffice.
    pub(super) fn try_group(
        &mut self,
        group: Vec<Root>,
        allowance: Allowance,
        saving: &Saving<'_>,
        stalled: &mut StalledNodes,
    ) -> Result<Option<Unsaved>> {
        saving.guard.check(self.api, &self.index.inventory)?;
        let earlier = saving.earlier.catalog;

        // A root that is missing must not fail the others of its pod.
        let mut present = Vec::new();
        let mut shapes = Vec::new();
        let mut holders = Vec::new();
        for mut root in group {
            let found = match &mut root {
                Root::Volume(volume) if volume.needs_mount() => self.mount(earlier, volume, &mut holders),
                root => stalled.attempt(root.node(), || self.find(root, earlier)),
            };
            match found {
                Ok(_) if present.iter().any(|other: &Root| other.node() != root.node()) => {
                    self.miss(
                        &[root],
                        anyhow::anyhow!("its pod has moved to another node during the backup"),
                    )?;
                }
                Ok(shape) => {
                    present.push(root);
                    shapes.push(shape);
                }
                Err(error) => self.miss(&[root], error)?,
            }
        }
        let Some(first) = present.first() else { return Ok(None) };

        let measured = RefCell::new(vec![0; present.len()]);
        let save = || self.save_within(&present, &shapes, saving, allowance, &measured);
        match stalled.attempt(first.node(), save) {
            Ok(()) => return Ok(None),
            Err(error) if error.is::<Postponed>() => {}
            Err(error) if is_repository_full(&error) => {
                self.discard(&Vec::from_iter(present.iter().map(Root::stored_name)), saving.guard)
            }
            Err(error) => {
                self.broken_uploads += 1;
                let is_of_node = !error.is::<WriteFailed>();
                let error = if is_of_node { mounts::explain(self.api, &present, error) } else { error };
                return self.miss(&present, error).map(|()| None);
            }
        }
        Ok(Some(Unsaved(present.into_iter().zip(measured.into_inner()).collect())))
    }

    fn find(&mut self, root: &Root, earlier: &Catalog) -> Result<Shape> {
        let connection = self.connect(root.node())?;
        let path = Path::new(root.path());
        if matches!(root, Root::Volume(_)) {
            ensure!(exists(connection, path)?, "its directory is missing on {}", root.node());
            return Ok(Shape::Directory);
        }

        let found = client::find_host_path(connection, path)?;
        ensure!(found.exists, "it is missing");
        ensure!(
            !(found.is_empty && self.has_lost_files(root, found.identity.as_ref(), earlier)?),
            "an empty directory has replaced it. Mount its disk, or restore it with --host-paths. If it is meant to be empty, \
             put any file into it"
        );
        self.index.identities.extend(found.identity.map(|identity| (root.key(), identity)));
        Ok(if found.is_file { Shape::File } else { Shape::Directory })
    }

    /// Gives `volume` the node that has it mounted.
    fn mount(&self, earlier: &Catalog, volume: &mut Volume, holders: &mut Vec<Holder<'a>>) -> Result<Shape> {
        let mount = Mount::borrow(self.api, volume, holders)?;
        *volume = mount.volume.clone();
        let root = Root::Volume(volume.clone());
        let identity = mount.has_unique_identity().then(|| mount.identity());
        ensure!(
            !(mount.state.is_empty && self.has_lost_files(&root, identity.as_ref(), earlier)?),
            "an empty file system has replaced it. Restore it, or put any file into it if it is meant to be empty"
        );

        let pods = self.api.list_in::<Pod>(volume.claim().0).wait()?;
        let mut users = pods.iter().filter(|pod| volume.is_used_by(pod) && pod.is_running());
        let is_used_elsewhere = users.any(|pod| !pod.is_on(volume.node()));
        Ok(Shape::Mount { identity: mount.identity(), is_used_elsewhere })
    }

    /// Whether the newest copy of a place has files, and is of another directory than the present one.
    fn has_lost_files(&self, root: &Root, identity: Option<&String>, earlier: &Catalog) -> Result<bool> {
        let key = root.key();
        let past = earlier.past_of(&self.backup.lineage);

        for backup in past.filter(|backup| backup.volumes().contains_key(&*key)) {
            if let Some(has_files) = backup.index(self.restic)?.has_files_of_other_directory(&key, identity) {
                return Ok(has_files);
            }
        }
        Ok(false)
    }

    /// Saves `places` whose pods are stopped, without a limit on their size. The caller has their lock.
    pub(super) fn save_locked(
        &mut self,
        places: Vec<(Root, Shape)>,
        excluded: &BTreeMap<String, Exclusions>,
        earlier: &Earlier<'_>,
    ) -> Result<()> {
        let mut by_node: BTreeMap<String, (Vec<Root>, Vec<Shape>)> = BTreeMap::new();
        for place in places {
            by_node.entry(place.0.node().to_owned()).or_default().extend([place]);
        }

        let saving = &Saving { excluded, earlier, guard: &Guard::Locked };
        by_node.values().try_for_each(|(roots, shapes)| {
            self.save_within(roots, shapes, saving, Allowance::UNLIMITED, &RefCell::default())
        })
    }

    /// Saves all or none: half of a group would be restored beside older copies of the other half.
    ///
    /// Also if it fails, `measured` gets the bytes that each root has to upload.
    fn save_within(
        &mut self,
        roots: &[Root],
        shapes: &[Shape],
        saving: &Saving<'_>,
        allowance: Allowance,
        measured: &RefCell<Vec<u64>>,
    ) -> Result<()> {
        let Saving { excluded, earlier, guard } = *saving;
        let of_root = |root: &Root| excluded.get(&root.key()).cloned().unwrap_or_default();
        let connect = &|| self.api.connect(roots[0].node());
        let group = files::Group {
            restic: self.restic,
            backup: &self.backup,
            backup_of: &|root| self.backup_of(root).clone(),
            earlier,
            room_in_index: stored_listing::room_in_index(self.index.inventory.len()),
            // The upload has compared its share of the unchanged files already.
            turn: earlier
                .catalog
                .due_read_back(&self.backup)
                .filter(|_| !matches!(self.pass, Pass::Remainder)),
            roots,
            excluded: &Vec::from_iter(roots.iter().map(of_root)),
            connect,
            check_undisturbed: &|| guard.check(self.api, &self.index.inventory),
            admit: &|bytes| {
                measured.replace(bytes);
                ensure!(measured.borrow().iter().sum::<u64>() <= allowance.upload_bytes, Postponed);
                Ok(())
            },
            kept_free: allowance.kept_free,
        };
        let contents = group.save()?;

        for ((root, shape), mut content) in roots.iter().zip(shapes).zip(contents) {
            let torn =
                content.report.inconsistent.as_ref().map(|why| format!("its copy is not consistent: {why}"));
            let gap = missed_mount(&content.report.notes).filter(|_| matches!(root, Root::Volume(_)));
            self.uncovered += usize::from(gap.is_some());
            self.place_failures.extend(gap.iter().map(|why| format!("{root}: {why}")));
            self.settle(root, torn.or(gap).map_or(State::Saved, State::Problem));

            describe(&mut content, shape, of_root(root));
            self.index
                .failures
                .extend(content.hook_failure(&self.backup.name).map(|why| format!("{root}: {why}")));
            let description = match root.clone() {
                Root::Volume(volume) => {
                    self.index.volumes.push_mut(SavedVolume { volume, content }).describe()
                }
                Root::Host(host) => self.index.paths.push_mut(SavedPath { host, content }).describe(),
            };
            if !self.backup.has_replaced_files {
                say!("saved {description}");
            }
        }
        Ok(())
    }

    pub(super) fn miss(&mut self, roots: &[Root], error: anyhow::Error) -> Result<()> {
        for root in roots {
            self.settle(root, State::Problem(format!("{error:#}").chars().take(REASON_CHARS_MAX).collect()));
            match root.clone() {
                Root::Volume(volume) => self.index.missing.push(volume),
                Root::Host(host) => self.index.missing_paths.push(host),
            }
        }
        if let [Root::Volume(volume)] = roots
            && self.api.find_object::<PersistentVolume>(None, volume.name()).wait()?.is_none()
        {
            self.index.inventory.retain(|entry| entry.key != volume.name());
            self.index.not_covered.push(format!("{volume}: it was deleted during the backup"));
            return Ok(());
        }

        let labels = Vec::from_iter(roots.iter().map(Root::to_string));
        self.place_failures.push(tolerate(&labels.join(", "), error)?);
        Ok(())
    }
}

/// Adds what restores and users must know besides the files.
fn describe(content: &mut Content, shape: &Shape, excluded: Exclusions) {
    content.is_single_file = *shape == Shape::File;
    if !content.is_single_file {
        content.excluded = excluded;
    }

    let notes = &mut content.report.notes;
    if let Shape::Mount { identity, is_used_elsewhere } = shape {
        content.identity = Some(identity.clone());
        notes.extend(
            is_used_elsewhere.then(|| "its pods on other nodes were not frozen, and ran no hooks".into()),
        );
    }
}

/// The problem of a volume with a disk mounted inside it. Its node reports that only in a note.
fn missed_mount(notes: &[String]) -> Option<String> {
    let note = notes.iter().find(|note| note.starts_with("the mount point "))?;
    Some(format!("{note}. Give that disk a volume of its own"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_inside_a_volume_is_a_problem_but_a_socket_is_not() {
        assert!(missed_mount(&["the mount point ./inner was left out".into()]).unwrap().contains("./inner"));
        assert_eq!(missed_mount(&["the socket ./s was left out".into()]), None);
    }

    #[test]
    fn only_a_stalled_node_is_skipped_afterwards() {
        let mut stalled = StalledNodes::default();
        for (node, why) in [("a", volume_copy::STALLED), ("b", "its directory is missing")] {
            assert!(stalled.attempt::<()>(node, || Err(std::io::Error::other(why).into())).is_err());
        }

        assert!(stalled.attempt("a", || Ok(())).is_err());
        assert!(stalled.attempt("b", || Ok(())).is_ok());
    }
}
