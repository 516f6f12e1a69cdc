//! Restores the volumes whose claims exist and whose files do not: their Node was deleted, or lacks their directory.

use std::path::Path;

use anyhow::{Result, ensure};
use api::value::Read as _;
use serde_json::Value;

use super::source::{Restore, Transfer};
use super::{hooks, images};
use crate::api::{Api, NODES, PODS, VOLUMES, controller, is_ready, name, namespace};
use crate::output::say;
use crate::rebind::{self, Journal};
use crate::volumes::{LEFT_BEHIND, Volume, is_being_reclaimed, short_hash};

#[derive(Default)]
pub struct Plan<'a> {
    /// The largest comes first.
    pub lost: Vec<Transfer<'a>>,
    /// Sentences about volumes that may be lost, and are not restored.
    pub unresolved: Vec<String>,
    /// Whether any of those is one that backups cover.
    pub is_incomplete: bool,
}

pub fn restore_all(restore: &Restore<'_>) -> Result<()> {
    let plan = plan(restore, |_| true)?;
    let pods = restore.source.pods()?;
    restore.verify(&plan.lost)?;

    let before = hooks::Before::read(restore.api)?;
    let restored = execute(restore, &plan, &pods)?;
    images::restore_for_pending(restore)?;
    hooks::run_post(restore.api, &hooks::due(&pods, &restored, |_| false), &restored, &before)?;

    if plan.lost.is_empty() && plan.unresolved.is_empty() {
        say!(
            "no volume is lost, and nothing was changed. To bring back objects or earlier files, see --namespace and --into"
        );
    }
    ensure!(
        plan.unresolved.is_empty(),
        "some volumes were not restored:\n  {}",
        plan.unresolved.join("\n  ")
    );
    Ok(())
}

/// Finds the lost ones among the `wanted` volumes.
pub fn plan<'a>(restore: &Restore<'a>, wanted: impl Fn(&Volume) -> bool) -> Result<Plan<'a>> {
    let Restore { api, source, .. } = *restore;
    let mut plan = Plan::default();
    for volume in api
        .list(VOLUMES)?
        .iter()
        .filter(|volume| !is_being_reclaimed(volume))
        .filter_map(Volume::of)
        .filter(wanted)
    {
        let node = api.node(volume.node())?;
        if let Some(node) = &node {
            let ask = || {
                ensure!(is_ready(node), "its node is not Ready");
                Ok(volume_copy::client::exists(api.connect(name(node))?, Path::new(volume.path()))?)
            };
            match ask() {
                Ok(false) => {}
                Ok(true) => continue,
                Err(error) => {
                    let remedy = format!(
                        "If that machine is lost, run kubectl delete node {}, and repeat the restore",
                        name(node)
                    );
                    plan.unresolved.push(format!("{volume}: {error:#}. {remedy}"));
                    plan.is_incomplete = true;
                    continue;
                }
            }
        }

        let Some(copy) = source.copy_of(volume.name()) else {
            plan.is_incomplete |= source.index.missing.iter().any(|missing| missing.name() == volume.name());
            plan.unresolved.push(format!(
                "{volume} is not in the backup. For an empty volume, delete the claim and create it again"
            ));
            continue;
        };
        // On a node that runs, it stays beside the other volumes of its pods.
        let target = node.map_or_else(|| restore.target(volume.node()), Ok)?;
        plan.lost.push((volume, copy, target));
    }
    plan.lost.sort_by_key(|(_, copy, _)| std::cmp::Reverse(copy.saved.content.bytes));
    Ok(plan)
}

/// `stored_pods` are those of the backup: a pod without a controller is deleted with its Node. Returns the volumes that
/// have got the backup's files.
pub fn execute(restore: &Restore<'_>, plan: &Plan<'_>, stored_pods: &[Value]) -> Result<Vec<Volume>> {
    let mut restored = Vec::new();
    send_all(restore, plan, stored_pods, &mut restored)
        .inspect_err(|_| hooks::warn_of_skipped(&hooks::due(stored_pods, &restored, |_| false)))?;
    Ok(restored)
}

fn send_all(
    restore: &Restore<'_>,
    plan: &Plan<'_>,
    stored_pods: &[Value],
    restored: &mut Vec<Volume>,
) -> Result<()> {
    let Restore { api, lock, .. } = *restore;
    for (volume, copy, node) in &plan.lost {
        // The init hook of a pod with several volumes runs before the first of them returns.
        let mut returning = hooks::due(stored_pods, std::slice::from_ref(volume), |_| false);
        returning.retain(|pod| !restored.iter().any(|earlier| earlier.is_used_by(pod)));
        let neighbours = restore
            .source
            .workloads()?
            .iter()
            .filter(|workload| namespace(workload) == copy.saved.volume.claim().0);
        images::restore(restore, name(node), &neighbours.collect::<Vec<_>>());

        if name(node) == volume.node() {
            // Such a pod is not stopped, because the files that it has open may be newer than the backup.
            for pod in api.list(PODS)?.iter().filter(|pod| volume.is_used_by(pod)) {
                if pod
                    .list("status.containerStatuses")
                    .iter()
                    .any(|status| status["state"]["running"].is_object())
                {
                    say!(
                        "warning: if the pod {} still runs on the lost directory of {volume}, replace that pod",
                        name(pod)
                    );
                }
            }
            if !take_from_trash(api, volume)? {
                hooks::run_init(restore, name(node), &returning)?;
                restored.extend(restore.send(copy, volume, node, volume.directory())?);
            }
            continue;
        }

        let suffix = format!("-{}", &short_hash(&[&copy.backup.name, volume.path()])[..6]);
        // A node that has the lost one's disk has newer files than the backup.
        let has_original =
            volume_copy::client::exists(api.connect(name(node))?, &Path::new("/").join(volume.directory()))?;
        let directory =
            if has_original { volume.directory().to_owned() } else { volume.new_directory(&suffix) };
        let Some(mut placed) = restore.send(copy, volume, node, &directory)? else {
            continue;
        };
        if !has_original {
            hooks::run_init(restore, name(node), &returning)?;
            placed.0["metadata"]["annotations"][LEFT_BEHIND] =
                format!("{}:{}", volume.node(), volume.path()).into();
        }
        ensure!(
            api.node(volume.node())?.is_none(),
            "node {} has come back, and keeps {volume}",
            volume.node()
        );

        let mut stranded = api.list(PODS)?;
        stranded.retain(|pod| volume.is_used_by(pod) && pod["spec"]["nodeName"] == volume.node());
        let bare = stranded
            .iter()
            .chain(stored_pods)
            .filter(|pod| volume.is_used_by(pod) && controller(pod).is_none());
        let mut pods: Vec<Value> = bare.cloned().collect();
        pods.sort_by(|a, b| name(a).cmp(name(b)));
        pods.dedup_by(|a, b| name(a) == name(b));
        // No kubelet will confirm their end.
        stranded.iter().try_for_each(|pod| api.delete_pod(pod, Some(0)))?;

        Journal { volumes: vec![placed], released: Vec::new(), pods }.save(api, lock)?;
        rebind::complete(api, lock)?;
        if !has_original {
            say!(
                "if {} still has its disk, newer files of {volume} stay there in {}",
                volume.node(),
                volume.path()
            );
            restored.push(volume.clone());
        }
        rebind::warn_of_obstacles(volume, stored_pods, node);
    }
    Ok(())
}

/// Brings a volume back from its node's trash, if that has it.
fn take_from_trash(api: &Api, volume: &Volume) -> Result<bool> {
    let path = format!("{NODES}/{}/proxy/localVolumes", volume.node());
    let is_in_trash =
        api.require(&path)?.list("trash").iter().any(|entry| entry["name"] == volume.directory());
    if is_in_trash {
        api.post(&format!("{path}/{}/restore", volume.directory()), &Value::Null)?;
        say!("took {volume} from the trash of {}, whose files are newer than the backup", volume.node());
    }
    Ok(is_in_trash)
}
