//! A server's answer, from those of the nodes.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use client::{ApiError, JsonApi};
use futures::StreamExt as _;
use tokio::time::{Instant, timeout_at};

use crate::query::Query;
use crate::record::{Evidence, Point};

const AT_ONCE: usize = 32;
/// For all nodes together.
const ANSWER_WITHIN: Duration = Duration::from_secs(4);

pub struct Node {
    pub name: String,
    pub is_ready: bool,
}

/// Why a node's part is missing.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Gap {
    NotReady,
    NotKept,
    NoAnswer,
}

/// Asks the nodes through `admin`, so the caller must have authorized the query. The answer names the nodes that
/// are missing only if `may_list_nodes`.
pub async fn gather(admin: &JsonApi, mut nodes: Vec<Node>, query: &Query, may_list_nodes: bool) -> Evidence {
    // The time may not suffice for all nodes of a large cluster, so each query asks them in another order.
    let order = RandomState::new();
    nodes.sort_by_cached_key(|node| order.hash_one(&node.name));

    let deadline = Instant::now() + ANSWER_WITHIN;
    let requests =
        nodes.into_iter().map(|node| async move { (ask(admin, &node, query, deadline).await, node.name) });
    let mut answers = futures::stream::iter(requests).buffer_unordered(AT_ONCE);

    let mut all = Evidence::default();
    let mut missing: BTreeMap<Gap, Vec<String>> = BTreeMap::new();
    while let Some((answer, node)) = answers.next().await {
        match answer {
            Ok(part) => {
                all.failures.extend(part.failures);
                all.usage.extend(part.usage);
                all.gaps.extend(part.gaps);
                all.arrange(Point::add);
            }
            Err(gap) => missing.entry(gap).or_default().push(node),
        }
    }

    for (gap, mut names) in missing {
        names.sort();
        let nodes = match may_list_nodes && names.len() <= 3 {
            true => format!("node {}", names.join(", ")),
            false => terminal::count(names.len(), "node"),
        };
        let reason = match gap {
            Gap::NotReady => "not ready",
            Gap::NotKept => "turned off, or of an earlier release",
            Gap::NoAnswer => "no answer",
        };
        all.gaps.push(format!("last lines and past usage are missing from {nodes}: {reason}"));
    }
    all.gaps.dedup();
    all
}

async fn ask(admin: &JsonApi, node: &Node, query: &Query, deadline: Instant) -> Result<Evidence, Gap> {
    if !node.is_ready {
        return Err(Gap::NotReady);
    }

    let name = client::path::segment(&node.name).map_err(|_| Gap::NoAnswer)?;
    let path = format!("/api/v1/nodes/{name}/proxy/evidence?{}", query.encode());
    let answer = timeout_at(deadline, admin.get_as(&path)).await.map_err(|_| Gap::NoAnswer)?;
    answer.map_err(|error| {
        tracing::debug!(node = node.name, %error, "failed to get a node's evidence");
        match error {
            ApiError::Refused { code: 404 | 405, .. } => Gap::NotKept,
            _ => Gap::NoAnswer,
        }
    })
}
