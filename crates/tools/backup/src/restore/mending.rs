//! Restores the volumes of claims that still exist, after the volume's Node was deleted or has lost the directory.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use erased::Sort;
use recovery::connection::Connection;
use recovery::local_volumes::{ListedDirectory, LocalVolumes};
use recovery::pods::delete_pod;
use recovery::rebind::{self, Rebinding, patch_volume};
use recovery::say;
use recovery::typed::{PersistentVolume, Pod};
use recovery::volumes::{LEFT_BEHIND, Volume};
use recovery::wait::Wait;
use serde_json::json;

use super::plan::{self, Origin, Plan, Transfer};
use super::source::Restore;
use super::{execute, hooks, images};

/// Carries out the `plan`'s steps for PersistentVolumes that exist: points static volumes to new nodes, frees retained
/// volumes for their restored claims, and gives each volume whose directory is lost a directory again. Returns the
/// volumes that have got the backup's files.
///
/// `stored_pods` are the pods in the backup. They are needed because a pod without a controller is deleted with its
/// Node.
pub fn run(restore: &Restore<'_>, plan: &Plan, stored_pods: &[Pod]) -> Result<Vec<Volume>> {
    let api = restore.api;
    if !plan.moved_volumes.is_empty() {
        let volumes = plan.moved_volumes.clone();
        Rebinding { part_of: restore.entry_id(), volumes, ..Rebinding::default() }.save(api, restore.lock)?;
        rebind::complete(api, restore.lock)?;
    }

    for volume in &plan.reservations {
        let live: PersistentVolume = api.get_object(None, volume.name()).wait()?;
        ensure!(
            live.spec().claim_ref == volume.spec().claim_ref,
            "the volume {} has changed meanwhile",
            volume.name()
        );

        let metadata = json!({"resourceVersion": live.metadata.resource_version});
        let spec = json!({"claimRef": {"uid": null, "resourceVersion": null}});
        patch_volume(api, volume.name(), json!({"metadata": metadata, "spec": spec}))?;
    }

    let mut restored = Vec::new();
    for transfer in &plan.lost_volumes {
        mend(restore, transfer, stored_pods, &mut restored)
            .inspect_err(|_| hooks::warn_of_skipped(&hooks::due(stored_pods, &restored, |_| false)))?;
        if restored.last() == Some(&transfer.volume) {
            restore.record_filled(transfer.volume.name())?;
        }
    }
    Ok(restored)
}

/// Gives one lost volume (its node is deleted or lacks its directory) its files from the origin that `transfer` names,
/// and points its PersistentVolume to the new directory if that has changed. Adds the volume to `restored` if it has
/// got the backup's files.
fn mend(
    restore: &Restore<'_>,
    transfer: &Transfer,
    stored_pods: &[Pod],
    restored: &mut Vec<Volume>,
) -> Result<()> {
    let api = restore.api;
    let Transfer { volume, origin, node } = transfer;
    let stays = node.name() == volume.node();

    let stored = restore.source.workloads()?.iter().map(|workload| &workload.pod);
    images::import(restore, node.name(), stored.filter(|pod| pod.namespace() == volume.claim().0));

    let placed = match origin {
        Origin::Trash => {
            LocalVolumes::restore(api, node.name(), volume.directory()).wait()?;
            say!("took {volume} from the trash of {}, whose files are newer than the backup", volume.node());
            return Ok(());
        }
        Origin::Directory(path) => {
            say!("{volume} gets the directory {path}, which {} has already", node.name());
            return point_to(restore, transfer, volume.placed(node, Path::new(path)), stored_pods);
        }
        Origin::Empty => Some(create_empty(api, transfer)?),
        Origin::Backup(saved) => {
            // The init hook of a pod with several volumes runs before the first of them is restored.
            let mut returning = hooks::due(stored_pods, std::slice::from_ref(volume), |_| false);
            returning.retain(|pod| !restored.iter().any(|earlier| earlier.is_used_by(pod)));
            hooks::run_init(restore, node.name(), &returning);

            let copy = execute::copy_for(restore, transfer).context("the backup lacks a volume")?;
            let directory =
                if stays { volume.directory().to_owned() } else { plan::directory_for(volume, saved) };
            restore.send(copy, volume, node, &directory)?.inspect(|_| restored.push(volume.clone()))
        }
    };

    let Some(mut placed) = placed.filter(|_| !stays) else { return Ok(()) };
    ensure!(api.node(volume.node())?.is_none(), "node {} has come back, and keeps {volume}", volume.node());
    placed.0.annotate(LEFT_BEHIND, Some(&format!("{}:{}", volume.node(), volume.path())));
    say!("if {} still has its disk, newer files of {volume} stay there in {}", volume.node(), volume.path());
    point_to(restore, transfer, placed, stored_pods)
}

/// Creates an empty directory for a lost volume that opts out of backups. Returns the volume with its new location.
fn create_empty(api: &Connection, transfer: &Transfer) -> Result<Volume> {
    let Transfer { volume, node, .. } = transfer;
    let mut route =
        format!("{}?size={}", LocalVolumes::route(node.name(), volume.directory())?, volume.capacity());
    if let Some(root) = volume.annotation(recovery::roots::NODE_PATH) {
        route += &format!("&nodePath={}", client::path::query_value(root));
    }

    let created: ListedDirectory = api.request(http::Method::PUT, &route, None).wait()?;
    let path = Path::new(&created.path);
    ensure!(
        path.ends_with(volume.directory()),
        "node {} has made another directory than that of {volume}",
        node.name()
    );
    say!("{volume} starts empty, because it opts out of backups");
    Ok(volume.placed(node, path))
}

/// Replaces the PersistentVolume of `transfer` with `placed`, which has the new node and directory. Also replaces the
/// pods that wait for the volume on its former node.
fn point_to(restore: &Restore<'_>, transfer: &Transfer, placed: Volume, stored_pods: &[Pod]) -> Result<()> {
    let Restore { api, lock, .. } = *restore;
    let volume = &transfer.volume;
    let is_node_gone = api.node(volume.node())?.is_none();

    let mut stranded = api.list_all::<Pod>().wait()?;
    stranded.retain(|pod| volume.is_used_by(pod) && pod.is_on(volume.node()));
    let known = stranded.iter().chain(stored_pods.iter().filter(|_| is_node_gone));
    let mut pods: Vec<Pod> =
        known.filter(|pod| volume.is_used_by(pod) && pod.controller().is_none()).cloned().collect();
    pods.order_by(|a, b| a.name().cmp(b.name()));
    pods.dedup_by(|a, b| a.name() == b.name());

    // Without a node, no kubelet will confirm that the pods have ended.
    stranded.iter().try_for_each(|pod| delete_pod(api, pod, is_node_gone.then_some(0)))?;
    Rebinding { part_of: restore.entry_id(), volumes: vec![placed], pods, ..Rebinding::default() }
        .save(api, lock)?;
    rebind::complete(api, lock)?;

    let unpinned: Vec<Pod> =
        stored_pods.iter().filter(|pod| !recovery::projects::is_service(pod)).cloned().collect();
    rebind::warn_of_obstacles(volume, &unpinned, &transfer.node);
    Ok(())
}
