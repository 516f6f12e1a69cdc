//! Asks the kubelets, through the API server, for the directories of their `local-path` volumes and of their trash.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::path::segment;
use client::{ApiError, JsonApi};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The timeout of a request for a node's volume directories. It is long, because the node may have to count the files
/// of its volumes first.
pub const LIST_TIMEOUT: Duration = Duration::from_secs(30);
pub const PARALLEL_REQUESTS: usize = 64;

/// Finds the names of the nodes that are known to be down. The crate `health` decides that, and depends on this crate.
pub type FindDownNodes = fn(&kube::Client) -> BoxFuture<'_, BTreeSet<String>>;

/// A kubelet's listing of its `local-path` volume directories and its trash.
#[derive(Deserialize)]
pub struct Listing {
    pub volumes: Vec<Directory>,
    pub trash: Vec<DeletedDirectory>,
    /// The sets of files that restores have replaced, and the copies from before updates.
    #[serde(default)]
    pub replaced: Vec<DeletedDirectory>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Directory {
    pub name: String,
    pub path: String,
    pub used_bytes: Option<u64>,
}

#[derive(Clone, Deserialize, Serialize)]
pub struct DeletedDirectory {
    /// The directory's name in the trash, which for a volume has the form `VOLUME_NAMESPACE_CLAIM`.
    pub name: String,
    pub deleted: Timestamp,
    pub expires: Option<Timestamp>,
    #[serde(rename = "hostPath", skip_serializing_if = "Option::is_none")]
    pub host_path: Option<String>,
    /// For files that a restore has replaced in a CSI or NFS volume, the name of that PersistentVolume, which also
    /// keeps them. Otherwise `None`.
    #[serde(rename = "persistentVolume", skip_serializing_if = "Option::is_none")]
    pub persistent_volume: Option<String>,
    pub bytes: u64,
    /// `None` unless the files are a copy from before an update.
    #[serde(rename = "updateCopy", skip_serializing_if = "Option::is_none")]
    pub update_copy: Option<ListedCopy>,
}

/// What a node says about its part of an update's copy.
#[derive(Clone, Deserialize, Serialize)]
pub struct ListedCopy {
    /// The [`crate::update_copy::CopyName`], which all parts share.
    pub name: String,
    pub expires: Timestamp,
}

/// The names of all nodes, or only the given one, which must exist.
pub async fn names(api: &JsonApi, only: Option<&str>) -> Result<Vec<String>> {
    let nodes = api.list("/api/v1/nodes").await.context("list the nodes")?;
    let mut names: Vec<String> =
        nodes.iter().filter_map(|node| node["metadata"]["name"].as_str().map(str::to_owned)).collect();

    if let Some(only) = only {
        names.retain(|name| name == only);
        ensure!(!names.is_empty(), "there is no node {only}");
    }
    Ok(names)
}

pub fn path(node: &str) -> Result<String, ApiError> {
    Ok(format!("/api/v1/nodes/{}/proxy/localVolumes", segment(node)?))
}

pub async fn list(api: &JsonApi, node: &str, query: &str) -> Result<Listing, ApiError> {
    api.get_as(&format!("{}{query}", path(node)?)).await
}

/// Asks the `nodes` for their volume directories and their trash, with `query` appended to the URL. Returns each node's
/// name with its listing or error, ordered by name. A node that is known to be down is not asked, unless it is the only
/// one.
pub async fn list_all(
    api: &JsonApi,
    nodes: Vec<String>,
    query: &str,
    find_down: FindDownNodes,
) -> Vec<(String, Result<Listing, ApiError>)> {
    let down = &if nodes.len() > 1 { find_down(api.kube()).await } else { BTreeSet::new() };
    let ask = |node: String| async move {
        let answer = match down.contains(&node) {
            true => Err(ApiError::Refused { code: 503, message: "the node is down".to_owned() }),
            false => list(api, &node, query).await,
        };
        (node, answer)
    };

    let answers = futures::stream::iter(nodes).map(ask).buffer_unordered(PARALLEL_REQUESTS);
    answers.collect::<BTreeMap<_, _>>().await.into_iter().collect()
}

/// Returns a phrase for each node that gave no listing, such as `node a`, with its error. Four or more nodes get one
/// phrase together, with the first node's error.
pub fn describe_failures(failures: &[(String, ApiError)]) -> Vec<(String, &ApiError)> {
    match failures {
        [(_, first), _, _, _, ..] => {
            let names = terminal::names(failures.iter().map(|(node, _)| node));
            vec![(format!("{} nodes ({names})", failures.len()), first)]
        }
        few => few.iter().map(|(node, error)| (format!("node {node}"), error)).collect(),
    }
}
