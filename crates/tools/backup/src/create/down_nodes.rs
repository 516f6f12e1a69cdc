//! The nodes that are down when a backup begins. Each of their volumes and host paths would otherwise wait for a
//! connection, and so delay all places after it.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use client::path::segment;
use client::{ApiError, JsonApi};
use futures::StreamExt;
use recovery::typed::Node;
use tokio::sync::OnceCell;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Most of these requests only wait for their timeout.
const NODES_AT_ONCE: usize = 256;

/// Tells which nodes are down: they are not Ready, and their kubelets do not answer. A node that only lacks its pod
/// network can still send its files.
#[derive(Default)]
pub(super) struct DownNodes {
    not_ready: BTreeSet<String>,
    /// All nodes that are not Ready are asked together, when the first of them is needed.
    silent: OnceCell<BTreeSet<String>>,
}

impl DownNodes {
    pub fn among(nodes: &[Node]) -> DownNodes {
        let not_ready = nodes.iter().filter(|node| !node.is_ready()).map(|node| node.name().to_owned());
        DownNodes { not_ready: not_ready.collect(), silent: OnceCell::new() }
    }

    /// Fails if the node was down, and has not become Ready since.
    pub async fn check(&self, api: &JsonApi, name: &str) -> Result<()> {
        if self.not_ready.contains(name)
            && self.silent.get_or_init(|| self.find_silent(api)).await.contains(name)
        {
            let node: Option<Node> = api.find_object(None, name).await?;
            ensure!(
                node.is_some_and(|node| node.is_ready()),
                "cannot use node {name}: it is not Ready, and does not answer"
            );
        }
        Ok(())
    }

    async fn find_silent(&self, api: &JsonApi) -> BTreeSet<String> {
        let api = &api.with_timeout(ANSWER_TIMEOUT);
        let calls = self.not_ready.iter().map(async |name| is_silent(api, name).await.then(|| name.clone()));
        let answers = futures::stream::iter(calls).buffer_unordered(NODES_AT_ONCE);
        answers.filter_map(std::future::ready).collect().await
    }
}

async fn is_silent(api: &JsonApi, node: &str) -> bool {
    let Ok(node) = segment(node) else { return false };
    let answer = api.text(&format!("/api/v1/nodes/{node}/proxy/healthz")).await;
    matches!(answer, Err(ApiError::TimedOut(_) | ApiError::Refused { code: 503, .. }))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tokio::time::Instant;

    use super::*;

    fn node(name: &str, ready: &str) -> Value {
        json!({"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": ready}]}})
    }

    #[tokio::test(start_paused = true)]
    async fn all_dead_nodes_cost_one_timeout_and_a_node_that_answers_or_returns_is_used() {
        let service = tower::service_fn(|request: http::Request<kube::client::Body>| async move {
            let body = match request.uri().path().trim_start_matches("/api/v1/nodes/") {
                "no-network/proxy/healthz" => json!("ok"),
                path if path.ends_with("/healthz") => std::future::pending().await,
                "returned" => node("returned", "True"),
                name => node(name, "Unknown"),
            };
            http::Response::builder().body(kube::client::Body::from(body.to_string().into_bytes()))
        });
        let api = JsonApi::new(kube::Client::new(service, "default"));

        let dead = (0..100).map(|number| node(&format!("dead-{number}"), "Unknown"));
        let others = [node("ready", "True"), node("no-network", "False"), node("returned", "Unknown")];
        let nodes: Vec<Node> = dead.chain(others).map(|node| client::view(&node).unwrap()).collect();

        let began = Instant::now();
        let down = DownNodes::among(&nodes);
        assert!(down.check(&api, "ready").await.is_ok() && began.elapsed().is_zero());

        for (name, is_used) in
            [("dead-0", false), ("dead-99", false), ("no-network", true), ("returned", true)]
        {
            assert_eq!(down.check(&api, name).await.is_ok(), is_used, "{name}");
        }
        assert!(began.elapsed() < ANSWER_TIMEOUT * 2);
    }
}
