//! A binding whose request failed may have been made all the same. Its room must not go to another pod then.

use std::time::Duration;

use backoff::Backoff;
use client::Api;
use k8s_openapi::api::core::v1::Pod as ApiPod;

use crate::pod::Pod;

/// The pauses before a binding's third and fourth request.
const BETWEEN_REPEATS: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(250)];
/// Requests that fail slowly are not repeated further, because a shutdown waits for them.
const REPEATS_WITHIN: Duration = Duration::from_secs(5);
const BETWEEN_READS: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// A few seconds in all: a shutdown waits for them.
const READS_MAX: u32 = 6;

/// Whether the API server may still be writing a binding whose request ended with `error`.
fn may_be_in_flight(error: &kube::Error) -> bool {
    !matches!(error, kube::Error::Api(status) if status.code < 500)
}

/// Sends a binding until the API server accepts or refuses it, a few times at most. A failure is the first request's.
///
/// A failed request may still arrive, which no read can rule out. A second binding to the same node settles it, and
/// is therefore sent at once. Further bindings bridge a short outage, which would cost the pod a back-off.
pub(super) async fn repeat<F: Future<Output = kube::Result<()>>>(send: impl Fn() -> F) -> kube::Result<()> {
    let first = send().await;
    if !first.as_ref().is_err_and(may_be_in_flight) {
        return first;
    }

    let last = retry::repeat(send, |outcome, tried| {
        let pause = BETWEEN_REPEATS.get(tried.attempts as usize - 1).copied();
        pause.filter(|_| outcome.as_ref().is_err_and(may_be_in_flight) && tried.elapsed < REPEATS_WITHIN)
    });
    last.await.or(first)
}

/// Whether the pod is on `node` in spite of `error`.
pub(super) async fn took_effect(pods: &Api<ApiPod>, pod: &Pod, node: &str, error: &kube::Error) -> bool {
    // A conflict may be with an earlier attempt.
    let is_conflict = matches!(error, kube::Error::Api(status) if status.code == 409);
    if !is_conflict && !may_be_in_flight(error) {
        return false;
    }

    for reads in 0..READS_MAX {
        if reads > 0 {
            tokio::time::sleep(BETWEEN_READS.after(reads)).await;
        }
        let Ok(live) = pods.get_opt(&pod.name).await else { continue };
        let Some(live) = live.filter(|live| live.metadata.uid.as_ref() == Some(&pod.uid)) else {
            return false;
        };

        let bound = live.spec.and_then(|spec| spec.node_name).unwrap_or_default();
        if is_conflict || !bound.is_empty() {
            return bound == node;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::scheduler::State;

    #[tokio::test(start_paused = true)]
    async fn a_binding_with_an_unclear_outcome_is_looked_up() {
        for (code, uid, node, want) in [
            (504, "u", "n", true),
            (409, "u", "n", true),
            (500, "u", "", false),
            (409, "u", "other", false),
            (500, "successor", "n", false),
            (403, "u", "n", false),
        ] {
            let live = json!({"metadata": {"uid": uid}, "spec": {"containers": [], "nodeName": node}});
            let unbound = json!({"metadata": {"uid": "u"}, "spec": {"containers": []}});
            let while_in_flight = (code >= 500).then_some((200, unbound));
            let mut answers =
                [(503, json!({}))].into_iter().chain(while_in_flight).chain(std::iter::repeat((200, live)));
            let server = tower::service_fn(move |_| {
                let (code, body) = answers.next().unwrap();
                let body = kube::client::Body::from(body.to_string().into_bytes());
                std::future::ready(http::Response::builder().status(code).body(body))
            });
            let pods = Api::namespaced(kube::Client::new(server, "a"), "a");
            let pod = Pod { name: "p".into(), uid: "u".into(), ..Pod::default() };
            let error = kube::Error::Api(kube::core::Status::failure("", "").with_code(code).into());
            assert_eq!(took_effect(&pods, &pod, "n", &error).await, want, "{code} {uid} {node}");
        }
    }

    #[test]
    fn a_pod_that_the_informer_shows_on_a_node_keeps_its_room_when_the_binding_reports_an_error() {
        let mut state = State::default();
        state.pod_changed(Arc::new(Pod { uid: "u".into(), node_name: "n".into(), ..Pod::default() }));
        state.not_bound("u");
        assert!(state.snapshot.placed("u").is_some());
    }
}
