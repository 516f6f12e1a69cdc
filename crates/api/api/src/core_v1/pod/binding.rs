//! Bindings, which put a pod on a node and add labels and annotations to it.

use serde_json::Value;

use crate::check::{self, Errors, Report};
use crate::meta;
use crate::path::Path;
use crate::strategy::Rules;
use crate::value::{Read, Write};

/// The parts of a Binding that are copied to its pod.
const COPIED: [&str; 2] = ["metadata.labels", "metadata.annotations"];

/// Validates a Binding by itself.
pub fn validate(binding: &Value) -> Errors {
    let mut errors = Errors::new();
    let (target, metadata) = (Path::new("target"), Path::new("metadata"));
    let (kind, node) = (binding.text("target.kind"), binding.text("target.name"));

    let is_node = matches!(kind, "" | "Node");
    if !is_node {
        errors.not_supported(&target.child("kind"), kind, &["Node", "<empty>"]);
    }
    if node.is_empty() {
        errors.required(&target.child("name"), "");
    } else if is_node {
        errors.invalid_each(&target.child("name"), node, check::dns1123_subdomain(node));
    }

    meta::annotations(&mut errors, binding.at("metadata.annotations"), &metadata.child("annotations"));
    meta::labels(&mut errors, binding.at("metadata.labels"), &metadata.child("labels"));
    errors
}

/// Copies a Binding's labels and annotations to its pod, and validates that change like any update by the rules `pods`.
pub fn copy_metadata(binding: &Value, pod: &mut Value, pods: &Rules) -> Errors {
    if COPIED.iter().all(|path| binding.entries(path).next().is_none()) {
        return Errors::new();
    }

    let before = pod.clone();
    for path in COPIED {
        for (key, value) in binding.entries(path) {
            if let Some(entries) = pod.object_mut(path) {
                entries.insert(key.clone(), value.clone());
            }
        }
    }
    pods.validate_update(pod, &before)
}
