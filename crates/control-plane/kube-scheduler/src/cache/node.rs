//! A node as the scheduler keeps it: what it offers, what runs on it, what is in use.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::object::Encoded;
use k8s_openapi::api::core::v1::Taint;
use pod_rules::placement::NodeView;
use serde::Deserialize;

use crate::pod::features::Features;
use crate::pod::{HostPort, Pod, Resources, normalized_image};

/// One node with the pods assigned to it, those assumed there included.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// Its place in the snapshot, as long as it is there.
    pub slot: usize,
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub taints: Vec<Taint>,
    pub unschedulable: bool,
    pub allocatable: Resources,
    pub pods_max: i64,
    pub features: Features,
    /// Image name to bytes.
    pub images: BTreeMap<String, i64>,
    pub pods: Vec<Arc<Pod>>,
    pub requested: Resources,
    pub requested_nonzero: Resources,
    pub ports: Vec<HostPort>,
    /// Whether the node object exists; pods may be known before their node is.
    pub known: bool,
}

/// What changed with a node's object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeChange {
    /// Labels or taints: what pods' relations to each other depend on.
    pub place: bool,
    /// What it offers.
    pub offer: bool,
    /// The images it had, where these are others now.
    pub images: Option<BTreeMap<String, i64>>,
}

impl Node {
    pub fn view(&self) -> NodeView<'_> {
        NodeView { name: &self.name, labels: &self.labels }
    }

    pub fn add(&mut self, pod: Arc<Pod>) {
        self.requested.add(&pod.requests);
        self.requested_nonzero.add(pod.nonzero_on_node());
        self.ports.extend(pod.host_ports.iter().cloned());
        self.pods.push(pod);
    }

    /// Takes the pod off and returns it if it was there.
    pub fn remove(&mut self, uid: &str) -> Option<Arc<Pod>> {
        let at = self.pods.iter().position(|p| p.uid == uid)?;
        let pod = self.pods.swap_remove(at);
        self.requested.subtract(&pod.requests);
        self.requested_nonzero.subtract(pod.nonzero_on_node());
        for port in &pod.host_ports {
            if let Some(at) = self.ports.iter().position(|p| p == port) {
                self.ports.swap_remove(at);
            }
        }
        Some(pod)
    }

    /// Takes over what the API says of the node; its pods stay.
    pub fn update(&mut self, object: &Encoded) -> Result<NodeChange, serde_json::Error> {
        let raw: RawNode = apimachinery::object::read(&object.body)?;
        let allocatable =
            if raw.status.allocatable.is_empty() { &raw.status.capacity } else { &raw.status.allocatable };
        let pods_max = allocatable
            .get("pods")
            .and_then(|q| apimachinery::quantity::Quantity::parse(q).ok())
            .map_or(0, |q| q.value());
        let allocatable = Resources::from_map(allocatable);
        let images = raw.status.images.into_iter();
        let images = images
            .flat_map(|i| i.names.into_iter().map(move |n| (normalized_image(&n), i.size_bytes)))
            .collect();
        let features = Features::declared(&raw.status.declared_features);
        let mut change = NodeChange {
            place: !self.known || self.labels != raw.metadata.labels || self.taints != raw.spec.taints,
            offer: !self.known
                || self.unschedulable != raw.spec.unschedulable
                || self.allocatable != allocatable
                || self.features != features
                || self.pods_max != pods_max,
            images: None,
        };
        self.name = raw.metadata.name;
        self.labels = raw.metadata.labels;
        self.taints = raw.spec.taints;
        self.unschedulable = raw.spec.unschedulable;
        self.allocatable = allocatable;
        self.pods_max = pods_max;
        self.features = features;
        if self.images != images {
            change.images = Some(std::mem::replace(&mut self.images, images));
        }
        self.known = true;
        Ok(change)
    }
}

#[derive(Deserialize)]
struct RawNode {
    metadata: RawMeta,
    #[serde(default)]
    spec: RawSpec,
    #[serde(default)]
    status: RawStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawMeta {
    name: String,
    labels: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawSpec {
    taints: Vec<Taint>,
    unschedulable: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawStatus {
    declared_features: Vec<String>,
    capacity: BTreeMap<String, String>,
    allocatable: BTreeMap<String, String>,
    images: Vec<RawImage>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawImage {
    names: Vec<String>,
    size_bytes: i64,
}
