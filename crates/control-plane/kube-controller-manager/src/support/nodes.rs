//! Changes of nodes, and what controllers read of all of them.

use k8s_openapi::api::core::v1::{Node, NodeSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams};
use serde::Deserialize;
use serde_json::Value;

use super::errors::IgnoreNotFound;
use crate::Context;

/// Patches a node unless it is gone, without decoding the response.
pub(crate) async fn patch_node(ctx: &Context, name: &str, patch: &Patch<Value>) -> kube::Result<()> {
    let request = kube::core::Request::new("/api/v1/nodes").patch(name, &PatchParams::default(), patch);
    ctx.client.write(request.map_err(kube::Error::BuildRequest)?).await.ignore_not_found().map(drop)
}

/// A node with only what decides which pods it takes: name, labels and taints.
#[derive(PartialEq, Deserialize)]
#[serde(from = "Node")]
pub(crate) struct Placement(pub(crate) Node);

impl From<Node> for Placement {
    fn from(Node { metadata, spec, .. }: Node) -> Placement {
        Placement(Node {
            metadata: ObjectMeta { name: metadata.name, labels: metadata.labels, ..ObjectMeta::default() },
            spec: spec.map(|spec| NodeSpec { taints: spec.taints, ..NodeSpec::default() }),
            status: None,
        })
    }
}
