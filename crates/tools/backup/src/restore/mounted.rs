//! Gives CSI and NFS volumes their files. This is a restore's last step with files: the driver may be one of the
//! restored workloads, and the application's waiting pods decide where a new volume is made.
//!
//! The files of such a volume can be reached only while a pod mounts it. So the restore starts a pod for that purpose,
//! which is called a holder.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use application::advice;
use journal::Journal;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use recovery::connection::Connection;
use recovery::executor::Stop;
use recovery::holds;
use recovery::mounts::{self, Holder, MOUNT_TIMEOUT, Mount, best_user, sharing};
use recovery::rebind::{self, NewClaim, Rebinding};
use recovery::roots::Root;
use recovery::say;
use recovery::typed::{Claim, Lossless, PersistentVolume, Pod};
use recovery::volumes::{Volume, claims_of};
use recovery::wait::{Wait, wait_until};
use terminal::{Steps, WithoutTerminal, command};
use volume_copy::mounted::RESTORING;

use super::hooks;
use super::in_place::{self, Target};
use super::plan::mounted::{Action, MountedClaim, ask_for_new_volume};
use super::source::Restore;
use crate::files::{Destination, Keeping, Selection};

/// How long the restore waits in total for the applications' pods to get nodes, before it starts its own pods that
/// mount their volumes.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(20);

/// A mounted CSI or NFS volume that the restore has examined, and is going to write.
struct PendingWrite<'a> {
    claim: &'a MountedClaim,
    action: Action,
    target: Target<'a>,
    /// The pod that keeps the volume mounted until this value is dropped.
    _holder: Holder<'a>,
}

/// Checks in advance that the restore can write the CSI and NFS volumes for which it will make pods wait, and fails if
/// not. With `--partial` it only warns, except for claims of `--new-volume`. It changes nothing.
pub fn check(restore: &Restore<'_>, claims: &[MountedClaim]) -> Result<()> {
    for claim in claims.iter().filter(|claim| claim.is_held) {
        let outcome = check_claim(restore.api, claim);
        // No claim gives up its volume in vain, even in a partial restore.
        if claim.is_replaced {
            outcome?;
        } else {
            restore.request.tolerate(outcome)?;
        }
    }
    Ok(())
}

/// Fails if the pod that mounts the claim for the restore would not be admitted. For `--new-volume`, also fails if the
/// StorageClass is missing, or if the claim's pods cannot be stopped.
fn check_claim(api: &Connection, claim: &MountedClaim) -> Result<()> {
    let label = claim.label();
    Holder::check_admission(api, claim.key()).with_context(|| format!("cannot restore {label}"))?;
    if !claim.is_replaced {
        return Ok(());
    }

    let live = live_claim(api, claim)?;
    let class = live.class();
    ensure!(
        api.list_all::<Lossless<StorageClass>>().wait()?.iter().any(|known| known.name() == class),
        "{label} needs the StorageClass {class:?} for a new volume. Create it, and repeat the command"
    );

    let root = Root::Volume(claim.saved.place.clone());
    for pod in holds::users_of(api, &[&root])? {
        let Some(node) = pod.node() else { continue };
        ensure!(
            api.node(node)?.is_none_or(|node| node.is_ready()),
            "the pod {} uses {label} and cannot be stopped, because its node is not Ready. If that machine is lost, \
             run {}, and repeat the command",
            pod.name(),
            advice::kubectl(command!("delete node", node))
        );
    }
    Ok(())
}

/// Mounts the CSI and NFS volumes of the `claims`, and writes the saved files into the volumes that lack them. Adds the
/// written volumes to `restored`, for the hooks of the `stored_pods`. Volumes that are written only after a further
/// question to the user are also added to `before.recreated`.
///
/// One volume's failure does not stop the others. It is recorded in `restore.source.unwritten_mounts`, and reported at
/// the end.
pub fn restore(
    restore: &Restore<'_>,
    claims: &[MountedClaim],
    stored_pods: &[Pod],
    restored: &mut Vec<Volume>,
    before: &mut hooks::Before,
) -> Result<()> {
    let Restore { api, source, request, .. } = *restore;
    let fail = |claim: &MountedClaim, error: anyhow::Error| {
        source.unwritten_mounts.borrow_mut().push(format!("{}: {error:#}", claim.label()));
    };

    let journal = Journal::load(api)?;
    before.mounted = claims.iter().map(MountedClaim::label).collect();
    replace_claims(restore, claims)?;

    let mut holders = Vec::new();
    let scheduled_by = Instant::now() + SCHEDULING_TIMEOUT;
    for claim in claims {
        if is_known_to_have_files(api, claim, &journal).unwrap_or(false) {
            keep(api, claim)?;
            continue;
        }
        match start_holder(restore, claim, stored_pods, scheduled_by) {
            Ok(holder) => holders.push((claim, holder)),
            Err(error) => fail(claim, error),
        }
    }

    let deadline = Instant::now() + MOUNT_TIMEOUT.max(request.wait_timeout.unwrap_or_default());
    let mut pending = Vec::new();
    for (claim, holder) in holders {
        match examine(restore, claim, holder, deadline, &journal) {
            Ok(work) => pending.extend(work),
            Err(error) => fail(claim, error),
        }
    }

    // The first plan has announced only that empty volumes are filled before their pods start.
    let (announced, others): (Vec<PendingWrite<'_>>, Vec<PendingWrite<'_>>) =
        pending.into_iter().partition(|work| work.claim.is_held && work.action == Action::Fill);
    for work in announced {
        fill(restore, &work, stored_pods, restored).unwrap_or_else(|error| fail(work.claim, error));
    }

    match displace(restore, &others, stored_pods, restored) {
        Ok(written) => {
            restored.extend_from_slice(&written);
            before.recreated.extend(written);
        }
        Err(error) => others.iter().for_each(|work| fail(work.claim, anyhow::anyhow!("{error:#}"))),
    }
    Ok(())
}

fn live_claim(api: &Connection, claim: &MountedClaim) -> Result<Claim> {
    Ok(api.get_object(Some(&claim.namespace), &claim.name).wait()?)
}

/// Whether a running pod's mount shows that the claim's volume has its files, so that the restore need not start a pod
/// to mount it.
fn is_known_to_have_files(api: &Connection, claim: &MountedClaim, journal: &Journal) -> Result<bool> {
    if claim.is_held {
        return Ok(false);
    }

    let volume = api.get_object(None, live_claim(api, claim)?.volume_name()).wait()?;
    let Some(mount) = Mount::of_user(api, &Volume::stored(&volume))? else { return Ok(false) };
    Ok(claim.decide(&mount, journal.unfinished(mount.volume.name()))? == Action::Keep)
}

/// Tells the user that the claim keeps its present files, and lets the claim's pods start.
fn keep(api: &Connection, claim: &MountedClaim) -> Result<()> {
    say!(
        "{} keeps the files that its volume has. For the backup's, use {}",
        claim.label(),
        command!("--claim", claim.name)
    );
    mounts::set_restoring(api, claim.key(), false)
}

/// Starts the holder, a pod that mounts the claim's volume for the restore. First waits, at most until `scheduled_by`,
/// for one of the application's pods to get a node, which the holder then shares.
fn start_holder<'a>(
    restore: &Restore<'a>,
    claim: &MountedClaim,
    stored_pods: &[Pod],
    scheduled_by: Instant,
) -> Result<Holder<'a>> {
    let api = restore.api;

    // Without an application's pod, the scheduler places the holder alone.
    let stored_user = stored_pods.iter().find(|pod| claims_of(pod).any(|used| used == claim.key()));
    let _ =
        wait_until("its pods have a node", scheduled_by.saturating_duration_since(Instant::now()), || {
            let has_node = best_user(claim.key(), &api.list_in(&claim.namespace).wait()?).is_some();
            Ok((has_node || stored_user.is_none() || !claim.is_held)
                && mounts::has_default_account(api, &claim.namespace)?)
        });

    say!("mounting the volume of {}", claim.label());
    Holder::start(api, &live_claim(api, claim)?, None, stored_user)
        .map_err(|error| anyhow::anyhow!("{error:#}{}", claim.release_advice()))
}

/// Recreates the claims that `--new-volume` names and that still have their saved volume, so that their StorageClasses
/// give them new volumes. All claims are replaced at once, so that a pod with several claims is free to change its
/// node.
fn replace_claims(restore: &Restore<'_>, claims: &[MountedClaim]) -> Result<()> {
    let Restore { api, lock, .. } = *restore;
    let mut new_claims = Vec::new();
    let mut roots = Vec::new();
    for claim in claims.iter().filter(|claim| claim.is_replaced) {
        check_claim(api, claim)?;

        let old = mounts::claim_of(api, &claim.saved.place)?;
        let mut new = old.clone();
        new.edit(|claim| {
            let ObjectMeta { namespace, name, labels, annotations, owner_references, .. } =
                std::mem::take(&mut claim.metadata);
            claim.metadata = ObjectMeta {
                namespace,
                name,
                labels,
                annotations,
                owner_references,
                ..ObjectMeta::default()
            };
            claim.status = None;
        });
        ask_for_new_volume(&mut new);

        new_claims.push(NewClaim { replaces: old.uid().into(), claim: new });
        roots.push(Root::Volume(claim.saved.place.clone()));
    }
    if new_claims.is_empty() {
        return Ok(());
    }

    restore.begin_changes()?;
    let pods = holds::users_of(api, &Vec::from_iter(&roots))?;
    Rebinding { part_of: restore.entry_id(), claims: new_claims, ..Rebinding::for_pods(api, &pods)? }
        .save(api, lock)?;
    rebind::complete(api, lock)
}

/// Waits until the `holder` pod has mounted the claim's volume, and decides from the volume's contents whether it needs
/// the saved files. Returns the write to make, or `None` if the volume keeps its files.
fn examine<'a>(
    restore: &Restore<'a>,
    claim: &'a MountedClaim,
    holder: Holder<'a>,
    deadline: Instant,
    journal: &Journal,
) -> Result<Option<PendingWrite<'a>>> {
    let Restore { api, source, .. } = *restore;
    let live = live_claim(api, claim)?;
    let mount = holder.await_mount(deadline).map_err(|error| {
        let saved = &claim.saved.place;
        let is_replaceable = saved.is_provisioned() && live.volume_name() == saved.name();
        let other = is_replaceable
            .then(|| format!(". If the volume is lost for good, add {}", command!("--new-volume", saved)));
        anyhow::anyhow!("{error:#}. Repeat the restore once its storage works{}", other.unwrap_or_default())
    })?;

    let action = claim.decide(&mount, journal.unfinished(mount.volume.name()))?;
    let copy = source.copy_of(claim.saved.place.name()).context("the backup lacks a volume")?;
    let target = Target::new(copy.files(), Root::Volume(mount.volume.clone()));

    if action == Action::Compare {
        let changes = target
            .files
            .survey(&Destination::Node(api, &target.root, Keeping::Nowhere), &Selection::default())?;
        ensure!(
            !changes.has_other_content,
            "its share has other files than the backup, and may be a new one at the old address. Check them. For the \
             backup's, use {}{}",
            command!("--claim", claim.name),
            claim.release_advice()
        );
    }
    if matches!(action, Action::Keep | Action::Compare) {
        return keep(api, claim).map(|()| None);
    }

    ensure!(holds::outlasts_pods(&live), "the claim would be deleted as soon as its pods stop");

    if action == Action::Displace {
        let volumes = api.list_all::<PersistentVolume>().wait()?;
        if let Some(other) = volumes.iter().find(|other| sharing::shares_files(&mount.volume, other)) {
            anyhow::bail!(
                "it shares its files with {}. To replace them for both, stop that claim's pods, and use {}",
                Volume::stored(other),
                command!("--claim", claim.name)
            );
        }
    }

    Ok(Some(PendingWrite { claim, action, target, _holder: holder }))
}

/// Runs the init hooks of the saved pods that use these `volumes`. A pod's hook runs before the first of its volumes is
/// written, so a pod that uses an already `restored` volume is skipped.
fn run_init_hooks(restore: &Restore<'_>, volumes: &[Volume], stored_pods: &[Pod], restored: &[Volume]) {
    for pod in hooks::due(stored_pods, volumes, |_| false) {
        if let Some(volume) = volumes.iter().find(|volume| volume.is_used_by(pod))
            && !restored.iter().any(|earlier| earlier.is_used_by(pod))
        {
            hooks::run_init(restore, volume.node(), &[pod]);
        }
    }
}

/// Writes the saved files into a CSI or NFS volume that has no files of its own, and adds the volume to `restored`.
fn fill(
    restore: &Restore<'_>,
    work: &PendingWrite<'_>,
    stored_pods: &[Pod],
    restored: &mut Vec<Volume>,
) -> Result<()> {
    let volumes = Vec::from_iter(work.target.root.volume().cloned());
    run_init_hooks(restore, &volumes, stored_pods, restored);

    let targets = std::slice::from_ref(&work.target);
    in_place::write(restore, targets, &Selection::default(), Stop::RunningPods)?;

    restore.source.has_written_mounts.set(true);
    restored.extend(volumes);
    Ok(())
}

/// Asks the user, and then stops the pods and replaces the contents of these CSI and NFS volumes with the saved files.
/// All volumes are written in one step, so that a pod with several volumes never runs on a mix. Returns the written
/// volumes.
fn displace(
    restore: &Restore<'_>,
    works: &[PendingWrite<'_>],
    stored_pods: &[Pod],
    restored: &[Volume],
) -> Result<Vec<Volume>> {
    let request = restore.request;
    let selection = &in_place::everything();
    let fate = if request.overwrite { "are erased" } else { "go to the trash" };

    let mut steps = Vec::new();
    for PendingWrite { claim, target, .. } in works {
        target
            .files
            .compare(&target.destination(restore, restore.keeping()?), selection)
            .with_context(|| format!("cannot restore {}", target.root))?;
        steps.push(format!(
            "stop the pods that use {}, whose volume lacks the saved files, and restore it: {}. Its present files {fate}",
            claim.label(),
            claim.saved.describe()
        ));
        if claim.is_held {
            let command = advice::kubectl(command!(
                "-n",
                claim.namespace,
                "annotate pvc",
                claim.name,
                format!("{RESTORING}-")
            ));
            say!("note: to start the pods of {} on its present files instead, run: {command}", claim.label());
        }
    }

    if works.is_empty()
        || !request.approve(&Steps::new("Go ahead?", steps).with_rule(WithoutTerminal::Refuse))?
    {
        return Ok(Vec::new());
    }

    let targets = Vec::from_iter(works.iter().map(|work| work.target.clone()));
    targets.iter().try_for_each(|target| target.verify(selection, request))?;
    let volumes = Vec::from_iter(targets.iter().filter_map(|target| target.root.volume().cloned()));
    run_init_hooks(restore, &volumes, stored_pods, restored);

    in_place::write(restore, &targets, selection, Stop::AllPods)?;
    restore.source.has_written_mounts.set(true);
    Ok(volumes)
}
