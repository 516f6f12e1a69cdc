//! Part of NodeRestriction: a node may not announce the WireGuard key of another.
//!
//! The kernel has one peer for each key, so all nodes would send the other's traffic to this node's address. They cannot
//! decide this themselves: only the API server sees which announcement comes second.

use serde::Deserialize;
use serde_json::Value;

const ANNOTATIONS: [&str; 2] =
    ["flannel.alpha.coreos.com/backend-data", "flannel.alpha.coreos.com/backend-v6-data"];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BackendData {
    public_key: String,
}

fn keys(node: &Value) -> Vec<String> {
    let texts = ANNOTATIONS.iter().filter_map(|name| node["metadata"]["annotations"][name].as_str());
    let announced = texts.filter_map(|text| serde_json::from_str::<BackendData>(text).ok());
    announced.map(|data| data.public_key.trim().to_owned()).collect()
}

fn is_silent(node: &Value) -> bool {
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown")
}

/// The name of another node that has a key which `new` adds to `old`. A silent node does not count: a machine that
/// joins under a new name keeps its key.
pub(super) fn owner(new: &Value, old: Option<&Value>, nodes: impl FnOnce() -> Vec<Value>) -> Option<String> {
    let before = old.map(keys).unwrap_or_default();
    let mut added = keys(new);
    added.retain(|key| !before.contains(key));
    if added.is_empty() {
        return None;
    }

    let mut others = nodes().into_iter().filter(|node| node["metadata"]["name"] != new["metadata"]["name"]);
    let owner = others.find(|node| !is_silent(node) && keys(node).iter().any(|key| added.contains(key)))?;
    owner["metadata"]["name"].as_str().map(str::to_owned)
}
