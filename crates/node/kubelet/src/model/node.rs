//! What all parts may know about their node.

use std::net::IpAddr;
use std::sync::atomic::AtomicBool;

use client::Informer;
use k8s_openapi::api::core::v1::{Node, NodeAddress, ObjectReference};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::pressure::Pressure;
use super::quantity::Resources;

#[derive(Default)]
pub struct NodeState {
    pub name: String,
    /// The Node's UID. `None` until the Node has been read.
    pub uid: Mutex<Option<String>>,
    /// The addresses that the kubelet was given or has detected.
    pub own_ips: Vec<String>,
    /// Has the Node, if a cloud provider sets its addresses.
    pub with_provider: Option<Informer<Node>>,
    /// Without the resources of device plugins.
    pub allocatable: Resources,
    /// Set during node shutdown, when no more containers are started.
    pub going_down: AtomicBool,
    /// The last observed node pressure conditions.
    pub pressure: Mutex<Pressure>,
    /// Set while the runtime has not listed its pods for minutes.
    pub listing_problem: Mutex<Option<String>>,
    /// Notified when the node's status may have changed.
    pub changed: Notify,
}

/// The first address of each family, internal ones before external ones.
fn primary_ips(addresses: &[NodeAddress]) -> Vec<String> {
    let of_type = |kind: &'static str| addresses.iter().filter(move |address| address.type_ == kind);
    let mut all =
        of_type("InternalIP").chain(of_type("ExternalIP")).filter_map(|a| a.address.parse::<IpAddr>().ok());
    let first = all.next();
    let other = first.and_then(|first| all.find(|ip| ip.is_ipv4() != first.is_ipv4()));
    first.iter().chain(&other).map(ToString::to_string).collect()
}

impl NodeState {
    /// The node's addresses for its pods.
    pub fn host_ips(&self) -> Vec<String> {
        let listed =
            self.with_provider.as_ref().and_then(|nodes| nodes.get_typed("", &self.name)?.status?.addresses);
        let provided = primary_ips(&listed.unwrap_or_default());
        if provided.is_empty() { self.own_ips.clone() } else { provided }
    }

    /// For events about the node.
    pub fn reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some("v1".into()),
            kind: Some("Node".into()),
            name: Some(self.name.clone()),
            uid: self.uid.lock().clone(),
            ..ObjectReference::default()
        }
    }
}
