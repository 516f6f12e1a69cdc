//! `local-path` volumes and their pods: what a backup covers, and what is copied together. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use api::value::Read as _;
use apimachinery::quantity::Quantity;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::api::{controller, name, namespace, uid};

const NODE: &str = "local.path.provisioner/selected-node";
const HOSTNAME: &str = "kubernetes.io/hostname";
/// As a label or an annotation of a claim, with the value `false`.
const BACKUP: &str = "isopod.io/backup";
const VELERO_EXCLUDE: &str = "velero.io/exclude-from-backup";
/// On a PersistentVolume: `NODE:PATH` of the directory that a restore has replaced, because its node seemed lost.
pub const LEFT_BEHIND: &str = "isopod.io/left-behind";
const FILE_NAME_BYTES_MAX: usize = 255;
/// Where a pod or a workload has the spec of a pod.
pub const POD_SPECS: [&str; 3] = ["/spec", "/spec/template/spec", "/spec/jobTemplate/spec/template/spec"];
/// Pods mount these to work with the machine, not to keep their files.
const SYSTEM_PATHS: [&str; 13] = [
    "/dev",
    "/etc/cni",
    "/etc/localtime",
    "/etc/timezone",
    "/lib/modules",
    "/opt/cni",
    "/proc",
    "/run",
    "/sys",
    "/var/lib/cni",
    "/var/lib/kubelet",
    "/var/log",
    "/var/run",
];
/// Where desktops mount removable disks.
const MEDIA: &str = "/run/media";

/// A PersistentVolume of the `local-path` provisioner. It is displayed as its claim.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Volume(pub Value);

impl Volume {
    /// Keeps what it takes to create the object again. `None` for other kinds of volumes.
    pub fn of(object: &Value) -> Option<Volume> {
        let metadata = &object["metadata"];
        let is_local_path =
            metadata["annotations"]["pv.kubernetes.io/provisioned-by"] == "rancher.io/local-path";
        let volume = Volume(json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": metadata["name"], "labels": metadata["labels"], "annotations": metadata["annotations"],
                "finalizers": metadata["finalizers"]},
            "spec": object["spec"],
        }));
        (is_local_path && !volume.node().is_empty()).then_some(volume)
    }

    pub fn name(&self) -> &str {
        name(&self.0)
    }

    pub fn node(&self) -> &str {
        self.0.at("metadata.annotations")[NODE].as_str().unwrap_or_default()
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

    pub fn capacity(&self) -> u64 {
        Quantity::parse(self.0.text("spec.capacity.storage")).map_or(0, |size| size.value().max(0) as u64)
    }

    /// A name for its directory, of the provisioner's form. With a suffix, no earlier copy on a node is taken for it.
    pub fn new_directory(&self, suffix: &str) -> String {
        let (namespace, claim) = self.claim();
        format!("{}{suffix}_{namespace}_{claim}", self.name()).chars().take(FILE_NAME_BYTES_MAX).collect()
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

    /// Whether the pod has the volume's claim, and has not ended.
    pub fn is_used_by(&self, pod: &Value) -> bool {
        claims_of(pod).any(|claim| claim == self.claim())
    }
}

impl fmt::Display for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.claim() {
            (_, "") => f.write_str(self.name()),
            (namespace, name) => write!(f, "{namespace}/{name}"),
        }
    }
}

/// The spec of a pod, or of the pods that a workload makes.
pub fn pod_spec(object: &Value) -> Option<&Value> {
    POD_SPECS.into_iter().filter_map(|place| object.pointer(place)).find(|spec| spec["containers"].is_array())
}

pub fn is_pod(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "Pod"
}

pub fn claims_of(pod: &Value) -> impl Iterator<Item = (&str, &str)> {
    let has_ended = matches!(pod.text("status.phase"), "Succeeded" | "Failed");
    let volumes = pod.list("spec.volumes").iter().filter(move |_| !has_ended);
    volumes
        .filter_map(|volume| Some((namespace(pod), volume["persistentVolumeClaim"]["claimName"].as_str()?)))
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

#[derive(Default)]
pub struct Coverage {
    pub covered: Vec<Volume>,
    /// A sentence for each of the others.
    pub not_covered: BTreeSet<String>,
    /// The paths of the bound `hostPath` PersistentVolumes among the others.
    pub host_paths: Vec<String>,
}

pub fn coverage(volumes: &[Value], claims: &[Value], pods: &[Value]) -> Coverage {
    let claims: BTreeMap<&str, &Value> = claims.iter().map(|claim| (uid(claim), claim)).collect();
    let mut coverage = Coverage::default();
    for object in volumes {
        let claim = claims.get(object.text("spec.claimRef.uid"));
        let why = match (Volume::of(object), claim) {
            _ if is_being_reclaimed(object) => continue,
            (None, _) => {
                coverage
                    .host_paths
                    .extend(claim.and(object["spec"]["hostPath"]["path"].as_str()).map(str::to_owned));
                "it is not a local-path volume"
            }
            (_, Some(claim)) if has_opted_out(claim) => "its claim opts out",
            (_, Some(claim)) if controller(claim).is_some_and(|owner| owner["kind"] == "Pod") => {
                "it ends with its pod"
            }
            (Some(volume), _) => {
                coverage.covered.push(volume);
                continue;
            }
        };
        coverage.not_covered.insert(format!("{}: {why}", Volume(object.clone())));
    }

    for pod in pods {
        let lines = writable_without_claim(&pod["spec"])
            .into_iter()
            .filter(|place| !place.strip_prefix("hostPath ").is_some_and(is_system_path));
        coverage
            .not_covered
            .extend(lines.map(|place| format!("{place} of a pod in {}: it has no claim", namespace(pod))));
    }
    coverage
}

pub fn is_system_path(path: &str) -> bool {
    let path = Path::new(path);
    SYSTEM_PATHS.iter().any(|system| path.starts_with(system)) && !path.starts_with(MEDIA)
}

/// The lasting storage that a pod's spec names directly and mounts for writing, such as `hostPath /srv`.
pub fn writable_without_claim(spec: &Value) -> Vec<String> {
    let mut places = Vec::new();
    for volume in spec.list("volumes") {
        let containers = spec.list("containers").iter().chain(spec.list("initContainers"));
        let mut mounts = containers.flat_map(|container| container.list("volumeMounts"));
        if let Some(kind) = ["hostPath", "nfs", "iscsi"].into_iter().find(|kind| volume[kind].is_object())
            && mounts.any(|mount| mount["name"] == volume["name"] && mount["readOnly"] != true)
        {
            places.push(format!("{kind} {}", volume[kind]["path"].as_str().unwrap_or(volume.text("name"))));
        }
    }
    places
}

pub fn is_being_reclaimed(volume: &Value) -> bool {
    matches!(volume.text("status.phase"), "Released" | "Failed")
        && volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
}

/// Divides volumes into the groups that are copied as of one instant: those of one pod, and of pods that share a volume.
pub fn groups(volumes: Vec<Volume>, pods: &[Value]) -> Vec<Vec<Volume>> {
    let mut groups: Vec<Vec<Volume>> = volumes.into_iter().map(|volume| vec![volume]).collect();
    for pod in pods.iter().filter(|pod| claims_of(pod).count() > 1) {
        let is_mounted = |volume: &Volume| volume.is_used_by(pod) && pod["spec"]["nodeName"] == volume.node();
        let joined: Vec<Volume> =
            groups.extract_if(.., |group| group.iter().any(is_mounted)).flatten().collect();
        groups.extend((!joined.is_empty()).then_some(joined));
    }
    groups.sort_by_cached_key(|group| group[0].to_string());
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(claim: &str) -> Value {
        json!({"metadata": {"name": claim, "annotations": {NODE: "n", "pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}},
            "spec": {"claimRef": {"namespace": "shop", "name": claim, "uid": claim}}})
    }

    #[test]
    fn every_volume_is_covered_or_listed() {
        let mut volumes = ["db", "retained", "cache", "velero", "nfs"].map(volume);
        volumes[4]["metadata"]["annotations"].take();
        let claims = [
            json!({"metadata": {"uid": "db"}}),
            json!({"metadata": {"uid": "cache", "annotations": {BACKUP: "false"}}}),
            json!({"metadata": {"uid": "velero", "labels": {VELERO_EXCLUDE: "true"}}}),
        ];
        let pod = json!({"metadata": {"namespace": "shop"}, "spec": {"volumes": [{"name": "v", "hostPath": {"path": "/srv"}}],
            "containers": [{"volumeMounts": [{"name": "v"}]}]}});

        let coverage = coverage(&volumes, &claims, &[pod]);
        assert!(coverage.covered.iter().map(Volume::name).eq(["db", "retained"]));
        let listed = coverage.not_covered.iter().filter_map(|line| line.split(':').next());
        assert!(listed.eq(["hostPath /srv of a pod in shop", "shop/cache", "shop/nfs", "shop/velero"]));
    }

    #[test]
    fn volumes_that_pods_connect_are_copied_together() {
        let pod = |claims: [&str; 2]| {
            let volumes = claims.map(|claim| json!({"persistentVolumeClaim": {"claimName": claim}}));
            json!({"metadata": {"namespace": "shop"}, "spec": {"nodeName": "n", "volumes": volumes}})
        };
        let volumes = ["a", "b", "c", "d"].map(|claim| Volume(volume(claim)));

        let groups = groups(volumes.into(), &[pod(["a", "b"]), pod(["d", "b"]), pod(["x", "y"])]);
        assert!(
            groups.iter().map(|group| group.iter().map(Volume::name).collect::<String>()).eq(["c", "dab"])
        );
    }
}
