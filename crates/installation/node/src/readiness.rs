//! Lets a command find out whether the nodes that it has started are ready.

use std::path::Path;

use anyhow::Result;
use k8s_openapi::api::core::v1::Node;

/// A client with the kubeconfig that a server has just written.
pub async fn client_of(kubeconfig: &Path) -> Result<kube::Client> {
    Ok(client::connect(client::kubeconfig::config(client::kubeconfig::read(kubeconfig)?).await?)?)
}

/// Whether the condition `Ready` of the node is true.
pub fn is_ready(node: &Node) -> bool {
    let conditions = node.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|c| c.type_ == "Ready" && c.status == "True")
}
