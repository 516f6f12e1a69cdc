//! Keeps the Node's runtime labels true when containerd restarts with other runtimes.

use k8s_openapi::api::core::v1::Node;
use serde_json::{Map, Value, json};

use crate::runtime::containerd::runtimes::{RUNTIMES, Runtime};

/// The patch that labels a Node with exactly these runtimes; `None` if it is right. A label with another value than
/// `true` is the administrator's.
pub fn patch(node: &Node, runtimes: &[&Runtime]) -> Option<Value> {
    let mut changes = Map::new();
    for runtime in RUNTIMES {
        let label = runtime.label();
        let value = node.metadata.labels.as_ref().and_then(|labels| labels.get(&label));
        match (runtimes.contains(&runtime), value.map(String::as_str)) {
            (true, None) => changes.insert(label, "true".into()),
            (false, Some("true")) => changes.insert(label, Value::Null),
            _ => None,
        };
    }
    (!changes.is_empty()).then(|| json!({"metadata": {"labels": changes}}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_follow_the_runtimes() {
        let node = json!({"metadata": {"labels": {"runtime.isopod.io/crun": "true"}}});
        let node: Node = apimachinery::object::typed(&node).unwrap();
        assert_eq!(patch(&node, &[&RUNTIMES[0]]), None);
        assert_eq!(
            patch(&node, &[&RUNTIMES[1]]).unwrap()["metadata"]["labels"],
            json!({"runtime.isopod.io/crun": null, "runtime.isopod.io/nvidia": "true"})
        );
    }
}
