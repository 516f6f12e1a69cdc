//! Lists, restores and erases the trash, for `isopod trash`. The trash has the deleted `local-path` volumes that the
//! nodes still keep, the files that restores have replaced, and the copies from before updates.

mod backed_up;
mod erase;
pub(crate) mod item;
mod request;
mod restore;

use std::time::Duration;

use anyhow::{Result, ensure};
use client::{ApiError, JsonApi};
use erased::Sort;
use journal::Step;
use terminal::{note, print_line};

use self::erase::{Erasure, select};
use self::item::{DeletedVolume, table, total};
pub use self::request::{Cluster, Request, RestoreOptions};
use crate::node_directories::{self, FindDownNodes, LIST_TIMEOUT};

/// How long `isopod status` waits for a node's list of its trash.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const EMPTY: &str = "the trash is empty";

/// The trash of several nodes.
#[derive(Default)]
struct Contents {
    volumes: Vec<DeletedVolume>,
    /// The names of the nodes whose trash could not be listed, each with the request's error.
    failures: Vec<(String, ApiError)>,
    /// The nodes that have no trash, because they run upstream's kubelet.
    without_trash: Vec<String>,
}

/// Carries out `request` on the trash of all nodes, or only on the trash of the node `only`. `find_down` names the
/// nodes that are known to be down.
pub async fn run(
    cluster: &impl Cluster,
    client: kube::Client,
    only: Option<&str>,
    request: Request,
    find_down: FindDownNodes,
) -> Result<()> {
    let api = JsonApi::new(client);
    let Contents { volumes, failures, without_trash } = read(&api, only, LIST_TIMEOUT, find_down).await?;
    match &without_trash[..] {
        [] => {}
        [node] => note!("isopod: node {node} has no trash for deleted volumes; upgrade Isopod on that node"),
        all => note!(
            "isopod: the nodes {} have no trash for deleted volumes; upgrade Isopod there",
            terminal::names(all)
        ),
    }
    for (nodes, error) in node_directories::describe_failures(&failures) {
        note!("isopod: failed to read the trash of {nodes}: {error}");
    }

    let is_empty = volumes.is_empty() && failures.is_empty();
    match request {
        Request::List(output) => {
            output.print_list(&volumes, || if is_empty { EMPTY.into() } else { table(&volumes) })?
        }
        Request::Restore(options) => {
            return restore::run(cluster, &api, only, find_down, volumes, failures.is_empty(), options).await;
        }
        Request::Delete { volumes: names, consent } if !names.is_empty() => {
            return Erasure { volumes: select(volumes, &names)? }.run(cluster, &api, consent).await;
        }
        Request::Delete { consent, .. } if is_empty && !consent.dry_run => print_line!("{EMPTY}"),
        Request::Delete { consent, .. } => Erasure { volumes }.run(cluster, &api, consent).await?,
    }
    ensure!(failures.is_empty(), "the trash of some nodes was left out");
    Ok(())
}

/// The text that [`summary`] returns for `isopod status` if every node has listed its trash, and all are empty.
pub const NOTHING: &str = "empty";

/// The line about the trash in `isopod status`. `None` for a caller who may not ask the nodes.
pub async fn summary(client: &kube::Client, find_down: FindDownNodes) -> Option<String> {
    let is_forbidden = |error: &ApiError| error.code() == Some(403);
    let contents = read(&JsonApi::new(client.clone()), None, STATUS_TIMEOUT, find_down).await;
    let Contents { volumes, failures, without_trash } = match contents {
        Ok(contents) if contents.failures.iter().any(|(_, error)| is_forbidden(error)) => return None,
        Ok(contents) => contents,
        Err(error) if error.downcast_ref().is_some_and(is_forbidden) => return None,
        Err(error) => return Some(format!("not known: {error:#}")),
    };

    let mut parts = Vec::new();
    if !volumes.is_empty() {
        parts.push(format!("{} (isopod trash list)", total(&volumes)));
    }
    if !without_trash.is_empty() {
        parts.push(format!("none on {} until upgraded", terminal::names(&without_trash)));
    }
    if !failures.is_empty() {
        parts.push(format!("not known for {}", terminal::names(failures.iter().map(|(node, _)| node))));
    }
    Some(if parts.is_empty() { NOTHING.to_owned() } else { parts.join("; ") })
}

/// Reads the trash of all nodes or of the node `only`, with the replaced files in backups. The oldest item is first.
/// `timeout` limits each request.
async fn read(
    api: &JsonApi,
    only: Option<&str>,
    timeout: Duration,
    find_down: FindDownNodes,
) -> Result<Contents> {
    let names = node_directories::names(api, only).await?;

    let mut contents = Contents::default();
    for (node, answer) in node_directories::list_all(&api.with_timeout(timeout), names, "", find_down).await {
        match answer {
            Ok(listing) => {
                contents.volumes.extend(
                    listing
                        .trash
                        .into_iter()
                        .chain(listing.replaced)
                        .map(|directory| DeletedVolume::new(&node, directory)),
                );
            }
            Err(error) if error.code() == Some(404) => contents.without_trash.push(node),
            Err(error) => contents.failures.push((node, error)),
        }
    }

    let steps = backed_up::read(&api.with_timeout(timeout)).await?;
    let is_chosen = |step: &&Step| {
        step.backup.is_some() && only.is_none_or(|node| step.places.iter().any(|place| place.node == node))
    };
    contents.volumes.extend(steps.iter().filter(is_chosen).map(DeletedVolume::of_step));
    contents.volumes.order_by_key(|volume| volume.directory.deleted);

    // A user who may not list PersistentVolumes sees their names instead of their claims.
    if contents.volumes.iter().any(|volume| volume.directory.persistent_volume.is_some())
        && let Ok(live) = api.with_timeout(timeout).list("/api/v1/persistentvolumes").await
    {
        contents.volumes.retain_mut(|volume| volume.find_claim(&live));
    }
    Ok(contents)
}
