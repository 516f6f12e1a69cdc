//! The backup that is being restored, and the step that all restores share: sending a volume to a node.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use application::check::{Check, ReadyResource};
use journal::Journal;
use journal::ReplacedValues;
use journal::lock::{Lock, TransferLock};
use recovery::connection::Connection;
use recovery::entry::OpenEntry;
use recovery::object;
use recovery::roots::{HostPath, name_on_node};
use recovery::say;
use recovery::typed::{Node, Pod};
use recovery::values::Values;
use recovery::volumes::Volume;
use recovery::wait::Wait;
use recovery::workloads::{Workload, pod_template};
use serde_json::Value;
use terminal::size;
use volume_copy::awaited::Hold;
use volume_copy::client::Upload;

use super::plan::Stopped;
use super::request::Request;
use crate::catalog::{Backup, Catalog};
use crate::cluster_archive;
use crate::config::Config;
use crate::files::Files;
use crate::index::{CLUSTER_FILE, Index, SavedImages, SavedPath, SavedVolume};
use crate::repository_use::RepositoryUse;
use crate::restic::Restic;

/// The annotation on a restored PersistentVolume that names the backup and the saved volume that it was made from, as
/// `BACKUP/VOLUME`.
pub const RESTORED_FROM: &str = "isopod.io/restored-from";

/// The backup that is being restored, opened for reading. It also collects the results that the restore reports at its
/// end.
pub struct Source<'a> {
    pub restic: &'a Restic,
    pub catalog: &'a Catalog,
    pub backup: &'a Backup,
    pub index: Index,
    /// The saved volumes. A volume that this backup missed comes from an earlier backup.
    pub copies: Vec<VolumeCopy<'a>>,
    /// The saved host paths. A path that this backup missed comes from an earlier backup.
    pub paths: Vec<PathCopy<'a>>,
    /// How many damaged files the restore has left out so far, as `--partial` allows.
    pub damaged: Cell<u64>,
    /// The Secrets and ConfigMaps that have got other values so far.
    pub replaced_values: RefCell<Vec<ReplacedValues>>,
    /// The advice that is printed at the end of the restore: how to undo each replacement of a Secret's or ConfigMap's
    /// values, and what the user must do so that the restored values last.
    pub closing_advice: RefCell<Vec<String>>,
    /// A sentence for each post-restore hook that had to succeed, but failed or was skipped. These hooks fail the
    /// command only at its end, so that no other pod waits because of them.
    pub failed_hooks: RefCell<Vec<String>>,
    /// The workloads that the restore has left stopped, because their older image could damage newer files.
    pub stopped: RefCell<Vec<Stopped>>,
    /// True once the restore has written files to a CSI or NFS volume. A plan cannot know that in advance.
    pub has_written_mounts: Cell<bool>,
    /// An error message for each CSI or NFS volume that has not got the files that it needs.
    pub unwritten_mounts: RefCell<Vec<String>>,
    /// The nodes' saved image archives, each with the backup that contains it. The server's archive comes first.
    pub images: Vec<(&'a Backup, SavedImages)>,
    /// The cached result of [`Source::workloads`].
    workloads: OnceCell<Vec<Workload>>,
    /// The cached first result of [`Source::objects_of`]: the namespace's name, and its saved objects.
    namespace: OnceCell<(String, Vec<Value>)>,
}

/// A volume's files in a backup.
pub struct VolumeCopy<'a> {
    restic: &'a Restic,
    pub backup: &'a Backup,
    pub saved: SavedVolume,
    /// True if the chosen backup lacks this volume, and these are the files from which an earlier restore made the
    /// volume. See [`Source::add_origins`].
    pub is_origin: bool,
    /// True once [`Source::verify`] has read the files.
    is_verified: Cell<bool>,
}

impl<'a> VolumeCopy<'a> {
    fn new(restic: &'a Restic, backup: &'a Backup, saved: SavedVolume) -> VolumeCopy<'a> {
        VolumeCopy { restic, backup, saved, is_origin: false, is_verified: Cell::new(false) }
    }

    pub fn files(&self) -> Files<'_> {
        Files { restic: self.restic, backup: self.backup, content: &self.saved.content }
    }
}

/// A host path's files in a backup.
pub struct PathCopy<'a> {
    restic: &'a Restic,
    pub backup: &'a Backup,
    pub saved: SavedPath,
    /// The identity of the saved directory, which distinguishes it from another directory at the same path. `None` if
    /// the backup has not recorded it.
    pub identity: Option<String>,
}

impl PathCopy<'_> {
    pub fn files(&self) -> Files<'_> {
        Files { restic: self.restic, backup: self.backup, content: &self.saved.content }
    }
}

impl<'a> Source<'a> {
    /// Reads `backup`, announces it to the user, and checks that the request's flags fit it.
    pub fn open(
        restic: &'a Restic,
        catalog: &'a Catalog,
        backup: &'a Backup,
        request: &Request,
    ) -> Result<Source<'a>> {
        Source::read(restic, catalog, backup)?.announce(request)
    }

    /// Reads the index of `backup`. For each volume, host path or image archive that the backup missed, it takes the
    /// newest earlier copy: after a node has died, every backup misses exactly the volumes that are needed.
    pub fn read(restic: &'a Restic, catalog: &'a Catalog, backup: &'a Backup) -> Result<Source<'a>> {
        let index = backup.index(restic)?;
        let copy = |backup, saved| VolumeCopy::new(restic, backup, saved);
        let mut copies: Vec<VolumeCopy<'a>> =
            index.volumes.iter().map(|saved| copy(backup, saved.clone())).collect();

        let mut missing: Vec<&str> = index.missing.iter().map(|volume| volume.name()).collect();
        for earlier in catalog.before(backup) {
            if !earlier.volumes().keys().any(|name| missing.contains(name)) {
                continue;
            }
            for saved in earlier.index(restic)?.volumes {
                if let Some(at) = missing.iter().position(|name| *name == saved.volume.name()) {
                    missing.remove(at);
                    copies.push(copy(earlier, saved));
                }
            }
        }

        let missed = index.missing.clone();
        let images = newest_images(restic, catalog, backup, &index)?;
        let paths = newest_paths(restic, catalog, backup, &index)?;

        let mut source = Source {
            catalog,
            restic,
            backup,
            index,
            copies,
            paths,
            damaged: Cell::new(0),
            replaced_values: RefCell::default(),
            closing_advice: RefCell::default(),
            failed_hooks: RefCell::default(),
            stopped: RefCell::default(),
            has_written_mounts: Cell::new(false),
            unwritten_mounts: RefCell::default(),
            images,
            workloads: OnceCell::new(),
            namespace: OnceCell::new(),
        };
        source.add_origins(catalog, missed)?;
        Ok(source)
    }

    /// Tells the user that this backup is being restored. Fails if the request's flags do not fit the backup.
    pub fn announce(self, request: &Request) -> Result<Source<'a>> {
        let Source { backup, index, copies, paths, .. } = &self;
        if let Some((namespace, name)) = backup.owner() {
            ensure!(
                request.namespace.as_deref() == Some(namespace),
                "backup {} holds only the data of one application. To restore that, run: {}",
                backup.name,
                backup.restore_command(namespace, name)
            );
        }

        let report =
            |line: String| if request.consent.is_json() { terminal::note!("{line}") } else { say!("{line}") };
        report(format!("restoring from backup {} of {}", backup.name, backup.began.strftime("%F %R UTC")));
        index.failures.iter().for_each(|why| report(format!("warning: the backup is partial: {why}")));

        for kept in &request.keep_path {
            let is_known = paths.iter().any(|copy| Path::new(&copy.saved.host.path).starts_with(kept));
            ensure!(is_known, "--keep-path {}: the backup has no such host path", kept.display());
        }

        for claim in &request.new_volume {
            let mut volumes = copies
                .iter()
                .map(|copy| &copy.saved.volume)
                .filter(|volume| request.covers(volume.claim().0));
            ensure!(
                volumes.any(|volume| volume.to_string() == *claim
                    && volume.needs_mount()
                    && volume.is_provisioned()),
                "--new-volume {claim}: this restore has no such claim with a CSI or NFS volume from a StorageClass"
            );
        }
        Ok(self)
    }

    /// Adds to `copies` a fallback for each of the `volumes` that an earlier restore made, and that this backup has no
    /// copy of. The fallback is the saved volume from which that restore made the volume, as [`RESTORED_FROM`] names
    /// it.
    pub fn add_origins(&mut self, catalog: &'a Catalog, volumes: Vec<Volume>) -> Result<()> {
        for volume in volumes {
            let origin = volume.annotation(RESTORED_FROM).and_then(|origin| origin.split_once('/'));
            let Some((named, original)) = origin.filter(|_| self.copy_of(volume.name()).is_none()) else {
                continue;
            };
            let mut candidates = catalog.finished().rev().skip_while(|backup| backup.name != named);
            let Some(backup) = candidates.find(|backup| backup.volumes().contains_key(original)) else {
                continue;
            };

            let saved =
                backup.index(self.restic)?.volumes.into_iter().find(|saved| saved.volume.name() == original);
            if let Some(saved) = saved {
                let saved = SavedVolume { volume, ..saved };
                self.copies
                    .push(VolumeCopy { is_origin: true, ..VolumeCopy::new(self.restic, backup, saved) });
            }
        }
        Ok(())
    }

    /// Prints what is left for the user to do, whatever the restore's `outcome`, and returns that outcome. Turns a
    /// success into an error if a required hook has failed or a workload was left stopped.
    pub fn conclude(&self, outcome: Result<()>) -> Result<()> {
        self.closing_advice.borrow().iter().for_each(|line| say!("{line}"));

        let stopped = self.stopped.borrow();
        stopped.iter().for_each(|Stopped { reason, advice, .. }| say!("not started: {reason}. {advice}"));

        let hooks = self.failed_hooks.borrow();
        outcome?;
        ensure!(
            hooks.is_empty(),
            "hooks failed, and a repeated restore will not run them. Run their commands yourself:\n  {}",
            hooks.join("\n  ")
        );

        let names: Vec<String> = stopped.iter().map(|stopped| stopped.id.to_string()).collect();
        ensure!(
            names.is_empty(),
            "the restore has not started {}, because an older image could damage the newer files",
            terminal::names(&names)
        );
        Ok(())
    }

    /// The saved files of the PersistentVolume named `volume`. `None` if there is no copy of it.
    pub fn copy_of(&self, volume: &str) -> Option<&VolumeCopy<'a>> {
        self.copies.iter().find(|copy| copy.saved.volume.name() == volume)
    }

    /// The saved files of the host path. Fails if there is no copy of it.
    pub fn copy_at(&self, host: &HostPath) -> Result<&PathCopy<'a>> {
        self.paths
            .iter()
            .find(|copy| copy.saved.host == *host)
            .with_context(|| format!("the backup lacks {host}"))
    }

    /// The copy of a place that `backup` has under the name `file`.
    pub fn find_files(&self, backup: &str, file: &str) -> Result<Files<'_>> {
        let volumes = self.copies.iter().map(|copy| copy.files());
        let mut all = volumes.chain(self.paths.iter().map(|copy| copy.files()));
        all.find(|files| files.backup.name == backup && files.content.file == file)
            .with_context(|| format!("backup {backup} lacks {file}"))
    }

    /// Reads the backup's Kubernetes objects for which `wanted` is true.
    pub fn objects(&self, wanted: impl Fn(&Value) -> bool) -> Result<Vec<Value>> {
        read_objects(self.restic, self.backup, wanted)
    }

    /// The newest whole-cluster backup in the repository, other than this backup, that has the namespace `scope`.
    /// Unreadable backups are skipped.
    pub fn other_with(&self, scope: &str) -> Option<&'a Backup> {
        let is_wanted =
            |object: &Value| object::kind(object) == ("", "Namespace") && object::name(object) == scope;
        self.catalog.of_whole_clusters().rfind(|other| {
            other.name != self.backup.name
                && read_objects(self.restic, other, is_wanted).is_ok_and(|found| !found.is_empty())
        })
    }

    /// The saved objects in the namespace `scope`, and the Namespace object itself.
    pub fn objects_of(&self, scope: &str) -> Result<Vec<Value>> {
        if let Some((_, objects)) = self.namespace.get().filter(|(known, _)| known == scope) {
            return Ok(objects.clone());
        }

        let objects = self.objects(|object| {
            object::namespace(object) == scope
                || object::namespace(object).is_empty() && object::name(object) == scope
        })?;
        self.namespace.get_or_init(|| (scope.to_owned(), objects.clone()));
        Ok(objects)
    }

    /// The saved pods, and the saved objects that have a pod template.
    pub fn workloads(&self) -> Result<&[Workload]> {
        if let Some(workloads) = self.workloads.get() {
            return Ok(workloads);
        }
        let workloads = Workload::among(&self.objects(|object| pod_template(object).is_some())?)?;
        Ok(self.workloads.get_or_init(|| workloads).as_slice())
    }

    /// Adds each saved host directory to `copies` as a volume that is named after the path's key. The copy of a
    /// namespace (`--into`) gets these volumes instead of the original's host paths.
    pub fn add_paths_as_volumes(&mut self) {
        for PathCopy { backup, saved, .. } in
            self.paths.iter().filter(|copy| !copy.saved.content.is_single_file)
        {
            let volume = Volume::for_copy(&saved.host.key(), &saved.host.node);
            let saved = SavedVolume { volume, content: saved.content.clone() };
            self.copies.push(VolumeCopy::new(self.restic, backup, saved));
        }
    }

    /// The saved pods of all namespaces.
    pub fn pods(&self) -> Result<Vec<Pod>> {
        Ok(self
            .workloads()?
            .iter()
            .filter(|workload| workload.is_pod())
            .map(|workload| workload.pod.clone())
            .collect())
    }

    /// Reads the files of a saved volume from the repository before they are restored, and fails if any is damaged.
    /// Each volume is read only once. With `--partial` nothing is read, because the restore would go on anyway.
    pub fn verify(&self, copy: &VolumeCopy<'_>, request: &Request) -> Result<()> {
        if !request.partial && !copy.is_verified.replace(true) {
            let files = copy.files();
            let checked = files.check().and_then(|damaged| files.refuse_damage(&damaged));
            request.tolerate(checked.with_context(|| format!("cannot restore {}", copy.saved.volume)))?;
        }
        Ok(())
    }
}

/// The backup repository, opened for a restore. No backup is deleted while this value exists.
pub struct Repository {
    pub(super) restic: Restic,
    pub(super) catalog: Catalog,
    _reading: RepositoryUse,
}

impl Repository {
    pub fn open(config: &Config) -> Result<Repository> {
        let restic = Restic::new(config)?;
        let _reading = RepositoryUse::read(config)?;
        crate::create::save_remainders(&restic);
        Ok(Repository { catalog: Catalog::read(&restic)?, restic, _reading })
    }
}

/// Reads the Kubernetes objects in `backup` for which `wanted` is true.
pub fn read_objects(restic: &Restic, backup: &Backup, wanted: impl Fn(&Value) -> bool) -> Result<Vec<Value>> {
    let objects = cluster_archive::read_objects(restic.read(backup.snapshot(CLUSTER_FILE)?)?, wanted);
    objects.with_context(|| format!("cannot read the objects of backup {}", backup.name))
}

/// Lists the backup's host paths. For each path that the backup missed, it adds the copy in the newest earlier backup
/// that has one.
fn newest_paths<'a>(
    restic: &'a Restic,
    catalog: &'a Catalog,
    backup: &'a Backup,
    index: &Index,
) -> Result<Vec<PathCopy<'a>>> {
    let copy = |backup, index: &Index, saved: &SavedPath| PathCopy {
        restic,
        backup,
        saved: saved.clone(),
        identity: index.identities.get(&saved.host.key()).cloned(),
    };

    let mut paths: Vec<_> = index.paths.iter().map(|saved| copy(backup, index, saved)).collect();
    for host in &index.missing_paths {
        for earlier in catalog.before(backup).filter(|other| other.volumes().contains_key(&*host.key())) {
            let index = earlier.index(restic)?;
            if let Some(saved) = index.paths.iter().find(|saved| saved.host == *host) {
                paths.push(copy(earlier, &index, saved));
                break;
            }
        }
    }
    Ok(paths)
}

/// Lists the backup's image archives, each with the backup that contains it. For each node whose images the backup
/// missed, it adds the archive in the newest earlier backup that has one.
fn newest_images<'a>(
    restic: &Restic,
    catalog: &'a Catalog,
    backup: &'a Backup,
    index: &Index,
) -> Result<Vec<(&'a Backup, SavedImages)>> {
    let mut images: Vec<_> = index.images.iter().map(|saved| (backup, saved.clone())).collect();

    // A Node that was deleted is known only by its volumes.
    let deleted =
        index.missing.iter().map(Volume::node).filter(|node| !index.nodes.iter().any(|known| known == node));
    for node in deleted.chain(index.missing_images.iter().map(String::as_str)).collect::<BTreeSet<_>>() {
        let has_images =
            |other: &&Backup| other.snapshots.iter().any(|snapshot| snapshot.tag("images") == Some(node));
        if let Some(earlier) = catalog.before(backup).find(has_images) {
            let saved = earlier.index(restic)?.images.into_iter().find(|saved| saved.node == node);
            images.extend(saved.map(|saved| (earlier, saved)));
        }
    }
    Ok(images)
}

/// The context of a restore into a running cluster, which every step of the restore gets.
#[derive(Clone, Copy)]
pub struct Restore<'a> {
    pub config: &'a Config,
    pub api: &'a Connection,
    pub lock: &'a Lock,
    /// The restore's open journal entry during [`Restore::in_entry`]. `None` while no entry is open.
    pub entry: &'a RefCell<Option<OpenEntry>>,
    /// The health check that waits, at the end of the restore, for the affected applications to be healthy.
    pub check: &'a Check,
    pub source: &'a Source<'a>,
    pub request: &'a Request,
}

impl Restore<'_> {
    /// Tells the health check whether each workload among the `saved` objects was ready at the time of the backup.
    pub fn recall_readiness<'v>(&self, saved: impl IntoIterator<Item = &'v Value>) {
        for mut workload in saved.into_iter().filter_map(|object| application::Workload::decode(object).ok())
        {
            if let Some(copy) = &self.request.into {
                workload.object.namespace.clone_from(copy);
            }
            self.check.recall(&workload.object, workload.readiness < application::Readiness::Ready);
        }
    }

    /// Makes the health check wait for the custom resources among the `saved` objects that were ready at the time of
    /// the backup.
    pub fn require_resources(&self, saved: &[Value]) {
        let mut resources = ReadyResource::among(saved);
        if let Some(copy) = &self.request.into {
            resources.iter_mut().for_each(|resource| resource.object.namespace.clone_from(copy));
        }
        self.check.require_resources(resources);
    }

    /// Replaces the values of Secrets and ConfigMaps as planned in `values`, and records that for an undo. Also
    /// prepares the advice on objects that differ from the backup and stay as they are.
    pub fn write_values(&self, values: &Values) -> Result<()> {
        values.write(self.api).wait()?;
        self.source.replaced_values.borrow_mut().extend(values.in_journal());
        self.source.closing_advice.borrow_mut().extend(values.undo_commands());
        self.advise_on_values(values);
        Ok(())
    }

    /// If Secrets or ConfigMaps in `values` still differ from the backup, gives the health check advice for the user:
    /// the command that restores them. A database's files work only with the password that they were saved with.
    pub fn advise_on_values(&self, values: &Values) {
        let differing: Vec<_> = values.differing.iter().map(|(id, _)| id.to_string()).collect();
        if !differing.is_empty() {
            self.check.advise(format!(
                "The files may need the passwords or settings that were saved with them. To restore those too, run this, less any that must stay new: {}",
                self.request.restore_of_values(&self.source.backup.name, &differing)
            ));
        }
    }

    /// Returns a warning for the plan if a backup is running now, and otherwise `None`. That backup may be meant to
    /// save the very files that the restore replaces.
    pub fn backup_warning(&self) -> Option<String> {
        let loss = if self.request.overwrite { ". What --overwrite erases is then in no backup" } else { "" };
        TransferLock::is_in_use(self.api).then(|| {
            format!("a backup is running. If it is still saving these files or the whole cluster, this restore ends it{loss}")
        })
    }

    /// Writes the saved files of `copy` into the volume directory named `directory` on `node`. Returns `volume` with
    /// that node and path, or `None` if the write failed and `--partial` tolerates the failure.
    pub fn send(
        &self,
        copy: &VolumeCopy<'_>,
        volume: &Volume,
        node: &Node,
        directory: &str,
    ) -> Result<Option<Volume>> {
        let content = &copy.saved.content;
        let upload = Upload {
            name: &name_on_node(volume, directory),
            bytes: content.bytes,
            capacity: volume.capacity(),
        };
        let connect = || self.api.connect(node.name());
        let sent = copy.files().create_volume(&connect, &upload, self.request.partial);
        let sent = sent.with_context(|| format!("cannot restore {volume} on {}", node.name()));
        let Some((placed, damaged)) = self.request.tolerate(sent)? else { return Ok(None) };

        if placed.existed {
            say!("{volume} gets the directory {}, which {} has already", placed.path.display(), node.name());
        } else {
            self.release_new_directory(volume, node, &placed.path)?;
            say!(
                "restored {volume} on {}: {}, as of {}",
                node.name(),
                if damaged.count == 0 { size(content.bytes) } else { "the intact files".into() },
                copy.backup.began.strftime("%F %R UTC")
            );
        }

        if damaged.count > 0 {
            say!(
                "warning: {volume} lacks {}: {damaged}",
                terminal::count(damaged.count as usize, "damaged file")
            );
            self.source.damaged.set(self.source.damaged.get() + damaged.count);
        }
        if let Some(why) = &content.report.inconsistent {
            say!("warning: the copy of {volume} is not consistent: {why}");
        }
        Ok(Some(volume.placed(node, &placed.path)))
    }

    /// Tells `node` to let pods mount `path`, the directory that the restore has just created for `volume`. An
    /// abandoned restore may have left pods waiting for an earlier directory at the same path. Does nothing while the
    /// journal has an unfinished step for the volume.
    fn release_new_directory(&self, volume: &Volume, node: &Node, path: &Path) -> Result<()> {
        if Journal::load(self.api)?.unfinished(volume.name()).is_some() {
            return Ok(());
        }
        recovery::holds::set_on_path(self.api, node.name(), &path.to_string_lossy(), Hold::Released)
    }
}
