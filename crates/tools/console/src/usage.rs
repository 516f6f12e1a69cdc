//! The present use of CPU and memory. The page keeps the samples.

use api::value::Read as _;
use client::Resource;
use serde_json::{Map, Value, json};

use crate::objects::{self, amount, key_of};

/// Cores and bytes, by the keys of the map. What the user may not read is missing.
pub async fn sample(cluster: &kube::Client, namespace: Option<&str>) -> Result<Value, client::ApiError> {
    let path = |plural, namespace| Resource::new("metrics.k8s.io", "v1beta1", plural).path(namespace);
    let (pods, nodes) = tokio::join!(
        objects::get(cluster, path("pods", namespace)),
        objects::get(cluster, path("nodes", None))
    );
    let mut samples = Map::new();
    for (kind, list) in [("Pod", pods?.unwrap_or_default()), ("Node", nodes?.unwrap_or_default())] {
        for item in list.list("items") {
            let parts = item["containers"].as_array().map_or(std::slice::from_ref(item), Vec::as_slice);
            let sum =
                |resource: &str| parts.iter().map(|part| amount(part.at("usage").at(resource))).sum::<f64>();
            samples.insert(key_of(kind, item), json!([sum("cpu"), sum("memory")]));
        }
    }
    Ok(samples.into())
}
