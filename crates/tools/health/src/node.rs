//! The few fields of a Node that the checks read. Whole, 5,000 Nodes would take over 100 MB.

use std::collections::BTreeMap;

use application::items;
use application::verdict::{IGNORE, ignores};
use client::{ApiError, JsonApi};
use ipnet::IpNet;
use membership::version::SERVER_LABEL;
use serde::Deserialize;
use why::Object;

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Node {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    name: String,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    conditions: Vec<Condition>,
    daemon_endpoints: Endpoints,
    node_info: Info,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Condition {
    #[serde(rename = "type")]
    name: String,
    pub status: String,
    pub message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Endpoints {
    kubelet_endpoint: Endpoint,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Endpoint {
    port: i64,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Info {
    kubelet_version: String,
    #[serde(rename = "bootID")]
    boot_id: String,
}

impl Node {
    pub async fn list(api: &JsonApi) -> Result<Vec<Node>, ApiError> {
        let mut nodes = Vec::new();
        items::each(api, "/api/v1/nodes", &mut |item| {
            let mut node: Node = apimachinery::object::read(item.json).map_err(ApiError::Malformed)?;
            node.metadata.labels.retain(|key, _| key == SERVER_LABEL);
            node.metadata.annotations.retain(|key, _| key == IGNORE);
            nodes.push(node);
            Ok(())
        })
        .await?;
        Ok(nodes)
    }

    pub fn name(&self) -> &str {
        &self.metadata.name
    }

    pub fn id(&self) -> Object {
        Object::new("Node", None, self.name())
    }

    pub fn is_server(&self) -> bool {
        self.metadata.labels.contains_key(SERVER_LABEL)
    }

    /// Whether its annotation silences the problems with this cause.
    pub fn ignores(&self, cause: &str) -> bool {
        self.metadata.annotations.get(IGNORE).is_some_and(|causes| ignores(causes, cause))
    }

    pub fn condition(&self, name: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.name == name)
    }

    /// Whether its condition `Ready` has this status.
    pub fn has_readiness(&self, status: &str) -> bool {
        self.condition("Ready").is_some_and(|ready| ready.status == status)
    }

    /// False for a Node that a test has made up.
    pub fn has_kubelet(&self) -> bool {
        self.status.daemon_endpoints.kubelet_endpoint.port != 0
    }

    pub fn pod_ranges(&self) -> impl Iterator<Item = IpNet> {
        self.spec.pod_cidrs.iter().filter_map(|range| range.parse().ok())
    }

    /// Identifies the running kernel, which nodes in namespaces or containers of one machine share.
    pub fn kernel(&self) -> &str {
        match self.status.node_info.boot_id.as_str() {
            "" => self.name(),
            id => id,
        }
    }

    pub fn kubelet_version(&self) -> &str {
        &self.status.node_info.kubelet_version
    }
}
