//! The backup that is being restored, and the step that all restores share: sending a volume to a node.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use application::check::{Check, ReadyResource};
use application::jobs::ReplacedValues;
use recovery::connection::Connection;
use recovery::entry::Entry;
use recovery::journal::Journal;
use recovery::lock::{Lock, TransferLock};
use recovery::object;
use recovery::roots::{HostPath, name_on_node};
use recovery::say;
use recovery::typed::{Node, Pod};
use recovery::values::Values;
use recovery::volumes::Volume;
use recovery::wait::Wait;
use recovery::workloads::{Workload, pod_template};
use serde_json::Value;
use terminal::{command, size};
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

/// On a PersistentVolume: the backup and the volume that it was made from.
pub const RESTORED_FROM: &str = "isopod.io/restored-from";

pub struct Source<'a> {
    pub restic: &'a Restic,
    pub catalog: &'a Catalog,
    pub backup: &'a Backup,
    pub index: Index,
    pub copies: Vec<VolumeCopy<'a>>,
    pub paths: Vec<PathCopy<'a>>,
    /// How many damaged files `--partial` has left out of new volumes.
    pub damaged: Cell<u64>,
    /// The Secrets and ConfigMaps that have got other values so far.
    pub replaced_values: RefCell<Vec<ReplacedValues>>,
    /// A sentence for each Secret or ConfigMap whose values were replaced.
    pub ways_back: RefCell<Vec<String>>,
    /// A sentence for each hook that had to succeed. No other pod waits because of it.
    pub failed_hooks: RefCell<Vec<String>>,
    /// The workloads that have been left stopped.
    pub stopped: RefCell<Vec<Stopped>>,
    /// Whether a CSI or NFS volume has got files. A plan cannot know that.
    pub has_written_mounts: Cell<bool>,
    /// A sentence for each such volume that has not got the files that it needs.
    pub unwritten_mounts: RefCell<Vec<String>>,
    /// The server's come first.
    pub images: Vec<(&'a Backup, SavedImages)>,
    workloads: OnceCell<Vec<Workload>>,
    /// The result of [`Source::objects_of`], with its namespace.
    namespace: OnceCell<(String, Vec<Value>)>,
}

/// A volume's files in a backup.
pub struct VolumeCopy<'a> {
    pub backup: &'a Backup,
    pub saved: SavedVolume,
    /// Whether it stands in for a volume that the chosen backup lacks. See [`Source::add_origins`].
    pub is_origin: bool,
    is_verified: Cell<bool>,
}

impl VolumeCopy<'_> {
    pub fn files<'a>(&'a self, restic: &'a Restic) -> Files<'a> {
        Files { restic, backup: self.backup, content: &self.saved.content }
    }
}

/// A host path's files in a backup.
pub struct PathCopy<'a> {
    pub backup: &'a Backup,
    pub saved: SavedPath,
    /// What distinguishes the saved directory from another in its place.
    pub identity: Option<String>,
}

impl PathCopy<'_> {
    pub fn files<'a>(&'a self, restic: &'a Restic) -> Files<'a> {
        Files { restic, backup: self.backup, content: &self.saved.content }
    }
}

impl<'a> Source<'a> {
    pub fn open(
        restic: &'a Restic,
        catalog: &'a Catalog,
        backup: &'a Backup,
        request: &Request,
    ) -> Result<Source<'a>> {
        Source::read(restic, catalog, backup)?.announce(request)
    }

    /// For each volume that the backup missed, takes the newest earlier copy: after a node has died, every backup misses
    /// exactly the volumes that are needed.
    pub fn read(restic: &'a Restic, catalog: &'a Catalog, backup: &'a Backup) -> Result<Source<'a>> {
        let index = backup.index(restic)?;
        let copy =
            |backup, saved| VolumeCopy { backup, saved, is_origin: false, is_verified: Cell::new(false) };
        let mut copies: Vec<VolumeCopy<'a>> =
            index.volumes.iter().map(|saved| copy(backup, saved.clone())).collect();

        let mut missing: Vec<&str> = index.missing.iter().map(|volume| volume.name()).collect();
        for earlier in catalog
            .finished()
            .rev()
            .filter(|other| other.is_past_of(&backup.lineage) && other.began < backup.began)
        {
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
            ways_back: RefCell::default(),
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

    /// Says that this is the backup to restore. Fails if the flags do not fit it.
    pub fn announce(self, request: &Request) -> Result<Source<'a>> {
        let Source { backup, index, copies, paths, .. } = &self;
        if let Some((namespace, name)) = backup.application.as_deref().and_then(|label| label.split_once('/'))
        {
            let command = command!("backup restore", backup.name, "-n", namespace, name);
            ensure!(
                request.namespace.as_deref() == Some(namespace),
                "backup {} holds only the data of one application. To restore that, run: {}",
                backup.name,
                application::advice::isopod(command)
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

    /// A volume that a restore made, and that has no copy of its own, gets the copy that it was made from.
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
                self.copies.push(VolumeCopy {
                    backup,
                    saved,
                    is_origin: true,
                    is_verified: Cell::new(false),
                });
            }
        }
        Ok(())
    }

    /// Ends the restore, whatever its outcome, with what is left for the user to do.
    pub fn conclude(&self, outcome: Result<()>) -> Result<()> {
        self.ways_back.borrow().iter().for_each(|line| say!("{line}"));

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

    pub fn copy_of(&self, volume: &str) -> Option<&VolumeCopy<'a>> {
        self.copies.iter().find(|copy| copy.saved.volume.name() == volume)
    }

    pub fn copy_at(&self, host: &HostPath) -> Result<&PathCopy<'a>> {
        self.paths
            .iter()
            .find(|copy| copy.saved.host == *host)
            .with_context(|| format!("the backup lacks {host}"))
    }

    pub fn objects(&self, wanted: impl Fn(&Value) -> bool) -> Result<Vec<Value>> {
        read_objects(self.restic, self.backup, wanted)
    }

    /// The newest other backup that has this namespace.
    pub fn other_with(&self, scope: &str) -> Option<&'a Backup> {
        let is_wanted =
            |object: &Value| object::kind(object) == ("", "Namespace") && object::name(object) == scope;
        self.catalog.of_whole_clusters().rfind(|other| {
            other.name != self.backup.name
                && read_objects(self.restic, other, is_wanted).is_ok_and(|found| !found.is_empty())
        })
    }

    /// The stored Namespace, and the objects in it.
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

    /// The stored pods, and the objects that make pods.
    pub fn workloads(&self) -> Result<&[Workload]> {
        if let Some(workloads) = self.workloads.get() {
            return Ok(workloads);
        }
        let workloads = Workload::among(&self.objects(|object| pod_template(object).is_some())?)?;
        Ok(self.workloads.get_or_init(|| workloads).as_slice())
    }

    /// Lets the copy of a namespace have each saved directory of a host as a volume, named after the path's key.
    pub fn add_paths_as_volumes(&mut self) {
        for PathCopy { backup, saved, .. } in
            self.paths.iter().filter(|copy| !copy.saved.content.is_single_file)
        {
            let volume = Volume::for_copy(&saved.host.key(), &saved.host.node);
            let saved = SavedVolume { volume, content: saved.content.clone() };
            self.copies.push(VolumeCopy { backup, saved, is_origin: false, is_verified: Cell::new(false) });
        }
    }

    pub fn pods(&self) -> Result<Vec<Pod>> {
        Ok(self
            .workloads()?
            .iter()
            .filter(|workload| workload.is_pod())
            .map(|workload| workload.pod.clone())
            .collect())
    }

    /// Reads a copy once, unless the restore would go on without it anyway.
    pub fn verify(&self, copy: &VolumeCopy<'_>, request: &Request) -> Result<()> {
        if !request.partial && !copy.is_verified.replace(true) {
            let files = copy.files(self.restic);
            let checked = files.check().and_then(|damaged| files.refuse_damage(&damaged));
            request.tolerate(checked.with_context(|| format!("cannot restore {}", copy.saved.volume)))?;
        }
        Ok(())
    }
}

/// Opens the repository for `work`, during which no backup is deleted.
pub fn with_catalog<T>(config: &Config, work: impl FnOnce(&Restic, &Catalog) -> Result<T>) -> Result<T> {
    let restic = Restic::new(config)?;
    let _reading = RepositoryUse::read(config)?;
    work(&restic, &Catalog::read(&restic)?)
}

pub fn read_objects(restic: &Restic, backup: &Backup, wanted: impl Fn(&Value) -> bool) -> Result<Vec<Value>> {
    let objects = cluster_archive::read_objects(restic.read(backup.snapshot(CLUSTER_FILE)?)?, wanted);
    objects.with_context(|| format!("cannot read the objects of backup {}", backup.name))
}

/// The backup's host paths, and for each that it missed, the newest earlier copy.
fn newest_paths<'a>(
    restic: &Restic,
    catalog: &'a Catalog,
    backup: &'a Backup,
    index: &Index,
) -> Result<Vec<PathCopy<'a>>> {
    let copy = |backup, index: &Index, saved: &SavedPath| PathCopy {
        backup,
        saved: saved.clone(),
        identity: index.identities.get(&saved.host.key()).cloned(),
    };

    let mut paths: Vec<_> = index.paths.iter().map(|saved| copy(backup, index, saved)).collect();
    for host in &index.missing_paths {
        let candidates = catalog
            .finished()
            .rev()
            .filter(|other| other.is_past_of(&backup.lineage) && other.began < backup.began);
        for earlier in candidates.filter(|other| other.volumes().contains_key(&*host.key())) {
            let index = earlier.index(restic)?;
            if let Some(saved) = index.paths.iter().find(|saved| saved.host == *host) {
                paths.push(copy(earlier, &index, saved));
                break;
            }
        }
    }
    Ok(paths)
}

/// The backup's images, and for each node that it missed, those of the newest earlier backup.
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
        let mut candidates = catalog
            .finished()
            .filter(|other| other.is_past_of(&backup.lineage) && other.began < backup.began);
        let has_images =
            |other: &&Backup| other.snapshots.iter().any(|snapshot| snapshot.tag("images") == Some(node));
        if let Some(earlier) = candidates.rfind(has_images) {
            let saved = earlier.index(restic)?.images.into_iter().find(|saved| saved.node == node);
            images.extend(saved.map(|saved| (earlier, saved)));
        }
    }
    Ok(images)
}

/// A restore into a running cluster.
pub struct Restore<'a> {
    pub config: &'a Config,
    pub api: &'a Connection,
    pub lock: &'a Lock,
    /// The journal's entry, during [`Restore::in_entry`].
    pub entry: &'a RefCell<Option<Entry>>,
    pub check: &'a Check,
    pub source: &'a Source<'a>,
    pub request: &'a Request,
}

impl Restore<'_> {
    /// Lets the check know how the workloads among these saved objects were doing at the time of the backup.
    pub fn recall<'v>(&self, saved: impl IntoIterator<Item = &'v Value>) {
        for mut workload in saved.into_iter().filter_map(|object| application::Workload::decode(object).ok())
        {
            if let Some(copy) = &self.request.into {
                workload.object.namespace.clone_from(copy);
            }
            self.check.recall(&workload.object, workload.readiness < application::Readiness::Ready);
        }
    }

    /// Lets the check wait for the custom resources among these saved objects that were ready.
    pub fn require_resources(&self, saved: &[Value]) {
        let mut resources = ReadyResource::among(saved);
        if let Some(copy) = &self.request.into {
            resources.iter_mut().for_each(|resource| resource.object.namespace.clone_from(copy));
        }
        self.check.require_resources(resources);
    }

    /// Replaces the values of Secrets and ConfigMaps, and prepares the advice on the ones that differ and stay.
    pub fn write_values(&self, values: &Values) -> Result<()> {
        values.write(self.api).wait()?;
        self.source.replaced_values.borrow_mut().extend(values.in_journal());
        self.source.ways_back.borrow_mut().extend(values.ways_back());
        self.advise_on_values(values);
        Ok(())
    }

    /// A database's files work only with the password that they were saved with.
    pub fn advise_on_values(&self, values: &Values) {
        let differing: Vec<_> = values.differing.iter().map(|(id, _)| id.to_string()).collect();
        if !differing.is_empty() {
            self.check.advise(format!(
                "The files may need the passwords or settings that were saved with them. To restore those too, run this, less any that must stay new: {}",
                self.request.restore_of_values(&self.source.backup.name, &differing)
            ));
        }
    }

    /// For the plan: a backup that runs now may be meant to save the very files that the restore replaces.
    pub fn backup_warning(&self) -> Option<String> {
        let loss = if self.request.overwrite { ". What --overwrite erases is then in no backup" } else { "" };
        TransferLock::is_in_use(self.api).then(|| {
            format!("a backup is running. If it is still saving these files or the whole cluster, this restore ends it{loss}")
        })
    }

    /// Unpacks a copy into a directory of a node, and returns `volume` with that place. `None` if it failed with
    /// `--partial`.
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
        let sent = copy.files(self.source.restic).create_volume(&connect, &upload, self.request.partial);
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

    /// Ends the hold that an abandoned restore may have left on an earlier directory of the same name.
    fn release_new_directory(&self, volume: &Volume, node: &Node, path: &Path) -> Result<()> {
        if Journal::load(self.api)?.unfinished(volume.name()).is_some() {
            return Ok(());
        }
        recovery::holds::set_on_path(self.api, node.name(), &path.to_string_lossy(), Hold::Released)
    }
}
