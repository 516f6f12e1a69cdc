//! persistentvolume-attach-detach-controller: creates VolumeAttachments for the CSI volumes of scheduled pods, for
//! the drivers' attachers to act on, and deletes those that no pod needs.
//!
//! persistentvolume-expander-controller: reports that resizing a claim is left to an external controller.

mod iscsi;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use client::{Delta, EventRecorder, Informer, WorkQueue, reference};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::Context;
use crate::support::errors::{ApiError, IgnoreNotFound, message};
use crate::support::workers::run_workers;
use crate::support::{deletion, pacing, pods};
use crate::volume_metrics::{self, ATTACH, DETACH, Operations, csi_plugin};

/// Changes arrive in bursts.
const PAUSE: Duration = Duration::from_millis(50);
/// How long to wait for an unresponsive node before force-detaching its volumes.
const FORCE_DETACH_TIMEOUT: SignedDuration = SignedDuration::from_mins(6);
/// How long to wait for an attacher before recording an event on the pods.
const ATTACH_TIMEOUT: SignedDuration = SignedDuration::from_mins(2);
/// How often timeouts are checked, and refused operations are tried again at least.
const RECHECK: Duration = Duration::from_secs(30);
/// Only the persistent volumes of CSI and of iSCSI have one of these.
const SOURCE_KEYS: [&str; 2] = ["\"volumeHandle\"", "\"targetPortal\""];
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// A volume of a driver, as an attachment names it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Volume {
    name: String,
    driver: String,
    handle: String,
    /// Whether it can be attached to several nodes.
    shared: bool,
}

impl Volume {
    fn of(volume: &PersistentVolume) -> Option<Volume> {
        let spec = volume.spec.as_ref()?;
        let (driver, handle) = match (&spec.csi, &spec.iscsi) {
            (Some(csi), _) => (csi.driver.clone(), csi.volume_handle.clone()),
            (None, Some(disk)) => {
                (iscsi::PLUGIN.to_owned(), format!("{}:{}:{}", disk.target_portal, disk.iqn, disk.lun))
            }
            (None, None) => return None,
        };
        let modes = spec.access_modes.as_deref().unwrap_or_default();
        Some(Volume {
            name: volume.metadata.name.clone()?,
            driver,
            handle,
            shared: modes.is_empty() || modes.iter().any(|m| m == "ReadWriteMany" || m == "ReadOnlyMany"),
        })
    }

    /// The volume of an attachment whose PersistentVolume is gone or replaced, if its node still uses it. The attachment's name
    /// is a hash of the handle, so it identifies one of the node's volumes.
    fn in_use(attachment: &VolumeAttachment, node: &NodeState) -> Option<Volume> {
        let spec = &attachment.spec;
        let name = spec.source.persistent_volume_name.as_ref()?;
        let prefix = format!("kubernetes.io/csi/{}^", spec.attacher);
        let handles = node.in_use.iter().filter_map(|unique| unique.strip_prefix(&prefix));
        let mut volumes = handles.map(|handle| Volume {
            name: name.clone(),
            driver: spec.attacher.clone(),
            handle: handle.to_owned(),
            shared: false,
        });
        volumes.find(|volume| attachment.metadata.name == Some(volume.attachment(&spec.node_name)))
    }

    /// The name that kubelets and drivers look for.
    fn attachment(&self, node: &str) -> String {
        let hash = Sha256::digest(format!("{}{}{node}", self.handle, self.driver));
        format!("csi-{}", hex::encode(hash))
    }

    /// Several persistent volumes may name one volume of a driver.
    fn id(&self) -> (&str, &str) {
        (&self.driver, &self.handle)
    }

    fn unique(&self) -> String {
        match self.driver.as_str() {
            iscsi::PLUGIN => format!("{}/{}", self.driver, self.handle),
            _ => format!("kubernetes.io/csi/{}^{}", self.driver, self.handle),
        }
    }
}

/// The node state that affects attaching and detaching.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Node")]
struct NodeState {
    in_use: BTreeSet<String>,
    /// The volumes that its status lists as attached.
    attached: BTreeSet<String>,
    ready: bool,
    /// The node is marked out of service, so it will no longer write.
    out_of_service: bool,
}

/// An existing VolumeAttachment.
#[derive(Clone, Debug)]
struct Present {
    name: String,
    node: String,
    /// The name of its PersistentVolume.
    volume: String,
    /// What is attached. `None` if that is unknown and not mounted, or its driver needs no attachments.
    source: Option<Volume>,
    attached: bool,
    deleting: bool,
    /// Whether this controller created it. Other creators delete theirs themselves.
    own: bool,
}

#[derive(Debug, PartialEq)]
enum Action {
    Attach {
        volume: Volume,
        node: String,
    },
    Detach {
        name: String,
        /// Why the node's unmount is not awaited, as a metric label.
        forced: Option<&'static str>,
    },
    /// The volume is attached to another node and does not support multi-attach.
    Refuse {
        volume: String,
        node: String,
    },
}

/// Plans attach and detach operations. Updates `unwanted`, which records since when each attachment has been
/// unneeded.
fn plan(
    wanted: &BTreeSet<(String, Volume)>,
    present: &[Present],
    nodes: &HashMap<String, NodeState>,
    unwanted: &mut HashMap<String, Timestamp>,
    now: Timestamp,
) -> Vec<Action> {
    let mut actions = Vec::new();
    let names: HashSet<&String> = present.iter().map(|p| &p.name).collect();
    unwanted.retain(|name, _| names.contains(name));
    let needed: HashSet<_> = wanted.iter().map(|(node, volume)| (node, volume.id())).collect();
    for attachment in present {
        let volume = attachment.source.as_ref();
        if volume.is_some_and(|volume| needed.contains(&(&attachment.node, volume.id()))) {
            unwanted.remove(&attachment.name);
            continue;
        }
        if attachment.deleting || !attachment.own {
            continue;
        }
        let since = *unwanted.entry(attachment.name.clone()).or_insert(now);
        let mounted = |node: &NodeState| volume.is_some_and(|v| node.in_use.contains(&v.unique()));
        let forced = match nodes.get(&attachment.node) {
            Some(node) if !node.ready && now.duration_since(since) >= FORCE_DETACH_TIMEOUT => Some("timeout"),
            Some(node) if node.out_of_service => Some("out-of-service"),
            Some(node) if mounted(node) => continue,
            _ => None,
        };
        actions.push(Action::Detach { name: attachment.name.clone(), forced });
    }
    // Includes the attachments planned here, or pods scheduled together would get an exclusive volume on two nodes.
    let mut placed: HashMap<_, HashSet<&String>> = HashMap::new();
    for attachment in present {
        if let Some(volume) = &attachment.source {
            placed.entry(volume.id()).or_default().insert(&attachment.node);
        }
    }
    for (node, volume) in wanted {
        let nodes = placed.entry(volume.id()).or_default();
        if nodes.contains(node) {
            continue;
        }
        if !volume.shared && !nodes.is_empty() {
            actions.push(Action::Refuse { volume: volume.name.clone(), node: node.clone() });
        } else {
            actions.push(Action::Attach { volume: volume.clone(), node: node.clone() });
            nodes.insert(node);
        }
    }
    actions
}

/// Plans from the cache, and again from the `live` attachments before attaching an exclusive volume: the cache may lack
/// one that the last sync or the previous leader created.
async fn confirmed_plan(
    plan: impl Fn(&[Present]) -> Vec<Action>,
    cached: &[Present],
    live: impl Future<Output = anyhow::Result<Vec<Present>>>,
) -> anyhow::Result<Vec<Action>> {
    let actions = plan(cached);
    if actions.iter().any(|action| matches!(action, Action::Attach { volume, .. } if !volume.shared)) {
        return Ok(plan(&live.await?));
    }
    Ok(actions)
}

struct Controller {
    ctx: Context,
    pods: Informer<Pod>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    nodes: Informer<Node>,
    drivers: Informer<CSIDriver>,
    attachments: Informer<VolumeAttachment>,
    queue: WorkQueue<()>,
    recorder: EventRecorder,
    operations: Operations,
    disks: iscsi::Disks,
    unwanted: Mutex<HashMap<String, Timestamp>>,
    /// The volumes that pods had at the last sync, by the pod's uid and its name for the volume.
    of_pods: Mutex<HashMap<(String, String), Volume>>,
    /// The nodes of the last sync, including deleted ones that still had attachments.
    known_nodes: Mutex<HashMap<String, NodeState>>,
    /// Attachments whose success has been reported.
    reported: Mutex<BTreeSet<String>>,
    /// The last reported failure of each attachment.
    failures: Mutex<HashMap<String, String>>,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let controller = Arc::new(Controller {
        pods: ctx.client.informer(),
        claims: ctx.client.informer(),
        volumes: ctx.client.informer(),
        nodes: ctx.client.informer(),
        drivers: ctx.client.informer(),
        attachments: ctx.client.informer(),
        queue: ctx.queue("pvcs"),
        recorder: ctx.client.recorder("attachdetach-controller", ""),
        operations: Operations::new(ctx.families()),
        disks: iscsi::Disks::default(),
        unwanted: Mutex::default(),
        of_pods: Mutex::default(),
        known_nodes: Mutex::default(),
        reported: Mutex::default(),
        failures: Mutex::default(),
        ctx: ctx.clone(),
    });
    let queue = controller.queue.clone();
    let wake = |queue: &WorkQueue<()>| {
        let queue = queue.clone();
        move |_: &Delta| queue.add_after((), PAUSE)
    };
    ctx.subscribe(&controller.drivers, wake(&queue));
    ctx.subscribe(&controller.attachments, wake(&queue));
    ctx.subscribe(&controller.volumes, wake(&queue));
    ctx.subscribe(&controller.claims, wake(&queue));
    let c = controller.clone();
    ctx.subscribe(&controller.nodes, move |delta| {
        // Nodes update their status constantly, usually with nothing attached.
        let is_same = |old, new| c.nodes.view::<NodeState>(old) == c.nodes.view(new);
        let is_idle = c.attachments.is_empty() && c.disks.is_empty();
        if !is_idle && !matches!(delta, Delta::Updated { old, new } if is_same(old, new)) {
            c.queue.add_after((), PAUSE);
        }
    });
    let (q, claims) = (queue.clone(), controller.claims.clone());
    ctx.subscribe(&controller.pods, move |delta| {
        if !claims.is_empty() && pods::has_claims(delta.object()) {
            q.add_after((), PAUSE);
        }
    });
    for informer in [controller.drivers.raw(), controller.attachments.raw(), controller.volumes.raw()] {
        informer.synced().await;
    }
    for informer in [controller.claims.raw(), controller.nodes.raw(), controller.pods.raw()] {
        informer.synced().await;
    }
    // The previous run has recorded events for these.
    let attachments = controller.attachments.list_typed(None);
    let attached = attachments.iter().filter_map(present).filter(|p| p.attached).map(|p| p.name);
    controller.reported.lock().extend(attached);
    run_workers(queue, 1, ctx.scope(), move |()| {
        let controller = controller.clone();
        async move { controller.sync().await }
    })
    .await;
    Ok(())
}

impl Controller {
    async fn sync(&self) -> anyhow::Result<Option<Duration>> {
        // If a driver does not (or no longer) require attaching, its attachments can be deleted at any time.
        let attaches = |driver: &str| {
            let known = self.drivers.get_typed("", driver);
            known.and_then(|d| d.spec.attach_required).unwrap_or(true)
        };
        let volumes: HashMap<String, Volume> = self
            .volumes
            .list(None)
            .iter()
            .filter(|v| SOURCE_KEYS.iter().any(|key| memchr::memmem::find(&v.body, key.as_bytes()).is_some()))
            .filter_map(|v| Volume::of(&self.volumes.decode(v)?))
            .filter(|v| attaches(&v.driver))
            .map(|v| (v.name.clone(), v))
            .collect();
        self.record_finished_operations();
        if volumes.is_empty() && self.attachments.is_empty() && self.disks.is_empty() {
            volume_metrics::set_attachments(self.ctx.families(), &[], &[]);
            return Ok(None);
        }
        let (wanted, users) = self.wanted(&volumes);
        let (wanted_disks, wanted): (BTreeSet<_>, BTreeSet<_>) =
            wanted.into_iter().partition(|(_, volume)| volume.driver == iscsi::PLUGIN);
        self.queue.throttle((), pacing::pause(volumes.len()));
        let state =
            |node: Arc<Encoded>| Some((node.name().to_owned(), NodeState::clone(&*self.nodes.view(&node)?)));
        let nodes: HashMap<_, _> = self.nodes.list(None).into_iter().filter_map(state).collect();
        let attachments = self.attachments.list_typed(None);
        let known = self.with_deleted_nodes(&nodes, &attachments);
        let resolve = |attachment: &VolumeAttachment| {
            let found = present(attachment)?;
            // A PersistentVolume may have been created again under its name, for another volume.
            let is_its_own = |volume: &&Volume| !found.own || volume.attachment(&found.node) == found.name;
            // Detaching a mounted volume can corrupt it, so it must outlast its PersistentVolume.
            let mounted =
                || Volume::in_use(attachment, known.get(&found.node)?).filter(|v| attaches(&v.driver));
            let source = volumes.get(&found.volume).filter(is_its_own).cloned().or_else(mounted);
            Some(Present { source, ..found })
        };
        let present: Vec<Present> = attachments.iter().filter_map(resolve).collect();
        let desired: Vec<&str> = wanted.iter().map(|(_, volume)| &*volume.driver).collect();
        let actual: Vec<&str> =
            attachments.iter().filter(|a| is_attached(a)).map(|a| &*a.spec.attacher).collect();
        volume_metrics::set_attachments(self.ctx.families(), &desired, &actual);
        let now = self.ctx.clock.now();
        let plan_for = |present: &[Present]| {
            let mut unwanted = self.unwanted.lock();
            if self.ctx.config.volumes.disable_force_detach_on_timeout {
                // Restarts the timeouts at each sync, so none expires.
                unwanted.clear();
            }
            plan(&wanted, present, &known, &mut unwanted, now)
        };
        let api = self.ctx.client.all::<VolumeAttachment>();
        let live = async { Ok(api.list(&ListParams::default()).await?.iter().filter_map(resolve).collect()) };
        let mut actions = confirmed_plan(plan_for, &present, live).await?;
        let (disks, disk_actions) = self.plan_disks(&wanted_disks, &nodes, now).await?;
        actions.extend(disk_actions);
        let event = |node: &str, volume: &str, warning: bool, text: &str| {
            for pod in users.get(&(node.to_owned(), volume.to_owned())).into_iter().flatten() {
                match warning {
                    true => self.recorder.warning(&reference(pod), "FailedAttachVolume", text),
                    false => self.recorder.normal(&reference(pod), "SuccessfulAttachVolume", text),
                }
            }
        };
        // A kubelet mounts only what its node's status lists, so a volume leaves that list before it is detached.
        let is_leaving = |p: &Present| {
            actions.iter().any(|action| matches!(action, Action::Detach { name, .. } if *name == p.name))
        };
        let staying: Vec<&Present> = present.iter().chain(&disks).filter(|p| !is_leaving(p)).collect();
        let unreported = self.report_attached(&staying, &nodes).await;
        // One refusal must not hold up the other volumes.
        let mut refusal = None;
        for action in actions {
            match action {
                Action::Attach { volume, node } => {
                    let name = volume.attachment(&node);
                    self.operations.start(&name, ATTACH, &csi_plugin(&volume.driver));
                    let attachment: VolumeAttachment = apimachinery::object::typed(&json!({
                        "metadata": {"name": name},
                        "spec": {"attacher": volume.driver, "nodeName": node,
                            "source": {"persistentVolumeName": volume.name}}}))?;
                    match api.create(&PostParams::default(), &attachment).await {
                        Err(error) if !error.is_already_exists() => {
                            self.operations.failed(&name);
                            let text = format!(
                                "AttachVolume.Attach failed for volume {:?} : {}",
                                volume.name,
                                message(&error)
                            );
                            event(&node, &volume.name, true, &text);
                            refusal = Some(error);
                        }
                        _ => {}
                    }
                }
                Action::Detach { name, forced } => {
                    if let Some(disk) = disks.iter().find(|disk| disk.name == name) {
                        refusal = self.release_disk(disk, forced).await.err().or(refusal);
                    }
                    let attachment = attachments.iter().find(|a| a.metadata.name.as_ref() == Some(&name));
                    if let Some(attachment) =
                        attachment.filter(|a| !unreported.contains_key(&a.spec.node_name))
                    {
                        let waits_for_unmount = forced.is_none() && attaches(&attachment.spec.attacher);
                        refusal = self.detach(attachment, forced, waits_for_unmount).await.err().or(refusal);
                    }
                }
                Action::Refuse { volume, node } => {
                    let elsewhere =
                        present.iter().chain(&disks).filter(|p| p.volume == volume && p.node != node);
                    let others: Vec<&Pod> = elsewhere
                        .filter_map(|p| users.get(&(p.node.clone(), volume.clone())))
                        .flatten()
                        .collect();
                    for pod in users.get(&(node, volume.clone())).into_iter().flatten() {
                        let cause = multi_attach_cause(pod, &others);
                        let text = format!("Waiting for detach for volume {volume:?} {cause}");
                        self.recorder.warning(&reference(pod), "FailedAttachVolume", text);
                    }
                }
            }
        }
        let is_attached: HashMap<&String, bool> = present.iter().map(|p| (&p.name, p.attached)).collect();
        self.reported.lock().retain(|name| is_attached.contains_key(name));
        for attachment in present.iter().filter(|p| p.attached) {
            if self.reported.lock().insert(attachment.name.clone()) {
                let text = format!("AttachVolume.Attach succeeded for volume {:?} ", attachment.volume);
                event(&attachment.node, &attachment.volume, false, &text);
            }
        }
        self.failures.lock().retain(|name, _| is_attached.get(name) == Some(&false));
        for attachment in &attachments {
            let (Some(own), Some(why)) = (self::present(attachment), failure(attachment, now)) else {
                continue;
            };
            if self.failures.lock().insert(own.name.clone(), why.clone()).as_ref() != Some(&why) {
                self.operations.failed(&own.name);
                let text = format!("AttachVolume.Attach failed for volume {:?} : {why}", own.volume);
                event(&own.node, &own.volume, true, &text);
            }
        }
        if let Some(error) = refusal.or(unreported.into_values().next()) {
            self.queue.add_after((), RECHECK);
            return Err(error.into());
        }
        // Sync again when the timeout for an unresponsive node or a missing attacher expires.
        let waits = !self.unwanted.lock().is_empty() || present.iter().any(|p| !p.attached && !p.deleting);
        Ok((waits || self.disks.has_unwanted()).then_some(RECHECK))
    }

    async fn detach(
        &self,
        attachment: &VolumeAttachment,
        forced: Option<&'static str>,
        waits_for_unmount: bool,
    ) -> kube::Result<()> {
        // The cache may not show that the node has just begun to mount it, and detaching a mounted volume can corrupt it.
        if waits_for_unmount
            && let Some(node) = self.ctx.client.all::<Node>().get_opt(&attachment.spec.node_name).await?
            && Volume::in_use(attachment, &node.into()).is_some()
        {
            return Ok(());
        }
        let name = attachment.metadata.name.as_deref().unwrap_or_default();
        if let Some(reason) = forced {
            self.operations.count_forced_detach(name, reason);
        }
        self.operations.start(name, DETACH, &csi_plugin(&attachment.spec.attacher));
        let same = deletion::of_uid(attachment.metadata.uid.as_deref());
        let deleted = self.ctx.client.all::<VolumeAttachment>().delete(name, &same).await.ignore_not_found();
        deleted.map(drop).inspect_err(|_| self.operations.failed(name))
    }

    /// Deleting a Node does not stop its machine, so it counts as unresponsive, with the mounts that it last reported.
    fn with_deleted_nodes(
        &self,
        nodes: &HashMap<String, NodeState>,
        attachments: &[VolumeAttachment],
    ) -> HashMap<String, NodeState> {
        let attached: HashSet<&str> = attachments.iter().map(|a| a.spec.node_name.as_str()).collect();
        let mut known = self.known_nodes.lock();
        known.retain(|name, _| attached.contains(name.as_str()));
        for node in known.values_mut() {
            node.ready = false;
        }
        known.extend(nodes.clone());
        known.clone()
    }

    fn record_finished_operations(&self) {
        for (name, operation, age) in self.operations.pending() {
            match (operation, self.attachments.get_typed("", &name).as_ref().map(is_attached)) {
                (ATTACH, Some(true)) | (DETACH, None) => self.operations.succeeded(&name),
                // Not at once: a new attachment may not be in the cache yet.
                (_, None) if age > ATTACH_TIMEOUT.unsigned_abs() => self.operations.cancel(&name),
                _ => {}
            }
        }
    }

    /// The volumes that pods need on their nodes, and which pods those are.
    fn wanted(
        &self,
        volumes: &HashMap<String, Volume>,
    ) -> (BTreeSet<(String, Volume)>, BTreeMap<(String, String), Vec<Pod>>) {
        let (mut wanted, mut users) = (BTreeSet::new(), BTreeMap::<_, Vec<Pod>>::new());
        let mut of_pods = self.of_pods.lock();
        let earlier = std::mem::take(&mut *of_pods);
        for pod in
            self.pods.list(None).iter().filter(|p| pods::has_claims(p)).filter_map(|p| self.pods.decode(p))
        {
            let spec = pod.spec.clone().unwrap_or_default();
            let Some(node) = spec.node_name.filter(|n| !n.is_empty() && !has_ended(&pod)) else { continue };
            let (namespace, own) =
                (pod.metadata.namespace.as_deref().unwrap_or_default(), pod.metadata.name.as_deref());
            for volume in spec.volumes.iter().flatten() {
                let claim = match (&volume.persistent_volume_claim, &volume.ephemeral) {
                    (Some(source), _) => source.claim_name.clone(),
                    (None, Some(_)) => format!("{}-{}", own.unwrap_or_default(), volume.name),
                    (None, None) => continue,
                };
                let claim = self.claims.get_typed(namespace, &claim);
                let owner = volume.ephemeral.as_ref().map(|_| &pod);
                let uid = claim.as_ref().and_then(|claim| claim.metadata.uid.clone());
                // The volume may have been given to another claim, which this one's status does not show yet.
                let is_its_own = |name: &String| {
                    self.volumes
                        .get_typed("", name)
                        .and_then(|v| v.spec?.claim_ref)
                        .is_some_and(|r| r.uid == uid)
                };
                let key = (pods::uid(&pod).to_owned(), volume.name.clone());
                let volume = match claim.and_then(|claim| bound_volume(claim, owner)).filter(is_its_own) {
                    Some(name) => volumes.get(&name),
                    // The claim or its volume was deleted by force. An unwanted volume may be detached under the pod.
                    None => earlier.get(&key).filter(|volume| self.is_mounted(&node, volume)),
                };
                let Some(volume) = volume else { continue };
                of_pods.insert(key, volume.clone());
                wanted.insert((node.clone(), volume.clone()));
                users.entry((node.clone(), volume.name.clone())).or_default().push(pod.clone());
            }
        }
        (wanted, users)
    }

    fn is_mounted(&self, node: &str, volume: &Volume) -> bool {
        let state = self.nodes.get("", node).and_then(|node| self.nodes.view::<NodeState>(&node));
        let name = volume.unique();
        state.is_some_and(|state| state.attached.contains(&name) && state.in_use.contains(&name))
    }

    /// Other kubelets wait for their node's status to name a volume before they mount it. Returns the nodes that
    /// could not be updated.
    async fn report_attached(
        &self,
        present: &[&Present],
        nodes: &HashMap<String, NodeState>,
    ) -> HashMap<String, kube::Error> {
        let mut unreported = HashMap::new();
        let mut by_node: HashMap<&String, BTreeSet<String>> = HashMap::new();
        for attachment in present.iter().filter(|p| p.attached && !p.deleting) {
            by_node.entry(&attachment.node).or_default().extend(attachment.source.iter().map(Volume::unique));
        }
        for (name, node) in nodes {
            let attached = by_node.remove(name).unwrap_or_default();
            if node.attached == attached {
                continue;
            }
            let list: Vec<Value> = attached.iter().map(|n| json!({"name": n, "devicePath": ""})).collect();
            let patch = Patch::Merge(json!({"status": {"volumesAttached": list}}));
            let api = self.ctx.client.all::<Node>();
            if let Err(error) =
                api.patch_status(name, &PatchParams::default(), &patch).await.ignore_not_found()
            {
                unreported.insert(name.clone(), error);
            }
        }
        unreported
    }
}

/// Whether a pod has finished, or is deleted while none of its containers runs. A dead node never finishes such a pod,
/// which would keep an exclusive volume from its replacement. What is still mounted is protected by the node's status.
fn has_ended(pod: &Pod) -> bool {
    let lists = pod.status.iter().flat_map(|status| {
        [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses]
    });
    let stopped = lists.flatten().flatten().all(|container| {
        container.state.as_ref().is_some_and(|state| state.waiting.is_some() || state.terminated.is_some())
    });
    pods::is_terminal(pod) || pods::is_deleting(pod) && stopped
}

/// The name of a claim's volume, once it is bound: until then, `volumeName` may name another claim's volume.
/// `owner` is the pod of an ephemeral volume, which may only use the claim that was created for it.
fn bound_volume(claim: PersistentVolumeClaim, owner: Option<&Pod>) -> Option<String> {
    let controller = claim.metadata.owner_references.iter().flatten().find(|o| o.controller == Some(true));
    let usable = owner.is_none_or(|pod| controller.is_some_and(|o| o.uid == pods::uid(pod)));
    let bound = claim.status?.phase? == "Bound";
    claim.spec?.volume_name.filter(|_| bound && usable)
}

/// Why an exclusive volume cannot be attached for a pod. Names no `users` of other namespaces, which the event's
/// reader may not be allowed to see.
fn multi_attach_cause(pod: &Pod, users: &[&Pod]) -> String {
    let near = users.iter().filter(|user| user.metadata.namespace == pod.metadata.namespace);
    let names: Vec<&str> = near.map(|user| pods::name(user)).collect();
    let who = match (names.len(), users.len() - names.len()) {
        (0, 0) => {
            return "Volume is already exclusively attached to one node, waiting on detach before it can be attached to another node"
                .into();
        }
        (0, far) => format!("{far} pod(s) in different namespaces"),
        (_, 0) => format!("pod(s) {}", names.join(", ")),
        (_, far) => format!("pod(s) {} and {far} pod(s) in different namespaces", names.join(", ")),
    };
    format!("Volume is already used by {who}")
}

fn is_attached(attachment: &VolumeAttachment) -> bool {
    attachment.status.as_ref().is_some_and(|status| status.attached)
}

impl From<Node> for NodeState {
    fn from(node: Node) -> NodeState {
        let status = node.status.as_ref();
        let ready = status.and_then(|s| s.conditions.as_ref()).into_iter().flatten();
        let taints = node.spec.as_ref().and_then(|s| s.taints.as_ref());
        NodeState {
            in_use: status.and_then(|s| s.volumes_in_use.clone()).unwrap_or_default().into_iter().collect(),
            attached: status
                .iter()
                .flat_map(|s| s.volumes_attached.iter().flatten())
                .map(|v| v.name.clone())
                .collect(),
            ready: ready.into_iter().any(|c| c.type_ == "Ready" && c.status == "True"),
            out_of_service: taints.into_iter().flatten().any(|t| t.key == OUT_OF_SERVICE),
        }
    }
}

/// Why a volume is not attached: what its attacher reports, or that there is none.
fn failure(attachment: &VolumeAttachment, now: Timestamp) -> Option<String> {
    let status = attachment.status.as_ref();
    if status.is_some_and(|s| s.attached) || attachment.metadata.deletion_timestamp.is_some() {
        return None;
    }
    if let Some(message) = status.and_then(|s| s.attach_error.as_ref()?.message.clone()) {
        return Some(message);
    }
    let created = attachment.metadata.creation_timestamp.as_ref()?.0;
    let driver = &attachment.spec.attacher;
    (now.duration_since(created) >= ATTACH_TIMEOUT).then(|| {
        format!("timed out waiting for external-attacher of {driver} CSI driver to attach the volume")
    })
}

/// Whether a name is like those of [`Volume::attachment`]. The volume may be gone, so it cannot be computed again.
fn is_own_name(name: &str) -> bool {
    let hash = name.strip_prefix("csi-").unwrap_or_default();
    hash.len() == 64 && hash.bytes().all(|b| b.is_ascii_hexdigit())
}

/// Attachments without a PersistentVolume name are not managed here. Leaves `source` to the caller.
fn present(attachment: &VolumeAttachment) -> Option<Present> {
    let name = attachment.metadata.name.clone()?;
    Some(Present {
        own: is_own_name(&name),
        name,
        node: attachment.spec.node_name.clone(),
        volume: attachment.spec.source.persistent_volume_name.clone()?,
        source: None,
        attached: is_attached(attachment),
        deleting: attachment.metadata.deletion_timestamp.is_some(),
    })
}

pub(crate) async fn run_expander(ctx: Context) -> anyhow::Result<()> {
    let claims: Informer<PersistentVolumeClaim> = ctx.client.informer();
    let recorder = ctx.client.recorder("volume_expand", "");
    let decoder = claims.clone();
    ctx.subscribe(&claims, move |delta| {
        let Delta::Updated { old, new } = delta else { return };
        let (Some(old), Some(new)) = (decoder.decode(old), decoder.decode(new)) else { return };
        let requested = |claim: &PersistentVolumeClaim| {
            let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.clone()?;
            apimachinery::quantity::Quantity::parse(&requests.get("storage")?.0).ok()
        };
        let grown = requested(&new).zip(requested(&old)).is_some_and(|(new, old)| new > old);
        if grown {
            let text = "waiting for an external controller to expand this PVC";
            recorder.normal(&reference(&new), "ExternalExpanding", text);
        }
    });
    ctx.shutdown.cancelled().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::fake_api::FakeApi;

    fn volume(shared: bool) -> Volume {
        Volume { name: "pv".into(), driver: "d".into(), handle: "h".into(), shared }
    }

    /// Wanted nodes, nodes it is attached to, and the state of node `a`.
    fn run(wanted: &[&str], attached: &[&str], shared: bool, state: NodeState, minutes: i64) -> Vec<String> {
        let wanted = wanted.iter().map(|n| (n.to_string(), volume(shared))).collect();
        let present: Vec<Present> = attached
            .iter()
            .map(|n| Present {
                name: n.to_string(),
                node: n.to_string(),
                volume: "pv".into(),
                source: Some(volume(shared)),
                attached: true,
                deleting: false,
                own: *n != "foreign",
            })
            .collect();
        let nodes = [("a".to_owned(), state), ("b".to_owned(), NodeState::default())].into();
        let start: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let mut unwanted = HashMap::new();
        plan(&wanted, &present, &nodes, &mut unwanted, start);
        let now = start + SignedDuration::from_mins(minutes);
        plan(&wanted, &present, &nodes, &mut unwanted, now)
            .into_iter()
            .map(|action| match action {
                Action::Attach { node, .. } => format!("attach {node}"),
                Action::Detach { name, forced: None } => format!("detach {name}"),
                Action::Detach { name, forced: Some(reason) } => format!("detach {name}: {reason}"),
                Action::Refuse { node, .. } => format!("refuse {node}"),
            })
            .collect()
    }

    #[test]
    fn volumes_follow_their_pods() {
        let mounted = |ready, out_of_service| NodeState {
            in_use: ["kubernetes.io/csi/d^h".to_owned()].into(),
            ready,
            out_of_service,
            ..NodeState::default()
        };
        let idle = NodeState { ready: true, ..NodeState::default() };
        for (what, wanted, attached, shared, state, minutes, want) in [
            ("a pod comes", &["a"][..], &[][..], false, idle.clone(), 0, &["attach a"][..]),
            ("it is there", &["a"], &["a"], false, idle.clone(), 0, &[]),
            ("the pod has gone", &[], &["a"], false, idle.clone(), 0, &["detach a"]),
            ("still mounted", &[], &["a"], false, mounted(true, false), 60, &[]),
            ("the node is silent", &[], &["a"], false, mounted(false, false), 5, &[]),
            ("silent for long", &[], &["a"], false, mounted(false, false), 6, &["detach a: timeout"]),
            ("out of service", &[], &["a"], false, mounted(false, true), 0, &["detach a: out-of-service"]),
            ("made by somebody else", &[], &["foreign"], false, idle.clone(), 60, &[]),
            ("the node has gone", &[], &["gone"], false, idle.clone(), 0, &["detach gone"]),
            ("on another node", &["b"], &["a"], false, mounted(true, false), 0, &["refuse b"]),
            ("two nodes at once", &["a", "b"], &[], false, idle.clone(), 0, &["attach a", "refuse b"]),
            ("shared at once", &["a", "b"], &[], true, idle.clone(), 0, &["attach a", "attach b"]),
            ("shared", &["a", "b"], &["a"], true, mounted(true, false), 0, &["attach b"]),
        ] {
            assert_eq!(run(wanted, attached, shared, state, minutes), want, "{what}");
        }
    }

    #[test]
    fn persistent_volumes_with_one_handle_share_their_attachment() {
        let alias = Volume { name: "alias".into(), ..volume(false) };
        let wanted = ["a", "b"].map(|node| (node.to_owned(), alias.clone())).into();
        let present = Present {
            name: "a".into(),
            node: "a".into(),
            volume: "pv".into(),
            source: Some(volume(false)),
            attached: true,
            deleting: false,
            own: true,
        };
        let actions = plan(&wanted, &[present], &HashMap::new(), &mut HashMap::new(), Timestamp::now());
        assert_eq!(actions, [Action::Refuse { volume: "alias".into(), node: "b".into() }]);
    }

    #[test]
    fn detaches_immediately_if_the_driver_no_longer_requires_attach() {
        let present = Present {
            name: "a".into(),
            node: "n".into(),
            volume: "pv".into(),
            source: Some(volume(false)),
            attached: true,
            deleting: false,
            own: true,
        };
        let node = NodeState { in_use: [volume(false).unique()].into(), ready: true, ..NodeState::default() };
        let plan_with = |source: Option<Volume>| {
            let nodes = [("n".to_owned(), node.clone())].into();
            let (wanted, present) = (BTreeSet::new(), [Present { source, ..present.clone() }]);
            plan(&wanted, &present, &nodes, &mut HashMap::new(), Timestamp::now())
        };
        assert_eq!(plan_with(Some(volume(false))), []);
        assert_eq!(plan_with(None), [Action::Detach { name: "a".into(), forced: None }]);
    }

    #[test]
    fn pod_events_report_attach_failures() {
        let now: Timestamp = "2026-01-01T00:02:00Z".parse().unwrap();
        let timeout = "timed out waiting for external-attacher of d CSI driver to attach the volume";
        for (status, created, want) in [
            (json!({"attached": true}), "2026-01-01T00:00:00Z", None),
            (json!({"attached": false}), "2026-01-01T00:01:00Z", None),
            (json!({"attached": false}), "2026-01-01T00:00:00Z", Some(timeout)),
            (
                json!({"attached": false, "attachError": {"message": "no such disk"}}),
                "2026-01-01T00:01:00Z",
                Some("no such disk"),
            ),
        ] {
            let attachment = json!({"metadata": {"creationTimestamp": created}, "status": status,
                "spec": {"attacher": "d", "nodeName": "n", "source": {"persistentVolumeName": "pv"}}});
            let attachment = apimachinery::object::typed(&attachment).unwrap();
            assert_eq!(failure(&attachment, now).as_deref(), want, "{status}");
        }
    }

    #[test]
    fn attachments_are_named_as_drivers_expect() {
        let name = volume(false).attachment("n");
        assert!(name.starts_with("csi-") && name.len() == 68, "{name}");
        assert!(is_own_name(&name) && !is_own_name("csi-1") && !is_own_name("va-e2e-4fdfz"));
    }

    #[tokio::test]
    async fn a_stale_cache_does_not_attach_an_exclusive_volume_twice() {
        let wanted = ["a", "b"].map(|node| (node.to_owned(), volume(false))).into();
        let plan_for = |present: &[Present]| {
            plan(&wanted, present, &HashMap::new(), &mut HashMap::new(), Timestamp::now())
        };
        let live = [Present {
            name: "b".into(),
            node: "b".into(),
            volume: "pv".into(),
            source: Some(volume(false)),
            attached: false,
            deleting: false,
            own: true,
        }];
        let actions = confirmed_plan(plan_for, &[], async { Ok(live.to_vec()) }).await.unwrap();
        assert_eq!(actions, [Action::Refuse { volume: "pv".into(), node: "a".into() }]);
        let unavailable = || async { anyhow::bail!("unavailable") };
        assert!(confirmed_plan(plan_for, &[], unavailable()).await.is_err());
        assert_eq!(confirmed_plan(plan_for, &live, unavailable()).await.unwrap(), actions);
    }

    #[test]
    fn the_out_of_service_taint_counts_with_any_effect() {
        for (key, effect, want) in [
            (OUT_OF_SERVICE, "NoExecute", true),
            (OUT_OF_SERVICE, "NoSchedule", true),
            ("a", "NoExecute", false),
        ] {
            let node = json!({"spec": {"taints": [{"key": key, "effect": effect}]}});
            let state: NodeState = apimachinery::object::typed(&node).unwrap();
            assert_eq!(state.out_of_service, want, "{key} {effect}");
        }
    }

    #[test]
    fn a_volume_is_attached_only_for_a_bound_claim_that_the_pod_may_use() {
        let pod = |uid: &str| apimachinery::object::typed::<Pod>(&json!({"metadata": {"uid": uid}})).unwrap();
        for (phase, owner, want) in [
            ("Bound", None, Some("pv")),
            ("Pending", None, None),
            ("Lost", None, None),
            ("Bound", Some("own"), Some("pv")),
            ("Bound", Some("other"), None),
        ] {
            let reference =
                json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "own", "controller": true});
            let claim = json!({"metadata": {"ownerReferences": [reference]},
                "spec": {"volumeName": "pv"}, "status": {"phase": phase}});
            let got = bound_volume(apimachinery::object::typed(&claim).unwrap(), owner.map(pod).as_ref());
            assert_eq!(got.as_deref(), want, "{phase} {owner:?}");
        }
    }

    #[test]
    fn a_multi_attach_error_names_only_the_users_in_the_same_namespace() {
        let pod = |namespace: &str, name: &str| -> Pod {
            apimachinery::object::typed(&json!({"metadata": {"namespace": namespace, "name": name}})).unwrap()
        };
        let (a, b, far) = (pod("here", "a"), pod("here", "b"), pod("there", "c"));
        for (users, want) in [
            (
                vec![],
                "exclusively attached to one node, waiting on detach before it can be attached to another node",
            ),
            (vec![&a, &b], "used by pod(s) a, b"),
            (vec![&far], "used by 1 pod(s) in different namespaces"),
            (vec![&a, &far], "used by pod(s) a and 1 pod(s) in different namespaces"),
        ] {
            assert_eq!(multi_attach_cause(&pod("here", "new"), &users), format!("Volume is already {want}"));
        }
    }

    /// The PersistentVolume `pv` is gone, and is attached to the node `a`, which has `in_use` mounted.
    fn without_persistent_volume(in_use: &str) -> Vec<(&'static str, Value)> {
        let node = json!({"metadata": {"name": "a"},
            "status": {"volumesInUse": [in_use], "conditions": [{"type": "Ready", "status": "True"}]}});
        let attachment = json!({"metadata": {"name": volume(false).attachment("a")}, "status": {"attached": true},
            "spec": {"attacher": "d", "nodeName": "a", "source": {"persistentVolumeName": "pv"}}});
        vec![("nodes", node), ("volumeattachments", attachment)]
    }

    #[tokio::test]
    async fn a_mounted_volume_stays_attached_when_its_persistent_volume_is_gone() {
        let api = FakeApi::with(without_persistent_volume("kubernetes.io/csi/d^h")).await;
        tokio::spawn(super::run(api.ctx.clone()));
        // The report leaves out what is about to be detached.
        let report = api.expect("PATCH /api/v1/nodes/a/status").await;
        assert_eq!(report.body["status"]["volumesAttached"][0]["name"], "kubernetes.io/csi/d^h");
    }

    #[tokio::test]
    async fn a_persistent_volume_created_again_for_another_volume_does_not_take_over_the_attachment() {
        let mut objects = without_persistent_volume("kubernetes.io/csi/d^h");
        let source = json!({"csi": {"driver": "d", "volumeHandle": "new"}});
        objects.push(("persistentvolumes", json!({"metadata": {"name": "pv"}, "spec": source})));
        let api = FakeApi::with(objects).await;
        tokio::spawn(super::run(api.ctx.clone()));
        // The old volume is still mounted, so it is reported.
        let report = api.expect("PATCH /api/v1/nodes/a/status").await;
        assert_eq!(
            report.body["status"]["volumesAttached"],
            json!([{"name": "kubernetes.io/csi/d^h", "devicePath": ""}])
        );
    }

    #[tokio::test]
    async fn a_volume_without_persistent_volume_is_detached_if_unmounted_or_not_attachable() {
        let driver = json!({"metadata": {"name": "d"}, "spec": {"attachRequired": false}});
        for (in_use, driver) in [("kubernetes.io/csi/d^other", None), ("kubernetes.io/csi/d^h", Some(driver))]
        {
            let mut objects = without_persistent_volume(in_use);
            let (node, attaches) = (objects[0].1.clone(), driver.is_none());
            objects.extend(driver.map(|driver| ("csidrivers", driver)));
            let api = FakeApi::with(objects).await;
            tokio::spawn(super::run(api.ctx.clone()));
            if attaches {
                api.expect("GET /api/v1/nodes/a").await.answer(200, &node).await;
            }
            let name = volume(false).attachment("a");
            api.expect(&format!("DELETE /apis/storage.k8s.io/v1/volumeattachments/{name}")).await;
        }
    }

    #[tokio::test]
    async fn a_mounted_volume_stays_attached_when_its_node_is_deleted() {
        let api = FakeApi::with(without_persistent_volume("kubernetes.io/csi/d^h")).await;
        tokio::spawn(super::run(api.ctx.clone()));
        let report = api.expect("PATCH /api/v1/nodes/a/status").await;
        let node = json!({"metadata": {"name": "a"}});
        api.delete("nodes", &node);
        // The outdated status of this node makes every sync begin with a report.
        let status = json!({"volumesAttached": [{"name": "old", "devicePath": ""}]});
        api.apply("nodes", &json!({"metadata": {"name": "b"}, "status": status}));
        let nodes: Informer<Node> = api.ctx.client.informer();
        while nodes.get("", "b").is_none() {
            tokio::task::yield_now().await;
        }
        report.answer(200, &node).await;
        for _ in 0..2 {
            api.next("PATCH /api/v1/nodes/b/status").await.fail(500, "InternalError").await;
        }
    }

    #[tokio::test]
    async fn a_running_pod_needs_its_volume_after_its_persistent_volume_is_deleted() {
        const UNIQUE: &str = "kubernetes.io/csi/d^h";
        let mut objects = without_persistent_volume(UNIQUE);
        objects[0].1["status"]["volumesAttached"] = json!([{"name": UNIQUE, "devicePath": ""}]);
        // This node loses an unwanted volume at once, as an unresponsive one does after the timeout.
        objects[0].1["spec"] = json!({"taints": [{"key": OUT_OF_SERVICE, "effect": "NoSchedule"}]});
        let metadata = json!({"namespace": "n", "name": "c", "uid": "c"});
        let source = json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}});
        let pod =
            json!({"metadata": metadata, "spec": {"nodeName": "a", "containers": [], "volumes": [source]}});
        let claim = json!({"metadata": metadata, "spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}});
        let persistent = json!({"metadata": {"name": "pv"},
            "spec": {"claimRef": {"uid": "c"}, "csi": {"driver": "d", "volumeHandle": "h"}}});
        // The outdated status of this node gives every sync a report.
        let outdated = json!({"volumesAttached": [{"name": "old", "devicePath": ""}]});
        objects.extend([
            ("pods", pod),
            ("persistentvolumeclaims", claim),
            ("persistentvolumes", persistent.clone()),
            ("nodes", json!({"metadata": {"name": "b"}, "status": outdated})),
        ]);
        let api = FakeApi::with(objects).await;
        tokio::spawn(super::run(api.ctx.clone()));
        let report = api.next("PATCH /api/v1/nodes/b/status").await;
        api.delete("persistentvolumes", &persistent);
        let volumes: Informer<PersistentVolume> = api.ctx.client.informer();
        while volumes.get("", "pv").is_some() {
            tokio::task::yield_now().await;
        }
        report.fail(500, "InternalError").await;
        for _ in 0..2 {
            api.next("PATCH /api/v1/nodes/b/status").await.fail(500, "InternalError").await;
        }
    }

    #[tokio::test]
    async fn a_volume_leaves_the_status_first_and_stays_if_the_node_has_mounted_it_meanwhile() {
        const UNIQUE: &str = "kubernetes.io/csi/d^h";
        let mut objects = without_persistent_volume("another");
        objects[0].1["status"]["volumesAttached"] = json!([{"name": UNIQUE, "devicePath": ""}]);
        let api = FakeApi::with(objects).await;
        tokio::spawn(super::run(api.ctx.clone()));
        // Nothing is detached from a node that may still find the volume in its status.
        api.next("PATCH /api/v1/nodes/a/status").await.fail(500, "InternalError").await;
        assert_eq!(
            api.next("PATCH /api/v1/nodes/a/status").await.accept().await["status"]["volumesAttached"],
            json!([])
        );
        let (_, live) = without_persistent_volume(UNIQUE).remove(0);
        api.next("GET /api/v1/nodes/a").await.answer(200, &live).await;
        api.apply("nodes", &live);
        loop {
            let request = api.request().await;
            match request.line.as_str() {
                "GET /api/v1/nodes/a" => request.answer(200, &live).await,
                "PATCH /api/v1/nodes/a/status"
                    if request.body["status"]["volumesAttached"][0]["name"] == UNIQUE =>
                {
                    return;
                }
                line if line.starts_with("DELETE") => panic!("a mounted volume was detached"),
                _ => drop(request.accept().await),
            }
        }
    }

    #[tokio::test]
    async fn a_refused_attachment_holds_up_no_other_and_a_volume_of_another_claim_gets_none() {
        let mut objects = Vec::new();
        for (name, claim) in [("a", "another"), ("b", "b"), ("c", "c")] {
            let metadata = json!({"namespace": "n", "name": name, "uid": name});
            let source = json!({"name": "v", "persistentVolumeClaim": {"claimName": name}});
            objects.extend([
                ("pods", json!({"metadata": metadata, "spec": {"nodeName": "node", "containers": [], "volumes": [source]}})),
                ("persistentvolumeclaims", json!({"metadata": metadata, "spec": {"volumeName": name}, "status": {"phase": "Bound"}})),
                ("persistentvolumes", json!({"metadata": {"name": name}, "spec": {"claimRef": {"uid": claim}, "csi": {"driver": "d", "volumeHandle": name}}})),
            ]);
        }
        let api = FakeApi::with(objects).await;
        tokio::spawn(super::run(api.ctx.clone()));
        for volume in ["b", "c"] {
            let attach = api.next("POST /apis/storage.k8s.io/v1/volumeattachments").await;
            assert_eq!(attach.body["spec"]["source"]["persistentVolumeName"], volume);
            attach.fail(403, "Forbidden").await;
        }
    }

    #[tokio::test]
    async fn a_deleted_pod_needs_its_volume_only_while_a_container_may_run() {
        let status = |list: &str, state: Value| {
            let container = json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0, "state": state});
            json!({list: [container]})
        };
        let cases = [
            ("a", true, json!({}), false),
            ("b", true, status("containerStatuses", json!({"waiting": {}})), false),
            ("c", true, status("containerStatuses", json!({"terminated": {"exitCode": 1}})), false),
            ("d", true, status("containerStatuses", json!({"running": {}})), true),
            ("e", true, status("initContainerStatuses", json!({"running": {}})), true),
            ("f", true, status("ephemeralContainerStatuses", json!({"running": {}})), true),
            ("g", true, status("containerStatuses", json!({})), true),
            ("h", false, json!({"phase": "Failed"}), false),
            ("i", false, status("containerStatuses", json!({"waiting": {}})), true),
        ];
        let mut objects = Vec::new();
        for (name, deleted, status, _) in &cases {
            let metadata = json!({"namespace": "n", "name": name, "uid": name});
            let source = json!({"name": "v", "persistentVolumeClaim": {"claimName": name}});
            let mut pod = json!({"metadata": metadata, "status": status,
                "spec": {"nodeName": "node", "containers": [], "volumes": [source]}});
            if *deleted {
                pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            }
            let claim =
                json!({"metadata": metadata, "spec": {"volumeName": name}, "status": {"phase": "Bound"}});
            let volume = json!({"metadata": {"name": name},
                "spec": {"claimRef": {"uid": name}, "csi": {"driver": "d", "volumeHandle": name}}});
            objects.extend([("pods", pod), ("persistentvolumeclaims", claim), ("persistentvolumes", volume)]);
        }
        let api = FakeApi::with(objects).await;
        tokio::spawn(super::run(api.ctx.clone()));
        for (name, ..) in cases.into_iter().filter(|(.., needed)| *needed) {
            let attachment = api.next("POST /apis/storage.k8s.io/v1/volumeattachments").await.accept().await;
            assert_eq!(attachment["spec"]["source"]["persistentVolumeName"], name);
        }
    }
}
