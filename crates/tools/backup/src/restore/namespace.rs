//! Restores the objects and files that a namespace lacks, or makes a copy of the namespace.

use anyhow::{Context, Result, anyhow, ensure};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use recovery::connection::Connection;
use recovery::executor::Stop;
use recovery::journal::Journal;
use recovery::object::{Id, kind};
use recovery::rebind;
use recovery::rebind::patch_claim;
use recovery::roots::Root;
use recovery::say;
use recovery::typed::{Node, Pod};
use recovery::values::Live;
use recovery::volumes::{Volume, claims_of};
use recovery::wait::Wait;
use recovery::workloads::Workload;
use serde_json::{Value, json};

use super::in_place::{self, Target, Writing};
use super::pins::Pins;
use super::plan::{self, Contents, Plan, Stored, Transfer};
use super::request::Subject;
use super::sequence::{self, Arrivals, Counts};
use super::source::{Restore, Source};
use super::{execute, hooks, images, isolation, mounted, older_images, role_bindings, survey};
use crate::files::Selection;

/// Restores the namespace that the request names: the objects and files that it lacks, a copy of it (`--into`), or only
/// the values of some Secrets and ConfigMaps (`--values-of`).
pub fn restore(restore: &Restore<'_>, cluster: &str) -> Result<()> {
    let Restore { source, request, .. } = *restore;
    let from = request.namespace.as_deref().unwrap_or_default();
    let mut objects = source.objects_of(from)?;
    if objects.is_empty() {
        return Err(explain_absence(source, from));
    }

    let mut contents = survey::contents(source);
    contents.narrow(from, &objects, request)?;

    if !request.consent.dry_run {
        restore.recall_readiness(&objects);
        restore.require_resources(&objects);
    }
    let omitted = role_bindings::omit_revoked(restore, &mut objects)?;
    let mut stored = Stored::new(objects, from, &contents, request)?;
    if request.is_isolated() {
        isolation::allow_api_servers(&mut stored.objects, &api_endpoints(restore.api)?);
    }

    let live = Live::read(restore.api, [stored.name.as_str()].into()).wait()?;
    if let Subject::Values(wanted) = &request.subject {
        return restore_values(restore, cluster, &Plan::of_values(&stored.objects, &live, wanted)?, wanted);
    }

    let mut creation = Creation::plan(restore, &contents, stored, &live)?;
    creation.plan.notes.extend(omitted);
    if !execute::approve(request.consent, cluster, &creation.plan)? {
        return Ok(());
    }

    let (Counts { created, replaced }, is_whole) = creation.carry_out(restore, cluster)?;
    let Creation { plan, stored, .. } = &creation;
    let has_storage = plan.restores_storage() || source.has_written_mounts.get();
    if created == 0 && replaced == 0 && !has_storage {
        let earlier = source.catalog.before_claims_were_recreated(source.backup, from);
        say!("{}", nothing_restored_message(&stored.name, earlier.map(|backup| backup.name.as_str())));
    } else {
        say!("{}", final_message(&stored.name, has_storage, created, replaced, is_whole));
    }
    Ok(())
}

/// A planned restore that creates the missing objects among some saved objects of a namespace, with their volumes and
/// host paths. Its plan is ready to be shown to the user.
pub struct Creation<'a> {
    pub plan: Plan,
    /// The saved objects, prepared for the namespace that gets them.
    stored: Stored,
    /// The volumes of claims that were created again since the backup, whose files are replaced with the saved files.
    refills: Vec<Target<'a>>,
}

impl<'a> Creation<'a> {
    /// Plans the creation of the `stored` objects and their storage, and checks that the plan can be carried out.
    /// `live` has the namespace's present Secrets and ConfigMaps.
    pub fn plan(
        restore: &Restore<'a>,
        contents: &Contents,
        mut stored: Stored,
        live: &Live,
    ) -> Result<Creation<'a>> {
        let Restore { source, request, .. } = *restore;
        let releases = recovery::helm::omit_installed_releases(&mut stored.objects, &live.objects);

        let facts = survey::facts(restore, contents, Some(&stored), Vec::new())?;
        let mut plan = plan::decide(contents, &facts, Some(&stored), request)?;
        ensure!(
            source.backup.is_of_whole_cluster() || plan.unresolved.is_empty(),
            "nothing was changed, because backup {} has only one application's files, and the namespace needs more:\n  {}",
            source.backup.name,
            plan.unresolved.join("\n  ")
        );

        older_images::settle_namespace(restore, contents, &facts, &mut plan)?;
        plan.notes.extend(releases);
        plan.add_values(&stored.pods, live, &contents.backup, request);

        let refills = refills(restore, &plan)?;
        mounted::check(restore, &plan.mounted)?;
        plan.warnings.extend(restore.backup_warning());
        Ok(Creation { plan, stored, refills })
    }

    /// Carries out the plan, which the user has approved. Returns the numbers of created and changed objects, and
    /// whether the restore is complete (true) or only partial (false).
    pub fn carry_out(&self, restore: &Restore<'_>, cluster: &str) -> Result<(Counts, bool)> {
        let Creation { plan, stored, refills } = self;
        refills.iter().try_for_each(|target| target.verify(&in_place::everything(), restore.request))?;
        let counts = sequence::run(restore, cluster, plan, &stored.pods, |earlier_pods| {
            prepare(restore, plan, refills, stored, earlier_pods)
        })?;

        Ok((counts, execute::check_files(restore, plan)?))
    }
}

/// The addresses and the port on which the API servers listen.
fn api_endpoints(api: &Connection) -> Result<Vec<EndpointSlice>> {
    Ok(api.find_object(Some("default"), "kubernetes").wait()?.into_iter().collect())
}

/// Builds the error for a backup that lacks the namespace `scope`. The error names the newest backup that has it.
fn explain_absence(source: &Source<'_>, scope: &str) -> anyhow::Error {
    let absence = format!("backup {} has no namespace {scope}", source.backup.name);
    terminal::note!("{absence}; looking in the other backups");

    match source.other_with(scope) {
        Some(other) if other.lineage.root() == source.backup.lineage.root() => {
            anyhow!("{absence}. The newest backup that has it is {}", other.name)
        }
        Some(other) => {
            anyhow!("{absence}. The newest backup that has it is {}, of another cluster", other.name)
        }
        None => anyhow!("{absence}, and no other readable backup has it"),
    }
}

/// Asks for consent to a `plan` that only gives Secrets and ConfigMaps their saved values, and carries it out. `names`
/// are the values of `--values-of`.
fn restore_values(restore: &Restore<'_>, cluster: &str, plan: &Plan, names: &[String]) -> Result<()> {
    if !execute::approve(restore.request.consent, cluster, plan)? {
        return Ok(());
    }

    restore.in_entry(restore.extent(!plan.values.is_empty()), || {
        if plan.values.is_empty() {
            return Ok(());
        }

        // This job writes no files. It records the replaced values, so that an undo can restore them.
        let mut work = in_place::work(restore, &[], &Selection::default(), Stop::NoPods);
        work.job.values = plan.values.in_journal();
        Writing::begin(restore, work, &[], &Selection::default())?.finish()?;

        execute::begin(restore, plan)?;
        plan.values.offer_undo_commands(restore.check);
        Ok(plan.values.restart(restore.api, restore.check).wait()?)
    })?;

    if plan.values.is_empty() {
        say!("nothing was changed, because the values are the saved ones already");
        return Ok(());
    }

    execute::check_files(restore, plan)?;
    say!("restored the values of {}", terminal::names(names));
    Ok(())
}

/// Returns the volumes of the claims that were created again since the backup, each with the saved files that replace
/// its own. Fails unless those files fit.
fn refills<'a>(restore: &Restore<'a>, plan: &Plan) -> Result<Vec<Target<'a>>> {
    let journal = Journal::load(restore.api)?;
    let mut targets = Vec::new();
    for (saved, volume) in &plan.refills {
        ensure!(
            journal.unfinished(volume.name()).is_none_or(|begun| begun.paths.is_empty()),
            "a restore of some files of {volume} is unfinished. Repeat that first, with --claim and --path"
        );

        let copy = restore.source.copy_of(saved.place.name()).context("the backup lacks a volume")?;
        let target = Target {
            files: copy.files(restore.source.restic),
            root: Root::Volume(volume.clone()),
            occupant: None,
        };

        let compared =
            target.files.compare(&target.destination(restore, restore.keeping()?), &in_place::everything());
        compared.with_context(|| format!("cannot restore {volume}"))?;
        targets.push(target);
    }
    Ok(targets)
}

/// The message for a restore that found nothing missing in the namespace `scope`. `earlier` names the newest backup
/// before the restored one in which a claim had a different volume than in the restored one, if there is such a backup.
fn nothing_restored_message(scope: &str, earlier: Option<&str>) -> String {
    let other_backup = match earlier {
        Some(name) => format!(
            "Its claims were created again after backup {name}. For that one's files, name it instead"
        ),
        None => format!(
            "If this backup was made after the loss, name an earlier one from: {}",
            application::advice::isopod("backup list")
        ),
    };
    format!(
        "nothing was changed in the namespace {scope}, whose objects exist. For earlier files, add --claim NAME \
         or --bind-mount PATH, and for single ones also --path. {other_backup}"
    )
}

/// The final message of a namespace's restore. `has_storage` is true if files were restored, and `is_whole` is false if
/// the restore was only partial.
fn final_message(scope: &str, has_storage: bool, created: usize, replaced: usize, is_whole: bool) -> String {
    let changed = if replaced == 0 { "none".to_owned() } else { replaced.to_string() };
    let extent = if is_whole { "" } else { " in part" };
    let files = if has_storage { "wrote files, " } else { "" };
    format!(
        "restored the namespace {scope}{extent}: {files}created {created} objects, and changed {changed} that existed"
    )
}

/// Writes the files of the claims that are new or were created again, imports images, and runs init hooks. Returns the
/// objects that are to be created next. `earlier_pods` are the live pods from before the restore.
fn prepare<'a>(
    restore: &Restore<'_>,
    plan: &Plan,
    refills: &[Target<'_>],
    stored: &'a Stored,
    earlier_pods: &[Pod],
) -> Result<Arrivals<'a>> {
    let api = restore.api;
    let pods = &stored.pods;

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

    let created = pin_images(restore, plan, &mut objects, pods)?;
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
        images::restore(restore, node, workloads.iter().map(|workload| &workload.pod));
    }

    if returning.iter().any(|pod| hooks::init_pod(pod).is_some()) {
        create_credentials(restore, objects)?;
        hooks::run_init(restore, nodes.first().unwrap_or(&restore.config.node_name), returning);
    }
    Ok(())
}

/// Edits the workloads among `objects` that start on the backup's files, so that they run the backup's image digests
/// where a tag has moved. Returns how many objects it had to create in advance, to pull the images.
fn pin_images(restore: &Restore<'_>, plan: &Plan, objects: &mut [Value], pods: &[Pod]) -> Result<usize> {
    let mut workloads = Workload::among(objects)?;
    workloads.retain(|workload| plan.on_saved_files.contains(&Id::of(&workload.object)));
    if !Pins::are_possible(pods, &workloads) {
        return Ok(0);
    }

    let created = create_credentials(restore, objects)?;
    let pins = Pins::find(restore, pods, &workloads, &[])?;
    for object in objects.iter_mut().filter(|object| plan.on_saved_files.contains(&Id::of(object))) {
        pins.apply(std::slice::from_mut(object), &workloads);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_brings_nothing_back_says_so_and_names_the_option_for_files() {
        let said = nothing_restored_message("blog", None);

        assert!(!said.contains("restored") && said.contains("--claim"), "{said}");
        assert!(nothing_restored_message("blog", Some("0102-ab")).contains("after backup 0102-ab"));
        assert!(
            final_message("blog", true, 0, 0, true).starts_with("restored the namespace blog: wrote files")
        );
    }
}
