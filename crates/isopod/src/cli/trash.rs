//! `isopod trash`: the deleted `local-path` volumes that the nodes still keep.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use apimachinery::duration::human;
use client::path::segment;
use futures::StreamExt;
use http::Method;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cli::installation::Installation;
use crate::host::output::{megabytes, print_line, table};

/// A node counts the files of a deleted volume when it first lists it.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const PARALLEL_REQUESTS: usize = 64;

#[derive(Debug, clap::Args)]
pub struct Flags {
    #[command(subcommand)]
    command: Command,
    /// Only the trash of this node [default: all nodes]
    #[arg(long, global = true)]
    node: Option<String>,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the deleted volumes, with their sizes and when they expire
    List,
    /// Erase deleted volumes for good
    Empty {
        /// Volumes as `isopod trash list` names them [default: all]
        #[arg(value_name = "VOLUME")]
        volumes: Vec<String>,
        /// Do not ask before erasing
        #[arg(short, long)]
        yes: bool,
    },
    /// Move a volume's directory back to its place, without creating a claim
    Restore {
        /// The volume as `isopod trash list` names it
        volume: String,
    },
}

/// A kubelet's answer.
#[derive(Deserialize)]
struct Listing {
    volumes: Vec<Value>,
    trash: Vec<DeletedVolume>,
}

#[derive(Deserialize)]
struct DeletedVolume {
    #[serde(skip)]
    node: String,
    /// The name of the directory: `VOLUME_NAMESPACE_CLAIM`.
    name: String,
    deleted: Timestamp,
    expires: Timestamp,
    bytes: u64,
}

impl DeletedVolume {
    fn is_called(&self, name: &str) -> bool {
        self.name == name || self.name.split('_').next() == Some(name)
    }

    fn row(&self, now: Timestamp) -> [String; 6] {
        let (volume, claim) = self.name.split_once('_').unwrap_or((&self.name, ""));
        let between = |from, to: Timestamp| human(to.duration_since(from).try_into().unwrap_or_default());
        [
            claim.replace('_', "/"),
            self.node.clone(),
            megabytes(self.bytes),
            format!("{} ago", between(self.deleted, now)),
            format!("in {}", between(now, self.expires)),
            volume.to_owned(),
        ]
    }

    async fn request(&self, client: &kube::Client, method: Method, action: &str) -> kube::Result<Value> {
        request(client, method, &self.node, &format!("/{}/{action}", segment(&self.name)?)).await
    }
}

/// The trash of several nodes.
#[derive(Default)]
struct Contents {
    volumes: Vec<DeletedVolume>,
    /// The nodes whose trash is not known, each with the reason.
    failures: Vec<(String, kube::Error)>,
    /// The nodes whose kubelet is upstream's or that of an earlier release.
    without_trash: Vec<String>,
}

pub async fn run(installation: &Installation, flags: Flags) -> Result<()> {
    let client = installation.client().await?;
    if !matches!(flags.command, Command::List) {
        installation.announce();
    }

    let Contents { volumes, failures, without_trash } =
        read(&client, flags.node.as_deref(), LIST_TIMEOUT).await?;
    for node in without_trash {
        eprintln!("isopod: node {node} has no trash for deleted volumes; upgrade Isopod on that node");
    }
    for (node, error) in &failures {
        eprintln!("isopod: failed to read the trash of node {node}: {}", message(error));
    }

    match flags.command {
        Command::Restore { volume } => return restore(&client, &select(volumes, &[volume])?).await,
        Command::Empty { volumes: names, yes } if !names.is_empty() => {
            return empty(&client, &select(volumes, &names)?, yes).await;
        }
        _ if volumes.is_empty() && failures.is_empty() => print_line!("the trash is empty"),
        _ if volumes.is_empty() => {}
        Command::List => print_table(&volumes),
        Command::Empty { yes, .. } => empty(&client, &volumes, yes).await?,
    }
    ensure!(failures.is_empty(), "the trash of some nodes was left out");
    Ok(())
}

/// The line of `isopod status`; none for a caller who may not ask the nodes.
pub async fn print_summary(client: &kube::Client) {
    let is_forbidden = |error: &kube::Error| matches!(error, kube::Error::Api(status) if status.code == 403);
    let Contents { volumes, failures, without_trash } = match read(client, None, STATUS_TIMEOUT).await {
        Ok(contents) if contents.failures.iter().any(|(_, error)| is_forbidden(error)) => return,
        Ok(contents) => contents,
        Err(error) if error.downcast_ref().is_some_and(is_forbidden) => return,
        Err(error) => return print_line!("trash       not known: {error:#}"),
    };

    let mut parts = Vec::new();
    if !volumes.is_empty() {
        parts.push(format!("{} (isopod trash list)", total(&volumes)));
    }
    if !without_trash.is_empty() {
        parts.push(format!("none on {} until upgraded", without_trash.join(", ")));
    }
    if !failures.is_empty() {
        let nodes: Vec<&str> = failures.iter().map(|(node, _)| node.as_str()).collect();
        parts.push(format!("not known for {}", nodes.join(", ")));
    }
    print_line!("trash       {}", if parts.is_empty() { "empty".to_owned() } else { parts.join("; ") });
}

async fn read(client: &kube::Client, only: Option<&str>, timeout: Duration) -> Result<Contents> {
    let nodes =
        kube::Api::<Node>::all(client.clone()).list(&Default::default()).await.context("list the nodes")?;
    let mut nodes: Vec<String> = nodes.items.into_iter().filter_map(|node| node.metadata.name).collect();
    if let Some(only) = only {
        nodes.retain(|node| node == only);
        ensure!(!nodes.is_empty(), "there is no node {only}");
    }

    let ask = |node: String| async move {
        let answer = tokio::time::timeout(timeout, request::<Listing>(client, Method::GET, &node, "")).await;
        (node, answer.unwrap_or_else(|_| Err(kube::Error::Service("the node does not answer".into()))))
    };
    let answers: Vec<_> = futures::stream::iter(nodes).map(ask).buffered(PARALLEL_REQUESTS).collect().await;

    let mut contents = Contents::default();
    for (node, answer) in answers {
        match answer {
            Ok(Listing { trash, .. }) => {
                contents
                    .volumes
                    .extend(trash.into_iter().map(|volume| DeletedVolume { node: node.clone(), ..volume }));
            }
            Err(kube::Error::Api(status)) if status.code == 404 => contents.without_trash.push(node),
            Err(error) => contents.failures.push((node, error)),
        }
    }
    contents.volumes.sort_by_key(|volume| volume.deleted);
    Ok(contents)
}

/// The volumes with these names, all of which must be in the trash.
fn select(mut volumes: Vec<DeletedVolume>, names: &[String]) -> Result<Vec<DeletedVolume>> {
    for name in names {
        ensure!(volumes.iter().any(|volume| volume.is_called(name)), "found no volume {name} in the trash");
    }
    volumes.retain(|volume| names.iter().any(|name| volume.is_called(name)));
    Ok(volumes)
}

/// Erases the volumes by name, so that one which is deleted while the user reads the question stays.
async fn empty(client: &kube::Client, volumes: &[DeletedVolume], yes: bool) -> Result<()> {
    print_table(volumes);
    if !yes {
        ensure!(std::io::stdin().is_terminal(), "nothing was erased; without a terminal, pass --yes");
        eprint!("Erase {}? This cannot be undone. [y/N] ", total(volumes));
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer).context("read the answer")?;
        ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "nothing was erased");
    }

    let mut failures = 0;
    for volume in volumes {
        if let Err(error) = volume.request(client, Method::DELETE, "trash").await {
            eprintln!("isopod: failed to erase {} on node {}: {}", volume.name, volume.node, message(&error));
            failures += 1;
        }
    }
    ensure!(failures == 0, "failed to erase {failures} of {}", total(volumes));
    print_line!("erased {}", total(volumes));
    Ok(())
}

async fn restore(client: &kube::Client, matches: &[DeletedVolume]) -> Result<()> {
    let Some(volume) = matches.last().filter(|last| matches.iter().all(|other| other.node == last.node))
    else {
        bail!("the volume is in the trash of several nodes; choose one with --node");
    };
    let DeletedVolume { name, node, .. } = volume;
    let failed = |error: kube::Error| anyhow!("failed to restore {name} on node {node}: {}", message(&error));

    let listing: Listing = request(client, Method::GET, node, "").await.map_err(failed)?;
    if let Some(other) = listing.volumes.iter().find(|other| other["name"] == name.as_str()) {
        bail!("{} exists on node {node}; rename it first", other["path"]);
    }

    let answer = volume.request(client, Method::POST, "restore").await.map_err(failed)?;
    print_line!("restored {} on node {node}", answer["path"].as_str().unwrap_or(name));
    Ok(())
}

async fn request<T: DeserializeOwned>(
    client: &kube::Client,
    method: Method,
    node: &str,
    path: &str,
) -> kube::Result<T> {
    let uri = format!("/api/v1/nodes/{}/proxy/localVolumes{path}", segment(node)?);
    let request = http::Request::builder().method(method).uri(uri).body(Vec::new());
    client.request(request.map_err(kube::Error::HttpError)?).await
}

fn message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        kube::Error::Service(cause) => cause.to_string(),
        other => other.to_string(),
    }
}

fn print_table(volumes: &[DeletedVolume]) {
    let now = Timestamp::now();
    let mut rows = vec![["CLAIM", "NODE", "SIZE", "DELETED", "EXPIRES", "VOLUME"].map(String::from)];
    rows.extend(volumes.iter().map(|volume| volume.row(now)));
    print_line!("{}", table(&rows));
}

fn total(volumes: &[DeletedVolume]) -> String {
    let bytes = volumes.iter().map(|volume| volume.bytes).fold(0, u64::saturating_add);
    let noun = if volumes.len() == 1 { "volume" } else { "volumes" };
    format!("{} {noun}, {}", volumes.len(), megabytes(bytes))
}
