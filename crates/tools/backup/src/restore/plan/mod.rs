//! What a restore does in a running cluster, decided from the backup's contents and facts about the present. Pure.

pub mod application;
mod describe;
pub mod host_paths;
mod lost_volumes;
pub mod mounted;
mod namespace;
pub mod occupant;
mod ownership;
#[cfg(test)]
mod tests;
pub mod values;

use std::collections::{BTreeMap, BTreeSet};

use ::application::advice;
use anyhow::{Context, Result, ensure};
use erased::Sort;
use jiff::Timestamp;
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::Value;
use terminal::command;
use volume_copy::HostPathState;
use volume_copy::awaited::Hold;

use super::request::Request;
use crate::inventory::{Entry, Objects};
pub use describe::{immovable, of_server};
pub use lost_volumes::directory_for;
pub use namespace::Stored;
use occupant::{Occupant, Verdict};
use recovery::local_volumes::LocalVolumes;
use recovery::object::Id;
use recovery::roots::HostPath;
use recovery::typed::{Claim, Node, PersistentVolume, Pod, Whole};
use recovery::volumes::Volume;

/// A volume or host path whose files a backup has.
#[derive(Clone, Debug)]
pub struct Saved<T> {
    pub place: T,
    /// It is an earlier backup if the chosen one missed the place.
    pub backup: String,
    pub began: Timestamp,
    /// Zero only if it had no files.
    pub bytes: u64,
    /// Of a host path or a mounted volume: what distinguishes it from another directory in its place.
    pub identity: Option<String>,
    pub is_single_file: bool,
}

/// What the chosen backup can give.
#[derive(Default)]
pub struct Contents {
    pub backup: String,
    /// For copies of a namespace, also each saved directory of a host as a volume that has its key for a name.
    pub volumes: Vec<Saved<Volume>>,
    pub paths: Vec<Saved<HostPath>>,
    /// The names of the volumes that it should have had.
    pub missing: Vec<String>,
    pub static_volumes: Vec<Volume>,
    pub inventory: Vec<Entry>,
    /// The paths that the namespace asks for and [`Contents::narrow`] denies it, each with a namespace that it was saved for.
    pub denied: BTreeMap<String, String>,
    /// `None` unless the plan is for one application.
    pub share: Option<Share>,
}

/// The part of a namespace's storage that a plan for one application is about.
#[derive(Clone, Default)]
pub struct Share {
    /// The claims that lack their volumes or their files.
    pub claims: BTreeSet<String>,
    /// The saved host paths that the plan is to bring back.
    pub paths: BTreeSet<String>,
    /// The application's other saved host paths. They are rolled back beforehand, or stay as they are.
    pub settled_paths: BTreeSet<String>,
    /// The claims and host paths that have the saved files by the time that the plan is carried out.
    pub rolled_back_claims: Vec<String>,
    pub rolled_back_paths: Vec<HostPath>,
}

impl Contents {
    /// Leaves out the storage of the namespace's other applications.
    pub fn keep_only(&mut self, share: Share) {
        self.static_volumes.retain(|volume| share.claims.contains(volume.claim().1));
        self.denied.retain(|path, _| share.paths.contains(path));
        self.inventory.retain(|entry| {
            let is_saved = |host: &&HostPath| self.paths.iter().any(|saved| saved.place == **host);
            entry.host.as_ref().filter(is_saved).is_none_or(|host| share.paths.contains(&host.path))
        });
        self.share = Some(share);
    }

    pub fn volume(&self, name: &str) -> Option<&Saved<Volume>> {
        self.volumes.iter().find(|saved| saved.place.name() == name)
    }

    /// The host path of a static volume.
    pub fn path_of(&self, volume: &str) -> Option<&Saved<HostPath>> {
        let host = self.inventory.iter().find(|entry| entry.has_volume(volume))?.host.as_ref()?;
        self.paths.iter().find(|saved| saved.place == *host)
    }

    pub fn paths_in<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Saved<HostPath>> {
        self.paths.iter().filter(move |saved| {
            let mut entries = self.inventory.iter().filter(|entry| entry.namespaces.contains(namespace));
            entries.any(|entry| entry.host.as_ref() == Some(&saved.place))
        })
    }
}

#[derive(Default)]
pub struct Facts {
    /// The name of this server's node.
    pub own_node: String,
    /// Whether the cluster that made the backup, or a descendant, was running before this restore.
    pub mends_own_cluster: bool,
    /// Without the nodes that this restore removes.
    pub live: Objects,
    pub classes: Vec<Whole<StorageClass>>,
    pub removed_nodes: Vec<String>,
    /// The nodes that keep what they have. It is no failure if they do not answer.
    pub kept_nodes: Vec<String>,
    /// The volumes and the trash of each node that answers.
    pub listings: BTreeMap<String, LocalVolumes>,
    /// Why the other nodes do not.
    pub silent: BTreeMap<String, String>,
    /// The volumes whose node has been deleted or lacks their directory.
    pub lost: Vec<Volume>,
    /// By the name of a lost volume: its unused directories that have newer files than the backup.
    pub newer: BTreeMap<String, Vec<HostPath>>,
    pub paths: BTreeMap<HostPath, HostPathState>,
    /// By the key of a host path, the [`occupant::path_receipt`] of its last restore, unless its node has that.
    pub receipts: BTreeMap<String, String>,
    /// The keys of the places that a restore has begun to write to.
    pub unfinished: BTreeSet<String>,
    /// Pairs of a saved path and a present one that has the same content.
    pub equal: BTreeSet<(HostPath, HostPath)>,
    /// Why the files in a path cannot be moved aside.
    pub immovable: BTreeMap<HostPath, String>,
    /// The stored objects of the namespace that exist.
    pub existing: BTreeSet<Id>,
    /// The workloads among them that have other containers now.
    pub changed: BTreeSet<Id>,
}

impl Facts {
    /// Judges what was `found` at `target`.
    pub fn verdict(&self, wanted: &Saved<HostPath>, target: &HostPath, found: &HostPathState) -> Verdict {
        let receipt = found.receipt.as_deref().or(self.receipts.get(&target.key()).map(String::as_str));
        occupant::judge(Occupant::HostPath {
            wanted: wanted.into(),
            found,
            receipt,
            is_in_service: self.mends_own_cluster
                && !found.is_held
                && (*target == wanted.place || receipt.is_some()),
            has_saved_content: self.equal.contains(&(wanted.place.clone(), target.clone())),
        })
    }

    fn node(&self, wanted: &str) -> Option<&Node> {
        self.live.nodes.iter().find(|node| node.name() == wanted)
    }

    fn volume(&self, wanted: &str) -> Option<&PersistentVolume> {
        self.live.volumes.iter().find(|volume| volume.name() == wanted)
    }

    /// Where a volume has got its files, if they are not its own.
    fn receipt<'a>(&'a self, volume: &'a Volume) -> Option<&'a str> {
        let listed = self.listings.get(volume.node()).and_then(|listing| listing.find(volume.directory()));
        listed.and_then(|listed| listed.receipt.as_deref()).or(volume.annotation(super::RESTORED_FROM))
    }

    /// The nodes and names of the directories in the trash.
    fn trash(&self) -> impl Iterator<Item = (&str, &str)> {
        let listings = self.listings.iter();
        listings.flat_map(|(node, listing)| {
            listing.trash.iter().map(|listed| (node.as_str(), listed.name.as_str()))
        })
    }
}

/// Where a volume gets its files.
#[derive(Clone, Debug)]
pub enum Origin {
    Backup(Saved<Volume>),
    Trash,
    /// A path that the node has already.
    Directory(String),
    /// Its owner has excluded it from backups.
    Empty,
}

#[derive(Clone, Debug)]
pub struct Transfer {
    pub volume: Volume,
    pub origin: Origin,
    pub node: Node,
}

impl Transfer {
    pub fn saved(&self) -> Option<&Saved<Volume>> {
        match &self.origin {
            Origin::Backup(saved) => Some(saved),
            _ => None,
        }
    }
}

/// A saved workload that the restore does not start, because another image has used its files.
#[derive(Clone, Debug)]
pub struct Stopped {
    pub id: Id,
    /// A sentence that names the workload.
    pub reason: String,
    /// Sentences about how to go on.
    pub advice: String,
}

/// Only `displaced` and `refills` take files from an application, and its node keeps those.
#[derive(Default)]
pub struct Plan {
    pub holds: Vec<(HostPath, Hold)>,
    pub removed_nodes: Vec<String>,
    /// Directories come before what is in them.
    pub paths: Vec<(Saved<HostPath>, HostPath)>,
    /// Those of `paths` whose present files are moved aside first, each with the identity of what is there.
    pub displaced: BTreeMap<HostPath, String>,
    /// The saved host paths that keep their present files.
    pub kept: Vec<(HostPath, Verdict)>,
    /// Those of `kept` for which pods have been waiting.
    pub released: Vec<HostPath>,
    /// The paths that may be left with the wrong files. Pods that wait for one must go on waiting.
    pub blocked: BTreeSet<HostPath>,
    /// Pairs of a saved path and a kept one with its content, which counts as restored from now on.
    pub adopted: Vec<(HostPath, HostPath)>,
    /// For claims that the restore creates.
    pub new_volumes: Vec<Transfer>,
    /// The claims among `objects` that exist without a volume, and get one of `new_volumes`.
    pub waiting_claims: Vec<Claim>,
    /// The volumes of recreated claims, each after the saved one whose files it gets.
    pub refills: Vec<(Saved<Volume>, Volume)>,
    /// Whether the present files of `refills` are erased.
    pub overwrites: bool,
    /// The claims with CSI or NFS volumes, which can be examined only once they exist.
    pub mounted: Vec<mounted::MountedClaim>,
    /// The first Compose file of each project.
    pub compose_files: Vec<String>,
    /// All files that define the projects, such as `.env`.
    pub project_files: BTreeSet<String>,
    /// What the user must do so that the restored values last.
    pub next_step: Option<String>,
    /// For claims that exist.
    pub lost_volumes: Vec<Transfer>,
    /// The pods that still run on the lost directories of those. They are not stopped, because the files that they have
    /// open may be newer than the backup.
    pub stale_pods: Vec<Pod>,
    /// Such pods in the restore of an application, which promises the backup's files. It stops them at its end.
    pub replaced_pods: Vec<Pod>,
    /// Static volumes of lost nodes, as they must be.
    pub moved_volumes: Vec<Volume>,
    /// Released volumes, each to be kept for the claim that returns.
    pub reservations: Vec<PersistentVolume>,
    /// Those that exist stay as they are, except for `values`.
    pub objects: Vec<Value>,
    pub created: Vec<Id>,
    /// The workloads that start on the files of the backup, and so need its images.
    pub on_saved_files: BTreeSet<Id>,
    pub stopped: Vec<Stopped>,
    pub values: recovery::values::Values,
    /// The claims among `objects` that must be bound afterwards.
    pub claims: Vec<Claim>,
    /// The namespace of a Compose project that has lost its settings, and the saved ones.
    pub project_settings: Option<(String, String)>,
    /// The namespaces of Compose projects whose node is lost, each with its new node.
    pub moved_projects: Vec<(String, String)>,
    pub notes: Vec<String>,
    pub warnings: Vec<String>,
    /// Sentences about files that do not come back.
    pub unresolved: Vec<String>,
    /// The host paths that pods need and the backup has, but that the user has not allowed.
    pub withheld: Vec<String>,
}

struct Planner<'a> {
    contents: &'a Contents,
    facts: &'a Facts,
    request: &'a Request,
    plan: Plan,
}

/// `stored` is the namespace to restore, if the restore is of one.
pub fn decide(
    contents: &Contents,
    facts: &Facts,
    stored: Option<&Stored>,
    request: &Request,
) -> Result<Plan> {
    let plan =
        Plan { removed_nodes: facts.removed_nodes.clone(), overwrites: request.overwrite, ..Plan::default() };
    let mut planner = Planner { contents, facts, request, plan };
    for node in request.keep_node.iter().chain(&request.to) {
        ensure!(facts.node(node).is_some() || facts.kept_nodes.contains(node), "there is no node {node}");
    }

    if let Some(stored) = stored {
        planner.add_namespace(stored)?;
    } else {
        planner.add_mounted_volumes();
    }
    planner.add_lost_volumes()?;
    planner.add_host_paths(stored)?;

    // The first copy is not read in advance, so it should be the largest.
    let mut plan = planner.plan;
    for transfers in [&mut plan.new_volumes, &mut plan.lost_volumes] {
        transfers.order_by_key(|transfer| std::cmp::Reverse(transfer.saved().map(|saved| saved.bytes)));
    }
    Ok(plan)
}

impl<'a> Planner<'a> {
    /// The node for files that were on `former`.
    fn target(&self, former: &str) -> Result<&'a Node> {
        let is_usable = self.facts.node(former).is_some_and(|node| node.is_ready() && !node.is_cordoned());
        let chosen =
            self.request.to.as_deref().unwrap_or(if is_usable { former } else { &self.facts.own_node });

        let node = self
            .facts
            .node(chosen)
            .with_context(|| format!("there is no node {chosen}. Name another with --to"))?;
        ensure!(node.is_ready(), "node {chosen} is not Ready");
        Ok(node)
    }

    /// Records that a node cannot say whether it has `what`.
    fn add_unknown(&mut self, what: &str, node: &str) {
        let why =
            self.facts.silent.get(node).map_or("it did not answer; it may need an upgrade", String::as_str);
        if self.facts.kept_nodes.iter().any(|kept| kept == node) {
            self.plan.notes.push(format!(
                "node {node} keeps {what}. Once it is Ready, or you have deleted it as lost, run the restore again \
                 without --force for the files that are missing"
            ));
        } else {
            self.plan.unresolved.push(format!(
                "{what}: node {node}: {why}. If that machine is lost, run {}, and repeat the restore",
                advice::kubectl(command!("delete node", node))
            ));
        }
    }
}
