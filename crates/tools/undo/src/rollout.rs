//! Makes the pods follow their workloads.

use std::time::{Duration, Instant};

use api::value::Read;
use client::{ApiError, JsonApi};
use k8s_openapi::api::apps::v1::StatefulSet;
use recovery::error::Failure;
use recovery::object::{Id, STATEFUL_SET, uid};
use recovery::recreate::outcome::spared_pods;
use recovery::typed::Pod;
use recovery::writes::REVERT_MANAGER;
use serde_json::{Value, json};

/// For a controller to notice a change.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a deletion may take beyond its pods' grace period.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Deletes the unready pods that a StatefulSet has of another revision than its template's. Its controller would wait
/// for them to become ready before it replaces them. Other kinds of workloads need nothing.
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
        // The right to change a workload does not include that to see its pods.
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

/// Deletes these very objects, and waits until they and their pods are gone.
pub(crate) async fn remove(api: &JsonApi, objects: &[&Value]) -> Result<(), Failure> {
    for object in objects {
        let policy = if object.has("spec.template") { "Foreground" } else { "Background" };
        let path = format!("{}?fieldManager={REVERT_MANAGER}", api.path_of(object).await?);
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
    use recovery::testing::{object, owned_by, typed};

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
