//! Points claims at directories on other nodes, or at new volumes.
//!
//! A PersistentVolume's path and node are immutable, so it is deleted and created again under its name; its claim stays.
//! The [`Journal`] is saved first and says what must exist afterwards. Whoever takes the lock next completes it.

mod claims;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use application::check::Check;
use base64::prelude::{BASE64_STANDARD, Engine as _};
pub use claims::NewClaim;
use k8s_openapi::api::core::v1::ConfigMap;
use pod_rules::placement;
use ring::hmac;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::connection::Connection;
use crate::lock::Lock;
use crate::pods::{await_deletion, delete_pod, stop_all, stop_timeout};
use crate::records;
use crate::records::SYSTEM;
use crate::say;
use crate::typed::{Claim, Job, Node, PersistentVolume, Pod};
use crate::volumes::Volume;
use crate::wait::{CONTROLLER_TIMEOUT, Wait, wait_until};

pub const JOURNAL: &str = "isopod-volume-move";

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Journal {
    /// The volumes as they must be.
    pub volumes: Vec<Volume>,
    /// Volumes without a claim, for directories that are no longer needed. Their reclaim policy applies.
    /// Each is the other copy of the entry at its position in `volumes`.
    pub released: Vec<Volume>,
    /// Pods that no controller would create again.
    pub pods: Vec<Pod>,
    /// The namespaces of the Compose projects that run wherever their `volumes` are.
    #[serde(default)]
    pub projects: Vec<String>,
    /// The Jobs of Compose services that were running. Each is replaced, because a Job can neither resume nor move.
    #[serde(default)]
    pub jobs: Vec<Job>,
    /// The claims that give up their volumes.
    #[serde(default)]
    pub claims: Vec<NewClaim>,
}

impl Journal {
    /// What no controller would create again after the deletion of these pods.
    pub fn for_pods(api: &Connection, pods: &[Pod]) -> Result<Journal> {
        let bare = pods.iter().filter(|pod| pod.controller().is_none()).cloned().collect();
        let mut jobs = crate::projects::running_jobs(api)?;
        jobs.retain(|job| pods.iter().filter_map(Pod::controller).any(|owner| owner.uid == job.uid()));
        Ok(Journal { pods: bare, jobs, ..Journal::default() })
    }

    pub fn load(api: &Connection, lock: &Lock) -> Result<Option<Journal>> {
        let stored = records::load(api, JOURNAL)?;
        stored.map(|stored| Journal::verified(&stored, &lock.journal_key).with_context(failed)).transpose()
    }

    pub fn save(&self, api: &Connection, lock: &Lock) -> Result<()> {
        lock.check()?;
        let config_map = records::store(api, JOURNAL, json!({}))?;
        let uid = config_map.metadata.uid.unwrap_or_default();
        records::store(api, JOURNAL, self.signed(&uid, &lock.journal_key)?).map(drop)
    }

    /// A journal is carried out as an administrator, so the right to write a ConfigMap must not suffice to make one. The
    /// ConfigMap's UID keeps it from being used a second time.
    fn signed(&self, uid: &str, key: &hmac::Key) -> Result<Value> {
        let journal = serde_json::to_string(self)?;
        let signature = BASE64_STANDARD.encode(hmac::sign(key, format!("{uid}\n{journal}").as_bytes()));
        Ok(json!({"journal": journal, "signature": signature}))
    }

    fn verified(config_map: &ConfigMap, key: &hmac::Key) -> Result<Journal> {
        let Some(journal) = records::entry(config_map, "journal") else { return Ok(Journal::default()) };
        let signature =
            records::entry(config_map, "signature").and_then(|text| BASE64_STANDARD.decode(text).ok());
        let signature = signature.unwrap_or_default();
        let uid = config_map.metadata.uid.as_deref().unwrap_or_default();
        ensure!(
            hmac::verify(key, format!("{uid}\n{journal}").as_bytes(), &signature).is_ok(),
            "no server wrote it, or the cluster's CA has changed since. Create those of its volumes that are yours, and delete it"
        );
        Ok(serde_json::from_str(journal)?)
    }

    /// Never gives up a copy unless the other one is there: a restored snapshot can bring back the journal of a move that
    /// has long been completed. `exists` is `None` if the node cannot tell.
    fn adapt(&mut self, exists: impl Fn(&Volume) -> Option<bool>) {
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

pub fn users(api: &Connection, volumes: &[Volume]) -> Result<Vec<Pod>> {
    let mut pods = api.list_all::<Pod>().wait()?;
    pods.retain(|pod| volumes.iter().any(|volume| volume.is_used_by(pod)));
    Ok(pods)
}

/// Stops the pods on the volumes of a saved journal, until [`complete`].
///
/// Their controllers' new pods wait for the claims, so no workload has to be scaled down.
pub fn stop_pods(api: &Connection, lock: &Lock, check: &Check, journal: &mut Journal) -> Result<()> {
    for volume in &journal.volumes {
        withdraw(api, volume)?;
        let (namespace, claim) = volume.claim();
        wait_until(&format!("the claim {volume} takes no pods"), CONTROLLER_TIMEOUT, || {
            Ok(api.get_object::<Claim>(Some(namespace), claim).wait()?.phase() != "Bound")
        })?;
    }

    let mut pods = users(api, &journal.volumes)?;
    pods.retain(|pod| pod.node().is_some());
    journal.pods = pods.iter().filter(|pod| pod.controller().is_none()).cloned().collect();
    journal.save(api, lock)?;

    stop_all(api, check, &pods)
}

/// Makes the cluster match the saved journal, if there is one, and deletes that.
pub fn complete(api: &Connection, lock: &Lock) -> Result<()> {
    let Some(mut journal) = Journal::load(api, lock)? else { return Ok(()) };
    journal.adapt(|volume| {
        volume_copy::client::exists(api.connect(volume.node()).ok()?, Path::new(volume.path())).ok()
    });

    lock.check()?;
    apply(api, journal).with_context(failed)?;
    Ok(api.delete_named::<ConfigMap>(SYSTEM, JOURNAL).wait().map(drop)?)
}

fn failed() -> String {
    format!("cannot complete the change of volumes in the ConfigMap kube-system/{JOURNAL}")
}

/// Makes the cluster match a journal, which need not have been saved.
pub fn apply(api: &Connection, journal: Journal) -> Result<()> {
    claims::replace(api, &journal.claims, &journal.pods)?;

    for volume in journal.volumes.iter().chain(&journal.released) {
        install(api, volume)?;
    }
    for volume in &journal.volumes {
        await_binding(api, volume)?;
    }

    for volume in &journal.volumes {
        if let Some(project) = journal.projects.iter().find(|project| *project == volume.claim().0) {
            crate::projects::repin(api, project, volume.node())?;
        }
    }

    journal.jobs.iter().try_for_each(|job| delete_job(api, job))?;
    recreate(api, journal.jobs)?;

    // A pod that was assigned to the old node meanwhile would wait there for ever.
    for pod in api.list_all::<Pod>().wait()? {
        let Some(node) = pod.node() else { continue };
        if pod.controller().is_some()
            && journal.volumes.iter().any(|volume| volume.is_used_by(&pod) && volume.node() != node)
        {
            delete_pod(api, &pod, None)?;
        }
    }

    for pod in &journal.pods {
        await_deletion(api, pod)?;
        say!(
            "the pod {}/{} has no controller, and is created again unless it exists",
            pod.namespace(),
            pod.name()
        );
    }
    // Where no volume has moved, a pod returns to the node that has its host paths.
    let place = |pod| if journal.volumes.is_empty() { pod } else { unassigned(pod) };
    recreate(api, journal.pods.into_iter().map(place)).map(drop)
}

/// Creates those of the stored objects that do not exist. Returns how many it has created.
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

/// Waits until this very Job and its pods are gone.
fn delete_job(api: &Connection, job: &Job) -> Result<()> {
    api.delete_object(job, json!({"propagationPolicy": "Foreground"})).wait()?;

    let grace =
        job.spec.as_ref().and_then(|spec| spec.template.spec.as_ref()?.termination_grace_period_seconds);
    wait_until(&format!("the Job {} has stopped", job.name()), stop_timeout(grace), || {
        Ok(api.refresh(job).wait()?.is_none())
    })
}

fn install(api: &Connection, volume: &Volume) -> Result<()> {
    let live = api.find_object::<PersistentVolume>(None, volume.name()).wait()?;
    let live = live.filter(|live| !live.is_terminating()).map(Volume);
    if live.is_some_and(|live| (live.node(), live.path()) == (volume.node(), volume.path())) {
        // An interrupted `withdraw` may have removed them.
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

/// Sends a merge patch to a PersistentVolume. Returns whether that exists.
pub fn patch_volume(api: &Connection, name: &str, patch: Value) -> Result<bool> {
    Ok(api.patch_named::<PersistentVolume>(None, name, &patch).wait()?)
}

/// As [`patch_volume`], for a claim.
pub fn patch_claim(api: &Connection, (namespace, name): (&str, &str), patch: Value) -> Result<bool> {
    Ok(api.patch_named::<Claim>(Some(namespace), name, &patch).wait()?)
}

pub fn find_claim(api: &Connection, (namespace, name): (&str, &str)) -> Result<Option<Claim>> {
    Ok(api.find_object(Some(namespace), name).wait()?)
}

/// Deletes a PersistentVolume but not its directory, which the provisioner deletes only under its finalizer. No pod can
/// start on the claim then.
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

/// The pod without its node, so that the scheduler puts it where its volumes are.
pub fn unassigned(mut pod: Pod) -> Pod {
    pod.edit(|pod| pod.spec.get_or_insert_default().node_name = None);
    pod
}

/// Why the pod's own rules keep it off a node.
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
    fn a_journal_that_is_forged_or_used_again_is_refused() {
        let key = |secret: &str| hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        for (secret, uid, is_accepted) in [("ca", "1", true), ("guess", "1", false), ("ca", "0", false)] {
            let data = Journal::default().signed(uid, &key(secret)).unwrap();
            let stored = typed(json!({"metadata": {"uid": "1"}, "data": data}));
            assert_eq!(Journal::verified(&stored, &key("ca")).is_ok(), is_accepted);
        }
    }

    #[test]
    fn a_stale_journal_never_discards_the_only_copy() {
        let volume = |path: &str| {
            Volume(typed(
                json!({"spec": {"local": {"path": path}, "persistentVolumeReclaimPolicy": "Delete"}}),
            ))
        };
        for (has_old, kept, policy) in
            [(Some(true), "old", Some("Delete")), (Some(false), "new", None), (None, "old", Some("Retain"))]
        {
            let mut journal =
                Journal { volumes: vec![volume("old")], released: vec![volume("new")], ..Journal::default() };
            journal.adapt(|volume| if volume.path() == "old" { has_old } else { Some(true) });
            let released = journal.released.first().map(|other| other.reclaim_policy());
            assert_eq!((journal.volumes[0].path(), released), (kept, policy));
        }
    }

    #[test]
    fn the_first_format_of_the_journal_is_read() {
        let stored = r#"{"volumes":[{"spec":{"local":{"path":"/v/a"}}}],"released":[{"spec":{"hostPath":{"path":"/v/b"}}}],"pods":[]}"#;
        let journal: Journal = serde_json::from_str(stored).unwrap();
        assert_eq!([journal.volumes[0].directory(), journal.released[0].directory()], ["a", "b"]);
    }

    #[test]
    fn the_new_claims_of_a_stored_journal_are_read() {
        let stored = r#"{"volumes":[],"released":[],"pods":[],"claims":[{"replaces":"1","claim":{"metadata":{"name":"db"}}}]}"#;
        let journal: Journal = serde_json::from_str(stored).unwrap();
        assert_eq!([&*journal.claims[0].replaces, journal.claims[0].claim.name()], ["1", "db"]);
    }

    #[test]
    fn the_projects_and_jobs_of_a_stored_journal_are_read() {
        let stored = r#"{"volumes":[],"released":[],"pods":[],"projects":["shop"],"jobs":[{"metadata":{"name":"bot"}}]}"#;
        let journal: Journal = serde_json::from_str(stored).unwrap();
        assert_eq!(journal.projects, ["shop"]);
        assert_eq!(journal.jobs[0].name(), "bot");
    }
}
