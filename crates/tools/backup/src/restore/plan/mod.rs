//! Plans a restore in a running cluster, from the backup's contents and facts about the present. Pure.

pub mod application;
mod describe;
pub mod host_paths;
pub mod in_place;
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
use in_place::InPlace;
pub use lost_volumes::directory_for;
pub use namespace::Stored;
use occupant::{Occupant, Verdict};
use recovery::local_volumes::LocalVolumes;
use recovery::object::Id;
use recovery::roots::HostPath;
use recovery::typed::{Claim, Lossless, Node, PersistentVolume, Pod};
use recovery::volumes::Volume;

/// A backup's copy of the files of one volume or host path.
#[derive(Clone, Debug)]
pub struct Saved<T> {
    /// The volume or host path whose files were saved.
    pub place: T,
    /// The name of the backup that has the files. It is an earlier backup if the chosen backup missed this volume or
    /// host path.
    pub backup: String,
    pub began: Timestamp,
    /// The size of the saved files. Zero only if the volume or host path had no files.
    pub bytes: u64,
    /// For a host path or a CSI or NFS volume, a value that distinguishes the saved directory from another directory at
    /// the same location. `None` if the backup has no such value.
    pub identity: Option<String>,
    pub is_single_file: bool,
}

/// The volumes and host paths that the chosen backup can restore.
#[derive(Default)]
pub struct Contents {
    /// The name of the chosen backup.
    pub backup: String,
    /// The saved volumes. For copies of a namespace, each saved host directory is listed too, as a volume that is named
    /// after the host path's key.
    pub volumes: Vec<Saved<Volume>>,
    pub paths: Vec<Saved<HostPath>>,
    /// The names of the volumes that the backup should have saved, but lacks.
    pub missing: Vec<String>,
    pub static_volumes: Vec<Volume>,
    pub inventory: Vec<Entry>,
    /// The saved host paths that the restored namespace's workloads name, but that it may not get, because the backup
    /// does not show that they were its own. See [`Contents::narrow`]. Each path maps to a namespace for which it was
    /// saved.
    pub denied: BTreeMap<String, String>,
    /// The part of the namespace's storage to restore, if the plan is for one application. Otherwise `None`.
    pub share: Option<Share>,
}

/// The claims and host paths of a namespace that a restore of one application concerns.
#[derive(Clone, Default)]
pub struct Share {
    /// The names of the application's claims that lack their volumes or their files.
    pub claims: BTreeSet<String>,
    /// The application's saved host paths that the plan is to write before it creates their workloads.
    pub paths: BTreeSet<String>,
    /// The application's saved host paths that the plan leaves alone. They are restored in place before the plan is
    /// carried out, or stay as they are.
    pub settled_paths: BTreeSet<String>,
    /// The names of the application's existing claims that are restored in place, before the plan creates its missing
    /// objects.
    pub claims_in_place: Vec<String>,
    /// The application's host paths that are restored in place, before the plan creates its missing objects.
    pub paths_in_place: Vec<HostPath>,
}

impl Contents {
    /// Narrows the contents to one application's `share` of the storage, and leaves out the storage of the namespace's
    /// other applications.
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

    /// The saved host path to which the static PersistentVolume `volume` points. `None` if the backup has no such path.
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

/// The present state of the cluster and its nodes, as far as the plan of a restore depends on it.
#[derive(Default)]
pub struct Facts {
    /// The name of this server's node.
    pub own_node: String,
    /// True if the cluster that made the backup, or a cluster restored from it, was already running before this
    /// restore.
    pub mends_own_cluster: bool,
    /// The cluster's present objects, without the nodes that this restore removes.
    pub live: Objects,
    pub classes: Vec<Lossless<StorageClass>>,
    pub removed_nodes: Vec<String>,
    /// The names of the other nodes that a whole cluster's restore does not treat as lost, and that keep their files.
    /// It is no failure if these nodes do not answer.
    pub kept_nodes: Vec<String>,
    /// The volume directories and the trash of each node that answers, by node name.
    pub listings: BTreeMap<String, LocalVolumes>,
    /// The nodes that do not answer: each node's name maps to the reason.
    pub silent: BTreeMap<String, String>,
    /// The volumes whose node has been deleted or lacks their directory.
    pub lost: Vec<Volume>,
    /// Unused directories with newer files than the backup, by the name of the lost volume that they belong to.
    pub newer: BTreeMap<String, Vec<HostPath>>,
    /// The present state of each examined host path, as its node reports it.
    pub paths: BTreeMap<HostPath, HostPathState>,
    /// The receipts that the cluster keeps instead of a node, by the key of their host path. A receipt
    /// ([`occupant::path_receipt`]) says which saved directory's files the last restore has put into the path.
    pub receipts: BTreeMap<String, String>,
    /// The keys of the volumes and host paths that a restore has begun to write to, and has not finished.
    pub unfinished: BTreeSet<String>,
    /// Pairs of a saved host path and a present host path that is another directory or file, but has the same content.
    pub equal: BTreeSet<(HostPath, HostPath)>,
    /// The host paths whose present files cannot be moved aside, each with the reason.
    pub immovable: BTreeMap<HostPath, String>,
    /// The objects of the restored namespace that are in the backup and also exist in the cluster.
    pub existing: BTreeSet<Id>,
    /// The restored namespace's workloads that exist in the cluster, and whose containers now differ from the saved
    /// containers.
    pub changed: BTreeSet<Id>,
}

impl Facts {
    /// Decides whether the files that were `found` at `target` can stand in for the `wanted` files of the backup.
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

    /// The origin of a volume's files, as the text that a restore or a move has recorded when it put them there. `None`
    /// if the files are its own.
    fn receipt<'a>(&'a self, volume: &'a Volume) -> Option<&'a str> {
        let listed = self.listings.get(volume.node()).and_then(|listing| listing.find(volume.directory()));
        listed.and_then(|listed| listed.receipt.as_deref()).or(volume.annotation(super::RESTORED_FROM))
    }

    /// The directories in the trash of all nodes, each as the node's name and the directory's name.
    fn trash(&self) -> impl Iterator<Item = (&str, &str)> {
        let listings = self.listings.iter();
        listings.flat_map(|(node, listing)| {
            listing.trash.iter().map(|listed| (node.as_str(), listed.name.as_str()))
        })
    }
}

/// The source from which a restored volume gets its files.
#[derive(Clone, Debug)]
pub enum Origin {
    Backup(Saved<Volume>),
    /// The volume's own deleted directory, which is taken out of its node's trash.
    Trash,
    /// An unused directory at this path on the node, which has newer files of the volume than the backup.
    Directory(String),
    /// The volume starts empty, because its owner has excluded it from backups.
    Empty,
}

/// A volume that the restore sets up on `node`, with files from `origin`.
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

/// What a restore does about the images of one workload. A workload without a verdict starts as it is defined.
#[derive(Debug)]
pub enum ImageVerdict {
    /// It starts on the backup's files, so it gets the backup's digest for each tag that has moved.
    SavedImages,
    /// It starts as it is defined, although that may not suit its files. These sentences say so in the plan.
    Warned(Vec<String>),
    Stopped(Stopped),
    /// An older image would start on the restored files, and the restore cannot stop it. These sentences say so.
    Refused(Vec<String>),
}

/// A saved workload that the restore does not start, because another image has used its files.
#[derive(Clone, Debug)]
pub struct Stopped {
    pub id: Id,
    /// A sentence for the user that names the workload, and says why it is not started.
    pub reason: String,
    /// Sentences that tell the user how to go on.
    pub advice: String,
}

/// Which of the missing objects and places a plan creates.
#[derive(Clone, Copy, Default, PartialEq)]
pub enum Creates {
    /// All that the request covers. Such a plan is carried out even without steps, to end an interrupted restore.
    #[default]
    All,
    OfApplication,
    Nothing,
}

/// Everything that a restore will do to places, objects, values and images. A restore in place has only `in_place`.
///
/// The steps in `in_place`, `displaced` and `refills` take files away from an application, as a write to a volume in
/// `mounted` may. Those files are kept, except that `overwrites` erases those of volumes.
#[derive(Default)]
pub struct Plan {
    /// The existing places that get saved files before anything else happens, so that no workload which the plan
    /// creates starts on newer files.
    pub in_place: Option<InPlace>,
    pub creates: Creates,
    /// The saved pods, whose annotations define the hooks.
    pub pods: Vec<Pod>,
    /// The host paths on which no pod may start, each with the condition that ends the wait.
    pub holds: Vec<(HostPath, Hold)>,
    pub removed_nodes: Vec<String>,
    /// The host paths to write, as pairs of the saved files and their target. A directory comes before the paths within
    /// it.
    pub paths: Vec<(Saved<HostPath>, HostPath)>,
    /// The targets in `paths` whose present files are moved aside first. Each maps to the identity of the directory or
    /// file that is there now.
    pub displaced: BTreeMap<HostPath, String>,
    /// The saved host paths that keep their present files, each with the result of comparing those files with the
    /// backup.
    pub kept: Vec<(HostPath, Verdict)>,
    /// The host paths that keep their present files (`kept`), and for which pods have been waiting. The restore lets
    /// those pods start.
    pub released: Vec<HostPath>,
    /// The host paths that the restore may leave with the wrong files. Pods that wait for such a path must go on
    /// waiting.
    pub blocked: BTreeSet<HostPath>,
    /// Pairs of a saved host path and a kept host path with the same content. Its node records the kept path as
    /// restored from the saved one, so that later restores recognize it.
    pub adopted: Vec<(HostPath, HostPath)>,
    /// The new volumes for claims that the restore creates, or that exist without a volume.
    pub new_volumes: Vec<Transfer>,
    /// The restored claims that already exist without a volume, and get one of `new_volumes`.
    pub waiting_claims: Vec<Claim>,
    /// The existing volumes of recreated claims whose files are replaced, as pairs of the saved volume and the present
    /// volume that gets its files.
    pub refills: Vec<(Saved<Volume>, Volume)>,
    /// True if the present files of the volumes in `refills` are erased, and false if they go to the trash.
    pub overwrites: bool,
    /// The claims with CSI or NFS volumes. Their files can be examined only once the claims exist.
    pub mounted: Vec<mounted::MountedClaim>,
    /// The path of the first Compose file of each restored Compose project.
    pub compose_files: Vec<String>,
    /// The paths of all files that define the restored Compose projects, such as `.env`.
    pub project_files: BTreeSet<String>,
    /// Advice on what the user must do so that the restored values of Secrets and ConfigMaps last. `None` if nothing is
    /// needed.
    pub next_step: Option<String>,
    /// The volumes whose claims exist but whose directories are lost, each with the source of its files.
    pub lost_volumes: Vec<Transfer>,
    /// The pods that still run on the lost directories of `lost_volumes`. They are not stopped, because the files that
    /// they have open may be newer than the backup.
    pub stale_pods: Vec<Pod>,
    /// The pods that still run on lost directories, and that the restore stops at its end. Only the restore of an
    /// application has such pods, because it promises the backup's files.
    pub replaced_pods: Vec<Pod>,
    /// The static PersistentVolumes of lost nodes, rewritten to point to their new nodes.
    pub moved_volumes: Vec<Volume>,
    /// Existing PersistentVolumes, each of which is reserved for the restored claim that it had before.
    pub reservations: Vec<PersistentVolume>,
    /// The saved objects to restore. Objects that already exist stay as they are, except for the changes in `values`.
    pub objects: Vec<Value>,
    /// The saved `objects` that do not exist yet, and that the restore will create.
    pub created: Vec<Id>,
    pub images: BTreeMap<Id, ImageVerdict>,
    pub values: recovery::values::Values,
    /// The restored claims that must be `Bound` at the end, for the restore to count as complete.
    pub claims: Vec<Claim>,
    /// The namespace of a Compose project whose Namespace no longer has its settings, as after `compose down
    /// --volumes`, and the saved settings. `None` if no settings need restoring.
    pub project_settings: Option<(String, String)>,
    /// The namespaces of Compose projects whose node is lost, each with its new node.
    pub moved_projects: Vec<(String, String)>,
    pub notes: Vec<String>,
    pub warnings: Vec<String>,
    /// Notes about the saved objects and applications that stay deleted.
    pub omissions: Vec<String>,
    /// Sentences for the user about files that the restore cannot restore.
    pub unresolved: Vec<String>,
    /// The host paths that pods need and the backup has, but that the user has not allowed the restore to write.
    pub withheld: Vec<String>,
}

impl Plan {
    /// The workloads that the restore does not start.
    pub fn stopped(&self) -> impl Iterator<Item = &Stopped> {
        self.images.values().filter_map(|verdict| match verdict {
            ImageVerdict::Stopped(stopped) => Some(stopped),
            _ => None,
        })
    }

    pub fn gives_saved_images(&self, workload: &Value) -> bool {
        matches!(self.images.get(&Id::of(workload)), Some(ImageVerdict::SavedImages))
    }
}

impl From<InPlace> for Plan {
    fn from(in_place: InPlace) -> Plan {
        Plan { in_place: Some(in_place), creates: Creates::Nothing, ..Plan::default() }
    }
}

struct Planner<'a> {
    contents: &'a Contents,
    facts: &'a Facts,
    request: &'a Request,
    plan: Plan,
}

/// Plans a restore. `stored` is the namespace to restore, or `None` for a restore of the whole cluster or of its lost
/// volumes.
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
    /// Chooses the node for files that were on the node `former`. That is the node of `--to`, or else `former` if it is
    /// Ready and not cordoned, or else this server. Fails unless the chosen node is Ready.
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

    /// Adds a message to the plan that `node` does not answer, so that it is unknown whether the node has the volume or
    /// host path `what`.
    fn add_unknown(&mut self, what: &str, node: &str) {
        let why = self.facts.silent.get(node).map_or("it did not answer", String::as_str);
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
