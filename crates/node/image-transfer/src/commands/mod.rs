//! What `isopod images` does.

mod delete;
mod link;
mod list;
mod load;
mod temporary;
mod workloads;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use client::JsonApi;
use futures::StreamExt;
use serde_json::json;
use terminal::note;

use self::link::{Link, Way};
use crate::archive::Archive;
use crate::image::Binding;
use crate::protocol::{self, CATALOG_PATH, Call, Edit, Inventory, STALL_LIMIT};
use crate::runtime::Runtime;

/// Each transfer holds one part of a blob in memory.
const NODES_AT_ONCE: usize = 8;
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

        let asking = futures::stream::iter(protocol::nodes(&api).await?).map(|(node, is_ready)| {
            let link = Link { node, way: Way::Api(api.clone()) };
            let limit = if is_ready { ANSWER_LIMIT } else { NOT_READY_LIMIT };
            async move { (link.ask::<Inventory>(&Call::List, limit).await, link) }
        });
        let mut answers: Vec<_> = asking.buffered(4 * NODES_AT_ONCE).collect().await;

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

    /// A line for each node that the command does not reach. `consequence` follows those of silent nodes.
    fn left_out(&self, consequence: &str) -> Vec<String> {
        let silent =
            self.silent.iter().map(|(node, why)| format!("{node} does not answer ({why}){consequence}"));
        let older = self.older.iter().map(|node| {
            format!(
                "{node} is left out, because it runs an earlier release or a standalone kubelet. Upgrade its agent, \
                 or run this command on that machine"
            )
        });
        silent.chain(older).collect()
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

fn socket_link(node: String, socket: &Path, sandbox_image: &str) -> Link {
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
