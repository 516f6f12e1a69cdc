//! The steps of a sequence that prepare for the objects of a namespace or an application.

use anyhow::{Context, Result};
use recovery::connection::Connection;
use recovery::executor::Stop;
use recovery::object::kind;
use recovery::rebind::{self, patch_claim};
use recovery::roots::Root;
use recovery::typed::{Node, Pod};
use recovery::volumes::{Volume, claims_of};
use recovery::wait::Wait;
use recovery::workloads::Workload;
use serde_json::{Value, json};

use super::execute::{self, Arrivals};
use super::images::Pins;
use super::in_place::{self, Target};
use super::plan::{Plan, Transfer};
use super::source::Restore;
use super::{hooks, images};

/// The volumes of the claims that were created again since the backup, each with the saved files that replace its own.
pub fn refills<'a>(restore: &Restore<'a>, plan: &Plan) -> Result<Vec<Target<'a>>> {
    let mut targets = Vec::new();
    for (saved, volume) in &plan.refills {
        let files = restore.source.copy_of(saved.place.name()).context("the backup lacks a volume")?.files();
        targets.push(Target::new(files, Root::Volume(volume.clone())));
    }
    Ok(targets)
}

/// Writes the files of the claims that are new or were created again, imports images, and runs init hooks. Returns the
/// objects that are to be created next. `earlier_pods` are the live pods from before the restore.
pub fn prepare<'a>(
    restore: &Restore<'_>,
    plan: &'a Plan,
    refills: &[Target<'_>],
    earlier_pods: &[Pod],
) -> Result<Arrivals<'a>> {
    let api = restore.api;
    let pods = &plan.pods;

    let refilled: Vec<Volume> = plan.refills.iter().map(|(_, volume)| volume.clone()).collect();
    let restarting = hooks::due(pods, &refilled, |_| false);
    if restarting.iter().any(|pod| hooks::init_pod(pod).is_some()) {
        prepare_workloads(restore, &plan.objects, &restarting, &[])?;
    }
    in_place::write(restore, refills, &in_place::everything(), Stop::AllPods)?;

    let mut volumes =
        create_volumes(restore, plan, pods).inspect_err(|_| hooks::warn_of_skipped(&restarting))?;
    let mut objects = plan.objects.clone();
    objects.extend(volumes.iter().map(|placed| placed.json().clone()));

    let mut absent = Vec::new();
    for pod in pods.iter().filter(|pod| claims_of(pod).next().is_none()) {
        if !earlier_pods.iter().any(|live| hooks::is_successor(live, pod)) && !has_controller(api, pod)? {
            absent.push(pod);
        }
    }
    let mut returning = hooks::due(pods, &volumes, |pod| absent.contains(&pod));
    returning.retain(|pod| !restarting.contains(pod));
    prepare_workloads(restore, &objects, &returning, &plan.new_volumes)?;

    let created = pin_images(restore, plan, &mut objects)?;
    volumes.extend_from_slice(&refilled);
    Ok(Arrivals { objects, created, volumes, refilled, pods: absent })
}

/// Sends the files of the new volumes to their nodes. Returns the PersistentVolumes to create for them.
fn create_volumes(restore: &Restore<'_>, plan: &Plan, pods: &[Pod]) -> Result<Vec<Volume>> {
    // Otherwise the provisioner could give such a claim an empty volume meanwhile.
    for claim in &plan.waiting_claims {
        let patch = json!({"spec": {"volumeName": claim.volume_name()}});
        patch_claim(restore.api, claim.key(), patch).with_context(|| {
            format!("cannot choose the volume of the claim {}. Repeat the command", claim.name())
        })?;
    }

    let mut placed = Vec::new();
    for transfer @ Transfer { volume, node, .. } in &plan.new_volumes {
        let Some(copy) = execute::copy_for(restore, transfer) else { continue };
        placed.extend(restore.send(copy, volume, node, &volume.new_directory(""))?);
        rebind::warn_of_obstacles(volume, pods, node);
    }
    Ok(placed)
}

/// Whether a saved pod has a controller of the API group `apps` or `batch` that exists in the cluster. If so, the
/// restore does not recreate that pod.
fn has_controller(api: &Connection, pod: &Pod) -> Result<bool> {
    let Some(owner) = pod.controller() else { return Ok(false) };
    let Some((group @ ("apps" | "batch"), "v1")) = owner.api_version.split_once('/') else {
        return Ok(false);
    };

    let resource = client::Resource::new(group, "v1", format!("{}s", owner.kind.to_lowercase()));
    Ok(api.find(&resource.object_path(Some(pod.namespace()), &owner.name)?).wait()?.is_some())
}

/// Imports the images of the workloads among `objects`, and runs the init hooks of the `returning` pods, which are
/// saved pods that are about to start again. The images go to the nodes of `new_volumes`, or to all ready nodes if
/// there are none or a returning pod has no claim.
fn prepare_workloads(
    restore: &Restore<'_>,
    objects: &[Value],
    returning: &[&Pod],
    new_volumes: &[Transfer],
) -> Result<()> {
    let workloads = Workload::among(objects)?;
    let mut nodes: Vec<String> = new_volumes.iter().map(|transfer| transfer.node.name().to_owned()).collect();
    // A pod without volumes may start on any node.
    if nodes.is_empty() || returning.iter().any(|pod| claims_of(pod).next().is_none()) {
        let all = restore.api.list_all::<Node>().wait()?;
        nodes.extend(all.iter().filter(|node| node.is_ready()).map(|node| node.name().to_owned()));
    }
    for node in nodes.iter().collect::<std::collections::BTreeSet<_>>() {
        images::import(restore, node, workloads.iter().map(|workload| &workload.pod));
    }

    if returning.iter().any(|pod| hooks::init_pod(pod).is_some()) {
        create_credentials(restore, objects)?;
        hooks::run_init(restore, nodes.first().unwrap_or(&restore.config.node_name), returning);
    }
    Ok(())
}

/// Edits the workloads among `objects` that start on the backup's files, so that they run the backup's image digests
/// where a tag has moved. Returns how many objects it had to create in advance, to pull the images.
fn pin_images(restore: &Restore<'_>, plan: &Plan, objects: &mut [Value]) -> Result<usize> {
    let mut workloads = Workload::among(objects)?;
    workloads.retain(|workload| plan.gives_saved_images(&workload.object));
    if !Pins::are_possible(plan, &workloads) {
        return Ok(0);
    }

    let created = create_credentials(restore, objects)?;
    let pins = Pins::find(restore, plan, &workloads)?;
    for object in objects.iter_mut().filter(|object| plan.gives_saved_images(object)) {
        pins.apply(object, &workloads);
    }
    Ok(created)
}

/// Creates the Namespace, ServiceAccounts, Roles, RoleBindings, Secrets and NetworkPolicies among `objects`, except for
/// those with an owner. A pod that runs before the workloads, for a hook or an image pull, needs them. Returns how many
/// objects were created.
fn create_credentials(restore: &Restore<'_>, objects: &[Value]) -> Result<usize> {
    let kinds = ["Namespace", "ServiceAccount", "Role", "RoleBinding", "Secret", "NetworkPolicy"];
    let needed = objects
        .iter()
        .filter(|object| kinds.contains(&kind(object).1) && recovery::object::owners(object).is_empty());
    rebind::recreate(restore.api, needed.cloned())
}
