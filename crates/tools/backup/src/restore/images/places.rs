//! Finds the saved places (volumes and host paths) of workloads, and whether each place has the backup's files once a
//! plan has been carried out.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result};
use recovery::object::{CLAIM, Id};
use recovery::roots::{HostPath, Root};
use recovery::volumes::{Volume, claims_of, host_mounts};
use recovery::workloads::Workload;
use terminal::CommandLine;
use volume_copy::mounted::RESTORING;

use crate::files::{Destination, Keeping};
use crate::restore::plan::mounted::MountedClaim;
use crate::restore::plan::{Contents, Facts, Origin, Plan, Saved};
use crate::restore::source::{RESTORED_FROM, Restore, Source};

/// A volume or host path of which the backup has a copy.
#[derive(Clone, Debug, Default)]
pub struct SavedStorage {
    /// The namespace and name of the claim that leads to this volume or host path. `None` for a host path without a
    /// claim.
    pub claim: Option<(String, String)>,
    pub is_host_path: bool,
    pub node: String,
    /// The directory or file on the node. Empty for a CSI or NFS volume.
    pub path: String,
    /// The key of this volume or host path in [`Backup::volumes`](crate::catalog::Backup::volumes).
    pub key: String,
}

/// Which files a volume or host path has once the restore's plan has been carried out.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum State {
    /// The volume or host path gets the backup's files, or still has exactly those files.
    Saved,
    /// The volume or host path keeps files that differ from the backup, or that could not be compared.
    Changed,
}

impl SavedStorage {
    fn of_volume(volume: &Volume) -> SavedStorage {
        let (namespace, name) = volume.claim();
        let path = if volume.needs_mount() { "" } else { volume.path() };
        SavedStorage {
            claim: Some((namespace.to_owned(), name.to_owned())),
            is_host_path: false,
            node: volume.node().to_owned(),
            path: path.to_owned(),
            key: volume.name().to_owned(),
        }
    }

    fn of_path(source: &Source<'_>, host: &HostPath) -> SavedStorage {
        let entry = source.index.inventory.iter().find(|entry| entry.host.as_ref() == Some(host));
        let mut statics = source.index.static_volumes.iter();
        let volume = statics.find(|volume| entry.is_some_and(|entry| entry.has_volume(volume.name())));

        let claim = volume.and_then(|volume| SavedStorage::of_volume(volume).claim);
        SavedStorage {
            claim,
            is_host_path: true,
            node: host.node.clone(),
            path: host.path.clone(),
            key: host.key(),
        }
    }

    /// Whether this is a CSI or NFS volume, whose files can be seen only through a mount.
    pub fn is_mounted(&self) -> bool {
        self.path.is_empty()
    }

    pub fn label(&self) -> String {
        match &self.claim {
            Some((_, name)) => format!("the claim {name}"),
            None => self.path.clone(),
        }
    }

    /// Whether the workload's pods mount the claim of this volume or host path, even read-only, or have a writable host
    /// mount that reaches this host path.
    pub fn is_written_by(&self, workload: &Workload) -> bool {
        let has_claim = self.claim.as_ref().is_some_and(|(namespace, name)| {
            claims_of(&workload.pod).any(|claim| claim == (namespace, name))
                || workload.pod.namespace() == namespace && is_made_from_template(name, workload)
        });
        let mounts = host_mounts(&workload.pod);
        has_claim
            || self.is_host_path && mounts.iter().any(|mount| mount.is_writable && mount.reaches(&self.path))
    }
}

/// Whether `claim` is named after one of the StatefulSet's `volumeClaimTemplates`, such as `data-db-0`.
fn is_made_from_template(claim: &str, workload: &Workload) -> bool {
    let mut templates = workload.object["spec"]["volumeClaimTemplates"].as_array().into_iter().flatten();
    templates.any(|template| {
        let prefix = format!("{}-{}-", recovery::object::name(template), workload.name());
        claim.strip_prefix(&prefix).is_some_and(|ordinal| ordinal.parse::<u32>().is_ok())
    })
}

/// The `--claim` and `--bind-mount` flags that select these volumes and host paths for a restore of their files.
pub fn flags(places: &[&SavedStorage]) -> CommandLine {
    let claims = places.iter().filter_map(|place| Some(place.claim.as_ref()?.1.as_str()));
    let paths = places.iter().filter(|place| place.claim.is_none()).map(|place| place.path.as_str());
    terminal::command!(..CommandLine::flags("--claim", claims), ..CommandLine::flags("--bind-mount", paths))
}

/// All volumes and host paths in the backup, with the nodes and paths that they were saved from.
pub fn all_saved(source: &Source<'_>) -> Vec<SavedStorage> {
    let volumes = source.copies.iter().map(|copy| SavedStorage::of_volume(&copy.saved.volume));
    volumes.chain(source.paths.iter().map(|copy| SavedStorage::of_path(source, &copy.saved.host))).collect()
}

/// The namespaces in which a whole cluster's `plan` writes the backup's files to a volume or host path.
pub fn namespaces_with_written_files(contents: &Contents, plan: &Plan) -> BTreeSet<String> {
    let volumes = plan.lost_volumes.iter().filter(|transfer| transfer.saved().is_some());
    let mut scopes: BTreeSet<String> = volumes.map(|transfer| transfer.volume.claim().0.to_owned()).collect();

    for entry in &contents.inventory {
        if plan.paths.iter().any(|(saved, _)| entry.host.as_ref() == Some(&saved.place)) {
            scopes.extend(entry.namespaces.iter().cloned());
        }
    }
    scopes
}

/// Returns the volumes and host paths that the `workloads` write to, each with the state of its files after the `plan`.
///
/// A place is left out if its pods must go on waiting for its files. It is also left out if an earlier attempt has
/// filled it, because only the restored pods have changed its files since.
pub fn survey(
    restore: &Restore<'_>,
    contents: &Contents,
    facts: &Facts,
    plan: &Plan,
    workloads: &[Workload],
) -> Vec<(SavedStorage, State)> {
    let survey = Survey { restore, contents, facts, plan };
    let is_used = |place: &SavedStorage| workloads.iter().any(|workload| place.is_written_by(workload));
    let mut states = Vec::new();

    for saved in &contents.paths {
        let place = SavedStorage::of_path(restore.source, &saved.place);
        if is_used(&place) {
            states.extend(survey.state_of_path(saved).map(|state| (place, state)));
        }
    }

    // Maps each claim to the name of the volume that the claim has after the restore.
    let claims = facts.live.claims.iter().chain(&plan.claims);
    let mut bound: BTreeMap<_, _> = claims.map(|claim| (claim.key(), claim.volume_name())).collect();
    for claim in &plan.mounted {
        bound.entry(claim.key()).or_default();
    }

    for ((namespace, name), volume) in bound {
        let claim = Some((namespace.to_owned(), name.to_owned()));
        if is_used(&SavedStorage { claim: claim.clone(), ..SavedStorage::default() })
            && let Some((saved, state)) = survey.state_of_claim((namespace, name), volume)
        {
            states.push((SavedStorage { claim, ..SavedStorage::of_volume(&saved.place) }, state));
        }
    }
    states
}

/// The inputs that determine whether each volume and host path has the backup's files once a restore's plan has been
/// carried out.
struct Survey<'a> {
    restore: &'a Restore<'a>,
    contents: &'a Contents,
    facts: &'a Facts,
    plan: &'a Plan,
}

impl<'a> Survey<'a> {
    /// Whether a `saved` host path has the backup's files after the plan. `None` if the path must not affect which
    /// images its workloads get, as when it is neither written nor kept, or an earlier attempt has filled it.
    fn state_of_path(&self, saved: &Saved<HostPath>) -> Option<State> {
        let Survey { restore, contents, facts, plan } = *self;
        let is_in_place = contents.share.iter().any(|share| share.paths_in_place.contains(&saved.place));
        if is_in_place || plan.paths.iter().any(|(written, _)| written.place == saved.place) {
            return Some(State::Saved);
        }
        if facts.silent.contains_key(&saved.place.node) {
            return Some(State::Changed);
        }

        // The path is on another node if its own node is lost.
        let kept = || plan.kept.iter().map(|(host, _)| host);
        let host = kept().find(|host| **host == saved.place);
        let host = host.or_else(|| kept().find(|host| host.path == saved.place.path))?;

        if restore.has_filled(&host.key()) {
            return None;
        }

        let root = Root::Host(host.clone());
        let destination = match !facts.paths.get(host)?.is_admitted && host.node == facts.own_node {
            true => Destination::Local(Path::new(&host.path)),
            false => Destination::Node(restore.api, &root, Keeping::Nowhere),
        };
        let copy = restore.source.copy_at(&saved.place).ok()?;
        self.judge(&root, copy.files().are_unchanged_in(&destination))
    }

    /// Returns the saved volume of `claim` (namespace and name), and the state of the claim's files after the plan.
    /// `volume` is the name of the PersistentVolume that the claim has then. `None` if the claim must not affect which
    /// images its workloads get.
    fn state_of_claim(&self, claim: (&str, &str), volume: &str) -> Option<(&'a Saved<Volume>, State)> {
        let Survey { restore, contents, facts, plan } = *self;
        if contents.share.iter().flat_map(|share| &share.claims_in_place).any(|name| name == claim.1) {
            let saved = contents.volumes.iter().find(|saved| saved.place.claim() == claim)?;
            return Some((saved, State::Saved));
        }
        if let Some(mounted) = plan.mounted.iter().find(|mounted| mounted.key() == claim) {
            let state = match self.is_filled(mounted) {
                true => State::Saved,
                false if restore.has_filled(volume) => return None,
                false => State::Changed,
            };
            return Some((&mounted.saved, state));
        }
        if let Some((saved, _)) = plan.refills.iter().find(|(_, refilled)| refilled.claim() == claim) {
            return Some((saved, State::Saved));
        }

        let transfer =
            plan.new_volumes.iter().chain(&plan.lost_volumes).find(|next| next.volume.claim() == claim);
        if let Some(Origin::Backup(saved)) = transfer.map(|transfer| &transfer.origin) {
            return Some((saved, State::Saved));
        }

        let live = Volume::of(facts.live.volumes.iter().find(|live| live.name() == volume)?)?;
        let original = live.annotation(RESTORED_FROM).and_then(|origin| origin.split_once('/'));
        let scope = restore.request.namespace.as_deref().unwrap_or(claim.0);
        let saved = contents.volumes.iter().find(|saved| saved.place.claim() == (scope, claim.1));
        let saved = saved.or_else(|| contents.volume(original?.1))?;

        if transfer.is_none() && restore.has_filled(volume) {
            return None;
        }
        // Files from the trash or from another directory are in place only later.
        if transfer.is_some() || facts.silent.contains_key(live.node()) {
            return Some((saved, State::Changed));
        }

        let root = Root::Volume(live.clone());
        let compare = || {
            let copy = restore.source.copy_of(saved.place.name()).context("the backup lacks it")?;
            let destination = Destination::Node(restore.api, &root, Keeping::Nowhere);
            copy.files().are_unchanged_in(&destination)
        };
        Some((saved, self.judge(&root, compare())?))
    }

    /// Turns the result of comparing `root`, a volume or host path that keeps its files, with the backup into a state.
    /// A failed comparison counts as changed.
    ///
    /// In a whole cluster's restore, unchanged files give `None`: their pods may be starting already, and setting the
    /// backup's image digest would then run the older image after the newer image.
    fn judge(&self, root: &Root, is_unchanged: Result<bool>) -> Option<State> {
        match is_unchanged {
            Ok(true) => (!self.restore.request.is_whole_cluster()).then_some(State::Saved),
            Ok(false) => Some(State::Changed),
            Err(error) => {
                terminal::note!("warning: cannot compare {root} with the backup: {error:#}");
                Some(State::Changed)
            }
        }
    }

    /// Whether a CSI or NFS claim is certain to get the backup's files. For any other such claim, only a mount shows
    /// which files its volume has.
    fn is_filled(&self, claim: &MountedClaim) -> bool {
        let is_new = self.plan.objects.iter().any(|object| {
            Id::of(object) == Id::new(CLAIM, &claim.namespace, &claim.name)
                && object["spec"]["volumeName"].as_str().is_none_or(str::is_empty)
        });
        match self.facts.live.claim(claim.key()) {
            Some(live) => claim.is_replaced || live.annotation(RESTORING).is_some(),
            None => is_new,
        }
    }
}
