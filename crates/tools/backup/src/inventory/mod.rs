//! The places where pods keep files. In a backup, each is saved, excluded by its owner, or a problem.
//!
//! [`Inventory`] says what a backup should do with each place. The backup turns that into [`Entry`]s, which its index and
//! the cluster's status store. Exit codes, `status`, `why`, metrics, the console and restores all read those.

pub mod admission;
pub mod exclusions;
pub mod inclusions;
pub mod inner_disks;
mod path_lists;
mod places;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::LazyLock;

use anyhow::Result;
use client::pod_admission::{PodRefusal, try_workload};
use erased::Sort;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use recovery::connection::Connection;
use recovery::holds::writes_to;
use recovery::roots::Root;
use recovery::typed::{Claim, Namespace, Node, PersistentVolume, Pod};
use recovery::volumes::{Volume, host_mounts, serves_machine};
use recovery::wait::Wait;
use recovery::workloads::Workload;
use volume_copy::exclusions::Exclusions;

pub use exclusions::is_excluded;
pub use path_lists::{EXCLUDE, INCLUDE};
pub use places::NOT_REQUESTED;
pub use recovery::latest_backup::{Entry, State};

/// The objects from which an inventory is made.
#[derive(Default)]
pub struct Objects {
    pub nodes: Vec<Node>,
    pub namespaces: Vec<Namespace>,
    pub volumes: Vec<PersistentVolume>,
    pub claims: Vec<Claim>,
    pub pods: Vec<Pod>,
    pub workloads: Vec<Workload>,
    /// By UID, why the cluster would refuse a workload's pods. Only [`Objects::try_templates`] fills it.
    pub refusals: BTreeMap<String, PodRefusal>,
}

impl Objects {
    pub fn read(api: &Connection) -> Result<Objects> {
        Ok(Objects {
            nodes: api.list_all().wait()?,
            namespaces: api.list_all().wait()?,
            volumes: api.list_all().wait()?,
            claims: api.list_all().wait()?,
            pods: api.list_all().wait()?,
            workloads: Workload::read_lasting(api)?,
            refusals: BTreeMap::new(),
        })
    }

    /// Admission control checks pods and not templates, so a template alone must not put a host path into a backup.
    pub fn try_templates(&mut self, api: &Connection) {
        for workload in &self.workloads {
            if !host_mounts(&workload.pod).is_empty()
                && let Err(refusal) = try_workload(api, workload.pod.namespace(), &workload.object).wait()
            {
                self.refusals.insert(workload.uid().to_owned(), refusal);
            }
        }
    }

    /// The pods, and the templates of the workloads.
    pub(crate) fn templates(&self) -> impl Iterator<Item = &Pod> {
        self.pods.iter().chain(self.workloads.iter().map(|workload| &workload.pod))
    }

    pub(crate) fn templates_in<'a>(&'a self, scope: &'a str) -> impl Iterator<Item = &'a Pod> {
        self.templates().filter(move |template| template.namespace() == scope)
    }

    /// The metadata of a namespace. It is empty if there is none of that name.
    pub(crate) fn scope(&self, name: &str) -> &ObjectMeta {
        static ABSENT: LazyLock<ObjectMeta> = LazyLock::new(ObjectMeta::default);
        self.namespaces.iter().find(|scope| scope.name() == name).map_or(&ABSENT, |scope| &scope.metadata)
    }

    /// The claim that has this namespace and name now.
    pub(crate) fn claim(&self, key: (&str, &str)) -> Option<&Claim> {
        self.claims.iter().find(|claim| claim.key() == key)
    }

    /// The very claim to which a volume was bound.
    pub(crate) fn claim_of(&self, volume: &PersistentVolume) -> Option<&Claim> {
        self.claims.iter().find(|claim| claim.uid() == volume.claim_uid())
    }

    /// The metadata of a volume and of its claim, either of which may say what backups do with it.
    pub(crate) fn owners_of<'a>(
        &'a self,
        volume: &'a PersistentVolume,
    ) -> impl Iterator<Item = &'a ObjectMeta> {
        self.claim_of(volume).map(|claim| &claim.metadata).into_iter().chain([&volume.metadata])
    }
}

/// What a backup does with a place. If its users disagree, the later variant wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    Exclude(String),
    /// It is not saved, and nobody has agreed to that.
    Uncovered(String),
    /// A bind mount of a project that is down, which the user may delete. Its node must know it as such.
    Dormant {
        is_requested: bool,
    },
    /// A project's file that no pod mounts, and that the user may delete. Its node must know it as such.
    ProjectFile {
        is_requested: bool,
    },
    /// Unless its node finds it on a network mount or in a system directory.
    Save,
    Requested,
}

#[derive(Clone)]
pub struct InventoryItem {
    /// The name of its PersistentVolume, or the key of its host path.
    pub key: String,
    pub label: String,
    /// `None` if no node can read it as a directory.
    pub root: Option<Root>,
    pub namespaces: BTreeSet<String>,
    /// The static PersistentVolumes that lead to a host path.
    pub volumes: Vec<Volume>,
    pub rule: Rule,
}

impl InventoryItem {
    /// `None` if the place is to be saved.
    pub fn state_if_skipped(&self) -> Option<State> {
        match &self.rule {
            Rule::Exclude(why) => Some(State::Excluded(why.clone())),
            Rule::Uncovered(why) => Some(self.uncovered(why)),
            Rule::Dormant { .. } | Rule::ProjectFile { .. } | Rule::Save | Rule::Requested => None,
        }
    }

    /// A problem, with the annotation that settles it.
    pub fn uncovered(&self, why: &str) -> State {
        State::Problem(match (&self.root, self.namespaces.first()) {
            _ if !self.volumes.is_empty() => {
                format!("{why}. Annotate its claim with isopod.io/backup=true or false")
            }
            (Some(root @ Root::Host(_)), Some(namespace)) => {
                format!(
                    "{why}. Annotate the namespace {namespace} with {INCLUDE}={} or {EXCLUDE}",
                    root.path()
                )
            }
            _ => why.to_owned(),
        })
    }

    pub fn entry(&self, state: State) -> Entry {
        let host = match &self.root {
            Some(Root::Host(host)) => Some(host.clone()),
            _ => None,
        };
        Entry {
            key: self.key.clone(),
            label: self.label.clone(),
            host,
            namespaces: self.namespaces.clone(),
            volumes: self.volumes.iter().map(|volume| volume.name().to_owned()).collect(),
            state,
        }
    }

    /// Whether a pod on its node can write to it, or mounts it. Its node runs that pod's hooks when it is saved.
    pub fn is_used_by(&self, pod: &Pod) -> bool {
        let Some(root) = self.root.as_ref().filter(|root| pod.is_on(root.node())) else {
            return false;
        };
        writes_to(pod, root, &self.volumes) || host_mounts(pod).iter().any(|mount| mount.path == root.path())
    }
}

pub struct Inventory(pub Vec<InventoryItem>);

impl Inventory {
    /// `earlier` are the entries of the last backup. They tell where a workload that has no pod now keeps its files.
    pub fn of(objects: &Objects, earlier: &[Entry]) -> Inventory {
        Inventory(places::find(objects, earlier))
    }

    /// A sentence for each host path that is left out of a namespace's places because Pod Security refuses its pods.
    pub fn refused_paths(&self, objects: &Objects) -> Vec<String> {
        let mut lines = Vec::new();
        for workload in &objects.workloads {
            let Some(PodRefusal::PodSecurity(why)) = objects.refusals.get(workload.uid()) else { continue };
            let scope = workload.pod.namespace();

            for mount in host_mounts(&workload.pod) {
                if mount.is_writable
                    && !serves_machine(&workload.pod, &mount.path)
                    && !self.covers(scope, &mount.path)
                {
                    lines.push(format!(
                        "{} for {scope}/{}: its pods are refused ({why:.200})",
                        mount.path,
                        workload.name()
                    ));
                }
            }
        }
        lines
    }

    /// Whether `path` is one of a namespace's places, or within one.
    pub fn covers(&self, namespace: &str, path: &str) -> bool {
        let own = self.0.iter().filter(|place| place.namespaces.contains(namespace));
        let mut directories =
            own.filter_map(|place| place.root.as_ref()).filter(|root| root.mounted().is_none());
        directories.any(|root| Path::new(path).starts_with(root.path()))
    }
}

/// What a backup would leave out of `root` now.
pub fn current_exclusions(api: &Connection, root: &Root) -> Result<Exclusions> {
    let objects = Objects::read(api)?;
    let place = Inventory::of(&objects, &[]).0.into_iter().find(|place| place.key == root.key());
    Ok(place.map(|place| exclusions::within(&place, &objects)).unwrap_or_default())
}

/// Divides places into the groups that are copied as of one instant: those of one pod, of pods that share a place, and
/// of a workload's replicas on one node. A standby that is saved after its primary would be ahead of it.
pub fn groups(places: Vec<&InventoryItem>, pods: &[Pod]) -> Vec<Vec<Root>> {
    let mut groups: Vec<Vec<&InventoryItem>> = places.into_iter().map(|place| vec![place]).collect();
    let mut replicas: BTreeMap<_, Vec<&Pod>> = BTreeMap::new();
    for (number, pod) in pods.iter().enumerate() {
        let owner = pod.controller().map(|owner| owner.uid.as_str()).ok_or(number);
        replicas.entry((owner, pod.node())).or_default().push(pod);
    }

    for pods in replicas.values() {
        let is_mounted = |group: &mut Vec<&InventoryItem>| {
            group.iter().any(|place| pods.iter().any(|pod| place.is_used_by(pod)))
        };
        let joined: Vec<&InventoryItem> = groups.extract_if(.., is_mounted).flatten().collect();
        groups.extend((!joined.is_empty()).then_some(joined));
    }

    // Storage that hangs must not keep the node's own disks from being saved.
    let needs_mount = |place: &&InventoryItem| place.root.as_ref().and_then(Root::mounted).is_some();
    groups.order_by_key(|group| (group.iter().any(needs_mount), group[0].label.clone()));
    groups.iter().map(|group| group.iter().filter_map(|place| place.root.clone()).collect()).collect()
}
