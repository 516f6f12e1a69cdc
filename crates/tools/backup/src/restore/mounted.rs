//! Gives CSI and NFS volumes their files. It is a restore's last step: the driver may be one of the restored workloads,
//! and the application's waiting pods decide where a new volume is made.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::value::Read as _;
use serde_json::{Value, json};
use terminal::{Steps, WithoutTerminal};
use undo::advice;
use volume_copy::mounted::RESTORING;

use super::hooks;
use super::in_place::{self, Stop, Target};
use super::options::Options;
use super::plan::mounted::{Action, MountedClaim, ask_for_new_volume};
use super::source::Restore;
use crate::api::{Api, NAMESPACES, VOLUMES, claim_path, uid, wait_until};
use crate::files::Selection;
use crate::mounts::{self, Holder, MOUNT_TIMEOUT, Mount, best_user};
use crate::output::say;
use crate::rebind;
use crate::roots::Root;
use crate::status::Status;
use crate::volumes::{Volume, claims_of};

const SCHEDULING_PATIENCE: Duration = Duration::from_secs(20);

/// A volume that is to get files.
struct Work<'a> {
    claim: &'a MountedClaim,
    action: Action,
    target: Target<'a>,
    _holder: Holder<'a>,
}

/// Adds the volumes that were empty to `restored`, for the hooks of the `stored_pods`. One volume's failure stops no other.
pub fn restore(
    restore: &Restore<'_>,
    cluster: &str,
    claims: &[MountedClaim],
    stored_pods: &[Value],
    restored: &mut Vec<Volume>,
) -> Result<()> {
    let Restore { api, source, options, .. } = *restore;
    let fail = |claim: &MountedClaim, error: anyhow::Error| {
        source.unwritten_mounts.borrow_mut().push(format!("{}: {error:#}", claim.label()));
    };
    let status = Status::load(api)?;

    let mut holders = Vec::new();
    let scheduled_by = Instant::now() + SCHEDULING_PATIENCE;
    for claim in claims {
        if is_in_order(api, claim, &status).unwrap_or(false) {
            keep(api, claim)?;
            continue;
        }
        match start_holder(restore, claim, stored_pods, scheduled_by) {
            Ok(holder) => holders.push((claim, holder)),
            Err(error) => fail(claim, error),
        }
    }

    let deadline = Instant::now() + MOUNT_TIMEOUT.max(options.wait_timeout);
    let mut pending = Vec::new();
    for (claim, holder) in holders {
        match examine(restore, claim, holder, deadline, &status) {
            Ok(work) => pending.extend(work),
            Err(error) => fail(claim, error),
        }
    }

    // The first plan has announced only that empty volumes are filled before their pods start.
    let (announced, others): (Vec<Work<'_>>, Vec<Work<'_>>) =
        pending.into_iter().partition(|work| work.claim.is_held && work.action == Action::Fill);
    for work in announced {
        fill(restore, &work, stored_pods, restored).unwrap_or_else(|error| fail(work.claim, error));
    }
    if let Err(error) = displace(restore, cluster, &others, stored_pods) {
        others.iter().for_each(|work| fail(work.claim, anyhow::anyhow!("{error:#}")));
    }
    Ok(())
}

fn live_claim(api: &Api, claim: &MountedClaim) -> Result<Value> {
    api.require(&claim_path(&claim.namespace, &claim.name)?)
}

/// Whether a running pod shows that the volume has its files, so that it needs no holder.
fn is_in_order(api: &Api, claim: &MountedClaim, status: &Status) -> Result<bool> {
    if claim.is_held {
        return Ok(false);
    }

    let volume = api.require(&format!("{VOLUMES}/{}", live_claim(api, claim)?.text("spec.volumeName")))?;
    let Some(mount) = Mount::of_user(api, &Volume::stored(&volume))? else { return Ok(false) };
    Ok(claim.decide(&mount, status.rewrites.get(mount.volume.name()))? == Action::Keep)
}

fn keep(api: &Api, claim: &MountedClaim) -> Result<()> {
    say!(
        "{} keeps the files that its volume has. For the backup's, use --claim {}",
        claim.label(),
        claim.name
    );
    mounts::set_restoring(api, claim.key(), false)
}

fn start_holder<'a>(
    restore: &Restore<'a>,
    claim: &MountedClaim,
    stored_pods: &[Value],
    scheduled_by: Instant,
) -> Result<Holder<'a>> {
    let api = restore.api;
    if claim.is_replaced {
        replace_claim(restore, claim)?;
    }

    // Without an application's pod, the scheduler places the holder alone.
    let had_user = stored_pods.iter().flat_map(claims_of).any(|used| used == claim.key());
    let account = format!("{NAMESPACES}/{}/serviceaccounts/default", claim.namespace);
    let _ =
        wait_until("its pods have a node", scheduled_by.saturating_duration_since(Instant::now()), || {
            let has_node = best_user(claim.key(), &mounts::pods_in(api, &claim.namespace)?).is_some();
            Ok((has_node || !had_user || !claim.is_held) && api.get(&account)?.is_some())
        });

    say!("mounting the volume of {}", claim.label());
    Holder::start(api, &live_claim(api, claim)?, None)
        .map_err(|error| anyhow::anyhow!("{error:#}{}", claim.release_advice()))
}

/// A claim's volume cannot be changed, so the claim is deleted and created again.
fn replace_claim(restore: &Restore<'_>, claim: &MountedClaim) -> Result<()> {
    let Restore { api, lock, .. } = *restore;
    let volume = &claim.saved.place;
    let old = mounts::claim_of(api, volume)?;
    let mut new = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": old["spec"]});
    for field in ["name", "labels", "annotations", "ownerReferences"] {
        new["metadata"][field] = old["metadata"][field].clone();
    }
    ask_for_new_volume(&mut new);

    let retain = json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}});
    api.patch(&format!("{VOLUMES}/{}", volume.name()), &retain)?;
    let pods = in_place::users_of(api, &[&Root::Volume(volume.clone())])?;
    in_place::journal_for(api, &pods)?.save(api, lock)?;
    in_place::delete_pods(api, &pods)?;
    rebind::complete(api, lock)?;

    // Its finalizer would wait for the successors of those pods.
    let path = claim_path(&claim.namespace, &claim.name)?;
    api.delete(&path)?;
    api.patch(&path, &json!({"metadata": {"finalizers": null}}))?;
    // A StatefulSet may be quicker to create it.
    if let Err(error) = api.post(&format!("{NAMESPACES}/{}/persistentvolumeclaims", claim.namespace), &new)
        && api.get(&path)?.is_none_or(|live| uid(&live) == uid(&old))
    {
        return Err(error.context("cannot create the claim again. Repeat the command with --namespace"));
    }

    say!("the former volume of {volume} stays until you delete the PersistentVolume {}", volume.name());
    mounts::set_restoring(api, claim.key(), true)
}

/// `None` if the volume keeps its files.
fn examine<'a>(
    restore: &Restore<'a>,
    claim: &'a MountedClaim,
    holder: Holder<'a>,
    deadline: Instant,
    status: &Status,
) -> Result<Option<Work<'a>>> {
    let Restore { api, source, .. } = *restore;
    let live = live_claim(api, claim)?;
    let mount = holder.await_mount(deadline).map_err(|error| {
        let saved = &claim.saved.place;
        let is_replaceable = saved.is_provisioned() && live["spec"]["volumeName"] == saved.name();
        let other =
            is_replaceable.then(|| format!(". If the volume is lost for good, add --new-volume {saved}"));
        anyhow::anyhow!("{error:#}. Repeat the restore once its storage works{}", other.unwrap_or_default())
    })?;

    let action = claim.decide(&mount, status.rewrites.get(mount.volume.name()))?;
    if action == Action::Keep {
        return keep(api, claim).map(|()| None);
    }
    ensure!(in_place::outlasts_pods(&live), "the claim would be deleted as soon as its pods stop");

    if action == Action::Displace {
        let volumes = api.list(VOLUMES)?;
        if let Some(other) = volumes.iter().find(|other| mounts::shares_files(&mount.volume.0, other)) {
            anyhow::bail!(
                "it shares its files with {}. To replace them for both, stop that claim's pods, and use --claim {}",
                Volume::stored(other),
                claim.name
            );
        }
    }

    let copy = source.copy_of(claim.saved.place.name()).context("the backup lacks a volume")?;
    let target =
        Target { files: copy.files(source.restic), root: Root::Volume(mount.volume), occupant: None };
    Ok(Some(Work { claim, action, target, _holder: holder }))
}

fn fill(
    restore: &Restore<'_>,
    work: &Work<'_>,
    stored_pods: &[Value],
    restored: &mut Vec<Volume>,
) -> Result<()> {
    let volumes = Vec::from_iter(work.target.root.volume().cloned());
    let mut returning = hooks::due(stored_pods, &volumes, |_| false);
    returning.retain(|pod| !restored.iter().any(|earlier| earlier.is_used_by(pod)));
    hooks::run_init(restore, work.target.root.node(), &returning);

    // There is nothing to keep in the trash.
    let options = &Options { overwrite: true, ..restore.options.clone() };
    let targets = std::slice::from_ref(&work.target);
    in_place::write(&Restore { options, ..*restore }, targets, &Selection::default(), Stop::RunningPods)?;

    restore.source.has_written_mounts.set(true);
    restored.extend(volumes);
    Ok(())
}

/// Writes all at once, so that a pod with several volumes never runs on a mix.
fn displace(restore: &Restore<'_>, cluster: &str, works: &[Work<'_>], stored_pods: &[Value]) -> Result<()> {
    let options = restore.options;
    let selection = &in_place::everything();
    let fate = if options.overwrite { "are erased" } else { "go to the trash" };

    let mut steps = Vec::new();
    for Work { claim, target, .. } in works {
        target
            .files
            .compare(&target.destination(restore), selection)
            .with_context(|| format!("cannot restore {}", target.root))?;
        steps.push(format!(
            "stop the pods that use {}, whose volume lacks the saved files, and restore it: {}. Its present files {fate}",
            claim.label(),
            claim.saved.describe()
        ));
        if claim.is_held {
            let command =
                advice::kubectl(&format!("-n {} annotate pvc {} {RESTORING}-", claim.namespace, claim.name));
            say!("note: to start the pods of {} on its present files instead, run: {command}", claim.label());
        }
    }
    if works.is_empty()
        || !options
            .consent
            .approve(cluster, &Steps::new("Go ahead?", steps).with_rule(WithoutTerminal::Refuse))?
    {
        return Ok(());
    }

    let targets = Vec::from_iter(works.iter().map(|work| work.target.clone()));
    targets.iter().try_for_each(|target| target.verify(selection, options))?;
    in_place::write(restore, &targets, selection, Stop::AllPods)?;
    restore.source.has_written_mounts.set(true);

    let volumes = Vec::from_iter(targets.iter().filter_map(|target| target.root.volume().cloned()));
    hooks::warn_of_skipped(&hooks::due(stored_pods, &volumes, |_| false));
    Ok(())
}
