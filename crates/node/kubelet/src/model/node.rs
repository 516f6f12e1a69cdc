//! What all parts may know about their node.

use std::sync::atomic::AtomicBool;

use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::pressure::Pressure;
use super::quantity::Resources;

#[derive(Default)]
pub struct NodeState {
    pub name: String,
    pub host_ips: Vec<String>,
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

impl NodeState {
    /// For events about the node.
    pub fn reference(&self) -> ObjectReference {
        ObjectReference {
            kind: Some("Node".into()),
            name: Some(self.name.clone()),
            uid: Some(self.name.clone()),
            ..ObjectReference::default()
        }
    }
}
