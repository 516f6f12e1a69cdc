//! Deletes the pods and objects that a workload's controller would not replace in time after a change or an undo.

use std::time::{Duration, Instant};

use api::value::Read;
use application::ObjectRef;
use client::{ApiError, JsonApi};
use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use crate::error::Failure;
use crate::object::{Id, STATEFUL_SET, uid};
use crate::recreate::outcome::spared_pods;
use crate::typed::Pod;
use crate::writes::UNDO_MANAGER;

/// How long [`replace_stuck_pods`] waits for the controller to notice a change to a StatefulSet. After that it deletes
/// no pod, and does not fail.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long [`remove`] waits for a deleted object to disappear, beyond its pods' grace period, before it fails.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the pods of a replaced version may take to end during an undo.
const VERSION_END_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Deletes a StatefulSet's unready pods that are of another revision than its template. The controller would wait for
/// those pods to become ready before it replaces them. Does nothing for other kinds of workloads, or if the update
/// strategy is `OnDelete` or has a partition.
pub async fn replace_stuck_pods(api: &JsonApi, workload: &Id) -> Result<(), ApiError> {
    if (workload.group.as_str(), workload.kind.as_str()) != STATEFUL_SET {
        return Ok(());
    }

    let began = Instant::now();
    let set = loop {
        let found = api.find_object::<StatefulSet>(Some(&workload.namespace), &workload.name).await?;
        let Some(set) = found else { return Ok(()) };
        if set.status.as_ref().and_then(|status| status.observed_generation) >= set.metadata.generation {
            break set;
        }
        // The check of the workload's readiness reports a controller that does not run.
        if began.elapsed() > CONTROLLER_TIMEOUT {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };

    let pods = match api.list_in::<Pod>(&workload.namespace).await {
        // The right to change a workload does not include the right to list its pods.
        Err(ApiError::Refused { code: 403, .. }) => Vec::new(),
        pods => pods?,
    };

    for pod in pods.iter().filter(|pod| is_stuck(pod, &set)) {
        tracing::debug!(pod = pod.name(), "deleting an unready pod of another revision");
        api.delete_object(pod, Value::Null).await?;
    }
    Ok(())
}

fn is_stuck(pod: &Pod, set: &StatefulSet) -> bool {
    let revision = set.status.as_ref().and_then(|status| status.update_revision.as_deref());

    spared_pods(set) == 0
        && pod.controller().is_some_and(|owner| set.metadata.uid.as_ref() == Some(&owner.uid))
        && pod.label("controller-revision-hash") != revision
        && !pod.is_ready()
}

/// Ends the pods of a version whose deployment is being undone. The `workloads` must be in one namespace. `is_outgoing`
/// gets one of the `workloads` and the spec of one of its pods, and returns true if the pod is of that version.
///
/// Returns once those pods are gone, and nothing is left that would create more of them. A rollout alone would keep
/// them until the old version's pods are ready, and the old version's pods wait for their data.
pub async fn end_pods(
    api: &JsonApi,
    workloads: &[ObjectRef],
    is_outgoing: impl Fn(&ObjectRef, &PodSpec) -> bool,
) -> anyhow::Result<()> {
    let began = Instant::now();
    while !try_ending(api, workloads, &is_outgoing).await? {
        anyhow::ensure!(
            began.elapsed() < VERSION_END_TIMEOUT,
            "the pods of the replaced version have not ended"
        );
        // The application is down meanwhile, so a short wait looks often.
        tokio::time::sleep((began.elapsed() / 10).clamp(POLL_INTERVAL / 5, 2 * POLL_INTERVAL)).await;
    }
    Ok(())
}

/// Makes one pass of [`end_pods`] over the ReplicaSets, Jobs and pods. Returns true if nothing was left to end.
async fn try_ending(
    api: &JsonApi,
    workloads: &[ObjectRef],
    is_outgoing: &impl Fn(&ObjectRef, &PodSpec) -> bool,
) -> Result<bool, ApiError> {
    let Some(namespace) = workloads.first().map(|workload| workload.namespace.as_str()) else {
        return Ok(true);
    };
    let mut is_done = have_controllers_followed(api, workloads).await?;

    // The ReplicaSets and Jobs between a workload and its pods.
    let mut owners: Vec<(ObjectRef, &ObjectRef)> = workloads.iter().map(|own| (own.clone(), own)).collect();
    let workload_of = |owners: &[(ObjectRef, &'_ ObjectRef)], metadata: &ObjectMeta| {
        let mut references = metadata.owner_references.iter().flatten();
        let position = references.find_map(|owner| {
            owners.iter().position(|(known, _)| known.kind == owner.kind && known.name == owner.name)
        })?;
        workloads.iter().find(|workload| *workload == owners[position].1)
    };
    let name_of = |kind, metadata: &ObjectMeta| {
        ObjectRef::new(kind, namespace, metadata.name.as_deref().unwrap_or_default())
    };

    for set in api.list_in::<ReplicaSet>(namespace).await? {
        let Some(workload) = workload_of(&owners, &set.metadata) else { continue };
        owners.push((name_of("ReplicaSet", &set.metadata), workload));

        let observed = set.status.as_ref().and_then(|status| status.observed_generation);
        let is_idle = set.spec.replicas == Some(0) && observed >= set.metadata.generation;
        let spec = set.spec.template.as_ref().and_then(|template| template.spec.as_ref());
        if !is_idle && spec.is_some_and(|spec| is_outgoing(workload, spec)) {
            api.patch_object(&set, &json!({"spec": {"replicas": 0}})).await?;
            is_done = false;
        }
    }

    for job in api.list_in::<Job>(namespace).await? {
        let Some(workload) = workload_of(&owners, &job.metadata) else { continue };
        owners.push((name_of("Job", &job.metadata), workload));

        let is_complete = job.status.as_ref().is_some_and(|status| status.completion_time.is_some());
        let spec = job.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
        if !is_complete && spec.is_some_and(|spec| is_outgoing(workload, spec)) {
            api.delete_object(&job, json!({"propagationPolicy": "Foreground"})).await?;
            is_done = false;
        }
    }

    for pod in api.list_in::<Pod>(namespace).await?.iter().filter(|pod| !pod.has_ended()) {
        if workload_of(&owners, &pod.metadata).is_some_and(|workload| is_outgoing(workload, pod.spec())) {
            // Without a grace period, the pod's object would be removed before its containers have ended.
            let grace = pod.spec().termination_grace_period_seconds.unwrap_or(30).max(1);
            api.delete_object(pod, json!({"gracePeriodSeconds": grace})).await?;
            is_done = false;
        }
    }
    Ok(is_done)
}

/// Whether the controllers of the workloads have observed their present generations. Jobs and CronJobs are skipped,
/// because their status does not tell.
async fn have_controllers_followed(api: &JsonApi, workloads: &[ObjectRef]) -> Result<bool, ApiError> {
    for ObjectRef { kind, namespace, name } in
        workloads.iter().filter(|workload| !workload.kind.ends_with("Job"))
    {
        let sample = json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"namespace": namespace, "name": name}});
        if api
            .live(&sample)
            .await?
            .is_some_and(|live| live.int("status.observedGeneration") < live.int("metadata.generation"))
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Deletes exactly these objects for an undo, by their UIDs, and waits until they are gone. For an object with a
/// `spec.template`, that includes its pods.
pub async fn remove(api: &JsonApi, objects: &[&Value]) -> Result<(), Failure> {
    for object in objects {
        let policy = if object.has("spec.template") { "Foreground" } else { "Background" };
        let path = format!("{}?fieldManager={UNDO_MANAGER}", api.path_of(object).await?);
        api.delete_exactly(&path, uid(object), json!({"propagationPolicy": policy})).await?;
    }

    let began = Instant::now();
    for object in objects {
        let grace = Duration::from_secs(
            object.int("spec.template.spec.terminationGracePeriodSeconds").unsigned_abs(),
        );
        while api.live(object).await?.is_some_and(|live| uid(&live) == uid(object)) {
            if began.elapsed() > grace + DELETION_TIMEOUT {
                return Err(Failure::NotStopped);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::testing::{object, owned_by, typed};

    #[test]
    fn only_an_unready_pod_of_another_revision_is_stuck() {
        for (strategy, revision, ready, expected) in [
            ("RollingUpdate", "bad", "False", true),
            ("RollingUpdate", "bad", "True", false),
            ("RollingUpdate", "good", "False", false),
            ("OnDelete", "bad", "False", false),
        ] {
            let fields =
                json!({"spec": {"updateStrategy": {"type": strategy}}, "status": {"updateRevision": "good"}});
            let set = object("apps/v1 StatefulSet db", fields);
            let fields = json!({"metadata": {"labels": {"controller-revision-hash": revision}},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}});
            let pod = object("v1 Pod db-0", fields);

            let owned = typed(owned_by(pod.clone(), &set));
            let set = typed(set);

            assert!(!is_stuck(&typed(pod), &set));
            assert_eq!(is_stuck(&owned, &set), expected, "{strategy} {revision} {ready}");
        }
    }
}
