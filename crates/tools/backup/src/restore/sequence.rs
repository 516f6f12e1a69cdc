//! The one sequence of steps that carries out a [`Plan`].
//!
//! Every step can be repeated, so the same command continues a restore that was interrupted anywhere.

use anyhow::Result;
use recovery::mounts::Holder;
use recovery::rebind;
use recovery::typed::Pod;
use recovery::values::Live;
use recovery::volumes::Volume;
use recovery::wait::Wait;

use super::execute::{self, Arrivals};
use super::images::Pins;
use super::in_place::{self, Target};
use super::plan::in_place::{InPlace, Purpose};
use super::plan::{Creates, Plan};
use super::request::Subject;
use super::source::Restore;
use super::{creation, hooks, images, lost_nodes, marker, mending, mounted, proposal};

/// How many objects a restore has changed.
#[derive(Default)]
pub struct Counts {
    pub created: usize,
    /// The number of Secrets and ConfigMaps that have got other values.
    pub replaced: usize,
}

/// Carries out a plan that the user has approved, or that has nothing to do. The `holders` keep the places of
/// [`Plan::in_place`] mounted.
///
/// The caller opens the journal's entry if it has more work for it, and must do so if the plan both restores in place
/// and creates.
pub fn run(restore: &Restore<'_>, plan: &Plan, holders: Vec<Holder<'_>>) -> Result<Counts> {
    if let Some(part) = &plan.in_place {
        restore_in_place(restore, part, holders)?;
    }
    if plan.creates == Creates::Nothing {
        return Ok(Counts::default());
    }

    let refills = creation::refills(restore, plan)?;
    refills.iter().try_for_each(|target| target.verify(&in_place::everything(), restore.request))?;

    // Only its mount shows whether a CSI or NFS volume needs files.
    let has_work = !plan.steps().is_empty() || !plan.mounted.is_empty();
    restore.in_entry(restore.extent(has_work), || create(restore, plan, &refills))
}

/// Gives the existing places their saved files, and the Secrets that go with them their saved values.
fn restore_in_place(restore: &Restore<'_>, plan: &InPlace, holders: Vec<Holder<'_>>) -> Result<()> {
    in_place::verify(restore, plan)?;

    let write = || {
        if plan.is_empty() {
            return Ok(());
        }
        in_place::stop_pods(restore, plan)?.finish()?;
        drop(holders);
        Ok(plan.values.restart(restore.api, restore.check).wait()?)
    };

    // The step of an undo is its own entry.
    match plan.purpose {
        Purpose::Restore => {
            restore.in_entry(restore.extent_of_roots(plan.roots().into_iter(), !plan.is_empty())?, write)?
        }
        _ => write()?,
    }
    Ok(plan.values.check(restore.api).wait()?)
}

/// Replaces values, gives the missing places their files, creates the objects, and runs the hooks.
fn create(restore: &Restore<'_>, plan: &Plan, refills: &[Target<'_>]) -> Result<Counts> {
    let Restore { config, api, request, .. } = *restore;
    let pods = &plan.pods;

    // A whole cluster has its workloads already, and their pods wait for the files.
    let pins = if request.is_whole_cluster() { images::settle_live(restore, plan)? } else { Pins::default() };

    let mut before = hooks::Before::read(api)?;
    let postponed = execute::begin(restore, plan)?;

    let Arrivals { objects, created, volumes: mut restored, refilled, pods: returning } =
        match request.subject {
            Subject::LostVolumes => Arrivals::default(),
            Subject::WholeCluster { .. } => {
                marker::release_occupied_paths(config, api, plan)?;
                let mut arrivals = lost_nodes::give_up(restore, plan, pods, &before.pods)?;
                arrivals.objects.iter_mut().for_each(|pod| pins.apply(pod, &[]));
                arrivals
            }
            _ => creation::prepare(restore, plan, refills, &before.pods)?,
        };
    let returns = |pod: &Pod| returning.contains(&pod);
    before.recreated = refilled;
    restored.extend(mending::run(restore, plan, pods)?);

    // A whole cluster has its objects already. Its `objects` are only the pods of lost nodes, and `--partial` can do
    // without those.
    let recreated = match rebind::recreate(api, objects) {
        outcome if request.is_whole_cluster() => request.tolerate(outcome).map(Option::unwrap_or_default),
        outcome => outcome,
    };
    let recreated =
        recreated.inspect_err(|_| hooks::warn_of_skipped(&hooks::due(pods, &restored, returns)))?;

    restore.source.stopped.replace(plan.stopped().cloned().collect());
    execute::finish(restore, plan, postponed)?;
    images::import_for_pending(restore)?;
    mounted::restore(restore, &plan.mounted, pods, &mut restored, &mut before)?;
    let replaced_later = restore_values_of_mounts(restore, plan, &before.recreated)?;

    hooks::run_post(restore, &hooks::due(pods, &restored, returns), &restored, &before);
    plan.values.restart(api, restore.check).wait()?;
    Ok(Counts { created: created + recreated, replaced: plan.values.replaced() + replaced_later })
}

/// Plans and restores the values of the Secrets that go with the CSI and NFS volumes among `written`, the volumes whose
/// other files the restore has just replaced. They need a separate plan, because only a mount shows whether such a
/// volume gets the saved files. Returns how many objects have got other values.
fn restore_values_of_mounts(restore: &Restore<'_>, plan: &Plan, written: &[Volume]) -> Result<usize> {
    let claims =
        Vec::from_iter(written.iter().filter(|volume| volume.needs_mount()).map(|volume| volume.claim()));
    let api = restore.api;
    let live = Live::read(api, claims.iter().map(|(scope, _)| *scope).collect()).wait()?;

    let addition = plan.for_values_of_claims(&claims, &live);
    if addition.values.replaced() == 0 || !proposal::approve(restore.request, &addition)? {
        return Ok(0);
    }

    execute::begin(restore, &addition)?;
    addition.values.restart(api, restore.check).wait()?;
    addition.values.check(api).wait()?;
    Ok(addition.values.replaced())
}
