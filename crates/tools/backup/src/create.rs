//! `isopod backup create`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use undo::advice;
use volume_copy::Images;
use volume_copy::client::{self, Download, exists};

use crate::api::{Api, NODES, VOLUMES, is_ready, name};
use crate::catalog::{BROKEN_UPLOADS, Backup, Catalog, MANUAL, UNCOVERED};
use crate::config::Config;
use crate::index::{self, Index, SavedImages, SavedPath, SavedVolume};
use crate::inventory::admission::{self, Admission};
use crate::inventory::{self, Inventory, Objects, Place, Rule, State, inner_disks};
use crate::lineage::Lineage;
use crate::lock::Lock;
use crate::output::{count_places, say};
use crate::restic::{Restic, WriteFailed, is_repository_full};
use crate::roots::{HostPath, Root};
use crate::settings::Settings;
use crate::status::{EXPIRY_ADVICE, Faults, Status};
use crate::{cluster_archive, files, images, rebind, retention};

/// The inventory has to fit into a ConfigMap.
const REASON_CHARS_MAX: usize = 200;
/// A volume that fails in every backup must not let the repository grow without end.
const PRUNE_DEFERRAL_MAX: SignedDuration = SignedDuration::from_hours(7 * 24);

#[derive(Clone, Debug, clap::Args)]
pub struct CreateOptions {
    /// Create the repository although one that this cluster used there has disappeared
    #[arg(long)]
    pub init: bool,
    /// Do nothing if another server has made the scheduled backup meanwhile
    #[arg(long, hide = true)]
    pub if_due: bool,
}

/// What a backup takes from the server that it runs on.
pub trait Server {
    /// A new snapshot of the store; `None` if that is external.
    fn snapshot(&self, api: &Api) -> Result<Option<File>>;
    fn settings(&self) -> Result<Settings>;
}

/// Makes a backup, deletes expired ones, and records the outcome in the cluster. Only a complete backup is a success.
pub fn create(config: &Config, api: &Api, server: &dyn Server, options: &CreateOptions) -> Result<()> {
    let restic = Restic::new(config)?;
    let schedule = config.flags.schedule()?;
    let lock = Lock::take(api, config)?;
    let mut status = Status::load(api)?;
    let now = Timestamp::now();
    if options.if_due
        && schedule.as_ref().and_then(|schedule| status.due(schedule, now)).is_none_or(|due| due > now)
    {
        return Ok(());
    }

    let is_usual = options.if_due || status.is_usual(&restic.location());
    let backup = Backup::begin(Lineage::load(api)?, now);
    let mut run = Run {
        config,
        api,
        restic,
        backup,
        index: Index { format: index::FORMAT, ..Index::default() },
        own_images: Images::default(),
        inherited: BTreeMap::new(),
        uncovered: 0,
        place_failures: Vec::new(),
        broken_uploads: 0,
        prune_deferred_since: status.prune_deferred_since.filter(|_| is_usual),
        faults: Faults::default(),
    };
    let saved = run.save(server, &lock, &status, options);
    let saved_to = saved.is_ok().then(|| run.restic.location());
    let outcome = saved.and_then(|()| run.conclude(&lock));

    // After any other failure, the uploaded data stays for the next attempt.
    if outcome.as_ref().is_err_and(is_repository_full)
        && let Err(error) = lock.check().and_then(|()| run.make_room())
    {
        say!("warning: failed to free space in the backup repository: {error:#}");
    }

    let failure = outcome.as_ref().err().map(|error| format!("{error:#}"));
    if is_usual {
        status.prune_deferred_since = run.prune_deferred_since;
        if let Some(repository) = saved_to {
            status.record_backup(&run.backup, &run.index, repository);
            status.inherited = std::mem::take(&mut run.inherited);
            status.record_attempt(Timestamp::now(), None);
            status.record_faults(run.faults);
        } else {
            status.record_attempt(Timestamp::now(), failure);
        }
    } else {
        status.record_elsewhere(saved_to, failure);
    }
    status.follow(schedule.as_ref(), now);
    outcome.and(status.save(api))
}

/// The nodes whose disk hangs. Each of their other volumes would delay the backup as long again.
#[derive(Default)]
struct StalledNodes(BTreeSet<String>);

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

/// What a node has at the path of a root.
#[derive(PartialEq)]
enum Shape {
    Directory,
    File,
}

struct Run<'a> {
    config: &'a Config,
    api: &'a Api,
    restic: Restic,
    backup: Backup,
    index: Index,
    /// This server's images, once they are saved.
    own_images: Images,
    inherited: BTreeMap<String, usize>,
    /// How many of the index's failures are places that the backup does not try to save.
    uncovered: usize,
    /// The failures that the inventory shows too. They join those of the index once all is saved.
    place_failures: Vec<String>,
    /// How many transfers from nodes broke off.
    broken_uploads: usize,
    prune_deferred_since: Option<Timestamp>,
    faults: Faults,
}

impl Run<'_> {
    fn save(
        &mut self,
        server: &dyn Server,
        lock: &Lock,
        status: &Status,
        options: &CreateOptions,
    ) -> Result<()> {
        ensure!(
            !self.config.restore_marker().exists(),
            "a restore is unfinished. Repeat its command, isopod backup restore, to complete it"
        );
        let earlier = self.open_repository(status, options)?;
        self.inherited = retention::inherited(&earlier, &self.backup.lineage, self.backup.began);
        if let Err(error) = rebind::complete(self.api, lock) {
            self.index.failures.push(format!("{error:#}"));
        }

        // Objects before volumes: a volume without its claim does no harm, but a claim without its volume does.
        self.save_cluster(server)?;
        self.save_places(&earlier, status)?;
        self.save_images()?;

        self.faults.parts = (!self.index.failures.is_empty()).then(|| self.index.failures.join("; "));
        self.index.failures.append(&mut self.place_failures);

        // Restic does not store again what its index lists, even if the file with that data is lost.
        self.restic.check_structure()?;
        if status.damaged_repository().is_some() {
            // Any unchanged file may share the damage.
            self.read_back(None)?;
        } else if let Some(turn) = earlier.due_read_back(&self.backup) {
            self.read_back(Some(turn))?;
        }

        let mut tags = self.backup.index_tags(&self.index);
        tags.push(format!("{UNCOVERED}={}", self.uncovered));
        tags.push(format!("{BROKEN_UPLOADS}={}", self.broken_uploads));
        tags.extend((!options.if_due).then(|| MANUAL.to_owned()));
        self.restic.save_whole(index::FILE, &tags, &serde_json::to_vec_pretty(&self.index)?)
    }

    fn read_back(&mut self, turn: Option<u64>) -> Result<()> {
        let catalog = Catalog::read(&self.restic)?;
        let stored = catalog.0.iter().find(|backup| backup.name == self.backup.name);
        let stored = stored.context("the repository has lost the backup that was just saved")?;

        let read = files::read_back(&self.restic, stored, &self.index, turn);
        if !read.damaged.is_empty() {
            let advice = self.restic.repair_advice();
            let damage = format!("{}. If the repository is damaged, {advice}", read.damaged.join("; "));
            self.index.failures.push(format!("reading it back failed: {damage}"));
            self.faults.read_back = Some(damage);
        } else if read.files > 0 {
            say!(
                "read back {} intact: {}",
                terminal::count(read.files as usize, "file"),
                terminal::size(read.bytes)
            );
        }
        self.index.read_back = Some(read);
        Ok(())
    }

    fn open_repository(&self, status: &Status, options: &CreateOptions) -> Result<Catalog> {
        if let Some(snapshots) = self.restic.snapshots()? {
            self.restic.remove_stale_locks()?;
            let catalog = Catalog::of(snapshots);
            if catalog.has_interrupted_upload(&self.backup.lineage.cluster)
                && let Err(error) = self.restic.index_uploaded_data()
            {
                say!("warning: some data of the interrupted backup may be uploaded again: {error:#}");
            }
            return Ok(catalog);
        }

        let location = self.restic.location();
        ensure!(
            options.init || !status.has_used(&location),
            "the repository {location} has disappeared. Mount its disk, or start a new one: {}",
            advice::isopod("backup create --init")
        );
        self.restic.init()?;
        say!("created the repository {location}. Keep a copy of its password on another machine");
        Ok(Catalog(Vec::new()))
    }

    fn save_cluster(&mut self, server: &dyn Server) -> Result<()> {
        let settings = server.settings()?;
        let snapshot = server.snapshot(self.api).context("cannot save a snapshot of the store")?;
        if snapshot.is_none() {
            self.index
                .not_covered
                .push("the external datastore: only namespaces and volumes can be restored".into());
        }

        self.index.cluster_bytes = self.restic.save(index::CLUSTER_FILE, &self.backup.tags(), |out| {
            let mut archive = cluster_archive::Writer::new(out);
            archive.add_objects(self.api, &mut self.index)?;
            archive.finish(snapshot, &settings, &self.config.data_dir)
        })?;
        say!("saved the cluster: {}", terminal::size(self.index.cluster_bytes));
        Ok(())
    }

    fn save_images(&mut self) -> Result<()> {
        let mut nodes = self.api.list(NODES)?;
        nodes.sort_by_key(|node| name(node) != self.config.node_name);
        self.index.nodes = nodes.iter().map(|node| name(node).to_owned()).collect();

        for node in &nodes {
            // A node that is down and had no images of its own leaves no gap.
            if let Err(error) = self.save_images_of(node)
                && (error.is::<WriteFailed>() || !self.unsaved(images::reported(node)).is_empty())
            {
                self.miss_images(name(node), error)?;
            }
        }
        Ok(())
    }

    /// The names without those in the archive of this server's images.
    fn unsaved(&self, mut names: Vec<String>) -> Vec<String> {
        names.retain(|name| !self.own_images.imported.contains(name));
        names
    }

    fn save_images_of(&mut self, object: &Value) -> Result<()> {
        let node = name(object);
        let is_own = node == self.config.node_name;
        ensure!(is_own || is_ready(object), "the node is not Ready");
        let Some(present) = client::images(self.api.connect(node)?)? else {
            for image in self.unsaved(images::reported(object)) {
                self.index.not_covered.push(format!("the image {image:?} on {node}: upgrade Isopod there"));
            }
            return Ok(());
        };
        let names = images::not_among(&present, &self.own_images);
        for image in names.iter().filter(|image| self.own_images.ids.contains_key(*image)) {
            say!(
                "warning: the image {image:?} on {node} differs from this server's image of that name. A restore \
                 gives other nodes this server's image"
            );
        }
        if names.is_empty() {
            return Ok(());
        }

        let file = if is_own { index::IMAGES_FILE.to_owned() } else { images::file(node) };
        let save = || {
            let mut download = Download::images(self.api.connect(node)?, names.clone())?;
            let progress = terminal::Progress::bytes(&file, None);
            let archive = progress.reader(download.next_archive()?.content);
            self.restic
                .save(&file, &self.backup.images_tags(node), |out| Ok(client::copy(archive, out).map(drop)?))
        };
        let bytes = match save() {
            Ok(bytes) => bytes,
            Err(error) => return self.miss_images(node, error),
        };

        if is_own {
            self.index.images_bytes = Some(bytes);
            self.own_images = present;
        }
        self.index.images.push(SavedImages { node: node.to_owned(), file, bytes, names });
        say!("saved the imported images of {node}: {}", terminal::size(bytes));
        Ok(())
    }

    fn miss_images(&mut self, node: &str, error: anyhow::Error) -> Result<()> {
        self.index.missing_images.push(node.to_owned());
        self.fail(&format!("the imported images of {node}"), error)
    }

    fn save_places(&mut self, earlier: &Catalog, status: &Status) -> Result<()> {
        let mut objects = Objects::read(self.api)?;
        objects.try_templates(self.api);
        let inventory = Inventory::of(&objects, &status.inventory);
        self.index.not_covered.extend(inventory.refused_paths(&objects));

        let mut pending = VecDeque::from(inventory.0);
        let past = earlier.finished().filter(|backup| backup.is_past_of(&self.backup.lineage));
        let saved_before: BTreeSet<&str> = past.flat_map(|backup| backup.volumes().into_keys()).collect();

        let mut wanted = Vec::new();
        let mut places: Vec<Place> = Vec::new();
        while let Some(place) = pending.pop_front() {
            if places.iter().any(|known| known.key == place.key) {
                continue;
            }
            self.index.static_volumes.extend(place.volumes.iter().cloned());
            self.index.host_paths.extend(place.volumes.iter().map(|volume| volume.path().to_owned()));
            let admission = match status.rewrites.contains_key(&place.key) {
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
        self.save_roots(inventory::groups(wanted.iter().collect(), &objects.pods), earlier)?;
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

    fn disks_within(&self, place: &Place, objects: &Objects, status: &Status) -> Result<Vec<Place>> {
        let examine = |host: &HostPath| {
            anyhow::Ok(client::find_host_path(self.api.connect(&host.node)?, Path::new(&host.path))?)
        };
        let mut disks = inner_disks::find(place, objects, &status.inventory, examine)?;

        // The kubelet mounts every pod's volumes there.
        let is_own = |root: &Root| Path::new(root.path()).starts_with(&self.config.data_dir);
        disks.retain(|disk| !disk.root.as_ref().is_some_and(is_own));
        Ok(disks)
    }

    /// Has the nodes guard the host paths that were saved with files, and give up those that backups no longer cover.
    fn guard_paths(&self, places: &[Place], status: &Status) {
        let guard = |host: &HostPath, is_guarded| {
            let ask = || {
                anyhow::Ok(client::guard(self.api.connect(&host.node)?, Path::new(&host.path), is_guarded)?)
            };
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

    fn admit(&self, place: &Place, was_saved: bool) -> Admission {
        let (root, skipped) = match (&place.root, place.state_if_skipped()) {
            (Some(root @ Root::Host(_)), skipped @ (None | Some(State::Problem(_)))) => (root, skipped),
            (_, skipped) => return skipped.map_or(Admission::Save, Admission::Skip),
        };

        let own = [self.config.data_dir.clone(), self.restic.location().into()];
        let own = if root.node() == self.config.node_name { &own[..] } else { &[] };
        let find = || {
            if skipped.is_none() && (was_saved || matches!(place.rule, Rule::Save | Rule::Requested)) {
                root.admit_if_local(self.config)?;
            }
            anyhow::Ok(client::find_host_path(self.api.connect(root.node())?, Path::new(root.path()))?)
        };
        match find() {
            Ok(found) => admission::admit(place, &found, was_saved, own),
            Err(error) => skipped.map_or(Admission::Miss(format!("{error:#}")), Admission::Skip),
        }
    }

    /// Adds a place to the inventory. One that is to be saved counts as a problem until it is.
    fn enter(&mut self, place: &Place, admission: Admission) -> Result<()> {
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

    fn settle(&mut self, root: &Root, state: State) {
        let key = root.key();
        if let Some(entry) = self.index.inventory.iter_mut().find(|entry| entry.key == key) {
            entry.state = state;
        }
    }

    /// The roots of a group are on one node, and are saved as of one instant.
    fn save_roots(&mut self, groups: Vec<Vec<Root>>, earlier: &Catalog) -> Result<()> {
        let mut stalled = StalledNodes::default();
        for group in groups {
            // A root that is missing must not fail the others of its pod.
            let mut present = Vec::new();
            let mut shapes = Vec::new();
            for root in group {
                match stalled.attempt(root.node(), || self.find(&root, earlier)) {
                    Ok(shape) => {
                        present.push(root);
                        shapes.push(shape);
                    }
                    Err(error) => self.miss(&[root], error)?,
                }
            }

            if let Some(first) = present.first()
                && let Err(error) =
                    stalled.attempt(first.node(), || self.save_group(&present, &shapes, earlier))
            {
                self.broken_uploads += 1;
                self.miss(&present, error)?;
            }
        }
        Ok(())
    }

    fn find(&mut self, root: &Root, earlier: &Catalog) -> Result<Shape> {
        let connection = self.api.connect(root.node())?;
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

    /// Whether the newest copy of a host path has files, and is of another directory than the present one.
    fn has_lost_files(&self, root: &Root, identity: Option<&String>, earlier: &Catalog) -> Result<bool> {
        let key = root.key();
        let past = earlier.finished().rev().filter(|backup| backup.is_past_of(&self.backup.lineage));

        for backup in past.filter(|backup| backup.volumes().contains_key(&*key)) {
            if let Some(has_files) = backup.index(&self.restic)?.has_files_of_other_directory(&key, identity)
            {
                return Ok(has_files);
            }
        }
        Ok(false)
    }

    /// Saves all or none: half of a group would be restored beside older copies of the other half.
    fn save_group(&mut self, roots: &[Root], shapes: &[Shape], earlier: &Catalog) -> Result<()> {
        let connect = &|| self.api.connect(roots[0].node());
        let contents =
            files::Group { restic: &self.restic, backup: &self.backup, earlier, roots, connect }.save()?;

        for ((root, shape), mut content) in roots.iter().zip(shapes).zip(contents) {
            let torn =
                content.report.inconsistent.as_ref().map(|why| format!("its copy is not consistent: {why}"));
            let gap = missed_mount(&content.report.notes).filter(|_| matches!(root, Root::Volume(_)));
            self.uncovered += usize::from(gap.is_some());
            self.place_failures.extend(gap.iter().map(|why| format!("{root}: {why}")));
            self.settle(root, torn.or(gap).map_or(State::Saved, State::Problem));

            content.is_single_file = *shape == Shape::File;
            self.index
                .failures
                .extend(content.hook_failure(&self.backup.name).map(|why| format!("{root}: {why}")));
            match root.clone() {
                Root::Volume(volume) => {
                    let saved = SavedVolume { volume, content };
                    say!("saved {}", saved.describe());
                    self.index.volumes.push(saved);
                }
                Root::Host(host) => {
                    let saved = SavedPath { host, content };
                    say!("saved {}", saved.describe());
                    self.index.paths.push(saved);
                }
            }
        }
        Ok(())
    }

    fn miss(&mut self, roots: &[Root], error: anyhow::Error) -> Result<()> {
        for root in roots {
            self.settle(root, State::Problem(format!("{error:#}").chars().take(REASON_CHARS_MAX).collect()));
            match root.clone() {
                Root::Volume(volume) => self.index.missing.push(volume),
                Root::Host(host) => self.index.missing_paths.push(host),
            }
        }
        if let [Root::Volume(volume)] = roots
            && self.api.get(&format!("{VOLUMES}/{}", volume.name()))?.is_none()
        {
            self.index.inventory.retain(|entry| entry.key != volume.name());
            self.index.not_covered.push(format!("{volume}: it was deleted during the backup"));
            return Ok(());
        }

        let labels = Vec::from_iter(roots.iter().map(Root::to_string));
        self.place_failures.push(tolerate(&labels.join(", "), error)?);
        Ok(())
    }

    /// Records the failure of something that is not in the inventory.
    fn fail(&mut self, what: &str, error: anyhow::Error) -> Result<()> {
        self.index.failures.push(tolerate(what, error)?);
        Ok(())
    }

    fn conclude(&mut self, lock: &Lock) -> Result<()> {
        self.index.archive_notes().iter().for_each(|line| say!("{line}"));
        self.index.not_covered.iter().for_each(|line| say!("not covered: {line}"));

        let may_prune =
            self.broken_uploads == 0 || is_prune_overdue(self.prune_deferred_since, Timestamp::now());
        if let Err(error) = lock.check().and_then(|()| self.delete_expired(may_prune)) {
            say!("warning: the expired backups could not be deleted: {error:#}. {EXPIRY_ADVICE}");
            self.faults.expiry = Some(format!("{error:#}"));
        }

        let name = &self.backup.name;
        if let Some(flaw) = self.index.flaw() {
            bail!("backup {name} is {flaw}");
        }

        let bytes = self.index.files().map(|(_, bytes)| bytes).sum();
        say!(
            "backup {name} is complete: {}, {} in all",
            count_places(self.index.contents().count(), self.index.single_files()),
            terminal::size(bytes)
        );
        Ok(())
    }

    /// Removes what a failed write has left, and applies the retention, which may have been lowered for that reason.
    fn make_room(&mut self) -> Result<()> {
        self.restic.remove_stale_locks()?;
        self.restic.prune(&["--max-repack-size", "0"])?;
        self.delete_expired(true)
    }

    /// Pruning frees their space, but also deletes the data of interrupted uploads.
    fn delete_expired(&mut self, may_prune: bool) -> Result<()> {
        let flags = &self.config.flags;
        let policy = retention::Policy {
            daily: flags.backup_keep_daily,
            weekly: flags.backup_keep_weekly,
            monthly: flags.backup_keep_monthly,
        };
        let catalog = Catalog::read(&self.restic)?;
        let expired = retention::expired(&catalog, &self.backup.lineage.cluster, policy, Timestamp::now());
        if !expired.is_empty() {
            crate::delete::forget(&self.restic, &expired)?;
            expired.iter().for_each(|backup| say!("deleted the expired backup {}", backup.name));
        } else if self.prune_deferred_since.is_none() {
            return Ok(());
        }

        if may_prune {
            self.prune_deferred_since = None;
            return self.restic.prune(&[]);
        }
        self.prune_deferred_since.get_or_insert(self.backup.began);
        say!(
            "note: expired backups keep their space for up to a week, so that the interrupted upload can continue"
        );
        Ok(())
    }
}

fn is_prune_overdue(deferred_since: Option<Timestamp>, now: Timestamp) -> bool {
    // A wrong clock may have recorded a time in the future.
    deferred_since.is_some_and(|since| now.duration_since(since).abs() >= PRUNE_DEFERRAL_MAX)
}

/// Turns an error into a failure that the backup goes on with, unless the repository is at fault.
fn tolerate(what: &str, error: anyhow::Error) -> Result<String> {
    if error.is::<WriteFailed>() {
        return Err(error);
    }
    Ok(format!("{what}: {error:#}"))
}

/// The problem of a volume with a disk mounted inside it. Nodes of all releases report that in the same note.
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

    #[test]
    fn broken_uploads_defer_pruning_for_a_week_at_most() {
        use crate::catalog::tests::day;

        for (since, is_overdue) in [(None, false), (Some(4), false), (Some(3), true), (Some(99), true)] {
            assert_eq!(is_prune_overdue(since.map(day), day(10)), is_overdue, "{since:?}");
        }
    }
}
