//! The request that writes a pod's PodScheduled condition and nominated node.

use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use client::Client;
use http::header::{CONTENT_TYPE, HeaderValue};
use serde::Serialize;

use crate::pod::Pod;

/// As upstream. After these attempts, the pod's next scheduling attempt writes the status.
const ATTEMPTS_MAX: u32 = 4;
const BETWEEN_ATTEMPTS: Backoff =
    Backoff::new(Duration::from_millis(10), Duration::from_secs(1)).with_factor(5.0);

/// A patch that has yet to be sent. It does not keep the pod in memory.
#[must_use]
pub(super) struct StatusPatch {
    client: Arc<Client>,
    request: Option<Box<http::Request<Vec<u8>>>>,
}

impl StatusPatch {
    pub(super) fn new(
        client: Arc<Client>,
        pod: &Pod,
        condition: Option<NotScheduled<'_>>,
        nominated: Option<&str>,
    ) -> StatusPatch {
        if condition.is_none() && nominated.is_none() {
            return StatusPatch { client, request: None };
        }
        let request = request(pod, condition, nominated).inspect_err(|error| {
            tracing::warn!(
                pod = pod.key(),
                %error,
                "failed to build the patch for the pod's scheduling status; the status is not updated"
            )
        });
        StatusPatch { client, request: request.ok().map(Box::new) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.request.is_none()
    }

    pub(super) async fn send(self) {
        let Some(request) = self.request else { return };
        let outcome = retry::repeat(
            || self.client.write((*request).clone()),
            |outcome, tried| {
                let error = outcome.as_ref().err()?;
                let is_final = matches!(error, kube::Error::Api(status) if !matches!(status.code, 409 | 429 | 500 | 503));
                (!is_final && tried.attempts < ATTEMPTS_MAX).then(|| BETWEEN_ATTEMPTS.after(tried.attempts))
            },
        );

        if let Err(error) = outcome.await {
            tracing::debug!(path = request.uri().path(), %error, "failed to write the pod's status");
        }
    }
}

#[derive(Serialize)]
struct Patch<'a> {
    metadata: Metadata<'a>,
    status: Status<'a>,
}

#[derive(Serialize)]
struct Metadata<'a> {
    uid: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Status<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    conditions: Option<[NotScheduled<'a>; 1]>,
    /// Null clears it.
    #[serde(skip_serializing_if = "Option::is_none")]
    nominated_node_name: Option<Option<&'a str>>,
}

/// The PodScheduled condition with the status False.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NotScheduled<'a> {
    last_probe_time: (),
    #[serde(skip_serializing_if = "Option::is_none")]
    last_transition_time: Option<String>,
    message: &'a str,
    observed_generation: i64,
    reason: &'a str,
    status: &'static str,
    r#type: &'static str,
}

impl<'a> NotScheduled<'a> {
    pub(super) fn new(pod: &Pod, reason: &'a str, message: &'a str) -> NotScheduled<'a> {
        let now = || apimachinery::clock::rfc3339_seconds(jiff::Timestamp::now());
        NotScheduled {
            last_probe_time: (),
            last_transition_time: pod.unschedulable_reason.is_empty().then(now),
            message,
            observed_generation: pod.generation,
            reason,
            status: "False",
            r#type: "PodScheduled",
        }
    }
}

/// An empty `nominated` clears the nomination.
fn request(
    pod: &Pod,
    condition: Option<NotScheduled<'_>>,
    nominated: Option<&str>,
) -> kube::Result<http::Request<Vec<u8>>> {
    let status = Status {
        conditions: condition.map(|condition| [condition]),
        nominated_node_name: nominated.map(|node| (!node.is_empty()).then_some(node)),
    };
    let mut body = Vec::with_capacity(512);
    let patch = Patch { metadata: Metadata { uid: &pod.uid }, status };
    serde_json::to_writer(&mut body, &patch).map_err(kube::Error::SerdeError)?;
    http::Request::patch(["/api/v1/namespaces/", &pod.namespace, "/pods/", &pod.name, "/status"].concat())
        .header(CONTENT_TYPE, HeaderValue::from_static("application/strategic-merge-patch+json"))
        .body(body)
        .map_err(kube::Error::HttpError)
}
