//! Takes the first and last steps of a plan for `sequence`, and checks the outcome. The user may have taken long to
//! confirm the plan, so each step checks the facts that it relies on.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use application::advice;
use recovery::executor::Stop;
use recovery::holds;
use recovery::projects;
use recovery::recreate::outcome;
use recovery::roots::{HostPath, Root};
use recovery::say;
use recovery::typed::Pod;
use recovery::volumes::Volume;
use recovery::wait::{Wait, wait_until};
use serde_json::Value;
use terminal::command;

use super::in_place::{self, Target};
use super::plan::{Plan, Transfer};
use super::project_folders::MissingFolders;
use super::source::{Restore, VolumeCopy};
use super::{occupied, survey};
use crate::files::Selection;

/// How long a restore waits for agents to admit host paths. An agent lets a server write to a host path only once a pod
/// on the agent mounts that path.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of the preparation that is specific to one kind of restore: the objects that are still to be created, and
/// the objects and volumes that are restored already. Host paths, the values of Secrets and ConfigMaps, and the volumes
/// of existing claims are not part of it, because the sequence restores those for every kind.
#[derive(Default)]
pub struct Arrivals<'a> {
    /// The objects to create, unless they exist, once all local volumes have their files.
    pub objects: Vec<Value>,
    /// How many Kubernetes objects the preparation has created already.
    pub created: usize,
    /// The volumes that have got the backup's files already.
    pub volumes: Vec<Volume>,
    /// The part of `volumes` whose claims had been created again since the backup, and had other files.
    pub refilled: Vec<Volume>,
    /// The saved pods that the restore recreates. Their post-restore hooks run even if the pods have no claims.
    pub pods: Vec<&'a Pod>,
}

/// The backup's copy of the files for the volume that `transfer` sets up on a node. `None` if the volume's files do not
/// come from a backup.
pub fn copy_for<'a>(restore: &Restore<'a>, transfer: &Transfer) -> Option<&'a VolumeCopy<'a>> {
    restore.source.copy_of(transfer.saved()?.place.name())
}

/// Reads the saved files of the `plan`'s new volumes, lost volumes and host paths, and fails if any is damaged, unless
/// `--partial` is set. A restore calls this if it changes something else before it carries out the plan.
pub fn verify(restore: &Restore<'_>, plan: &Plan) -> Result<()> {
    let Restore { source, request, .. } = *restore;
    let transfers = plan.new_volumes.iter().chain(&plan.lost_volumes);
    transfers
        .filter_map(|transfer| copy_for(restore, transfer))
        .try_for_each(|copy| source.verify(copy, request))?;

    for (saved, host) in &plan.paths {
        let files = source.copy_at(&saved.place)?.files();
        Target::new(files, Root::Host(host.clone())).verify(&Selection::default(), request)?;
    }
    Ok(())
}

/// Takes the first steps of the `plan`. It reads the saved files, so that a damaged repository changes nothing. Then it
/// replaces Secrets, makes pods wait for their host paths, and writes those paths.
///
/// Returns the host paths that are left for [`finish`], because an agent accepts a path only once one of its pods
/// mounts the path.
pub fn begin<'a>(restore: &Restore<'a>, plan: &Plan) -> Result<Vec<Target<'a>>> {
    let Restore { api, source, request, .. } = *restore;
    restore.lock.verify()?;

    let copies =
        plan.new_volumes.iter().chain(&plan.lost_volumes).filter_map(|transfer| copy_for(restore, transfer));
    // The first volume to be written is not read in advance. If its copy is damaged, the volume does not appear.
    for copy in copies.skip(usize::from(plan.paths.is_empty())) {
        source.verify(copy, request)?;
    }

    let mut targets = Vec::new();
    let mut postponed: Vec<Target<'_>> = Vec::new();
    for (saved, host) in &plan.paths {
        let target = Target {
            files: source.copy_at(&saved.place)?.files(),
            root: Root::Host(host.clone()),
            occupant: plan.displaced.get(host).cloned(),
        };
        target.verify(&Selection::default(), request)?;

        target.root.admit_if_local(restore.config.server())?;
        if host.node == restore.config.node_name {
            redeclare_project_file(restore, &saved.place)?;
        }

        let found = survey::host_path_state(api, host)?;
        let contains_it =
            |outer: &HostPath| outer.node == host.node && Path::new(&host.path).starts_with(&outer.path);
        ensure!(
            !found.exists || found.is_empty || found.is_held || plan.displaced.keys().any(contains_it),
            "{host} has got files meanwhile. Repeat the command"
        );

        // A path must not be written before the directory around it has been moved aside.
        let must_wait =
            postponed.iter().any(|outer| outer.occupant.is_some() && contains_it(&outer.root.location()));
        if found.is_admitted && !must_wait { targets.push(target) } else { postponed.push(target) }
    }

    if !plan.steps().is_empty() {
        restore.begin_changes()?;
    }
    restore.write_values(&plan.values)?;
    source.closing_advice.borrow_mut().extend(plan.next_step.clone());

    for (saved, host) in &plan.adopted {
        occupied::store_receipt(api, source.copy_at(saved)?, host)?;
    }
    plan.released.iter().try_for_each(|host| in_place::release_kept(api, host))?;
    for claim in plan.mounted.iter().filter(|claim| claim.is_held) {
        recovery::mounts::set_restoring(api, claim.key(), true)?;
    }
    for (host, hold) in &plan.holds {
        holds::set_on_path(api, &host.node, &host.path, *hold)?;
    }

    let folders = missing_folders(restore, plan);
    let written = in_place::write(restore, &targets, &Selection::default(), Stop::RunningPods);
    folders.give_to_owners();
    written.map(|()| postponed)
}

/// The folders of Compose projects that the `plan` is about to create on this machine.
fn missing_folders(restore: &Restore<'_>, plan: &Plan) -> MissingFolders {
    let is_allowed =
        |file: &&Path| file.parent().is_some_and(|folder| restore.request.allows(&folder.to_string_lossy()));
    let compose_files: Vec<&Path> = plan.compose_files.iter().map(Path::new).filter(is_allowed).collect();

    let local = plan.paths.iter().filter(|(_, host)| host.node == restore.config.node_name);
    MissingFolders::find(&compose_files, &Vec::from_iter(local.map(|(_, host)| Path::new(&host.path))))
}

/// Declares the `saved` path as a file of its Compose projects on this server, which may be a new machine. Later
/// backups then still include the file.
fn redeclare_project_file(restore: &Restore<'_>, saved: &HostPath) -> Result<()> {
    let entries = restore.source.index.inventory.iter().filter(|entry| entry.host.as_ref() == Some(saved));
    let mut namespaces = entries.flat_map(|entry| &entry.namespaces);
    namespaces
        .try_for_each(|scope| projects::declare_project_file(&restore.config.data_dir, scope, &saved.path))
}

/// Takes the steps of the `plan` that need the workloads to exist: updates the settings and nodes of Compose projects,
/// and writes the host paths that [`begin`] has `postponed`, once their agents admit them.
pub fn finish(restore: &Restore<'_>, plan: &Plan, mut postponed: Vec<Target<'_>>) -> Result<()> {
    let api = restore.api;
    if let Some((namespace, settings)) = &plan.project_settings {
        projects::store_settings(api, namespace, settings)?;
    }
    plan.moved_projects.iter().try_for_each(|(namespace, node)| projects::repin(api, namespace, node))?;

    let is_admitted = |Target { root, .. }: &Target<'_>| {
        let host = root.location();
        survey::host_path_state(api, &host).is_ok_and(|found| found.is_admitted)
    };
    let what = "pods on the agents ask for their host paths";
    if let Err(error) = wait_until(what, ADMISSION_TIMEOUT, || Ok(postponed.iter().all(is_admitted))) {
        say!("warning: {error:#}");
        // The pods of an occupied path are not held back, so nothing else would show that they have the wrong files.
        if let Some(Target { root, .. }) =
            postponed.iter().find(|target| target.occupant.is_some() && !is_admitted(target))
        {
            anyhow::bail!(
                "{root} still has other files than the backup. Start a pod that mounts it, and repeat the command"
            );
        }
        postponed.retain(is_admitted);
    }
    in_place::write(restore, &postponed, &Selection::default(), Stop::RunningPods)
}

/// Checks that all volumes and host paths of the `plan` have their files, and fails if not. With `--partial`, missing
/// files are only warnings.
///
/// Returns true if the restore is complete: no files are missing, no required hook has failed, and no workload was left
/// stopped.
pub fn check_files(restore: &Restore<'_>, plan: &Plan) -> Result<bool> {
    let Restore { api, source, request, .. } = *restore;
    let mut gaps = plan.gaps();
    gaps.extend(source.unwritten_mounts.take());

    let mut absent = BTreeSet::new();
    for Transfer { volume, .. } in plan.new_volumes.iter().chain(&plan.lost_volumes) {
        let live = api.find_object(None, volume.name()).wait()?.map(Volume);
        let has_directory = |live: Volume| {
            volume_copy::client::exists(api.connect(live.node()).ok()?, live.path().as_ref()).ok()
        };
        if live.and_then(has_directory) != Some(true) {
            gaps.push(format!("{volume} has no directory"));
            absent.insert(volume.name());
        }
    }

    for (_, host) in &plan.paths {
        let found = survey::host_path_state(api, host)?;
        gaps.extend((!found.exists || found.is_held).then(|| format!("{host} lacks its files")));
    }
    for (host, _) in &plan.kept {
        if survey::host_path_state(api, host)?.is_held {
            gaps.push(format!("pods wait for another restore of {host}. Repeat that one"));
        }
    }

    let mut claims = plan.claims.clone();
    claims.retain(|claim| !absent.contains(claim.volume_name()));
    let unbound = outcome::await_binding(api, &claims).wait()?;
    gaps.extend(unbound.iter().map(|id| format!("{id} is not bound to its volume")));
    if source.damaged.get() > 0 {
        gaps.push(format!(
            "damaged in the backup: {}",
            terminal::count(source.damaged.get() as usize, "file")
        ));
    }

    ensure!(gaps.is_empty() || request.partial, "some volumes were not restored:\n  {}", gaps.join("\n  "));
    gaps.iter().for_each(|gap| say!("warning: not restored: {gap}"));

    for pod in &plan.stale_pods {
        if api
            .refresh(pod)
            .wait()?
            .is_some_and(|live| !running_containers(&live).is_disjoint(&running_containers(pod)))
        {
            let deletion = pod
                .controller()
                .map(|_| advice::kubectl(command!("-n", pod.namespace(), "delete pod", pod.name())));
            say!(
                "Not ready: the pod {}/{} still runs on the lost directory. Save what it has open, and replace it{}",
                pod.namespace(),
                pod.name(),
                deletion.map(|command| format!(": {command}")).unwrap_or_default()
            );
        }
    }

    plan.values.check(api).wait()?;
    Ok(gaps.is_empty() && source.failed_hooks.borrow().is_empty() && plan.stopped().next().is_none())
}

/// The IDs of the pod's running containers.
fn running_containers(pod: &Pod) -> BTreeSet<&Option<String>> {
    pod.running_containers().map(|status| &status.container_id).collect()
}
