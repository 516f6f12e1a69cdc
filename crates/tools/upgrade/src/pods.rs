//! The command's pods: a privileged helper on each machine, and probes that show that a pod starts.
//!
//! Each belongs to a Job that ends by itself and is then deleted, so a command that vanishes leaves none behind.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use client::{JsonApi, Resource, Selection};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Event, Pod};
use serde_json::{Value, json};

use crate::image;
use crate::waiting::{Setback, for_each, until};

/// Admission policies usually exempt it.
pub const NAMESPACE: &str = "kube-system";
pub const SCRIPT: &str = include_str!("machine.sh");

/// Its value names one run of the command.
const LABEL: &str = "isopod.io/upgrade";
/// Ends a helper that never starts.
const HELPER_LIFETIME: Duration = Duration::from_secs(24 * 3600);
const DELETION_LIMIT: Duration = Duration::from_secs(30);
/// Is added to that limit for each Job, as the garbage collector's rate is limited.
const DELETION_TIME: Duration = Duration::from_millis(200);
const JOB_LABEL: &str = "batch.kubernetes.io/job-name";

/// Where a pod is to run.
#[derive(Clone, Debug)]
pub struct TargetNode {
    pub node: String,
    pub architecture: String,
}

/// A Job with one pod.
pub struct Task {
    pub name: String,
    manifest: Value,
}

/// The command line that runs a verb of the script in the host's mount namespace.
pub fn script_call(verb: &str, token: &str, arguments: &[String]) -> Vec<String> {
    let words = ["/usr/bin/nsenter", "-t", "1", "-m", "/bin/sh", "-c", r#"eval "$SCRIPT""#, "isopod-upgrade"];
    words.into_iter().chain([verb, token]).map(str::to_owned).chain(arguments.iter().cloned()).collect()
}

impl Task {
    /// The helper ends when the command has not called it for `idle_limit`. Its name is the token for the script.
    pub fn helper(run: &str, number: usize, place: &TargetNode, idle_limit: Duration) -> Task {
        let name = format!("isopod-upgrade-{run}-{number}");
        let mut pod = pod_spec(place, script_call("idle", &name, &[idle_limit.as_secs().to_string()]));
        pod["nodeName"] = json!(place.node);
        pod["hostPID"] = json!(true);
        pod["hostNetwork"] = json!(true);

        let container = &mut pod["containers"][0];
        container["securityContext"] = json!({"privileged": true});
        // The kubelet would expand $(NAME), and halve $$.
        container["env"] = json!([{"name": "SCRIPT", "value": SCRIPT.replace('$', "$$")}]);
        Task::new(run, name, pod, HELPER_LIFETIME)
    }

    /// An ordinary pod, which needs the Job controller, the scheduler and the pod network.
    pub fn probe(run: &str, number: usize, place: &TargetNode, lifetime: Duration) -> Task {
        let mut pod = pod_spec(place, ["/usr/bin/tail", "-f", "/dev/null"].map(str::to_owned).into());
        let term =
            json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [place.node]}]});
        pod["affinity"] = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}});
        pod["containers"][0]["securityContext"] =
            json!({"runAsUser": 65534, "allowPrivilegeEscalation": false});
        Task::new(run, format!("isopod-upgrade-{run}-probe-{number}"), pod, lifetime)
    }

    fn new(run: &str, name: String, pod: Value, lifetime: Duration) -> Task {
        let labels = json!({LABEL: run});
        let annotations = json!({"isopod.io/why-ignore": "all"});
        let manifest = json!({
            "apiVersion": "batch/v1",
            "kind": "Job",
            "metadata": {"name": name, "labels": labels, "annotations": annotations},
            "spec": {
                "activeDeadlineSeconds": lifetime.as_secs(),
                "ttlSecondsAfterFinished": 0,
                "template": {"metadata": {"labels": labels, "annotations": annotations}, "spec": pod},
            },
        });
        Task { name, manifest }
    }

    /// Fails if admission control would refuse the pod, which a Job would only keep trying.
    pub async fn check_admission(&self, api: &JsonApi) -> Result<()> {
        Ok(client::pod_admission::try_workload(api, NAMESPACE, &self.manifest).await?)
    }

    /// The name of the pod, if it runs. Creates the Job if that is missing.
    pub async fn running_pod(&self, api: &JsonApi) -> Result<String, Setback> {
        let mut pods: Vec<Pod> = api.list_objects(&of_job(&self.name)).await?;
        pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
        let newest = pods.into_iter().max_by_key(|pod| pod.metadata.creation_timestamp.clone());

        let Some(pod) = newest else {
            let path = format!("/apis/batch/v1/namespaces/{NAMESPACE}/jobs");
            if let Err(error) = api.post(&path, &self.manifest).await
                && error.code() != Some(409)
            {
                return Err(error.into());
            }
            let reason = last_warning(api, &self.name).await.unwrap_or("its Job has not created it".into());
            return Err(Setback::Pending(does_not_start(&reason)));
        };

        let name = pod.metadata.name.clone().unwrap_or_default();
        match progress(&pod) {
            Ok(()) => Ok(name),
            Err(Setback::Pending(reason)) => {
                Err(Setback::Pending(does_not_start(&last_warning(api, &name).await.unwrap_or(reason))))
            }
            Err(Setback::Failed(reason)) => Err(Setback::Failed(does_not_start(&reason))),
        }
    }

    /// Begins to delete the Job and its pod.
    pub async fn delete(&self, api: &JsonApi) -> Result<()> {
        delete_job(api, &self.name).await
    }
}

fn pod_spec(place: &TargetNode, command: Vec<String>) -> Value {
    let directories = image::host_directories(&place.architecture).iter();
    let mounts = directories
        .clone()
        .map(|name| json!({"name": name, "mountPath": format!("/{name}"), "readOnly": true}));
    let volumes = directories
        .map(|name| json!({"name": name, "hostPath": {"path": format!("/{name}"), "type": "Directory"}}));

    json!({
        "containers": [{"name": "upgrade", "image": image::NAME, "command": command,
            "volumeMounts": Vec::from_iter(mounts)}],
        "volumes": Vec::from_iter(volumes),
        "tolerations": [{"operator": "Exists"}],
        "restartPolicy": "OnFailure",
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
    })
}

fn of_job(name: &str) -> Selection {
    Selection::namespace(NAMESPACE).with_labels(format!("{JOB_LABEL}={name}"))
}

fn does_not_start(reason: &str) -> String {
    format!("a pod does not start: {reason}")
}

/// Succeeds if the pod's container runs.
fn progress(pod: &Pod) -> Result<(), Setback> {
    let status = pod.status.clone().unwrap_or_default();
    let Some(container) = status.container_statuses.into_iter().flatten().next() else {
        return Err(Setback::Pending(
            status.message.unwrap_or("no kubelet has reported it, so the machine may be off".into()),
        ));
    };
    let state = container.state.unwrap_or_default();
    if state.running.is_some() {
        return Ok(());
    }

    let ended = state.terminated.or(container.last_state.and_then(|last| last.terminated));
    let ended = ended.map(|end| end.message.unwrap_or(format!("it has exited with {}", end.exit_code)));
    let waiting = state.waiting.unwrap_or_default();
    let is_hopeless = waiting.reason.as_deref() == Some("CrashLoopBackOff") && container.restart_count > 1;

    let reason = status.message.or(ended).or(waiting.message).or(waiting.reason).unwrap_or_default();
    Err(if is_hopeless { Setback::Failed(reason) } else { Setback::Pending(reason) })
}

async fn last_warning(api: &JsonApi, object: &str) -> Option<String> {
    let selection =
        Selection::namespace(NAMESPACE).with_fields(format!("involvedObject.name={object},type=Warning"));
    let events: Vec<Event> = api.list_objects(&selection).await.ok()?;
    events.into_iter().max_by_key(|event| event.last_timestamp.clone())?.message
}

async fn delete_job(api: &JsonApi, name: &str) -> Result<()> {
    let path = format!("/apis/batch/v1/namespaces/{NAMESPACE}/jobs/{}", client::path::segment(name)?);
    api.delete(&path, Some(&json!({"propagationPolicy": "Background"}))).await?;
    Ok(())
}

/// Deletes the Jobs with these labels, but those that are `kept`. Returns how many they were.
async fn delete_jobs(api: &JsonApi, labels: &str, kept: &BTreeSet<&str>) -> Result<usize> {
    // Each Job has the whole script.
    let selection = Selection::namespace(NAMESPACE).with_labels(labels);
    let jobs: Vec<Value> = api.listing_metadata().list_selected(&Resource::of::<Job>(), &selection).await?;

    let names =
        jobs.iter().filter_map(|job| job["metadata"]["name"].as_str()).filter(|name| !kept.contains(name));
    let deletions = for_each(names.map(|name| delete_job(api, name))).await;
    Ok(deletions.into_iter().collect::<Result<Vec<()>>>()?.len())
}

/// Deletes the Jobs of other runs of the command. Returns whether there were any.
pub async fn delete_earlier(api: &JsonApi, run: &str) -> Result<bool> {
    Ok(delete_jobs(api, &format!("{LABEL},{LABEL}!={run}"), &BTreeSet::new()).await? > 0)
}

/// Deletes the Jobs of this run but those that are `kept`, and waits for their pods to go.
pub async fn delete_own(api: &JsonApi, run: &str, kept: &BTreeSet<&str>) -> Result<()> {
    let labels = format!("{LABEL}={run}");
    let deleted = delete_jobs(api, &labels, kept).await?;

    let selection = Selection::namespace(NAMESPACE).with_labels(labels);
    until(DELETION_LIMIT + DELETION_TIME * deleted as u32, async || {
        let left: Vec<Value> =
            api.listing_metadata().list_selected(&Resource::of::<Pod>(), &selection).await?;
        for pod in left.iter().map(|pod| &pod["metadata"]) {
            if pod["labels"][JOB_LABEL].as_str().is_some_and(|job| kept.contains(job)) {
                continue;
            }

            // A pod that no kubelet has seen stays until its machine returns, but never runs.
            let name = pod["name"].as_str().unwrap_or_default();
            let pod: Option<Pod> = api.find_object(Some(NAMESPACE), name).await?;
            if pod.and_then(|pod| pod.status?.start_time).is_some() {
                return Err(Setback::Pending(format!("the pod {name} still exists")));
            }
        }
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_given_up_only_if_it_keeps_crashing() {
        let crashed = |restarts: u32| {
            json!({"restartCount": restarts, "state": {"waiting": {"reason": "CrashLoopBackOff"}},
                "lastState": {"terminated": {"exitCode": 128, "message": "no nsenter"}}})
        };
        for (container, want) in [
            (json!({"restartCount": 3, "state": {"running": {}}}), Ok(())),
            (json!({"state": {"waiting": {"reason": "Creating"}}}), Err(Setback::Pending("Creating".into()))),
            (crashed(1), Err(Setback::Pending("no nsenter".into()))),
            (crashed(2), Err(Setback::Failed("no nsenter".into()))),
        ] {
            let pod: Pod = client::view(&json!({"status": {"containerStatuses": [container]}})).unwrap();
            assert_eq!(progress(&pod), want);
        }
    }
}
