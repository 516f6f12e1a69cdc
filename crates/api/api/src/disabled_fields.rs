//! The fields of a pod's spec that are dropped on write, in pods and in the templates of every group.

use serde_json::Value;

use crate::value::{Read, Write};

/// Drops the fields of features that are disabled by default.
pub fn drop_disabled(spec: &mut Value) {
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for container in spec.list_mut(list) {
            if container.remove("lifecycle.stopSignal").is_some()
                && container.at("lifecycle").as_object().is_some_and(|l| l.is_empty())
            {
                container.remove("lifecycle");
            }
        }
    }
}
