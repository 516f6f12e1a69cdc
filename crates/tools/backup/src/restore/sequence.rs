//! The one sequence of steps that carries out a [`Plan`]: for a namespace or its copy, for lost volumes, and for a
//! whole cluster.
//!
//! Every step can be repeated, so the same command continues a restore that was interrupted anywhere.

use anyhow::Result;
use recovery::rebind;
use recovery::typed::Pod;
use recovery::values::Live;
use recovery::volumes::Volume;
use recovery::wait::Wait;
use serde_json::Value;

use super::plan::Plan;
use super::source::Restore;
use super::{execute, hooks, images, mending, mounted};

/// The result of the preparation that is specific to one kind of restore: the objects that are still to be created, and
/// the objects and volumes that are restored already. Host paths, the values of Secrets and ConfigMaps, and the volumes
/// of existing claims are not part of it, because [`run`] restores those for every kind.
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

/// How many objects a restore has changed.
pub struct Counts {
    pub created: usize,
    /// The number of Secrets and ConfigMaps that have got other values.
    pub replaced: usize,
}

/// Carries out a plan that the user has approved, as one entry of the journal.
///
/// `cluster` is the cluster's name in questions to the user. `pods` are the pods in the backup. `prepare` is called
/// with the live pods from before the restore, and makes the changes that are specific to the caller's kind of restore.
pub fn run<'a>(
    restore: &Restore<'_>,
    cluster: &str,
    plan: &Plan,
    pods: &'a [Pod],
    prepare: impl FnOnce(&[Pod]) -> Result<Arrivals<'a>>,
) -> Result<Counts> {
    let Restore { api, request, .. } = *restore;
    // Only its mount shows whether a CSI or NFS volume needs files.
    let has_work = !plan.steps().is_empty() || !plan.mounted.is_empty();

    restore.in_entry(restore.extent(has_work), || {
        let mut before = hooks::Before::read(api)?;
        let postponed = execute::begin(restore, plan)?;

        let Arrivals { objects, created, volumes: mut restored, refilled, pods: returning } =
            prepare(&before.pods)?;
        let returns = |pod: &Pod| returning.contains(&pod);
        before.recreated = refilled;
        restored.extend(mending::run(restore, plan, pods)?);

        // A whole cluster has its objects already. Its `objects` are only the pods of lost nodes, and `--partial` can
        // do without those.
        let recreated = match rebind::recreate(api, objects) {
            outcome if request.is_whole_cluster() => request.tolerate(outcome).map(Option::unwrap_or_default),
            outcome => outcome,
        };
        let recreated =
            recreated.inspect_err(|_| hooks::warn_of_skipped(&hooks::due(pods, &restored, returns)))?;

        restore.source.stopped.borrow_mut().clone_from(&plan.stopped);
        execute::finish(restore, plan, postponed)?;
        images::restore_for_pending(restore)?;
        mounted::restore(restore, cluster, &plan.mounted, pods, &mut restored, &mut before)?;
        let replaced_later = restore_values_of_mounts(restore, cluster, plan, pods, &before.recreated)?;

        hooks::run_post(restore, &hooks::due(pods, &restored, returns), &restored, &before);
        plan.values.restart(api, restore.check).wait()?;
        Ok(Counts { created: created + recreated, replaced: plan.values.replaced() + replaced_later })
    })
}

/// Plans and restores the values of the Secrets that go with the CSI and NFS volumes among `written`, the volumes whose
/// other files the restore has just replaced. `pods` are the pods in the backup. They need a separate plan, because
/// only a mount shows whether such a volume gets the saved files. Returns how many objects have got other values.
fn restore_values_of_mounts(
    restore: &Restore<'_>,
    cluster: &str,
    plan: &Plan,
    pods: &[Pod],
    written: &[Volume],
) -> Result<usize> {
    let claims =
        Vec::from_iter(written.iter().filter(|volume| volume.needs_mount()).map(|volume| volume.claim()));
    let api = restore.api;
    let live = Live::read(api, claims.iter().map(|(scope, _)| *scope).collect()).wait()?;

    let addition = plan.for_values_of_claims(&claims, pods, &live);
    if addition.values.replaced() == 0 || !execute::approve(restore.request.consent, cluster, &addition)? {
        return Ok(0);
    }

    execute::begin(restore, &addition)?;
    addition.values.restart(api, restore.check).wait()?;
    addition.values.check(api).wait()?;
    Ok(addition.values.replaced())
}
