//! `isopod trash restore`.

use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use application::check::{Check, Promise};
use client::JsonApi;
use http::Method;
use jiff::Timestamp;
use journal::{Journal, Source};
use terminal::{Steps, WithoutTerminal, print_line};

use super::backed_up;
use super::item::DeletedVolume;
use super::request::{Cluster, RestoreOptions};
use crate::connection::Connection;
use crate::node_directories::{self, DeletedDirectory, FindDownNodes, LIST_TIMEOUT};
use crate::restore_from_trash::{self, Return};
use crate::update_copy::CopyName;

/// Restores the items that `options` name. `volumes` is the trash of all nodes or of the node `only`, and `is_complete`
/// says whether each of those nodes has answered.
pub async fn run(
    cluster: &impl Cluster,
    api: &JsonApi,
    only: Option<&str>,
    find_down: FindDownNodes,
    mut volumes: Vec<DeletedVolume>,
    is_complete: bool,
    mut options: RestoreOptions,
) -> Result<()> {
    undo_restores(cluster, api, &mut options).await?;
    if options.volumes.is_empty() {
        return Ok(());
    }

    options.volumes = with_parts_of_copies(api, &volumes, &options).await?;

    let mut missing = options.volumes.clone();
    missing.retain(|name| !volumes.iter().any(|volume| volume.is_called(name)));
    if !missing.is_empty() && !options.directory_only {
        volumes.extend(unused(api, only, &missing, find_down).await?);
    }

    let is_all_gone = options.volumes.iter().all(|name| !volumes.iter().any(|volume| volume.is_called(name)));
    if is_all_gone && is_complete && conclude_interrupted(cluster, &options).await? {
        return Ok(());
    }

    // A node that has not answered may have any of the names.
    let done = if is_complete { count_gone(&volumes, &options.volumes) } else { 0 };
    restore(cluster, api, latest(&volumes, &options.volumes[done..])?, options).await
}

/// The names in `options.volumes`, with the name of an update's copy replaced by the names of its parts in the trash.
/// Fails if a part is missing, because the other places would then no longer fit to it.
async fn with_parts_of_copies(
    api: &JsonApi,
    volumes: &[DeletedVolume],
    options: &RestoreOptions,
) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for name in &options.volumes {
        let parts = volumes.iter().filter(|volume| volume.copy_name() == Some(name));
        let parts: Vec<String> = parts.map(|part| part.volume.clone()).collect();
        let Some(copy) = CopyName::parse(name).filter(|_| !parts.is_empty()) else {
            names.push(name.clone());
            continue;
        };

        let is_whole = parts.len() >= copy.places();
        ensure!(
            is_whole || options.allow_mixed || is_restoring(&Journal::read_if_allowed(api).await?, &parts[0]),
            "the trash has only {} of the {} places of the copy {name}. To restore only these, add --allow-mixed",
            parts.len(),
            copy.places()
        );
        names.extend(parts);
    }
    Ok(names)
}

/// Whether an interrupted `isopod trash restore` has yet to restore the item `name`.
fn is_restoring(journal: &Journal, name: &str) -> bool {
    let mut unfinished = journal.steps().filter(|step| !step.is_finished());
    unfinished
        .any(|step| matches!(step.source(), Source::Trash(names) if names.iter().any(|own| own == name)))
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
                update_copy: None,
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
    /// The item of the trash for each of the `returns`.
    returning: Vec<DeletedVolume>,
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
                (Some(planned), _) => {
                    plan.returns.push(planned);
                    plan.returning.push(volume);
                }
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
    let Restoration { returns, returning, directories, steps } =
        erased::spawn_blocking(move || Restoration::plan(&planner, volumes, &options)).await??;

    for (planned, item) in returns.iter().zip(&returning) {
        let name = item.copy_name().unwrap_or(&item.volume);
        cluster.refuse_older_images(planned.root().in_journal(), name, item.directory.deleted).await?;
    }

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
            tokio::task::block_in_place(|| restore_from_trash::run(&blocking, check, &returns, None, None))?;

        let namespaces = stopped.iter().map(crate::object::namespace).collect();
        for line in crate::values::Live::read(api, namespaces).await?.other_values(&stopped) {
            print_line!("warning: {line}");
            check.advise(line);
        }
        Ok(())
    };
    Check::around(api, Promise::Recovers, wait_timeout, work).await.map(drop)
}

impl DeletedVolume {
    /// Plans how the files are restored into their claim or host path. `None` if they have neither to go to.
    pub(crate) fn plan_return(&self, api: &Connection) -> Result<Option<Return>> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_before_one_in_the_trash_can_have_been_restored() {
        let listed = serde_json::json!({"name": "b", "deleted": "2026-01-01T00:00:00Z", "bytes": 1});
        let trash = [DeletedVolume::new("node", apimachinery::object::typed(&listed).unwrap())];

        for (names, expected) in [(["a", "b"], 1), (["b", "c"], 0), (["a", "c"], 0)] {
            assert_eq!(count_gone(&trash, &names.map(String::from)), expected);
        }
    }
}
