//! The pod fields that the scheduler needs: a projection decoded straight from its bytes, a fraction of the typed
//! object's size.

pub mod affinity;
pub mod features;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::pod_resources::CLASS_RESOURCE_PREFIX;
use apimachinery::selector::LabelSelector;
use k8s_openapi::api::core::v1::{Affinity, PodResourceClaim, PodResourceClaimStatus, Toleration};
use pod_rules::{Ask, Asks, Reported, ResourceList};
pub use pod_rules::{HostPort, Resources};
use serde::Deserialize;

use self::affinity::PodTerms;
use self::features::Features;

/// A claim among a pod's volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimUse {
    pub name: String,
    /// Whether the claim belongs to a generic ephemeral volume.
    pub ephemeral: bool,
}

/// An inline disk volume, which pods cannot share freely.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Disk {
    Gce { name: String, read_only: bool },
    Aws { id: String },
    Iscsi { target: String, read_only: bool },
    Rbd { monitors: Vec<String>, pool: String, image: String, read_only: bool },
}

impl Disk {
    pub fn conflicts(&self, other: &Disk) -> bool {
        match (self, other) {
            (Disk::Gce { name, read_only }, Disk::Gce { name: n, read_only: r }) => {
                name == n && !(*read_only && *r)
            }
            (Disk::Aws { id }, Disk::Aws { id: i }) => id == i,
            (Disk::Iscsi { target, read_only }, Disk::Iscsi { target: t, read_only: r }) => {
                target == t && !(*read_only && *r)
            }
            (
                Disk::Rbd { monitors, pool, image, read_only },
                Disk::Rbd { monitors: m, pool: p, image: i, read_only: r },
            ) => monitors.iter().any(|x| m.contains(x)) && pool == p && image == i && !(*read_only && *r),
            _ => false,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct SpreadConstraint {
    pub max_skew: i64,
    pub topology_key: String,
    /// `DoNotSchedule` rather than `ScheduleAnyway`.
    pub hard: bool,
    pub selector: LabelSelector,
    pub min_domains: i64,
    pub honor_affinity: bool,
    pub honor_taints: bool,
}

/// A container's extended resource requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerAsks {
    pub name: String,
    /// An init container that exits before the others start.
    pub short_lived: bool,
    /// By resource: its index among all the container's requests, and the quantity.
    pub asks: BTreeMap<String, (usize, i64)>,
}

/// Whether nodes or device classes may offer a resource of this name.
pub fn is_extended(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/") || name.starts_with(CLASS_RESOURCE_PREFIX)
}

/// The group state that affects the scheduling of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    pub uid: String,
    /// Names of the pod's claims that are reserved for the group.
    pub shared_claims: BTreeSet<String>,
    /// Whether other pods of the group have nodes.
    pub has_nodes: bool,
    /// The label, and its value, of all nodes that the group may use.
    pub domain: Option<(String, String)>,
    /// Why this pod does not preempt by itself.
    pub spares_others: Option<&'static str>,
}

/// One pod as the scheduler keeps it.
#[derive(Clone, Debug, Default)]
pub struct Pod {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub labels: BTreeMap<String, String>,
    pub node_name: String,
    pub scheduler_name: String,
    pub priority: i32,
    pub preempts: bool,
    /// The name of the pod on a silent node for which a ReplicaSet added this one.
    pub spare_for: Option<Box<str>>,
    pub requests: Resources,
    /// Requests with upstream's defaults (100 m, 200 MB) where there are none; for scoring.
    pub requests_nonzero: Resources,
    /// Replaces `requests_nonzero` once a pod with pod-level requests is on a node.
    pub pod_level_nonzero: Option<Box<Resources>>,
    pub required_features: Features,
    pub node_selector: BTreeMap<String, String>,
    pub affinity: Option<Box<Affinity>>,
    /// The parsed pod affinity and anti-affinity terms of `affinity`, if any.
    pub terms: Option<Arc<PodTerms>>,
    pub tolerations: Vec<Toleration>,
    pub host_ports: Vec<HostPort>,
    pub spread: Vec<SpreadConstraint>,
    /// The images of containers and image volumes, each with a tag.
    pub images: Vec<String>,
    pub claims: Vec<ClaimUse>,
    pub disks: Vec<Disk>,
    /// The pod's resource claims, and the statuses of those generated for it.
    pub device_claims: Vec<PodResourceClaim>,
    pub device_claim_statuses: Vec<PodResourceClaimStatus>,
    /// Empty if no container requests extended resources. Init containers come first.
    pub container_asks: Arc<[ContainerAsks]>,
    /// The requested extended resources that a device class provides, each with its class.
    pub offered_by_classes: BTreeMap<String, String>,
    pub gates: Vec<String>,
    /// The PodGroup that it is scheduled with.
    pub group: Option<Arc<str>>,
    /// The group's state; set for each scheduling attempt.
    pub member: Option<Arc<Membership>>,
    pub nominated_node: String,
    pub created: String,
    /// Succeeded or Failed: uses no resources on its node.
    pub finished: bool,
    pub deleting: bool,
    /// Preempted by the scheduler, and perhaps still terminating.
    pub preempted: bool,
    /// UID of the controller.
    pub controller: Option<Arc<str>>,
    pub started: String,
    /// The PodScheduled condition's reason, when it is False.
    pub unschedulable_reason: String,
    pub unschedulable_message: String,
    pub generation: i64,
    pub resource_version: u64,
}

impl Pod {
    pub fn key(&self) -> String {
        apimachinery::object::object_key(&self.namespace, &self.name)
    }

    /// `other` may have been a spare itself. All spares of a replica carry the name of its first pod.
    pub(crate) fn is_spare_for(&self, other: &Pod) -> bool {
        let replica = other.spare_for.as_deref().unwrap_or(&other.name);
        self.spare_for.as_deref() == Some(replica) && self.namespace == other.namespace
    }

    /// Drops the fields that only node selection needs, if the pod is bound. Members of a group are still compared with each other.
    pub(crate) fn trimmed(mut self) -> Pod {
        if !self.node_name.is_empty() && self.group.is_none() {
            (self.tolerations, self.node_selector, self.images) = Default::default();
        }
        self
    }

    /// Parses the terms of a pod that was not decoded from an object.
    pub fn complete(pod: Arc<Pod>) -> Arc<Pod> {
        let unread = |a: &&Affinity| a.pod_affinity.is_some() || a.pod_anti_affinity.is_some();
        match pod.affinity.as_deref().filter(|a| pod.terms.is_none() && unread(a)) {
            Some(affinity) => {
                let terms = PodTerms::parse(affinity, &pod.namespace, &pod.labels).map(Arc::new);
                Arc::new(Pod { terms, ..(*pod).clone() })
            }
            None => pod,
        }
    }

    /// The node label, and its value, to which the pod's group is bound.
    pub fn domain(&self) -> Option<&(String, String)> {
        self.member.as_ref()?.domain.as_ref()
    }

    /// What the pod adds to its node's usage when other pods are scored.
    pub fn nonzero_on_node(&self) -> &Resources {
        self.pod_level_nonzero.as_deref().unwrap_or(&self.requests_nonzero)
    }

    /// Whether this pod and `other` have the same effect on nodes and on other pods.
    pub fn weighs_as(&self, other: &Pod) -> bool {
        self.requests == other.requests
            && self.nonzero_on_node() == other.nonzero_on_node()
            && self.priority == other.priority
            && self.labels == other.labels
            && self.deleting == other.deleting
            && self.host_ports == other.host_ports
            && self.claims == other.claims
            && self.disks == other.disks
            && self.terms == other.terms
    }

    pub fn decode(object: &Encoded) -> Result<Pod, serde_json::Error> {
        let raw: RawPod = object.decode_without_managed_fields()?;
        let mut spec = raw.spec;
        spec.init_containers.iter_mut().for_each(|c| c.init = true);
        let mut asks = asks(&spec, &raw.status);
        let (requests, pod_level_nonzero) =
            (asks.total(), asks.pod_level_total_with_stand_ins().map(Box::new));
        // Upstream's NodeResourcesFit scores an incoming pod by its containers alone.
        asks.whole = ResourceList::default();
        let nonzero = asks.total_with_stand_ins();
        let labels: BTreeMap<String, String> = raw.metadata.labels;
        let terms = spec.affinity.as_deref().and_then(|a| PodTerms::parse(a, object.namespace(), &labels));
        let containers = || spec.init_containers.iter().chain(&spec.containers);
        // Non-sidecar init containers exit before the pod runs, so their host ports do not count.
        let running = spec.containers.iter().chain(spec.init_containers.iter().filter(|c| c.is_sidecar()));
        let image_volumes = spec.volumes.iter().filter_map(|v| v.image.as_ref());
        let mut pod = Pod {
            host_ports: running
                .flat_map(|c| &c.ports)
                .filter_map(|p| HostPort::new(&p.host_ip, &p.protocol, p.host_port))
                .collect(),
            pod_level_nonzero,
            required_features: Features {
                restart_all_containers: containers()
                    .flat_map(|c| &c.restart_policy_rules)
                    .any(|rule| rule.action == "RestartAllContainers"),
                user_namespace_with_host_network: spec.host_network && spec.host_users == Some(false),
            },
            images: containers()
                .map(|c| c.image.as_str())
                .chain(image_volumes.map(|i| i.reference.as_str()))
                .map(normalized_image)
                .collect(),
            terms: terms.map(Arc::new),
            claims: spec
                .volumes
                .iter()
                .filter_map(|v| match (&v.persistent_volume_claim, &v.ephemeral) {
                    (Some(claim), _) => Some(ClaimUse { name: claim.claim_name.clone(), ephemeral: false }),
                    (None, Some(_)) => {
                        Some(ClaimUse { name: format!("{}-{}", raw.metadata.name, v.name), ephemeral: true })
                    }
                    (None, None) => None,
                })
                .collect(),
            disks: spec.volumes.iter().filter_map(RawVolume::disk).collect(),
            container_asks: container_asks(&spec),
            offered_by_classes: BTreeMap::new(),
            device_claims: spec.resource_claims,
            spread: spec.topology_spread_constraints.iter().map(|c| c.parse(&labels)).collect(),
            namespace: raw.metadata.namespace,
            name: raw.metadata.name,
            uid: raw.metadata.uid,
            labels,
            created: raw.metadata.creation_timestamp,
            deleting: object.attributes.deleting,
            controller: object.attributes.controller().map(|o| (&*o.uid).into()),
            node_name: spec.node_name,
            scheduler_name: spec.scheduler_name,
            priority: spec.priority,
            preempts: spec.preemption_policy != "Never",
            spare_for: raw.metadata.annotations.and_then(|annotations| annotations.spare_for),
            requests,
            requests_nonzero: nonzero,
            node_selector: spec.node_selector,
            affinity: spec.affinity,
            tolerations: spec.tolerations,
            gates: spec.scheduling_gates.into_iter().map(|g| g.name).collect(),
            group: spec.scheduling_group.and_then(|g| g.pod_group_name).map(Arc::from),
            member: None,
            generation: raw.metadata.generation,
            ..Pod::default()
        };
        pod.set_status(raw.status, object.resource_version);
        Ok(pod)
    }

    fn set_status(&mut self, status: RawStatus, resource_version: u64) {
        self.preempted = status.conditions.iter().any(|c| {
            c.type_ == "DisruptionTarget" && c.status == "True" && c.reason == "PreemptionByScheduler"
        });
        let scheduled =
            status.conditions.into_iter().find(|c| c.type_ == "PodScheduled" && c.status == "False");
        (self.unschedulable_reason, self.unschedulable_message) =
            scheduled.map(|c| (c.reason, c.message)).unwrap_or_default();
        self.device_claim_statuses = status.resource_claim_statuses;
        self.nominated_node = status.nominated_node_name;
        self.finished = matches!(status.phase.as_str(), "Succeeded" | "Failed");
        self.started = status.start_time;
        self.resource_version = resource_version;
    }
}

/// Normalizes an image name as nodes report it: a missing tag means `latest`.
pub fn normalized_image(name: &str) -> String {
    match name.rfind(':') > name.rfind('/') {
        true => name.to_owned(),
        false => format!("{name}:latest"),
    }
}

fn container_asks(spec: &RawSpec) -> Arc<[ContainerAsks]> {
    let all = || spec.init_containers.iter().chain(&spec.containers);
    if !all().any(|c| c.resources.requests.keys().any(|name| is_extended(name))) {
        return Arc::default();
    }
    let asks = all().map(|c| {
        let amounts = Resources::from_map(&c.resources.requests);
        let extended = c.resources.requests.keys().enumerate().filter(|(_, name)| is_extended(name));
        ContainerAsks {
            name: c.name.clone(),
            short_lived: c.init && !c.is_sidecar(),
            asks: extended.map(|(place, name)| (name.clone(), (place, amounts.get(name)))).collect(),
        }
    });
    asks.collect()
}

fn asks(spec: &RawSpec, status: &RawStatus) -> Asks {
    let statuses = || status.container_statuses.iter().chain(&status.init_container_statuses);
    let ask = |container: &RawContainer| {
        let status = statuses().find(|status| status.name == container.name);
        let reported = status.map(|status| reported(&status.allocated_resources, status.resources.as_ref()));
        Ask {
            desired: ResourceList::from_map(&container.resources.requests),
            reported: reported.unwrap_or_default(),
            sidecar: container.is_sidecar(),
        }
    };

    let of_pod = status.resources.as_ref().map(|actual| reported(&status.allocated_resources, Some(actual)));
    let mut conditions = status.conditions.iter();
    Asks {
        containers: spec.containers.iter().map(ask).collect(),
        init_containers: spec.init_containers.iter().map(ask).collect(),
        whole: spec.resources.as_ref().map(|own| ResourceList::from_map(&own.requests)).unwrap_or_default(),
        reported: of_pod.unwrap_or_default(),
        is_infeasible: conditions.any(|c| c.type_ == "PodResizePending" && c.reason == "Infeasible"),
        overhead: Resources::from_map(&spec.overhead),
    }
}

fn reported(allocated: &BTreeMap<String, String>, actual: Option<&RawResources>) -> Reported {
    let list = |map: &BTreeMap<String, String>| (!map.is_empty()).then(|| ResourceList::from_map(map));
    Reported { allocated: list(allocated), actual: actual.and_then(|actual| list(&actual.requests)) }
}

#[derive(Deserialize)]
struct RawPod {
    metadata: RawMeta,
    #[serde(default)]
    spec: RawSpec,
    #[serde(default)]
    status: RawStatus,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawMeta {
    name: String,
    namespace: String,
    uid: String,
    labels: BTreeMap<String, String>,
    annotations: Option<RawAnnotations>,
    creation_timestamp: String,
    generation: i64,
}

#[derive(Deserialize)]
struct RawAnnotations {
    #[serde(rename = "isopod.io/spare-for")]
    spare_for: Option<Box<str>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawSpec {
    node_name: String,
    scheduler_name: String,
    priority: i32,
    preemption_policy: String,
    host_network: bool,
    host_users: Option<bool>,
    containers: Vec<RawContainer>,
    init_containers: Vec<RawContainer>,
    overhead: BTreeMap<String, String>,
    resources: Option<RawResources>,
    node_selector: BTreeMap<String, String>,
    affinity: Option<Box<Affinity>>,
    tolerations: Vec<Toleration>,
    topology_spread_constraints: Vec<RawSpread>,
    volumes: Vec<RawVolume>,
    scheduling_gates: Vec<RawGate>,
    scheduling_group: Option<RawGroup>,
    resource_claims: Vec<PodResourceClaim>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawContainer {
    name: String,
    image: String,
    restart_policy: String,
    restart_policy_rules: Vec<RawRestartRule>,
    ports: Vec<RawPort>,
    resources: RawResources,
    /// Whether this is an init container; not part of the object.
    #[serde(skip)]
    init: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawRestartRule {
    action: String,
}

impl RawContainer {
    fn is_sidecar(&self) -> bool {
        self.restart_policy == "Always"
    }
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct RawResources {
    requests: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawPort {
    #[serde(rename = "hostPort")]
    host_port: i32,
    #[serde(rename = "hostIP")]
    host_ip: String,
    protocol: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawVolume {
    name: String,
    image: Option<RawImage>,
    persistent_volume_claim: Option<RawClaim>,
    ephemeral: Option<serde::de::IgnoredAny>,
    gce_persistent_disk: Option<RawDisk>,
    aws_elastic_block_store: Option<RawDisk>,
    iscsi: Option<RawDisk>,
    rbd: Option<RawDisk>,
}

impl RawVolume {
    fn disk(&self) -> Option<Disk> {
        if let Some(d) = &self.gce_persistent_disk {
            return Some(Disk::Gce { name: d.pd_name.clone(), read_only: d.read_only });
        }
        if let Some(d) = &self.aws_elastic_block_store {
            return Some(Disk::Aws { id: d.volume_id.clone() });
        }
        if let Some(d) = &self.iscsi {
            return Some(Disk::Iscsi { target: d.iqn.clone(), read_only: d.read_only });
        }
        self.rbd.as_ref().map(|d| Disk::Rbd {
            monitors: d.monitors.clone(),
            pool: if d.pool.is_empty() { "rbd".into() } else { d.pool.clone() },
            image: d.image.clone(),
            read_only: d.read_only,
        })
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawImage {
    reference: String,
}

/// The identity of a disk of any of these kinds.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawDisk {
    pd_name: String,
    #[serde(rename = "volumeID")]
    volume_id: String,
    iqn: String,
    monitors: Vec<String>,
    pool: String,
    image: String,
    read_only: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawClaim {
    claim_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawGate {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawGroup {
    pod_group_name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RawSpread {
    max_skew: i64,
    topology_key: String,
    when_unsatisfiable: String,
    label_selector: serde_json::Value,
    min_domains: Option<i64>,
    node_affinity_policy: Option<String>,
    node_taints_policy: Option<String>,
    match_label_keys: Vec<String>,
}

impl RawSpread {
    pub(crate) fn parse(&self, labels: &BTreeMap<String, String>) -> SpreadConstraint {
        let selector =
            LabelSelector::from_value(&self.label_selector).unwrap_or_else(|_| LabelSelector::nothing());
        let own =
            self.match_label_keys.iter().filter_map(|key| Some((key.as_str(), labels.get(key)?.as_str())));
        SpreadConstraint {
            max_skew: self.max_skew,
            topology_key: self.topology_key.clone(),
            hard: self.when_unsatisfiable == "DoNotSchedule",
            selector: selector.and(&LabelSelector::from_pairs(own)),
            min_domains: self.min_domains.unwrap_or(1),
            honor_affinity: self.node_affinity_policy.as_deref() != Some("Ignore"),
            honor_taints: self.node_taints_policy.as_deref() == Some("Honor"),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawStatus {
    phase: String,
    nominated_node_name: String,
    start_time: String,
    resources: Option<RawResources>,
    allocated_resources: BTreeMap<String, String>,
    conditions: Vec<RawCondition>,
    container_statuses: Vec<RawContainerStatus>,
    init_container_statuses: Vec<RawContainerStatus>,
    resource_claim_statuses: Vec<PodResourceClaimStatus>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawContainerStatus {
    name: String,
    resources: Option<RawResources>,
    allocated_resources: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawCondition {
    #[serde(rename = "type")]
    type_: String,
    status: String,
    reason: String,
    message: String,
}
