//! Restores the volumes whose claims exist and whose files do not: their Node was deleted, or lacks their directory.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use erased::Sort;
use recovery::connection::Connection;
use recovery::local_volumes::{ListedDirectory, LocalVolumes};
use recovery::pods::delete_pod;
use recovery::rebind::{self, Journal};
use recovery::say;
use recovery::typed::{Namespace, Pod};
use recovery::volumes::{LEFT_BEHIND, Volume};
use recovery::wait::Wait;

use super::plan::{self, Origin, Transfer};
use super::source::Restore;
use super::{execute, hooks, images, mounted, survey};

pub fn restore_all(restore: &Restore<'_>, cluster: &str) -> Result<()> {
    let Restore { api, source, request, .. } = *restore;
    let contents = survey::contents(source);
    let mut plan =
        plan::decide(&contents, &survey::facts(restore, &contents, None, Vec::new())?, None, request)?;
    mounted::check(restore, &plan.mounted)?;
    plan.warnings.extend(restore.backup_warning());
    if !execute::approve(request.consent, cluster, &plan)? {
        return Ok(());
    }

    let is_affected = |scope: &str| {
        plan.lost_volumes.iter().any(|lost| lost.volume.claim().0 == scope)
            || plan.mounted.iter().any(|claim| claim.is_held && claim.namespace == scope)
            || plan.moved_projects.iter().any(|(project, _)| project == scope)
            || contents
                .paths_in(scope)
                .any(|saved| plan.paths.iter().any(|(written, _)| written.place == saved.place))
    };
    for namespace in
        api.list_all::<Namespace>().wait()?.iter().filter(|namespace| is_affected(namespace.name()))
    {
        restore.check.cover(namespace.name()).wait()?;
    }

    let pods = source.pods()?;
    let mut before = hooks::Before::read(api)?;
    let postponed = execute::begin(restore, &plan)?;
    let mut restored = execute::mend_volumes(restore, &plan, &pods)?;
    execute::finish(restore, &plan, postponed)?;
    images::restore_for_pending(restore)?;
    mounted::restore(restore, cluster, &plan.mounted, &pods, &mut restored, &mut before)?;
    hooks::run_post(restore, &hooks::due(&pods, &restored, |_| false), &restored, &before);

    if execute::check_files(restore, &plan)? && plan.steps().is_empty() && !source.has_written_mounts.get() {
        say!(
            "no volume is lost, and nothing was changed. To bring back objects or earlier files, see --namespace and --claim"
        );
    }
    Ok(())
}

/// `stored_pods` are those of the backup: a pod without a controller is deleted with its Node. Returns the volumes that
/// have got the backup's files.
pub fn execute(restore: &Restore<'_>, lost: &[Transfer], stored_pods: &[Pod]) -> Result<Vec<Volume>> {
    let mut restored = Vec::new();
    for transfer in lost {
        mend(restore, transfer, stored_pods, &mut restored)
            .inspect_err(|_| hooks::warn_of_skipped(&hooks::due(stored_pods, &restored, |_| false)))?;
    }
    Ok(restored)
}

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
    images::restore(restore, node.name(), stored.filter(|pod| pod.namespace() == volume.claim().0));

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
            // The init hook of a pod with several volumes runs before the first of them returns.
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

/// Replaces the PersistentVolume, and the pods that wait for it on its former node.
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

    // Without a node, no kubelet will confirm their end.
    stranded.iter().try_for_each(|pod| delete_pod(api, pod, is_node_gone.then_some(0)))?;
    Journal { volumes: vec![placed], pods, ..Journal::default() }.save(api, lock)?;
    rebind::complete(api, lock)?;

    let unpinned: Vec<Pod> =
        stored_pods.iter().filter(|pod| !recovery::projects::is_service(pod)).cloned().collect();
    rebind::warn_of_obstacles(volume, &unpinned, &transfer.node);
    Ok(())
}
