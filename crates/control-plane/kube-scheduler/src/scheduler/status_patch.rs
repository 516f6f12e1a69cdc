//! The request that writes a pod's PodScheduled condition and nominated node.

use http::header::{CONTENT_TYPE, HeaderValue};
use serde::Serialize;

use crate::pod::Pod;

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
pub(super) fn request(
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
