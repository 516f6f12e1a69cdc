//! Gets images onto nodes, and keeps them there.
//!
//! A pod does that, so the kubelet uses the workload's own credentials. Its containers have a command that does not
//! exist, and nothing of the images runs. As long as the pod is there, its node does not collect them as unused.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use application::Workload;
use client::{JsonApi, Resource};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::UserLogins;
use crate::journal::{Change, Journal};
use crate::reference::without_digest;
use crate::survey::{Survey, find_container, statuses};

/// Its value is the journal's ID.
const LABEL: &str = "isopod.io/update";
/// containerd 1.6 never gives up on a download that has stalled.
const PULL_TIMEOUT: Duration = Duration::from_secs(3 * 3600);
/// For the scheduler and the kubelet to take the pod.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// For how long a pull that fails is repeated. The kubelet does that after 10 and after 30 seconds.
const RETRIED_FOR: Duration = Duration::from_secs(60);
/// The pause between two pulls with the user's login.
const RETRY_PAUSE: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq)]
pub enum Wanted {
    OldAndNew,
    /// The images under their bare tags, where [`Change::moves_tag`] says so.
    Tags,
}

impl Wanted {
    fn images(self, change: &Change) -> Vec<&str> {
        match self {
            Wanted::OldAndNew => vec![&change.old, &change.new],
            Wanted::Tags => Vec::from_iter(change.moves_tag.then(|| without_digest(&change.new))),
        }
    }
}

/// Returns once every node of the changed workloads has the images.
pub async fn provide(api: &JsonApi, survey: &Survey, journal: &Journal, wanted: Wanted) -> Result<()> {
    let pods = Resource::of::<Pod>().path(Some(&journal.namespace));
    let mut created = Vec::new();

    for workload in survey.workloads().filter(|workload| workload.object.namespace == journal.namespace) {
        let changes = Vec::from_iter(journal.changes.iter().filter(|change| change.is_of(workload)));
        let of_change = |change: &&'_ Change| {
            Vec::from_iter(
                wanted.images(change).into_iter().map(|image| (image.to_owned(), change.container.clone())),
            )
        };
        let images: BTreeMap<String, String> = changes.iter().flat_map(of_change).collect();
        let mut nodes = BTreeSet::from_iter(changes.iter().flat_map(|change| &change.nodes).map(Some));
        if nodes.is_empty() {
            nodes.insert(None);
        }

        for node in nodes.into_iter().filter(|_| !images.is_empty()) {
            let pod = |has_resources| puller(journal, workload, node, &images, wanted, has_resources);
            // A quota may demand resources, but a full node has no room for them.
            let stored = match api.post(&pods, &pod(false)).await {
                Err(error) if error.code() == Some(403) => api.post(&pods, &pod(true)).await,
                stored => stored,
            };
            let stored =
                stored.with_context(|| format!("create a pod that pulls for {}", workload.object))?;
            created.extend(apimachinery::object::typed::<Pod>(&stored)?.metadata.name);
        }
    }

    let began = Instant::now();
    for name in created {
        let path = format!("{pods}/{name}");
        until_pulled(POLL_INTERVAL, async || progress(&api.get_as(&path).await?, began.elapsed())).await?;
    }
    Ok(())
}

/// Pulls with the user's own login, which no pod has.
pub async fn as_user(user: &impl UserLogins, node: &str, image: &str) -> Result<()> {
    let pull = async || match user.pull(node, image).await {
        Ok(()) => Ok(Progress::Pulled),
        Err(error) => Ok(Progress::Failing(format!("pull {image}: {error:#}"))),
    };
    until_pulled(RETRY_PAUSE, pull).await
}

#[derive(Debug, PartialEq)]
enum Progress {
    Pulled,
    UnderWay,
    /// The latest attempt has failed with this message, and another follows.
    Failing(String),
}

/// Looks again after each `pause`, and gives up on a pull that still fails a minute after its first failure.
async fn until_pulled(pause: Duration, mut look: impl AsyncFnMut() -> Result<Progress>) -> Result<()> {
    let mut first_failure: Option<Instant> = None;
    loop {
        match (look().await?, first_failure) {
            (Progress::Pulled, _) => return Ok(()),
            (Progress::UnderWay, _) => {}
            (Progress::Failing(message), None) => {
                terminal::note!("trying again for up to {} s: {message}", RETRIED_FOR.as_secs());
                first_failure = Some(Instant::now());
            }
            (Progress::Failing(message), Some(first)) => ensure!(first.elapsed() < RETRIED_FOR, message),
        }
        sleep(pause).await;
    }
}

/// Deletes the pods that hold the images.
pub async fn release(api: &JsonApi, journal: &Journal) -> Result<()> {
    let pods = Resource::of::<Pod>().path(Some(&journal.namespace));
    let selector = client::path::query_value(&format!("{LABEL}={}", journal.id()));
    api.delete(&format!("{pods}?labelSelector={selector}"), None)
        .await
        .context("delete the pods that pulled")?;
    Ok(())
}

/// `images` has a container of the workload for each image. The pod meets the strictest Pod Security level.
fn puller(
    journal: &Journal,
    workload: &Workload,
    node: Option<&String>,
    images: &BTreeMap<String, String>,
    wanted: Wanted,
    has_resources: bool,
) -> Value {
    let spec = workload.template.spec.clone().unwrap_or_default();
    let containers = images.iter().enumerate().map(|(number, (image, container))| {
        let resources = find_container(&spec, container).and_then(|container| container.resources.as_ref());
        json!({
            "name": format!("image-{number}"),
            "image": image,
            "imagePullPolicy": if wanted == Wanted::Tags { "Always" } else { "IfNotPresent" },
            "command": ["/isopod-update/only-pulls-the-image"],
            "resources": resources.filter(|_| has_resources),
            "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
        })
    });

    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "generateName": "isopod-update-",
            "labels": {LABEL: journal.id()},
            "annotations": {"isopod.io/why-ignore": "all"},
        },
        "spec": {
            "containers": Vec::from_iter(containers),
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
            "nodeName": node,
            "nodeSelector": spec.node_selector,
            "affinity": {"nodeAffinity": spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref())},
            "tolerations": spec.tolerations,
            "serviceAccountName": spec.service_account_name,
            "automountServiceAccountToken": false,
            "imagePullSecrets": spec.image_pull_secrets,
            "securityContext": {"runAsNonRoot": true, "runAsUser": 65534, "seccompProfile": {"type": "RuntimeDefault"}},
        },
    })
}

/// Fails if one of the pod's images will not arrive.
fn progress(pod: &Pod, waited: Duration) -> Result<Progress> {
    let spec = pod.spec.clone().unwrap_or_default();
    let node = spec.node_name.as_deref().unwrap_or("any node");
    let status = pod.status.clone().unwrap_or_default();

    let mut pulled = 0;
    let mut failure = None;
    for container in statuses(pod) {
        let Some(waiting) = container.state.as_ref().and_then(|state| state.waiting.as_ref()) else {
            pulled += usize::from(!container.image_id.is_empty());
            continue;
        };
        let reason = waiting.reason.as_deref().unwrap_or_default();
        let message = format!(
            "cannot get {} onto {node}: {}",
            container.image,
            waiting.message.as_deref().unwrap_or(reason)
        );
        match reason {
            "" | "ContainerCreating" | "PodInitializing" => {}
            "RunContainerError" => pulled += 1,
            "ErrImagePull" | "ImagePullBackOff" | "RegistryUnavailable" => failure = Some(message),
            _ => bail!(message),
        }
    }
    if pulled >= spec.containers.len() {
        return Ok(Progress::Pulled);
    }

    ensure!(
        status.phase.as_deref() != Some("Failed"),
        "cannot pull on {node}: {}",
        status.message.unwrap_or_default()
    );
    let limit = if statuses(pod).next().is_some() { PULL_TIMEOUT } else { START_TIMEOUT };
    ensure!(waited < limit, "the pull on {node} has not ended within {} min", limit.as_secs() / 60);
    Ok(failure.map_or(Progress::UnderWay, Progress::Failing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_that_cannot_start_has_its_image_and_only_a_failed_pull_is_repeated() {
        let failing =
            |reason: &str| Some(Progress::Failing(format!("cannot get app onto any node: {reason}")));
        for (state, image_id, expected) in [
            (json!({"terminated": {"exitCode": 128}}), "app@sha256:a", Some(Progress::Pulled)),
            (json!({"terminated": {"exitCode": 137}}), "", Some(Progress::UnderWay)),
            (json!({"waiting": {"reason": "ContainerCreating"}}), "", Some(Progress::UnderWay)),
            (json!({"waiting": {"reason": "ErrImagePull"}}), "", failing("ErrImagePull")),
            (json!({"waiting": {"reason": "ImagePullBackOff"}}), "", failing("ImagePullBackOff")),
            (json!({"waiting": {"reason": "InvalidImageName"}}), "", None),
        ] {
            let status = json!({"name": "a", "image": "app", "imageID": image_id, "ready": false, "restartCount": 0, "state": state});
            let pod =
                json!({"spec": {"containers": [{"name": "a"}]}, "status": {"containerStatuses": [status]}});
            assert_eq!(
                progress(&apimachinery::object::typed(&pod).unwrap(), Duration::ZERO).ok(),
                expected,
                "{state}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pull_may_fail_for_a_minute_however_late_its_first_failure_is() {
        for (failing_seconds, succeeds) in [(0..1, true), (600..659, true), (0..62, false)] {
            let began = Instant::now();
            let look = async || match began.elapsed().as_secs() {
                second if second < failing_seconds.start => Ok(Progress::UnderWay),
                second if second < failing_seconds.end => Ok(Progress::Failing("refused".into())),
                _ => Ok(Progress::Pulled),
            };

            assert_eq!(until_pulled(POLL_INTERVAL, look).await.is_ok(), succeeds, "{failing_seconds:?}");
        }
    }
}
