//! PersistentVolumes, and the storage that pods mount. Pure.

use std::fmt;
use std::path::{Path, PathBuf};

use api::value::Read as _;
use apimachinery::object::typed;
use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, PodSpec};
use pod_rules::placement;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
pub(crate) use volume_copy::occupant::is_directory_of;

use crate::api::{name, namespace};
use crate::inventory::system::is_system;

const NODE: &str = "local.path.provisioner/selected-node";
const HOSTNAME: &str = "kubernetes.io/hostname";
/// As a label or an annotation of a claim, with the value `true` or `false`.
const BACKUP: &str = "isopod.io/backup";
const VELERO_EXCLUDE: &str = "velero.io/exclude-from-backup";
/// On a PersistentVolume: `NODE:PATH` of the directory that a restore has replaced, because its node seemed lost.
pub const LEFT_BEHIND: &str = "isopod.io/left-behind";
const FILE_NAME_BYTES_MAX: usize = 255;
/// Where a pod or a workload has the spec of a pod.
pub const POD_SPECS: [&str; 3] = ["/spec", "/spec/template/spec", "/spec/jobTemplate/spec/template/spec"];

/// A PersistentVolume, usually of the `local-path` provisioner. It is displayed as its claim.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Volume(pub Value);

impl Volume {
    /// `None` unless it is a `local-path` volume.
    pub fn of(object: &Value) -> Option<Volume> {
        let is_local_path =
            object["metadata"]["annotations"]["pv.kubernetes.io/provisioned-by"] == "rancher.io/local-path";
        is_local_path.then(|| Volume::stored(object)).filter(|volume| !volume.node().is_empty())
    }

    /// A `local-path` volume that takes the files of a host path. It has yet to be placed and to get a claim.
    pub(crate) fn for_copy(name: &str, node: &str) -> Volume {
        let annotations = json!({"pv.kubernetes.io/provisioned-by": "rancher.io/local-path", NODE: node});
        let finalizers = ["external-provisioner.volume.kubernetes.io/finalizer"];
        Volume::stored(
            &json!({"metadata": {"name": name, "annotations": annotations, "finalizers": finalizers},
            "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Pi"}, "storageClassName": "local-path",
                "persistentVolumeReclaimPolicy": "Delete", "hostPath": {"type": "Directory"}}}),
        )
    }

    /// Keeps what it takes to create the object again.
    pub(crate) fn stored(object: &Value) -> Volume {
        let metadata = &object["metadata"];
        Volume(json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": metadata["name"], "labels": metadata["labels"], "annotations": metadata["annotations"],
                "finalizers": metadata["finalizers"]},
            "spec": object["spec"],
        }))
    }

    pub fn name(&self) -> &str {
        name(&self.0)
    }

    pub fn node(&self) -> &str {
        self.0.at("metadata.annotations")[NODE].as_str().unwrap_or_default()
    }

    /// Whether it is a CSI or NFS file system, which a node has only while a pod mounts it. Its [`Volume::path`] is empty.
    pub(crate) fn needs_mount(&self) -> bool {
        let spec = &self.0["spec"];
        (spec["csi"].is_object() || spec["nfs"].is_object()) && spec["volumeMode"] != "Block"
    }

    /// Whether its StorageClass has made it, and can make another.
    pub(crate) fn is_provisioned(&self) -> bool {
        self.0["metadata"]["annotations"]["pv.kubernetes.io/provisioned-by"].is_string()
    }

    /// Whether it is NFS, or existing storage that a CSI driver shares among machines. Either may be a whole NAS.
    pub(crate) fn is_share(&self) -> bool {
        let mut modes = self.0.list("spec.accessModes").iter();
        let is_shared = modes.any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany");
        self.0["spec"]["nfs"].is_object() || self.needs_mount() && is_shared && !self.is_provisioned()
    }

    /// The same volume, with the node through which its files are reached.
    pub(crate) fn mounted_on(&self, node: &str) -> Volume {
        let mut object = self.0.clone();
        object["metadata"]["annotations"][NODE] = node.into();
        Volume(object)
    }

    /// Takes back [`Volume::mounted_on`].
    pub(crate) fn unmounted(&self) -> Volume {
        let mut object = self.0.clone();
        undo::object::remove(&mut object, "/metadata/annotations", &[NODE]);
        Volume(object)
    }

    fn source(&self) -> &'static str {
        if self.0["spec"]["local"].is_object() { "local" } else { "hostPath" }
    }

    pub fn path(&self) -> &str {
        self.0["spec"][self.source()].text("path")
    }

    pub fn directory(&self) -> &str {
        self.path().rsplit('/').next().unwrap_or_default()
    }

    /// The namespace and name of its claim.
    pub fn claim(&self) -> (&str, &str) {
        let claim = &self.0["spec"]["claimRef"];
        (claim.text("namespace"), claim.text("name"))
    }

    /// The node and the path in [`LEFT_BEHIND`].
    pub fn left_behind(&self) -> Option<(&str, &str)> {
        self.0["metadata"]["annotations"][LEFT_BEHIND].as_str()?.split_once(':')
    }

    /// Whether this capacity of a `local-path` volume stands for "no size", which the API cannot express. Compose
    /// requests 1 TiB, and the copy of a host path 1 PiB.
    pub fn is_placeholder_capacity(bytes: u64) -> bool {
        [1 << 40, 1 << 50].contains(&bytes)
    }

    pub fn capacity(&self) -> u64 {
        Quantity::parse(self.0.text("spec.capacity.storage")).map_or(0, |size| size.value().max(0) as u64)
    }

    /// A name for its directory, of the provisioner's form. With a suffix, no earlier copy on a node is taken for it.
    pub fn new_directory(&self, suffix: &str) -> String {
        let (namespace, claim) = self.claim();
        format!("{}{suffix}_{namespace}_{claim}", self.name()).chars().take(FILE_NAME_BYTES_MAX).collect()
    }

    /// Whether the provisioner, a move or a restore has named that directory for this volume's claim.
    pub(crate) fn is_named_in(&self, directory: &str) -> bool {
        let (namespace, claim) = self.claim();
        directory.ends_with(&format!("_{namespace}_{claim}"))
    }

    /// The name of its archive in the repository.
    pub fn file(&self) -> String {
        let (namespace, claim) = self.claim();
        format!("{namespace}_{claim:.100}_{}.tar", &short_hash(&[self.name()])[..8])
    }

    /// The same volume in a directory of another node.
    pub fn placed(&self, node: &Value, path: &Path) -> Volume {
        let host = node["metadata"]["labels"][HOSTNAME].as_str().unwrap_or(name(node));
        let mut object = self.0.clone();
        object["metadata"]["annotations"][NODE] = name(node).into();
        object["spec"][self.source()]["path"] = path.to_string_lossy().into();
        object["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [
            {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [host]}]}]}});
        Volume(object)
    }

    /// Whether its node affinity allows the node.
    pub(crate) fn may_be_on(&self, node: &Value) -> bool {
        let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": self.0["spec"]["nodeAffinity"]["required"]});
        let spec = typed(&json!({"containers": [], "affinity": {"nodeAffinity": required}})).ok();
        spec.zip(typed(node).ok())
            .is_some_and(|(spec, node): (PodSpec, Node)| placement::selects(&spec, &node))
    }

    /// Whether the pod has the volume's claim, and has not ended.
    pub fn is_used_by(&self, pod: &Value) -> bool {
        claims_of(pod).any(|claim| claim == self.claim())
    }
}

impl fmt::Display for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.claim() {
            (_, "") => f.write_str(self.name()),
            (namespace, name) if self.0["status"]["phase"] == "Released" => {
                write!(f, "{namespace}/{name} (released)")
            }
            (namespace, name) => write!(f, "{namespace}/{name}"),
        }
    }
}

/// The spec of a pod, or of the pods that a workload makes.
pub fn pod_spec(object: &Value) -> Option<&Value> {
    pod_template(object).map(|template| &template["spec"])
}

/// A pod itself, or the template of a workload.
pub fn pod_template(object: &Value) -> Option<&Value> {
    let mut templates =
        POD_SPECS.into_iter().filter_map(|place| object.pointer(place.strip_suffix("/spec")?));
    templates.find(|template| template["spec"]["containers"].is_array())
}

pub fn is_pod(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "Pod"
}

pub fn is_claim(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "PersistentVolumeClaim"
}

/// Whether a container of the pod has been started, and so has its volumes.
pub fn is_running(pod: &Value) -> bool {
    pod["status"]["phase"] == "Running"
        || pod
            .list("status.initContainerStatuses")
            .iter()
            .any(|status| status["state"]["running"].is_object())
}

/// With those that a Compose service mounts from other projects.
pub fn claims_of(pod: &Value) -> impl Iterator<Item = (&str, &str)> {
    let has_ended = matches!(pod.text("status.phase"), "Succeeded" | "Failed");
    let volumes = pod.list("spec.volumes").iter().filter(move |_| !has_ended);
    volumes.filter_map(|volume| match volume["persistentVolumeClaim"]["claimName"].as_str() {
        Some(claim) => Some((namespace(pod), claim)),
        None => compose_pod::claim_at(volume.text("hostPath.path")),
    })
}

pub fn has_opted_in(claim: &Value) -> bool {
    claim["metadata"]["labels"][BACKUP] == "true" || claim["metadata"]["annotations"][BACKUP] == "true"
}

pub fn has_opted_out(claim: &Value) -> bool {
    let metadata = &claim["metadata"];
    metadata["labels"][BACKUP] == "false"
        || metadata["annotations"][BACKUP] == "false"
        || metadata["labels"][VELERO_EXCLUDE] == "true"
}

/// 32 hexadecimal digits that follow from the parts.
pub fn short_hash(parts: &[&str]) -> String {
    Sha256::digest(parts.join("\n")).iter().take(16).map(|byte| format!("{byte:02x}")).collect()
}

/// The path without repeated or final slashes.
pub fn normalized(path: &str) -> String {
    Path::new(path).components().collect::<PathBuf>().to_string_lossy().into_owned()
}

/// A `hostPath` volume of a pod.
pub struct HostMount {
    pub path: String,
    pub is_writable: bool,
    /// Whether it is declared as a socket or a device.
    pub is_special: bool,
}

impl HostMount {
    /// Whether it shows files of `root`. Agents that mount the whole machine do not count.
    pub fn reaches(&self, root: &str) -> bool {
        let is_within = !root.is_empty() && Path::new(&self.path).starts_with(root);
        is_within || Path::new(root).starts_with(&self.path) && !is_system(&self.path)
    }
}

fn is_written(spec: &Value, volume: &Value) -> bool {
    let containers = spec.list("containers").iter().chain(spec.list("initContainers"));
    let mut mounts = containers.flat_map(|container| container.list("volumeMounts"));
    mounts.any(|mount| mount["name"] == volume["name"] && mount["readOnly"] != true)
}

pub fn host_mounts(spec: &Value) -> Vec<HostMount> {
    let mount = |volume: &Value| {
        Some(HostMount {
            path: normalized(volume["hostPath"]["path"].as_str()?),
            is_writable: is_written(spec, volume),
            is_special: matches!(volume.text("hostPath.type"), "Socket" | "CharDevice" | "BlockDevice"),
        })
    };
    spec.list("volumes").iter().filter_map(mount).collect()
}

/// The kind, and the path or else the name, of the network volumes that a pod's spec names directly and writes to.
pub fn writable_on_network(spec: &Value) -> impl Iterator<Item = (&'static str, &str)> {
    spec.list("volumes").iter().filter(|volume| is_written(spec, volume)).filter_map(|volume| {
        let mount = &volume["flexVolume"];
        if mount["driver"] == compose_pod::MOUNT_DRIVER {
            let device = mount.text("options.device");
            let keeps_files = mount["fsType"] != "tmpfs" && mount["readOnly"] != true;
            return keeps_files.then(|| ("share", device.rsplit(':').next().unwrap_or(device)));
        }

        let kind = ["nfs", "iscsi"]
            .into_iter()
            .find(|kind| volume[kind].is_object() && volume[kind]["readOnly"] != true)?;
        Some((kind, volume[kind]["path"].as_str().unwrap_or(volume.text("name"))))
    })
}

/// The lasting storage that a pod's spec names directly and mounts for writing, such as `hostPath /srv`.
pub fn writable_without_claim(spec: &Value) -> Vec<String> {
    let on_host = host_mounts(spec).into_iter().filter(|mount| mount.is_writable);
    let on_network = writable_on_network(spec).map(|(kind, path)| format!("{kind} {path}"));
    on_host.map(|mount| format!("hostPath {}", mount.path)).chain(on_network).collect()
}

pub fn is_being_reclaimed(volume: &Value) -> bool {
    matches!(volume.text("status.phase"), "Released" | "Failed")
        && volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
}
