//! The annotation by which kube-proxy measures how long a pod has waited for its traffic. Pure.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::support::pod_view::PodView;

pub(crate) const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// The UIDs of the pods that are ready in a slice.
fn ready_pods(slice: &EndpointSlice) -> impl Iterator<Item = &str> {
    let endpoints = slice.endpoints.iter().flatten();
    let ready =
        endpoints.filter(|endpoint| endpoint.conditions.as_ref().is_some_and(|all| all.ready == Some(true)));
    ready.filter_map(|endpoint| endpoint.target_ref.as_ref()?.uid.as_deref())
}

/// Gives each of the `written` slices the time since which its first newly ready pod has been due. A slice without such
/// a pod loses the annotation, which would be that of an earlier change.
pub(super) fn annotate<'a>(
    written: impl Iterator<Item = &'a mut EndpointSlice>,
    service: &Service,
    pods: &[Arc<PodView>],
    present: &[EndpointSlice],
) {
    let mut written = written.peekable();
    if written.peek().is_none() {
        return;
    }

    let known: HashSet<&str> = present.iter().flat_map(ready_pods).collect();
    let new_pods = pods.iter().filter(|pod| !known.contains(&*pod.metadata.uid));
    let ready_since: HashMap<&str, Timestamp> =
        new_pods.filter_map(|pod| Some((&*pod.metadata.uid, pod.ready_since()?))).collect();
    let created = service.metadata.creation_timestamp.as_ref().map_or(Timestamp::MIN, |time| time.0);

    for slice in written {
        let first = ready_pods(slice).filter_map(|uid| ready_since.get(uid)).min().copied();
        let annotations = slice.metadata.annotations.get_or_insert_default();
        match first {
            Some(first) => annotations.insert(TRIGGER_TIME.to_owned(), first.max(created).to_string()),
            None => annotations.remove(TRIGGER_TIME),
        };
        slice.metadata.annotations.take_if(|annotations| annotations.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn at(minute: u8) -> String {
        format!("2030-01-01T00:{minute:02}:00Z")
    }

    /// Each pod is named by the minute in which it has become ready.
    fn slice(ready: &[u8]) -> EndpointSlice {
        let endpoint = |pod: &u8| json!({"addresses": [], "conditions": {"ready": true}, "targetRef": {"uid": pod.to_string()}});
        let endpoints: Value = ready.iter().map(endpoint).collect();
        let metadata = json!({"annotations": {TRIGGER_TIME: "earlier"}});
        from_value(json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints})).unwrap()
    }

    #[test]
    fn a_slice_names_the_time_of_its_first_newly_ready_pod_but_none_before_its_service() {
        let service: Service = from_value(json!({"metadata": {"creationTimestamp": at(5)}})).unwrap();
        let pods = [1, 10, 20].map(|pod: u8| {
            let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": at(pod)});
            Arc::new(
                from_value(json!({"metadata": {"uid": pod.to_string()}, "status": {"conditions": [ready]}}))
                    .unwrap(),
            )
        });

        for (before, after, want) in [
            (&[][..], &[1, 10][..], Some(5)),
            (&[1], &[1, 20, 10], Some(10)),
            (&[1, 10], &[10, 20], Some(20)),
            (&[1, 10], &[10], None),
        ] {
            let mut written = [slice(after)];
            annotate(written.iter_mut(), &service, &pods, &[slice(before)]);

            let time = written[0].metadata.annotations.as_ref().map(|all| all[TRIGGER_TIME].clone());
            assert_eq!(time, want.map(at), "{before:?} {after:?}");
        }
    }
}
