//! Where PersistentVolumes keep their data, and which types of volumes Isopod lacks.

use std::path::PathBuf;

use api::value::Read as _;
use serde_json::Value;

use crate::cluster::Cluster;

/// The annotation by which the local-path provisioner finds a volume's node. Its early releases did not write it.
pub const SELECTED_NODE: &str = "local.path.provisioner/selected-node";
const HOSTNAME: &str = "kubernetes.io/hostname";

const UNSUPPORTED: [&str; 18] = [
    "awsElasticBlockStore",
    "azureDisk",
    "azureFile",
    "cephfs",
    "cinder",
    "fc",
    "flexVolume",
    "flocker",
    "gcePersistentDisk",
    "gitRepo",
    "glusterfs",
    "photonPersistentDisk",
    "portworxVolume",
    "quobyte",
    "rbd",
    "scaleIO",
    "storageos",
    "vsphereVolume",
];

/// Where the objects that run pods list their volumes. A ReplicaSet or Job that still matters has pods.
const POD_VOLUMES: [(&str, &str); 5] = [
    ("pods", "spec.volumes"),
    ("deployments", "spec.template.spec.volumes"),
    ("statefulsets", "spec.template.spec.volumes"),
    ("daemonsets", "spec.template.spec.volumes"),
    ("cronjobs", "spec.jobTemplate.spec.template.spec.volumes"),
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    pub name: String,
    /// As `namespace/name`.
    pub claim: Option<String>,
    /// The directory of a `local` or `hostPath` volume.
    pub path: Option<PathBuf>,
    pub node: Option<String>,
    /// Whether the local-path provisioner made it.
    pub is_local_path: bool,
}

pub fn list(cluster: &Cluster) -> Vec<Volume> {
    let nodes: Vec<Value> = cluster.objects("nodes").collect();
    let describe = |volume: Value| {
        let claim = volume.at("spec.claimRef");
        let path = volume.at("spec.local.path").as_str().or(volume.at("spec.hostPath.path").as_str());
        Volume {
            name: volume.text("metadata.name").to_owned(),
            claim: claim.is_object().then(|| format!("{}/{}", claim.text("namespace"), claim.text("name"))),
            path: path.map(PathBuf::from),
            node: node_of(&volume, &nodes).map(str::to_owned),
            is_local_path: volume.at("metadata.annotations")["pv.kubernetes.io/provisioned-by"]
                == "rancher.io/local-path",
        }
    };
    cluster.objects("persistentvolumes").map(describe).collect()
}

fn node_of<'a>(volume: &'a Value, nodes: &'a [Value]) -> Option<&'a str> {
    let by_affinity = || {
        let [term] = volume.list("spec.nodeAffinity.required.nodeSelectorTerms") else { return None };
        let mut rules = term.list("matchExpressions").iter().chain(term.list("matchFields"));
        let rule = rules.find(|rule| {
            matches!(rule.text("key"), HOSTNAME | "metadata.name") && rule["operator"] == "In"
        })?;
        let [host] = rule.list("values") else { return None };

        let node = nodes.iter().find(|node| node.at("metadata.labels")[rule.text("key")] == *host);
        node.map_or(host, |node| node.at("metadata.name")).as_str()
    };
    by_affinity().or(volume.at("metadata.annotations")[SELECTED_NODE].as_str())
}

/// Each object with a volume that Isopod cannot mount, and the type of that volume.
pub fn unsupported(cluster: &Cluster) -> Vec<(String, &'static str)> {
    let type_of = |volume: &Value| UNSUPPORTED.into_iter().find(|name| volume[*name].is_object());

    let mut found = Vec::new();
    for (id, volume) in cluster.entries("persistentvolumes") {
        found.extend(type_of(&volume["spec"]).map(|name| (id.to_string(), name)));
    }
    for (resource, path) in POD_VOLUMES {
        for (id, object) in cluster.entries(resource) {
            found.extend(object.list(path).iter().find_map(type_of).map(|name| (id.to_string(), name)));
        }
    }
    found
}
