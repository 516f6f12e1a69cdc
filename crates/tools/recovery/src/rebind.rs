//! Points claims at directories on other nodes, or at new volumes.
//!
//! A PersistentVolume's path and node are immutable, so the volume is deleted and created again under its name, while
//! its claim stays. The [`Rebinding`] is saved in the journal first. If its command is interrupted, the next command
//! that takes the lock completes the rebinding.

mod claims;
mod stored;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use application::check::Check;
pub use claims::NewClaim;
use pod_rules::placement;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use stored::CANNOT_COMPLETE;
pub use stored::is_pending;

use crate::connection::Connection;
use crate::pods::{await_deletion, delete_pod, stop_all, stop_timeout};
use crate::say;
use crate::typed::{Claim, Job, Node, PersistentVolume, Pod};
use crate::volumes::Volume;
use crate::wait::{CONTROLLER_TIMEOUT, Wait, wait_until};
use journal::lock::{IfBusy, Lock};

/// A planned replacement of PersistentVolumes, claims or pods, given as the objects that must exist afterwards. It is
/// saved in the journal, so that it can be completed after an interruption.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Rebinding {
    /// The ID of the journal entry (a whole restore, update, move or undo) that this rebinding is a part of. `None` if
    /// it belongs to no entry.
    #[serde(skip)]
    pub part_of: Option<String>,
    /// The PersistentVolumes as they must be after the rebinding.
    pub volumes: Vec<Volume>,
    /// PersistentVolumes without a claim, for the directories that are no longer needed, so that their reclaim policy
    /// applies. Each points to the other copy of the files of the volume at the same index in `volumes`.
    pub released: Vec<Volume>,
    /// The stopped pods that the rebinding must create again, because they have no controller.
    pub pods: Vec<Pod>,
    /// The namespaces of the Compose projects whose services must be tied to the node of their `volumes`.
    #[serde(default)]
    pub projects: Vec<String>,
    /// The Jobs of Compose services that were running. Each is replaced, because a Job can neither resume nor move.
    #[serde(default)]
    pub jobs: Vec<Job>,
    /// The claims that are deleted and created again, so that they get new volumes.
    #[serde(default)]
    pub claims: Vec<NewClaim>,
}

impl Rebinding {
    /// Makes the rebinding that recreates what no controller would after the deletion of `pods`: the pods without a
    /// controller, and the running Jobs of Compose services.
    pub fn for_pods(api: &Connection, pods: &[Pod]) -> Result<Rebinding> {
        let bare = pods.iter().filter(|pod| pod.controller().is_none()).cloned().collect();
        let mut jobs = crate::projects::running_jobs(api)?;
        jobs.retain(|job| pods.iter().filter_map(Pod::controller).any(|owner| owner.uid == job.uid()));
        Ok(Rebinding { pods: bare, jobs, ..Rebinding::default() })
    }

    /// The rebinding that has been saved and not completed, or an empty one. Fails unless a server has signed it with
    /// the key in `lock`.
    pub fn load(api: &Connection, lock: &Lock) -> Result<Rebinding> {
        let text = stored::load(api, &lock.journal_key)?;
        text.map_or(Ok(Rebinding::default()), |text| serde_json::from_str(&text)).context(CANNOT_COMPLETE)
    }

    /// Writes the rebinding to the journal, in place of its earlier state. The first call locks the rebinding's record,
    /// and completes any rebinding that an interrupted command has left there.
    pub fn save(&self, api: &Connection, lock: &Lock) -> Result<()> {
        if !lock.has_rebinding() {
            lock.take_rebinding(IfBusy::Wait)?;
            complete_locked(api, lock)?;
        }

        lock.verify()?;
        stored::save(api, &lock.journal_key, serde_json::to_string(self)?, self.part_of.as_deref())
    }

    /// Adapts the rebinding to the directories that really exist, so that it never gives up a copy of a volume unless
    /// the other copy is there. A restored snapshot can contain the rebinding of a move that has long been completed.
    /// `exists` says whether a volume's directory is on its node, and returns `None` if the node cannot tell.
    fn adapt_to_existing_copies(&mut self, exists: impl Fn(&Volume) -> Option<bool>) {
        for (kept, mut other) in self.volumes.iter_mut().zip(std::mem::take(&mut self.released)) {
            match (exists(kept), exists(&other)) {
                (_, Some(false)) => {}
                (Some(true), _) => self.released.push(other),
                (Some(false), Some(true)) => {
                    other.0.edit(|volume| {
                        volume.metadata.name.clone_from(&kept.metadata.name);
                        volume.spec.get_or_insert_default().claim_ref.clone_from(&kept.spec().claim_ref);
                    });
                    *kept = other;
                }
                _ => {
                    let policy = Some("Retain".to_owned());
                    other.0.edit(|volume| {
                        volume.spec.get_or_insert_default().persistent_volume_reclaim_policy = policy
                    });
                    self.released.push(other);
                }
            }
        }
    }
}

/// The pods that use the claim of one of `volumes`, and have not ended.
pub fn users(api: &Connection, volumes: &[Volume]) -> Result<Vec<Pod>> {
    let mut pods = api.list_all::<Pod>().wait()?;
    pods.retain(|pod| volumes.iter().any(|volume| volume.is_used_by(pod)));
    Ok(pods)
}

/// Stops the pods that use the volumes of a saved rebinding, and keeps new pods off the volumes until [`complete`], by
/// deleting the PersistentVolumes but not their files. Records the pods without a controller in `rebinding`, and saves
/// it again.
///
/// Their controllers' new pods wait for the claims, so no workload has to be scaled down.
pub fn stop_pods(api: &Connection, lock: &Lock, check: &Check, rebinding: &mut Rebinding) -> Result<()> {
    for volume in &rebinding.volumes {
        withdraw(api, volume)?;
        let (namespace, claim) = volume.claim();
        wait_until(&format!("the claim {volume} takes no pods"), CONTROLLER_TIMEOUT, || {
            Ok(api.get_object::<Claim>(Some(namespace), claim).wait()?.phase() != "Bound")
        })?;
    }

    let mut pods = users(api, &rebinding.volumes)?;
    pods.retain(|pod| pod.node().is_some());
    rebinding.pods = pods.iter().filter(|pod| pod.controller().is_none()).cloned().collect();
    rebinding.save(api, lock)?;

    stop_all(api, check, &pods)
}

/// Carries out the saved rebinding (a replacement of volumes, claims or pods), if there is one, and removes it from the
/// journal. The rebinding of another running command is left alone.
pub fn complete(api: &Connection, lock: &Lock) -> Result<()> {
    if lock.has_rebinding() || is_pending(api)? && lock.take_rebinding(IfBusy::GiveUp)? {
        complete_locked(api, lock)?;
        lock.release_rebinding();
    }
    Ok(())
}

fn complete_locked(api: &Connection, lock: &Lock) -> Result<()> {
    if !is_pending(api)? {
        return Ok(());
    }

    let mut rebinding = Rebinding::load(api, lock)?;
    rebinding.adapt_to_existing_copies(|volume| {
        volume_copy::client::exists(api.connect(volume.node()).ok()?, Path::new(volume.path())).ok()
    });

    lock.verify()?;
    apply(api, rebinding).context(CANNOT_COMPLETE)?;
    stored::remove(api)
}

/// Carries out a rebinding: replaces its claims and PersistentVolumes, and creates its Jobs and pods again. The
/// rebinding need not have been saved.
pub fn apply(api: &Connection, rebinding: Rebinding) -> Result<()> {
    claims::replace(api, &rebinding.claims, &rebinding.pods)?;

    for volume in rebinding.volumes.iter().chain(&rebinding.released) {
        install(api, volume)?;
    }
    for volume in &rebinding.volumes {
        await_binding(api, volume)?;
    }

    for volume in &rebinding.volumes {
        if let Some(project) = rebinding.projects.iter().find(|project| *project == volume.claim().0) {
            crate::projects::repin(api, project, volume.node())?;
        }
    }

    rebinding.jobs.iter().try_for_each(|job| delete_job(api, job))?;
    recreate(api, rebinding.jobs)?;

    // A pod that was assigned to the old node meanwhile would wait there for ever.
    for pod in api.list_all::<Pod>().wait()? {
        let Some(node) = pod.node() else { continue };
        if pod.controller().is_some()
            && rebinding.volumes.iter().any(|volume| volume.is_used_by(&pod) && volume.node() != node)
        {
            delete_pod(api, &pod, None)?;
        }
    }

    for pod in &rebinding.pods {
        await_deletion(api, pod)?;
        say!(
            "the pod {}/{} has no controller, and is created again unless it exists",
            pod.namespace(),
            pod.name()
        );
    }
    // Where no volume has moved, a pod returns to the node that has its host paths.
    let with_placement = |pod| if rebinding.volumes.is_empty() { pod } else { unassigned(pod) };
    recreate(api, rebinding.pods.into_iter().map(with_placement)).map(drop)
}

/// Creates those of the `stored` objects that do not exist, except the ones that [`crate::recreate::select()`] skips,
/// such as a controller's pods. Returns how many objects it has created, and fails if any could not be created.
pub fn recreate(api: &Connection, stored: impl IntoIterator<Item = impl Into<Value>>) -> Result<usize> {
    let selection = crate::recreate::select(stored.into_iter().map(Into::into).collect());
    let report = crate::recreate::create(api, &selection.objects).wait();
    report.notes.iter().for_each(|note| say!("note: {note}"));

    let failed = report.failed.iter().map(|(id, error)| format!("\n  {id}: {error}"));
    let held_back = report.held_back.iter().map(|id| format!("\n  {id}: it may need one of those"));
    let problems: String = failed.chain(held_back).collect();
    ensure!(
        problems.is_empty(),
        "some objects were not created; remove the cause and repeat the command:{problems}"
    );
    Ok(report.created.len())
}

/// Deletes exactly this Job, by its UID, and waits until the Job and its pods are gone.
fn delete_job(api: &Connection, job: &Job) -> Result<()> {
    api.delete_object(job, json!({"propagationPolicy": "Foreground"})).wait()?;

    let grace =
        job.spec.as_ref().and_then(|spec| spec.template.spec.as_ref()?.termination_grace_period_seconds);
    wait_until(&format!("the Job {} has stopped", job.name()), stop_timeout(grace), || {
        Ok(api.refresh(job).wait()?.is_none())
    })
}

/// Creates the PersistentVolume. An existing volume of that name is replaced, unless it has the same node and path.
fn install(api: &Connection, volume: &Volume) -> Result<()> {
    let live = api.find_object::<PersistentVolume>(None, volume.name()).wait()?;
    let live = live.filter(|live| !live.is_terminating()).map(Volume);
    if live.is_some_and(|live| (live.node(), live.path()) == (volume.node(), volume.path())) {
        // An interrupted `withdraw` may have removed the finalizers.
        return patch_volume(
            api,
            volume.name(),
            json!({"metadata": {"finalizers": volume.metadata.finalizers}}),
        )
        .map(drop);
    }

    withdraw(api, volume)?;
    api.create_object(&volume.0).wait()?;
    Ok(())
}

/// Sends a merge patch to a PersistentVolume. Returns false if the volume does not exist.
pub fn patch_volume(api: &Connection, name: &str, patch: Value) -> Result<bool> {
    Ok(api.patch_named::<PersistentVolume>(None, name, &patch).wait()?)
}

/// Sends a merge patch to a claim. Returns false if the claim does not exist.
pub fn patch_claim(api: &Connection, (namespace, name): (&str, &str), patch: Value) -> Result<bool> {
    Ok(api.patch_named::<Claim>(Some(namespace), name, &patch).wait()?)
}

pub fn find_claim(api: &Connection, (namespace, name): (&str, &str)) -> Result<Option<Claim>> {
    Ok(api.find_object(Some(namespace), name).wait()?)
}

/// Deletes a PersistentVolume, but not its directory: the finalizers are removed first, and the provisioner deletes a
/// directory only under its finalizer. No pod can start on the volume's claim afterwards.
pub fn withdraw(api: &Connection, volume: &Volume) -> Result<()> {
    // A controller adds its own finalizer again until the deletion has begun.
    wait_until(&format!("the PersistentVolume {} is gone", volume.name()), CONTROLLER_TIMEOUT, || {
        let exists = patch_volume(api, volume.name(), json!({"metadata": {"finalizers": null}}))?;
        if exists {
            api.delete_named::<PersistentVolume>(None, volume.name()).wait()?;
        }
        Ok(!exists)
    })
}

fn await_binding(api: &Connection, volume: &Volume) -> Result<()> {
    if volume.claim().1.is_empty() {
        return Ok(());
    }

    let claim =
        || anyhow::Ok(find_claim(api, volume.claim())?.filter(|claim| claim.uid() == volume.claim_uid()));
    if claim()?.is_some() {
        let annotations = json!({"volume.kubernetes.io/selected-node": volume.node()});
        patch_claim(api, volume.claim(), json!({"metadata": {"annotations": annotations}}))?;
    }
    wait_until(&format!("the claim {volume} is bound"), CONTROLLER_TIMEOUT, || {
        Ok(claim()?.is_none_or(|claim| claim.phase() == "Bound"))
    })
}

/// Returns the pod without its `nodeName`, so that the scheduler puts it where its volumes are.
pub fn unassigned(mut pod: Pod) -> Pod {
    pod.edit(|pod| pod.spec.get_or_insert_default().node_name = None);
    pod
}

/// A sentence that says why the pod's node selector, node affinity or tolerations keep it off `node`. `None` if they
/// allow that node. Resources and other pods are not considered.
pub fn obstacle(pod: &Pod, node: &Node) -> Option<String> {
    let tolerations = pod.spec().tolerations.as_deref().unwrap_or_default();

    let why = if placement::selects(pod.spec(), node) {
        let taint = placement::untolerated(tolerations, node.taints(), &["NoSchedule", "NoExecute"])?;
        format!("it does not tolerate the taint {}", taint.key)
    } else {
        "its nodeSelector or node affinity excludes that node".to_owned()
    };
    Some(format!("the pod {}/{} cannot run on {}: {why}", pod.namespace(), pod.name(), node.name()))
}

pub fn warn_of_obstacles(volume: &Volume, pods: &[Pod], node: &Node) {
    for why in pods.iter().filter(|pod| volume.is_used_by(pod)).filter_map(|pod| obstacle(pod, node)) {
        say!("warning: {why}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::typed;

    #[test]
    fn a_stale_rebinding_never_discards_the_only_copy() {
        let volume = |path: &str| {
            Volume(typed(
                json!({"spec": {"local": {"path": path}, "persistentVolumeReclaimPolicy": "Delete"}}),
            ))
        };
        for (has_old, kept, policy) in
            [(Some(true), "old", Some("Delete")), (Some(false), "new", None), (None, "old", Some("Retain"))]
        {
            let mut rebinding = Rebinding {
                volumes: vec![volume("old")],
                released: vec![volume("new")],
                ..Rebinding::default()
            };
            rebinding
                .adapt_to_existing_copies(|volume| if volume.path() == "old" { has_old } else { Some(true) });
            let released = rebinding.released.first().map(|other| other.reclaim_policy());
            assert_eq!((rebinding.volumes[0].path(), released), (kept, policy));
        }
    }

    #[test]
    fn the_first_format_of_the_rebinding_is_read() {
        let stored = r#"{"volumes":[{"spec":{"local":{"path":"/v/a"}}}],"released":[{"spec":{"hostPath":{"path":"/v/b"}}}],"pods":[]}"#;
        let rebinding: Rebinding = serde_json::from_str(stored).unwrap();
        assert_eq!([rebinding.volumes[0].directory(), rebinding.released[0].directory()], ["a", "b"]);
    }

    #[test]
    fn the_new_claims_of_a_stored_rebinding_are_read() {
        let stored = r#"{"volumes":[],"released":[],"pods":[],"claims":[{"replaces":"1","claim":{"metadata":{"name":"db"}}}]}"#;
        let rebinding: Rebinding = serde_json::from_str(stored).unwrap();
        assert_eq!([&*rebinding.claims[0].replaces, rebinding.claims[0].claim.name()], ["1", "db"]);
    }

    #[test]
    fn the_projects_and_jobs_of_a_stored_rebinding_are_read() {
        let stored = r#"{"volumes":[],"released":[],"pods":[],"projects":["shop"],"jobs":[{"metadata":{"name":"bot"}}]}"#;
        let rebinding: Rebinding = serde_json::from_str(stored).unwrap();
        assert_eq!(rebinding.projects, ["shop"]);
        assert_eq!(rebinding.jobs[0].name(), "bot");
    }
}
