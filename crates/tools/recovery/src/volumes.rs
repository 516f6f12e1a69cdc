//! PersistentVolumes, and the storage that pods mount. Pure.

use std::fmt;
use std::path::{Path, PathBuf};

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{
    self, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, VolumeNodeAffinity,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::placement::{self, NodeView};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};
pub use volume_copy::occupant::is_directory_of;
use volume_copy::occupant::{Occupant, Verdict, judge};

use crate::system_paths::{is_interface, is_plugin_state, is_system};
use crate::typed::{
    LOCAL_PATH, Node, PROVISIONED_BY, PROVISIONER_FINALIZER, PersistentVolume, Pod, VOLUME_NODE, annotation,
    label,
};

pub const HOSTNAME: &str = "kubernetes.io/hostname";
/// The label or annotation with which a claim or volume opts in to backups (`true`) or out of them (`false`).
const BACKUP: &str = "isopod.io/backup";
const VELERO_EXCLUDE: &str = "velero.io/exclude-from-backup";
/// The annotation of a PersistentVolume that names its former directory, as `NODE:PATH`. A restore has replaced that
/// directory because its node seemed lost.
pub const LEFT_BEHIND: &str = "isopod.io/left-behind";
const FILE_NAME_BYTES_MAX: usize = 255;

/// A PersistentVolume, usually of the `local-path` provisioner. It is displayed as its claim.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Volume(pub PersistentVolume);

impl std::ops::Deref for Volume {
    type Target = PersistentVolume;

    fn deref(&self) -> &PersistentVolume {
        &self.0
    }
}

impl Volume {
    /// Converts a PersistentVolume as [`Volume::stored`] does. `None` unless it is a `local-path` volume.
    pub fn of(object: &PersistentVolume) -> Option<Volume> {
        object.local_path_node().map(|_| Volume::stored(object))
    }

    /// Decodes a PersistentVolume. `None` unless it is a `local-path` volume.
    pub fn read(object: &Value) -> Result<Option<Volume>, client::ApiError> {
        Ok(Volume::of(&PersistentVolume::new(object.clone())?))
    }

    /// Builds the object of a `local-path` volume into which a restore puts the files of a host path, or of a CSI or
    /// NFS volume. It is not sent to the server, and has no path and no claim yet.
    pub fn for_copy(name: &str, node: &str) -> Volume {
        let annotations = [(PROVISIONED_BY, LOCAL_PATH), (VOLUME_NODE, node)];
        let metadata = ObjectMeta {
            name: Some(name.into()),
            annotations: Some(annotations.map(|(key, value)| (key.to_owned(), value.to_owned())).into()),
            finalizers: Some(vec![PROVISIONER_FINALIZER.into()]),
            ..ObjectMeta::default()
        };

        let size = k8s_openapi::apimachinery::pkg::api::resource::Quantity("1Pi".into());
        let spec = v1::PersistentVolumeSpec {
            access_modes: Some(vec!["ReadWriteOnce".into()]),
            capacity: Some([("storage".into(), size)].into()),
            storage_class_name: Some("local-path".into()),
            persistent_volume_reclaim_policy: Some("Delete".into()),
            host_path: Some(v1::HostPathVolumeSource {
                path: String::new(),
                type_: Some("Directory".into()),
            }),
            ..Default::default()
        };
        Volume(v1::PersistentVolume { metadata, spec: Some(spec), status: None }.into())
    }

    /// Copies a PersistentVolume with only the fields that are needed to create it again: its spec, name, labels,
    /// annotations and finalizers.
    pub fn stored(object: &PersistentVolume) -> Volume {
        let mut stored = object.clone();
        stored.edit(|volume| {
            let ObjectMeta { name, labels, annotations, finalizers, .. } =
                std::mem::take(&mut volume.metadata);
            volume.metadata = ObjectMeta { name, labels, annotations, finalizers, ..ObjectMeta::default() };
            volume.status = None;
        });
        Volume(stored)
    }

    /// The node through which the volume's files are reached. Empty if the volume has no such annotation.
    pub fn node(&self) -> &str {
        self.annotation(VOLUME_NODE).unwrap_or_default()
    }

    /// Whether the volume is a CSI or NFS file system, which a node has only while a pod mounts it. The path of such a
    /// volume is empty.
    pub fn needs_mount(&self) -> bool {
        (self.spec().csi.is_some() || self.spec().nfs.is_some()) && !self.is_block_device()
    }

    pub fn is_block_device(&self) -> bool {
        self.spec().volume_mode.as_deref() == Some("Block")
    }

    /// Whether the volume was provisioned dynamically, so that its StorageClass can make another volume.
    pub fn is_provisioned(&self) -> bool {
        self.annotation(PROVISIONED_BY).is_some()
    }

    /// Whether the volume is a network share: NFS, or existing storage that a CSI driver shares among machines. Either
    /// may be a whole NAS.
    pub fn is_share(&self) -> bool {
        let is_shared =
            self.access_modes().iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany");
        self.spec().nfs.is_some() || self.needs_mount() && is_shared && !self.is_provisioned()
    }

    /// A copy of the volume that names `node` as the node through which its files are reached. With `None`, the copy
    /// names no node.
    pub fn mounted_on(&self, node: Option<&str>) -> Volume {
        let mut object = self.0.clone();
        object.annotate(VOLUME_NODE, node);
        Volume(object)
    }

    /// The node and the path of the volume's former directory, from the annotation [`LEFT_BEHIND`]. `None` if no
    /// restore has left a directory behind.
    pub fn left_behind(&self) -> Option<(&str, &str)> {
        self.annotation(LEFT_BEHIND)?.split_once(':')
    }

    /// Whether this capacity of a `local-path` volume stands for "no size", which the API cannot express. Compose
    /// requests 1 TiB, and the copy of a host path 1 PiB.
    pub fn is_placeholder_capacity(bytes: u64) -> bool {
        [1 << 40, 1 << 50].contains(&bytes)
    }

    pub fn capacity(&self) -> u64 {
        let size = self
            .spec()
            .capacity
            .as_ref()
            .and_then(|capacity| Quantity::parse(&capacity.get("storage")?.0).ok());
        size.map_or(0, |size| size.value().max(0) as u64)
    }

    /// Makes a name for a new directory of the volume, in the provisioner's form `VOLUME_NAMESPACE_CLAIM`. The `suffix`
    /// follows the volume's name, so that no earlier copy on a node is mistaken for the new directory.
    pub fn new_directory(&self, suffix: &str) -> String {
        let (namespace, claim) = self.claim();
        format!("{}{suffix}_{namespace}_{claim}", self.name()).chars().take(FILE_NAME_BYTES_MAX).collect()
    }

    /// Whether the name of `directory` ends with this volume's claim, as the provisioner, a move and a restore name
    /// directories.
    pub fn is_named_in(&self, directory: &str) -> bool {
        let (namespace, claim) = self.claim();
        directory.ends_with(&format!("_{namespace}_{claim}"))
    }

    /// The name of the volume's archive in the backup repository.
    pub fn file(&self) -> String {
        let (namespace, claim) = self.claim();
        format!("{namespace}_{claim:.100}_{}.tar", &short_hash(&[self.name()])[..8])
    }

    /// A copy of the volume that points to the directory `path` on `node`, and has the node affinity for that node.
    pub fn placed(&self, node: &Node, path: &Path) -> Volume {
        let host = node.label(HOSTNAME).unwrap_or(node.name());
        let term =
            NodeSelectorTerm { match_expressions: Some(vec![equals(HOSTNAME, host)]), match_fields: None };
        let affinity =
            VolumeNodeAffinity { required: Some(NodeSelector { node_selector_terms: vec![term] }) };

        let mut placed = self.mounted_on(Some(node.name()));
        placed.0.set_path(&path.to_string_lossy());
        placed.0.edit(|volume| volume.spec.get_or_insert_default().node_affinity = Some(affinity));
        placed
    }

    /// Whether the volume's node affinity allows `node`.
    pub fn may_be_on(&self, node: &Node) -> bool {
        let required = self.spec().node_affinity.as_ref().and_then(|affinity| affinity.required.as_ref());
        let labels = node.metadata.labels.clone().unwrap_or_default();
        let matches = |term| placement::term_matches(term, NodeView { name: node.name(), labels: &labels });
        required.is_none_or(|required| required.node_selector_terms.iter().any(matches))
    }

    /// Whether the pod uses the volume's claim, and has not ended.
    pub fn is_used_by(&self, pod: &Pod) -> bool {
        claims_of(pod).any(|claim| claim == self.claim())
    }
}

impl fmt::Display for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.claim() {
            (_, "") => f.write_str(self.name()),
            (namespace, name) if self.phase() == "Released" => {
                write!(f, "{namespace}/{name} (released)")
            }
            (namespace, name) => write!(f, "{namespace}/{name}"),
        }
    }
}

/// Decides from its name alone whether a node's `directory` was made for the `wanted` volume ([`Verdict::Same`]), or
/// for another volume. The directory need not be at the volume's path.
pub fn judge_directory(wanted: &Volume, directory: &str) -> Verdict {
    // Another provisioner may not have named the directory after its volume.
    if directory.rsplit('/').next() == Some(wanted.directory()) {
        return Verdict::Same;
    }
    judge(Occupant::Volume { wanted: wanted.name(), backup: None, directory, receipt: None })
}

/// A node selector requirement that the node's label or field `key` has this value.
pub fn equals(key: &str, value: &str) -> NodeSelectorRequirement {
    NodeSelectorRequirement { key: key.into(), operator: "In".into(), values: Some(vec![value.into()]) }
}

/// The namespace and name of each claim that a pod uses, including the claims that a Compose service mounts from other
/// projects. A pod that has ended uses none.
pub fn claims_of(pod: &Pod) -> impl Iterator<Item = (&str, &str)> {
    let volumes = pod.volumes().iter().filter(|_| !pod.has_ended());
    volumes.filter_map(|volume| match &volume.persistent_volume_claim {
        Some(source) => Some((pod.namespace(), source.claim_name.as_str())),
        None => pod_options::claim_at(&volume.host_path.as_ref()?.path),
    })
}

/// Whether a claim or a PersistentVolume with this metadata asks to be included in backups, with the label or
/// annotation `isopod.io/backup=true`.
pub fn has_opted_in(owner: &ObjectMeta) -> bool {
    [label(owner, BACKUP), annotation(owner, BACKUP)].contains(&Some("true"))
}

/// Whether an object with this metadata asks to be left out of backups, with the label or annotation
/// `isopod.io/backup=false`, or the label `velero.io/exclude-from-backup=true`.
pub fn has_opted_out(owner: &ObjectMeta) -> bool {
    [label(owner, BACKUP), annotation(owner, BACKUP)].contains(&Some("false"))
        || label(owner, VELERO_EXCLUDE) == Some("true")
}

/// The first 32 hexadecimal digits of the SHA-256 hash of `parts`.
pub fn short_hash(parts: &[&str]) -> String {
    format!("{:.32}", hex::encode(Sha256::digest(parts.join("\n"))))
}

/// The path without repeated or final slashes.
pub fn normalized(path: &str) -> String {
    Path::new(path).components().collect::<PathBuf>().to_string_lossy().into_owned()
}

/// A `hostPath` volume of a pod.
pub struct HostMount {
    pub path: String,
    pub is_writable: bool,
    /// True if the `hostPath` volume's type is a socket or a device.
    pub is_special: bool,
}

impl HostMount {
    /// Whether the mount gives access to files of the host path `root`, because it lies within `root` or above it. A
    /// system directory above `root` does not count, so agents that mount the whole machine are left out.
    pub fn reaches(&self, root: &str) -> bool {
        let is_within = !root.is_empty() && Path::new(&self.path).starts_with(root);
        is_within || Path::new(root).starts_with(&self.path) && !is_system(&self.path)
    }
}

fn is_written(pod: &Pod, volume: &v1::Volume) -> bool {
    let mut mounts = pod.containers().flat_map(|container| container.volume_mounts.iter().flatten());
    mounts.any(|mount| mount.name == volume.name && mount.read_only != Some(true))
}

pub fn host_mounts(pod: &Pod) -> Vec<HostMount> {
    let mount = |volume: &v1::Volume| {
        let source = volume.host_path.as_ref()?;
        Some(HostMount {
            path: normalized(&source.path),
            is_writable: is_written(pod, volume),
            is_special: matches!(source.type_.as_deref(), Some("Socket" | "CharDevice" | "BlockDevice")),
        })
    };
    pod.volumes().iter().filter_map(mount).collect()
}

/// The network volumes that a pod's spec names directly, without a claim, and mounts for writing. Each item has the
/// kind (`nfs`, `iscsi`, or `share` for Isopod's FlexVolume mount driver), and the remote path or, for iSCSI, the
/// volume's name.
pub fn writable_on_network(pod: &Pod) -> impl Iterator<Item = (&'static str, &str)> {
    pod.volumes().iter().filter(|volume| is_written(pod, volume)).filter_map(|volume| {
        let (kind, path, read_only) = match (&volume.flex_volume, &volume.nfs, &volume.iscsi) {
            (Some(mount), _, _)
                if mount.driver == pod_options::MOUNT_DRIVER && mount.fs_type.as_deref() != Some("tmpfs") =>
            {
                let device =
                    mount.options.as_ref().and_then(|options| options.get("device")?.rsplit(':').next());
                ("share", device.unwrap_or_default(), mount.read_only)
            }
            (_, Some(share), _) => ("nfs", share.path.as_str(), share.read_only),
            (_, _, Some(target)) => ("iscsi", volume.name.as_str(), target.read_only),
            _ => return None,
        };
        (read_only != Some(true)).then_some((kind, path))
    })
}

/// Describes the host paths and network volumes that a pod's spec names directly, without a claim, and mounts for
/// writing. An example is `hostPath /srv`.
pub fn writable_without_claim(pod: &Pod) -> Vec<String> {
    let on_host = host_mounts(pod).into_iter().filter(|mount| mount.is_writable);
    let on_network = writable_on_network(pod).map(|(kind, path)| format!("{kind} {path}"));
    on_host.map(|mount| format!("hostPath {}", mount.path)).chain(on_network).collect()
}

/// Whether the volume has lost its claim, and its reclaim policy is about to delete it.
pub fn is_being_reclaimed(volume: &PersistentVolume) -> bool {
    matches!(volume.phase(), "Released" | "Failed") && volume.reclaim_policy() == "Delete"
}

/// Whether the pod may be a tool that works on its machine: it runs on every node, or mounts the host's root. Such a pod
/// mounts system directories for that work, but may keep data in its other host paths.
pub fn is_node_agent(pod: &Pod) -> bool {
    pod.is_daemon() || host_mounts(pod).iter().any(|mount| mount.path == "/")
}

/// Whether `pod` mounts the host path `path` to work on its machine, and not to keep an application's data there.
pub fn serves_machine(pod: &Pod, path: &str) -> bool {
    is_interface(path) || is_plugin_state(path) || is_system(path) && is_node_agent(pod)
}
