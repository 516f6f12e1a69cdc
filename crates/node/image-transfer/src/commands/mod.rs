//! What `isopod images` does.

mod delete;
pub mod link;
mod list;
mod load;
mod temporary;
mod workloads;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use client::JsonApi;
use erased::Sort;
use futures::StreamExt;
use serde_json::json;
use terminal::{count, note};

use self::link::{Link, Way};
use crate::archive::Archive;
use crate::image::Binding;
use crate::protocol::{self, CATALOG_PATH, Call, Edit, Inventory, STALL_LIMIT};
use crate::runtime::Runtime;

/// Each transfer holds one part of a blob in memory.
const NODES_AT_ONCE: usize = 8;
const READY_ASKED_AT_ONCE: usize = 32;
/// Most of these requests only wait for their limit.
const NOT_READY_ASKED_AT_ONCE: usize = 256;
/// Output has a line for each of so many nodes, and only counts further ones.
const NODES_SHOWN: usize = 10;
const ANSWER_LIMIT: Duration = Duration::from_secs(20);
/// A node that is not Ready may be off, or may lack only its network plugin's image.
const NOT_READY_LIMIT: Duration = Duration::from_secs(3);

/// The container runtimes of this machine.
pub struct Sockets {
    /// Each node's name and socket.
    pub nodes: Vec<(String, PathBuf)>,
    pub sandbox_image: String,
}

impl Sockets {
    async fn ask(&self, node: &str, socket: &Path) -> (Result<Inventory>, Link) {
        let link = socket_link(node.to_owned(), socket, &self.sandbox_image);
        let answer = match tokio::net::UnixStream::connect(socket).await {
            Ok(_) => link.ask(&Call::List, STALL_LIMIT).await,
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                Err(anyhow::anyhow!("you may not open {}; use sudo", socket.display()))
            }
            Err(error) => {
                Err(error).with_context(|| format!("no container runtime runs at {}", socket.display()))
            }
        };
        (answer, link)
    }
}

/// The nodes that a command reaches, and their images.
pub struct Cluster {
    name: String,
    /// `None` if only this machine's runtimes are reached.
    api: Option<JsonApi>,
    bindings: Vec<Binding>,
    nodes: Vec<(Link, Inventory)>,
    /// The nodes that gave no answer, with the reasons.
    silent: Vec<(String, String)>,
    /// The nodes whose kubelets lack the route for images.
    older: Vec<String>,
}

impl Cluster {
    pub fn is_only_this_machine(&self) -> bool {
        self.api.is_none()
    }

    /// Uses the `sockets` of nodes that the API server does not reach. Fails unless at least one node answers.
    pub async fn through_api(
        name: String,
        mut config: kube::Config,
        sockets: Option<&Sockets>,
    ) -> Result<Cluster> {
        config.default_retry = false;
        Cluster::survey(name, JsonApi::new(client::connect_for_uploads(config)?), sockets).await
    }

    pub(crate) async fn survey(name: String, api: JsonApi, sockets: Option<&Sockets>) -> Result<Cluster> {
        let bindings = match api.with_timeout(ANSWER_LIMIT).get_as(CATALOG_PATH).await {
            Err(error) if error.code() == Some(404) => {
                bail!("the server cannot pass images on; upgrade Isopod there")
            }
            Err(error) if error.code() == Some(403) => {
                return Err(error).context("only administrators may manage images");
            }
            answer => answer?,
        };

        // Nodes that are not Ready have turns of their own, so that they delay no other node.
        let (ready, not_ready): (Vec<_>, Vec<_>) =
            protocol::nodes(&api).await?.into_iter().partition(|(_, is_ready)| *is_ready);
        let (mut answers, of_not_ready) = tokio::join!(
            at_once(READY_ASKED_AT_ONCE, ready.into_iter().map(|(node, _)| ask(&api, node, ANSWER_LIMIT))),
            at_once(
                NOT_READY_ASKED_AT_ONCE,
                not_ready.into_iter().map(|(node, _)| ask(&api, node, NOT_READY_LIMIT))
            ),
        );
        answers.extend(of_not_ready);
        answers.order_by_key(|(_, link)| link.node.clone());

        if let Some(sockets) = sockets {
            for (node, socket) in &sockets.nodes {
                let has_answered = answers.iter().any(|(answer, link)| link.node == *node && answer.is_ok());
                if !has_answered && let answer @ (Ok(_), _) = sockets.ask(node, socket).await {
                    answers.retain(|(_, link)| link.node != *node);
                    answers.push(answer);
                }
            }
        }
        Cluster::of_answers(name, Some(api), bindings, answers)
    }

    /// Reaches only this machine's nodes. Fails unless at least one answers.
    pub async fn through_sockets(name: String, sockets: &Sockets) -> Result<Cluster> {
        let asking = sockets.nodes.iter().map(|(node, socket)| sockets.ask(node, socket));
        let answers = futures::future::join_all(asking).await;
        Cluster::of_answers(name, None, Vec::new(), answers)
    }

    /// Whether an error means that the API server has rejected the user, rather than that it is down.
    pub fn is_denial(error: &anyhow::Error) -> bool {
        matches!(protocol::code(error), Some(401 | 403))
    }

    fn of_answers(
        name: String,
        api: Option<JsonApi>,
        bindings: Vec<Binding>,
        answers: Vec<(Result<Inventory>, Link)>,
    ) -> Result<Cluster> {
        let mut cluster =
            Cluster { name, api, bindings, nodes: Vec::new(), silent: Vec::new(), older: Vec::new() };
        for (answer, link) in answers {
            match answer {
                Ok(inventory) => cluster.nodes.push((link, inventory)),
                Err(error) if protocol::code(&error) == Some(404) => cluster.older.push(link.node),
                Err(error) => cluster.silent.push((link.node, format!("{error:#}"))),
            }
        }

        if cluster.nodes.is_empty() {
            let reasons = cluster.left_out("").into_iter().map(|reason| format!("\n  {reason}"));
            bail!("the cluster has no node that answers{}", String::from_iter(reasons));
        }
        Ok(cluster)
    }

    /// Lines about the nodes that the command does not reach. `consequence` follows those of silent nodes.
    fn left_out(&self, consequence: &str) -> Vec<String> {
        let silent =
            self.silent.iter().map(|(node, why)| format!("{node} does not answer ({why}){consequence}"));
        let older = self.older.iter().map(|node| {
            format!(
                "{node} is left out, because it runs an earlier release or a standalone kubelet. Upgrade its agent, \
                 or run this command on that machine"
            )
        });
        let mut lines = shorten(silent.collect(), |more| format!("{more} do not answer{consequence}"));
        lines.extend(shorten(older.collect(), |more| format!("{more} are left out for that reason")));
        lines
    }

    fn warn_of_left_out(&self, consequence: &str) {
        self.left_out(consequence).iter().for_each(|line| note!("warning: {line}"));
    }

    async fn edit(&self, edit: Edit) -> Result<()> {
        let Some(api) = &self.api else { return Ok(()) };
        let path = edit.name().map_or_else(|| CATALOG_PATH.to_owned(), protocol::catalog_path);
        api.post(&path, &json!(edit)).await.map(drop).context("change the cluster's list of images")
    }
}

async fn ask(api: &JsonApi, node: String, limit: Duration) -> (Result<Inventory>, Link) {
    let link = Link { node, way: Way::Api(api.clone()) };
    (link.ask(&Call::List, limit).await, link)
}

/// Does the work for up to `limit` nodes at a time, and returns the outcomes in the same order. A slow node holds only
/// its own place, whereas a stream's `buffered` would start no further work until that node is done.
async fn at_once<F: Future>(limit: usize, work: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut numbered = Vec::new();
    for (number, work) in work.enumerate() {
        numbered.push(async move { (number, work.await) });
    }

    let outcomes: BTreeMap<_, _> = futures::stream::iter(numbered).buffer_unordered(limit).collect().await;
    outcomes.into_values().collect()
}

/// Cuts a long list of lines about nodes. `last` makes the last line from a text such as `90 more nodes`.
fn shorten(mut lines: Vec<String>, last: impl FnOnce(String) -> String) -> Vec<String> {
    if lines.len() > NODES_SHOWN + 1 {
        let omitted = lines.split_off(NODES_SHOWN).len();
        lines.push(last(count(omitted, "more node")));
    }
    lines
}

pub fn socket_link(node: String, socket: &Path, sandbox_image: &str) -> Link {
    Link { node, way: Way::Socket(Box::new(Runtime::new(&socket.to_string_lossy(), sandbox_image))) }
}

/// Imports the images into one runtime of this machine, without telling the cluster.
pub async fn import_here(socket: &Path, archive: &Archive) -> Result<()> {
    let link = socket_link("the node".to_owned(), socket, "");
    for image in &archive.images {
        link.send(archive, &image.name, image.variant(oci_image::architecture())?).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn nodes_that_are_down_delay_no_other_and_share_a_warning() {
        let node = |number: usize| {
            let (name, status) =
                if number.is_multiple_of(5) { ("dead", "Unknown") } else { ("alive", "True") };
            let conditions = json!([{"type": "Ready", "status": status}]);
            json!({"metadata": {"name": format!("{number:03}-{name}")}, "status": {"conditions": conditions}})
        };
        let nodes = json!({"items": (0..500).map(node).collect::<Vec<_>>()});

        let began = Instant::now();
        let last_answer = Arc::new(Mutex::new(began));
        let recorded = last_answer.clone();
        let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let body = match request.uri().path() {
                CATALOG_PATH => Some("[]".to_owned()),
                "/api/v1/nodes" => Some(nodes.to_string()),
                path if path.contains("-dead/") => None,
                _ => {
                    *recorded.lock() = Instant::now();
                    Some(
                        json!({"architecture": "", "runtime": "", "sandboxImage": "", "images": []})
                            .to_string(),
                    )
                }
            };
            async move {
                let Some(body) = body else { return std::future::pending().await };
                http::Response::builder().body(kube::client::Body::from(body.into_bytes()))
            }
        });
        let api = JsonApi::new(kube::Client::new(service, "default"));
        let cluster = Cluster::survey("test".into(), api, None).await.unwrap();

        assert_eq!((cluster.nodes.len(), *last_answer.lock() - began), (400, Duration::ZERO));
        assert!(began.elapsed() < NOT_READY_LIMIT * 2);
        assert_eq!(cluster.left_out("")[NODES_SHOWN..], ["90 more nodes do not answer"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_transfer_keeps_no_other_node_from_its_turn() {
        let began = Instant::now();
        let transfers = (0..100).map(|number| async move {
            sleep(Duration::from_secs(if number == 0 { 100 } else { 1 })).await;
            began.elapsed().as_secs()
        });

        let ends = at_once(NODES_AT_ONCE, transfers).await;
        assert!(ends[0] == 100 && ends[1..].iter().all(|end| *end < 20), "{ends:?}");
    }
}
