//! Gets images onto nodes, and keeps them there.
//!
//! A pod pulls the images, so that the kubelet uses the workload's own credentials. The pod's containers have a command
//! that does not exist, so nothing in the images runs. As long as the pod exists, its node does not collect the images
//! as unused.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use client::{ApiError, JsonApi, Resource};
use k8s_openapi::api::core::v1::{self, PodSpec, ResourceRequirements};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::typed::Pod;

/// The label of a pod that pulls images. Its value is the ID of the command that has created the pod.
const LABEL: &str = "isopod.io/update";
/// How long a pull may take in all. A limit is needed, because containerd 1.6 never gives up on a stalled download.
const PULL_TIMEOUT: Duration = Duration::from_secs(3 * 3600);
/// How long the scheduler and the kubelet may take to accept the pod that pulls, and to report its containers.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// For how long after its first failure a pull is retried. The kubelet retries after 10, 30 and 70 seconds.
const RETRIED_FOR: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An image to pull.
pub struct Image<'a> {
    pub name: &'a str,
    /// The `imagePullPolicy` with which the image is pulled.
    pub policy: &'a str,
    /// The resources of the container that will run the image. They are requested only if the pod is refused without
    /// them, as under a quota.
    pub resources: Option<&'a ResourceRequirements>,
}

/// The description of a pod that only pulls images onto a node.
pub struct Puller<'a> {
    pub namespace: &'a str,
    /// The label value by which [`release`] finds and deletes the pod.
    pub id: &'a str,
    /// The spec of the workload's pods. The pod that pulls takes its credentials and its choice of nodes from this
    /// spec.
    pub spec: &'a PodSpec,
    /// The node that gets the images. With `None`, the scheduler chooses.
    pub node: Option<&'a str>,
    pub images: &'a [Image<'a>],
}

impl Puller<'_> {
    pub async fn create(&self, api: &JsonApi) -> Result<Pod, ApiError> {
        let pods = Resource::of::<v1::Pod>().path(Some(self.namespace));

        // A quota may demand resources, but a full node has no room for them.
        let stored = match api.post(&pods, &self.pod(false)).await {
            Err(error) if error.code() == Some(403) => api.post(&pods, &self.pod(true)).await,
            stored => stored,
        };
        Pod::new(stored?)
    }

    /// Builds the manifest of the pod that pulls, with the images' resources if `has_resources` is true. The pod meets
    /// the strictest Pod Security level.
    fn pod(&self, has_resources: bool) -> Value {
        let spec = self.spec;
        let containers = self.images.iter().enumerate().map(|(number, image)| {
            json!({
                "name": format!("image-{number}"),
                "image": image.name,
                "imagePullPolicy": image.policy,
                "command": ["/isopod/only-pulls-the-image"],
                "resources": image.resources.filter(|_| has_resources),
                "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
            })
        });

        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "generateName": "isopod-pull-",
                "labels": {LABEL: self.id},
                "annotations": {"isopod.io/why-ignore": "all"},
            },
            "spec": {
                "containers": Vec::from_iter(containers),
                "restartPolicy": "Never",
                "terminationGracePeriodSeconds": 1,
                "nodeName": self.node,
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
}

/// Returns once the node of a [`Puller`]'s pod has all its images.
pub async fn finish(api: &JsonApi, pod: &Pod) -> Result<()> {
    until_pod_has_pulled(Instant::now(), async || read(api, pod).await).await
}

/// As [`finish`], for a pod with one image. Returns the `imageID` that the node reports for the image.
pub async fn image_id(api: &JsonApi, pod: &Pod) -> Result<String> {
    finish(api, pod).await?;

    // The failure of the container's start may be reported first.
    let began = Instant::now();
    loop {
        if let Some(status) = read(api, pod).await?.statuses().find(|status| !status.image_id.is_empty()) {
            return Ok(status.image_id.clone());
        }
        ensure!(began.elapsed() < START_TIMEOUT, "the node has not reported which image it has pulled");
        sleep(POLL_INTERVAL).await;
    }
}

async fn read(api: &JsonApi, pod: &Pod) -> Result<Pod> {
    api.refresh(pod).await?.context("the pod that pulls was deleted")
}

/// Deletes the pods that a [`Puller`] with this `id` has created, so that nodes may collect the images again.
pub async fn release(api: &JsonApi, namespace: &str, id: &str) -> Result<()> {
    let pods = Resource::of::<v1::Pod>().path(Some(namespace));
    let selector = client::path::query_value(&format!("{LABEL}={id}"));
    api.delete(&format!("{pods}?labelSelector={selector}"), None)
        .await
        .context("delete the pods that pulled")?;
    Ok(())
}

/// Polls a pod through `read` until it has pulled all its images. A pod shows its last failure throughout the next
/// attempt, however long that attempt downloads. So a failure counts only when it first appears.
async fn until_pod_has_pulled(began: Instant, mut read: impl AsyncFnMut() -> Result<Pod>) -> Result<()> {
    let mut shown = Progress::UnderWay;
    let poll = async || {
        let previous = std::mem::replace(&mut shown, progress(&read().await?, began.elapsed())?);
        Ok(if shown == previous { Progress::UnderWay } else { shown.clone() })
    };
    until_pulled(POLL_INTERVAL, poll).await
}

/// The state of an image pull.
#[derive(Clone, Debug, PartialEq)]
pub enum Progress {
    Pulled,
    UnderWay,
    /// The latest attempt to pull has failed with this message, and another attempt follows.
    Failing(String),
}

/// Calls `poll` after each `pause` until the images are pulled. Gives up when `poll` returns an error, or reports a
/// failed attempt a minute or more after the first.
pub async fn until_pulled(pause: Duration, mut poll: impl AsyncFnMut() -> Result<Progress>) -> Result<()> {
    let mut first_failure: Option<Instant> = None;
    loop {
        match (poll().await?, first_failure) {
            (Progress::Pulled, _) => return Ok(()),
            (Progress::UnderWay, _) => {}
            (Progress::Failing(message), None) => {
                terminal::note!("trying again for about {} s: {message}", RETRIED_FOR.as_secs());
                first_failure = Some(Instant::now());
            }
            (Progress::Failing(message), Some(first)) => ensure!(first.elapsed() < RETRIED_FOR, message),
        }
        sleep(pause).await;
    }
}

/// Reads the progress of the pull from the pod's status. Fails if one of the images will not arrive, or if `waited`
/// exceeds the time limit.
fn progress(pod: &Pod, waited: Duration) -> Result<Progress> {
    let spec = pod.spec();
    let node = spec.node_name.as_deref().unwrap_or("any node");
    let status = pod.status.clone().unwrap_or_default();

    let mut pulled = 0;
    let mut failure = None;
    for container in pod.statuses() {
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
            // A back-off follows a failure, and lasts until the next attempt has ended.
            "" | "ContainerCreating" | "PodInitializing" | "ImagePullBackOff" => {}
            "RunContainerError" => pulled += 1,
            "ErrImagePull" | "RegistryUnavailable" => failure = Some(message),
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
    let limit = if pod.statuses().next().is_some() { PULL_TIMEOUT } else { START_TIMEOUT };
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
            (json!({"waiting": {"reason": "ImagePullBackOff"}}), "", Some(Progress::UnderWay)),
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
            let poll = async || match began.elapsed().as_secs() {
                second if second < failing_seconds.start => Ok(Progress::UnderWay),
                second if second < failing_seconds.end => Ok(Progress::Failing("refused".into())),
                _ => Ok(Progress::Pulled),
            };

            assert_eq!(until_pulled(POLL_INTERVAL, poll).await.is_ok(), succeeds, "{failing_seconds:?}");
        }
    }

    /// Follows a pod whose container waits for the reason that `reason_at` gives for each second.
    async fn follow(reason_at: fn(u64) -> &'static str) -> Result<()> {
        let began = Instant::now();
        let read = async || {
            let state = json!({"waiting": {"reason": reason_at(began.elapsed().as_secs())}});
            let status = json!({"name": "a", "image": "app", "imageID": "", "ready": false, "restartCount": 0, "state": state});
            let pod =
                json!({"spec": {"containers": [{"name": "a"}]}, "status": {"containerStatuses": [status]}});
            Ok(apimachinery::object::typed(&pod).unwrap())
        };
        until_pod_has_pulled(began, read).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_pull_may_download_for_longer_than_the_minute_of_retries() {
        let after_a_back_off = follow(|second| match second {
            0..2 => "ErrImagePull",
            2..100 => "ImagePullBackOff",
            _ => "RunContainerError",
        });
        after_a_back_off.await.unwrap();

        follow(|second| if second < 100 { "ErrImagePull" } else { "RunContainerError" }).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_pull_is_given_up_when_it_fails_again_after_the_minute_of_retries() {
        let began = Instant::now();

        let outcome = follow(|second| match second {
            0 | 10 | 30 | 70 => "ErrImagePull",
            _ => "ImagePullBackOff",
        });

        assert_eq!(outcome.await.unwrap_err().to_string(), "cannot get app onto any node: ErrImagePull");
        assert_eq!(began.elapsed().as_secs(), 70);
    }
}
