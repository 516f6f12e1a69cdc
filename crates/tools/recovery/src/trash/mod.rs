//! Lists, restores and erases the trash, for `isopod trash`. The trash has the deleted `local-path` volumes that the
//! nodes still keep, and the files that restores have replaced.

mod backed_up;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use apimachinery::duration::human;
use application::check::{Check, Promise};
use client::path::segment;
use client::{ApiError, JsonApi};
use erased::Sort;
use http::Method;
use jiff::Timestamp;
use journal::Step;
use serde::Serialize;
use serde_json::Value;
use terminal::{Consent, Output, Plan, Steps, WithoutTerminal, count, note, print_line};

use crate::connection::Connection;
use crate::node_directories::{self, DeletedDirectory, FindDownNodes, LIST_TIMEOUT};
use crate::restore_from_trash::{self, Return};

/// How long `isopod status` waits for a node's list of its trash.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node may take to erase or restore one directory. Erasing millions of files takes long.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3600);
const EMPTY: &str = "the trash is empty";

/// The caller's side of `isopod trash`: access to the cluster that the user has chosen, and the undo of a restore. The
/// crate `backup` implements that undo, and depends on this crate.
pub trait Cluster {
    /// The cluster's address and credentials.
    fn kube_config(&self) -> impl Future<Output = Result<kube::Config>>;

    /// The cluster's name, to show above a plan that the user confirms.
    fn name_for_plan(&self) -> String;

    /// Undoes the restore `step`, whose replaced files may be in a backup. `wait_timeout` is how long to wait for the
    /// applications to respond afterwards; `None` for the default.
    fn undo_restore(
        &self,
        step: &Step,
        consent: Consent,
        wait_timeout: Option<Duration>,
    ) -> impl Future<Output = Result<()>>;
}

/// What the user wants to do with the trash.
pub enum Request {
    List(Output),
    /// Erases the items of the trash (deleted volumes or replaced files) with these names, or all items if there are no
    /// names.
    Delete {
        volumes: Vec<String>,
        consent: Consent,
    },
    Restore(RestoreOptions),
}

/// Which volumes to restore from the trash, and how.
pub struct RestoreOptions {
    /// The names of the items to restore, as `isopod trash list` shows them. The ID of a restore undoes that restore.
    pub volumes: Vec<String>,
    /// If true, each deleted volume's directory is only moved out of the trash on its node, and no claim gets its
    /// files.
    pub directory_only: bool,
    /// If true, replaced files that are only a part of a volume or host path are restored even if its other files have
    /// changed since.
    pub allow_mixed: bool,
    /// How long to wait after the restore for the applications to pass their health check; `None` for the default.
    pub wait_timeout: Option<Duration>,
    pub consent: Consent,
}

/// One item in the trash: a deleted volume, or the files that a restore has replaced.
#[derive(Clone, Serialize)]
struct DeletedVolume {
    volume: String,
    claim: String,
    node: String,
    #[serde(flatten)]
    directory: DeletedDirectory,
    /// The name of the backup that has the files. `None` if a node has them.
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: Option<String>,
    /// All host paths that the files come from. `directory` has only the first.
    #[serde(rename = "hostPaths", skip_serializing_if = "Vec::is_empty")]
    host_paths: Vec<String>,
}

impl DeletedVolume {
    fn new(node: &str, directory: DeletedDirectory) -> DeletedVolume {
        let (volume, claim) = directory.name.split_once('_').unwrap_or((&directory.name, ""));
        DeletedVolume {
            volume: volume.into(),
            claim: claim.replace('_', "/"),
            node: node.into(),
            host_paths: directory.host_path.iter().cloned().collect(),
            directory,
            backup: None,
        }
    }

    /// The item of the trash for the files that the restore `step` has replaced.
    fn of_step(step: &Step) -> DeletedVolume {
        let claims =
            step.places.iter().filter(|place| place.claim.is_some()).map(|place| place.label.as_str());
        let hosts = step.places.iter().filter(|place| place.claim.is_none());
        DeletedVolume {
            host_paths: hosts.map(|place| place.path.clone()).collect(),
            volume: step.id.clone(),
            claim: claims.collect::<Vec<_>>().join(","),
            node: step.places.first().map(|place| place.node.clone()).unwrap_or_default(),
            directory: backed_up::directory(step),
            backup: step.backup.as_ref().map(|backup| backup.name.clone()),
        }
    }

    fn is_called(&self, name: &str) -> bool {
        self.directory.name == name || self.volume == name
    }

    /// The host path, or the name of the CSI or NFS volume, that keeps these replaced files. `None` if the item is from
    /// a `local-path` volume.
    fn place(&self) -> Option<&String> {
        self.directory.host_path.as_ref().or(self.directory.persistent_volume.as_ref())
    }

    /// For the replaced files of a CSI or NFS volume, sets `claim` from that volume among `persistent_volumes`. Returns
    /// false if the volume no longer exists, so that the files are gone too, and true for all other items.
    fn find_claim(&mut self, persistent_volumes: &[Value]) -> bool {
        let Some(name) = &self.directory.persistent_volume else { return true };
        let Some(live) = persistent_volumes.iter().find(|live| live["metadata"]["name"] == *name) else {
            return false;
        };

        let claim = &live["spec"]["claimRef"];
        if let Some((namespace, name)) = claim["namespace"].as_str().zip(claim["name"].as_str()) {
            self.claim = format!("{namespace}/{name}");
        }
        true
    }

    fn label(&self) -> String {
        format!("{} on node {}", self.directory.name, self.node)
    }

    fn row(&self, now: Timestamp) -> [String; 6] {
        let between = |from, to: Timestamp| human(to.duration_since(from).try_into().unwrap_or_default());
        let places = std::iter::once(&self.claim).chain(&self.host_paths);
        let places = Vec::from_iter(places.filter(|place| !place.is_empty()).map(String::as_str)).join(",");
        [
            self.place().filter(|_| places.is_empty()).cloned().unwrap_or(places),
            self.node.clone(),
            megabytes(self.directory.bytes),
            format!("{} ago", between(self.directory.deleted, now)),
            self.directory.expires.map_or("never".into(), |expires| format!("in {}", between(now, expires))),
            self.volume.clone(),
        ]
    }

    /// Asks the node to change this directory: `DELETE` with the `action` "trash" erases it, and `POST` with "restore"
    /// moves it out of the trash.
    async fn change(&self, api: &JsonApi, method: Method, action: &str) -> Result<Value, ApiError> {
        let path =
            format!("{}/{}/{action}", node_directories::path(&self.node)?, segment(&self.directory.name)?);
        api.with_timeout(CHANGE_TIMEOUT).request(method, &path, None).await
    }

    /// Plans how the files are restored into their claim or host path. `None` if they have neither to go to.
    fn plan_return(&self, api: &Connection) -> Result<Option<Return>> {
        let name = &self.directory.name;
        if let Some(volume) = &self.directory.persistent_volume {
            return Return::to_mounted(api, &self.node, name, volume).map(Some);
        }

        match (&self.directory.host_path, self.claim.split_once('/')) {
            (Some(path), _) => Return::to_host_path(api, &self.node, name, path).map(Some),
            (None, Some((namespace, claim))) => Return::to_claim(api, &self.node, name, namespace, claim),
            (None, None) => Ok(None),
        }
    }

    async fn erase(&self, cluster: &impl Cluster, api: &JsonApi) -> Result<()> {
        if let Some(backup) = &self.backup {
            let api = Connection::new(cluster.kube_config().await?)?;
            return backed_up::forget(&api, &self.volume, backup);
        }
        if self.directory.expires.is_some() {
            return Ok(self.change(api, Method::DELETE, "trash").await.map(drop)?);
        }

        let api = Connection::new(cluster.kube_config().await?)?;
        let DeletedVolume { node, directory, .. } = self.clone();
        erased::spawn_blocking(move || {
            restore_from_trash::erase(&api, &node, &directory.name, directory.persistent_volume.as_deref())
        })
        .await?
    }

    /// The path of the node's directory that has this item's name and is outside the trash. `None` if there is none.
    async fn path_in_place(&self, api: &JsonApi) -> Result<Option<String>> {
        let listing = node_directories::list(api, &self.node, "")
            .await
            .with_context(|| format!("look for {}", self.label()))?;
        Ok(listing
            .volumes
            .into_iter()
            .find(|other| other.name == self.directory.name)
            .map(|other| other.path))
    }
}

/// The trash of several nodes.
#[derive(Default)]
struct Contents {
    volumes: Vec<DeletedVolume>,
    /// The names of the nodes whose trash could not be listed, each with the request's error.
    failures: Vec<(String, ApiError)>,
    /// The nodes that have no trash, because they run upstream's kubelet, or Isopod 0.2.0 or earlier.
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
    let Contents { mut volumes, failures, without_trash } = read(&api, only, LIST_TIMEOUT, find_down).await?;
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
        Request::Restore(mut options) => {
            undo_restores(cluster, &api, &mut options).await?;
            if options.volumes.is_empty() {
                return Ok(());
            }

            let mut missing = options.volumes.clone();
            missing.retain(|name| !volumes.iter().any(|volume| volume.is_called(name)));
            if !missing.is_empty() && !options.directory_only {
                volumes.extend(unused(&api, only, &missing, find_down).await?);
            }

            let is_all_gone =
                options.volumes.iter().all(|name| !volumes.iter().any(|volume| volume.is_called(name)));
            if is_all_gone && failures.is_empty() && conclude_interrupted(cluster, &options).await? {
                return Ok(());
            }

            // A node that has not answered may have any of the names.
            let done = if failures.is_empty() { count_gone(&volumes, &options.volumes) } else { 0 };
            return restore(cluster, &api, latest(&volumes, &options.volumes[done..])?, options).await;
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

/// Undoes the restores whose IDs are among `options.volumes`, and removes these IDs from that list.
async fn undo_restores(cluster: &impl Cluster, api: &JsonApi, options: &mut RestoreOptions) -> Result<()> {
    let steps = backed_up::read(api).await?;
    for name in options.volumes.clone() {
        let Some(step) = steps.iter().find(|step| step.id == name) else { continue };
        if options.directory_only {
            let backup =
                &step.backup.as_ref().with_context(|| format!("{name} is an unfinished restore"))?.name;
            bail!(
                "{name} is in backup {backup}, and no directory. To get its files, use isopod backup restore with --to-dir"
            );
        }

        cluster.undo_restore(step, options.consent, options.wait_timeout).await?;
        options.volumes.retain(|other| *other != name);
    }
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

/// Returns the items among `volumes`, the contents of the trash, that have one of these names. Fails if a name matches
/// none.
fn select(mut volumes: Vec<DeletedVolume>, names: &[String]) -> Result<Vec<DeletedVolume>> {
    for name in names {
        ensure!(volumes.iter().any(|volume| volume.is_called(name)), "found no volume {name} in the trash");
    }
    volumes.retain(|volume| names.iter().any(|name| volume.is_called(name)));
    Ok(volumes)
}

/// The plan of `isopod trash delete`. It names each volume to erase, so that a volume that enters the trash while the
/// user reads the question stays.
#[derive(Serialize)]
struct Erasure {
    volumes: Vec<DeletedVolume>,
}

impl Plan for Erasure {
    fn lines(&self) -> Vec<String> {
        table(&self.volumes).lines().map(String::from).collect()
    }

    fn question(&self) -> String {
        format!("Erase {}? This cannot be undone.", total(&self.volumes))
    }

    fn is_empty(&self) -> bool {
        self.volumes.is_empty()
    }

    fn without_terminal(&self) -> WithoutTerminal {
        WithoutTerminal::Refuse
    }
}

impl Erasure {
    async fn run(&self, cluster: &impl Cluster, api: &JsonApi, consent: Consent) -> Result<()> {
        let name = &cluster.name_for_plan();
        let erased = consent.carry_out(
            name,
            self,
            async || self.erase(cluster, api).await,
            async |_| self.check(api).await,
        );
        if erased.await?.is_some() {
            let on_nodes: Vec<_> =
                self.volumes.iter().filter(|volume| volume.backup.is_none()).cloned().collect();
            print_line!("erased {}", total(&on_nodes));
        }
        Ok(())
    }

    async fn erase(&self, cluster: &impl Cluster, api: &JsonApi) -> Result<()> {
        let mut failures = 0;
        for volume in &self.volumes {
            if let Err(error) = volume.erase(cluster, api).await {
                note!("isopod: failed to erase {}: {error:#}", volume.label());
                failures += 1;
            }
        }
        ensure!(failures == 0, "failed to erase {failures} of {}", total(&self.volumes));
        Ok(())
    }

    /// Fails if a node's trash still has any of the erased volumes.
    async fn check(&self, api: &JsonApi) -> Result<()> {
        let on_nodes = self.volumes.iter().filter(|volume| volume.backup.is_none());
        for node in on_nodes.map(|volume| &volume.node).collect::<BTreeSet<_>>() {
            let left = node_directories::list(api, node, "").await?;
            for volume in self.volumes.iter().filter(|volume| volume.node == *node) {
                let is_gone =
                    left.trash.iter().chain(&left.replaced).all(|other| other.name != volume.directory.name);
                ensure!(is_gone, "{} is still in the trash", volume.label());
            }
        }
        Ok(())
    }
}

/// Finds the nodes' volume directories with these `names` that are outside the trash, and that no PersistentVolume
/// uses. For example, a cluster that a restore has replaced leaves such directories.
async fn unused(
    api: &JsonApi,
    only: Option<&str>,
    names: &[String],
    find_down: FindDownNodes,
) -> Result<Vec<DeletedVolume>> {
    let node_names = node_directories::names(api, only).await?;
    let mut found = Vec::new();
    for (node, answer) in
        node_directories::list_all(&api.with_timeout(LIST_TIMEOUT), node_names, "", find_down).await
    {
        for present in answer.map(|listing| listing.volumes).unwrap_or_default() {
            let directory = DeletedDirectory {
                name: present.name,
                deleted: Timestamp::now(),
                expires: None,
                host_path: None,
                persistent_volume: None,
                bytes: 0,
            };
            found.push(DeletedVolume::new(&node, directory));
        }
    }
    found.retain(|volume| names.iter().any(|name| volume.is_called(name)));

    for live in api.list("/api/v1/persistentvolumes").await.context("list the PersistentVolumes")? {
        let path = live["spec"]["hostPath"]["path"].as_str().or(live["spec"]["local"]["path"].as_str());
        found.retain(|volume| path.is_none_or(|path| !path.contains(&volume.directory.name)));
    }
    Ok(found)
}

/// Counts the `names` before the first name that is in the trash, because an interrupted command may have restored them
/// already. Returns 0 if no name is in the trash.
fn count_gone(volumes: &[DeletedVolume], names: &[String]) -> usize {
    names.iter().position(|name| volumes.iter().any(|volume| volume.is_called(name))).unwrap_or(0)
}

/// Returns for each of the `names`, in their order, the most recently deleted item among `volumes` (oldest first).
/// Fails if a name is missing, repeated, or in the trash of several nodes.
fn latest(volumes: &[DeletedVolume], names: &[String]) -> Result<Vec<DeletedVolume>> {
    let mut chosen: Vec<DeletedVolume> = Vec::new();
    for name in names {
        let mut matches = volumes.iter().filter(|volume| volume.is_called(name));
        let last = matches.next_back().with_context(|| format!("found no volume {name} in the trash"))?;
        ensure!(
            matches.all(|other| other.node == last.node),
            "the volume is in the trash of several nodes; choose one with --node"
        );
        ensure!(!chosen.iter().any(|earlier| earlier.is_called(name)), "{name} is named twice");
        chosen.push(last.clone());
    }
    Ok(chosen)
}

/// The plan of `isopod trash restore`.
#[derive(Default)]
struct Restoration {
    /// The files that are restored into their claims or host paths.
    returns: Vec<Return>,
    /// The volumes whose directories are only moved out of the trash, without a claim.
    directories: Vec<DeletedVolume>,
    /// The lines of the plan that the user confirms.
    steps: Vec<String>,
}

impl Restoration {
    fn plan(api: &Connection, volumes: Vec<DeletedVolume>, options: &RestoreOptions) -> Result<Restoration> {
        let gone = &options.volumes[..options.volumes.len() - volumes.len()];
        let mut plan = Restoration::default();
        for volume in volumes {
            let planned = if options.directory_only { None } else { volume.plan_return(api)? };
            match (planned, volume.place()) {
                (Some(planned), _) => plan.returns.push(planned),
                (None, Some(path)) => bail!(
                    "{} is a directory already, in .isopod-replaced beside or in {path}",
                    volume.label()
                ),
                (None, None) => {
                    plan.steps
                        .push(format!("Move {} out of the trash, without creating a claim.", volume.label()));
                    plan.directories.push(volume);
                }
            }
        }

        for name in gone {
            let is_resumed = plan.returns.first().map(|next| next.is_awaited(api)).transpose()?;
            ensure!(is_resumed == Some(true), "found no volume {name} in the trash");
            plan.steps
                .push(format!("Continue an interrupted command after {name}, which is not in the trash."));
        }
        if !options.allow_mixed {
            plan.returns.iter_mut().try_for_each(|planned| planned.refuse_mix(api))?;
        }

        if !plan.returns.is_empty() {
            plan.steps.extend(restore_from_trash::steps(api, &plan.returns)?);
        }
        Ok(plan)
    }
}

/// Finishes an interrupted `isopod trash restore` whose files have already left the trash. Returns true if there was
/// such a command. A dry run returns false.
async fn conclude_interrupted(cluster: &impl Cluster, options: &RestoreOptions) -> Result<bool> {
    let Some(name) = options.volumes.last().filter(|_| !options.consent.dry_run) else { return Ok(false) };
    let api = Connection::new(cluster.kube_config().await?)?;

    let work = async |check: &Check| {
        let has_ended =
            tokio::task::block_in_place(|| restore_from_trash::conclude_interrupted(&api, check, name))?;
        if has_ended {
            print_line!("{name} has left the trash, and no pod waits for it any longer");
        }
        Ok(has_ended)
    };
    Ok(Check::around(&api, Promise::Recovers, options.wait_timeout, work).await?.value)
}

/// Plans the restore of `volumes`, asks for consent, restores them, and waits until the applications answer.
async fn restore(
    cluster: &impl Cluster,
    api: &JsonApi,
    volumes: Vec<DeletedVolume>,
    options: RestoreOptions,
) -> Result<()> {
    let RestoreOptions { consent, wait_timeout, .. } = options;
    let blocking = Arc::new(Connection::new(cluster.kube_config().await?)?);
    let planner = blocking.clone();
    let Restoration { returns, directories, steps } =
        erased::spawn_blocking(move || Restoration::plan(&planner, volumes, &options)).await??;

    // Replaced files that do not expire are in their place already.
    for volume in directories.iter().filter(|volume| volume.directory.expires.is_some()) {
        if let Some(path) = volume.path_in_place(api).await? {
            bail!("{path} exists on node {}; rename it first", volume.node);
        }
    }

    let rule = if returns.is_empty() { WithoutTerminal::Proceed } else { WithoutTerminal::Refuse };
    if !consent.approve(&cluster.name_for_plan(), &Steps::new("Restore it?", steps).with_rule(rule))? {
        return Ok(());
    }

    for volume in &directories {
        let label = volume.label();
        volume
            .change(api, Method::POST, "restore")
            .await
            .with_context(|| format!("failed to restore {label}"))?;
        let path =
            volume.path_in_place(api).await?.with_context(|| format!("{label} is not in its place"))?;
        print_line!("restored {path} on node {}", volume.node);
    }

    if returns.is_empty() {
        return Ok(());
    }

    let work = async |check: &Check| {
        let stopped =
            tokio::task::block_in_place(|| restore_from_trash::run(&blocking, check, &returns, None))?;

        let namespaces = stopped.iter().map(crate::object::namespace).collect();
        for line in crate::values::Live::read(api, namespaces).await?.other_values(&stopped) {
            print_line!("warning: {line}");
            check.advise(line);
        }
        Ok(())
    };
    Check::around(api, Promise::Recovers, wait_timeout, work).await.map(drop)
}

fn table(volumes: &[DeletedVolume]) -> String {
    if volumes.is_empty() {
        return String::new();
    }

    let now = Timestamp::now();
    let header = ["CLAIM", "NODE", "SIZE", "DELETED", "EXPIRES", "VOLUME"].map(String::from);
    terminal::table([header].into_iter().chain(volumes.iter().map(|volume| volume.row(now))))
}

/// The number and total size of `volumes`, as text for the user.
fn total(volumes: &[DeletedVolume]) -> String {
    let bytes = volumes.iter().map(|volume| volume.directory.bytes).fold(0, u64::saturating_add);
    format!("{}, {}", count(volumes.len(), "volume"), terminal::size(bytes))
}

/// Formats a size in whole megabytes, rounded up. The unit is always the same, because scripts add up the column.
fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1_000_000))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn replaced() -> DeletedVolume {
        let listed =
            json!({"name": "b", "deleted": "2026-01-01T00:00:00Z", "bytes": 1, "persistentVolume": "pv"});
        DeletedVolume::new("node", apimachinery::object::typed(&listed).unwrap())
    }

    #[test]
    fn replaced_files_are_listed_under_their_claim_until_its_volume_is_gone() {
        let live =
            json!({"metadata": {"name": "pv"}, "spec": {"claimRef": {"namespace": "shop", "name": "data"}}});
        let mut files = replaced();

        assert!(files.find_claim(&[live]));
        assert_eq!(files.row(Timestamp::now())[0], "shop/data");
        assert!(!files.find_claim(&[]));
    }

    #[test]
    fn a_restore_is_listed_with_all_of_its_claims_and_host_paths() {
        let places =
            json!([{"path": "/srv/a"}, {"label": "shop/db", "claim": ["shop", "db"]}, {"path": "/srv/b"}]);
        let entry = journal::testing::entry(json!({"replaced-1": {"places": places}}));

        assert_eq!(
            DeletedVolume::of_step(entry.own_step().unwrap()).row(Timestamp::now())[0],
            "shop/db,/srv/a,/srv/b"
        );
    }

    #[test]
    fn only_names_before_one_in_the_trash_can_have_been_restored() {
        for (names, expected) in [(["a", "b"], 1), (["b", "c"], 0), (["a", "c"], 0)] {
            assert_eq!(count_gone(&[replaced()], &names.map(String::from)), expected);
        }
    }
}
