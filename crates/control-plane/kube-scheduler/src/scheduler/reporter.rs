//! Reports the outcome of an attempt in a pod's status and events.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;

use client::{Client, EventRecorder};
use k8s_openapi::api::core::v1::ObjectReference;

use super::Shared;
use super::status_patch::{NotScheduled, StatusPatch};
use crate::extender::Extender;
use crate::metrics::Metrics;
use crate::pod::Pod;
use crate::profile::Profile;

/// Takes the decisions about one pod to the API.
pub(super) struct Reporter {
    pub client: Arc<Client>,
    pub shared: Arc<Shared>,
    pub metrics: Arc<Metrics>,
    pub recorder: EventRecorder,
    pub profile: Arc<Profile>,
    /// The extender that binds in the scheduler's place.
    pub binder: Option<Arc<Extender>>,
}

/// What a report needs to write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Write {
    /// The pod has left the queue, or an early attempt ended like the one before it.
    Nothing,
    /// The fields that differ from the pod's.
    Difference,
    /// All fields, because the pod may not show the previous report yet.
    Everything,
}

impl Reporter {
    /// As [`Reporter::condition`], and records an event.
    pub(super) fn failed(
        &self,
        pod: &Pod,
        reason: &str,
        message: &str,
        nominated: Option<&str>,
    ) -> StatusPatch {
        let write = self.record(pod, (reason, message, nominated));
        if write != Write::Nothing {
            tracing::debug!(
                reason,
                details = message,
                requested_milli_cpu = pod.requests.milli_cpu,
                requested_memory_bytes = pod.requests.memory,
                priority = pod.priority,
                "failed to schedule the pod"
            );

            self.recorder.warning(&reference(pod), "FailedScheduling", message);
        }
        self.patch(pod, write, Some((reason, message)), nominated)
    }

    /// Sets the PodScheduled condition to False. An empty `nominated` clears the nominated node.
    pub(super) fn condition(
        &self,
        pod: &Pod,
        reason: &str,
        message: &str,
        nominated: Option<&str>,
    ) -> StatusPatch {
        let write = self.record(pod, (reason, message, nominated));
        self.patch(pod, write, Some((reason, message)), nominated)
    }

    pub(super) fn nominate(&self, pod: &Pod, node: &str) -> StatusPatch {
        self.patch(pod, self.record(pod, node), None, Some(node))
    }

    fn record(&self, pod: &Pod, report: impl Hash) -> Write {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((pod.generation, report));
        let mut state = self.shared.state.lock();
        match state.queue.replace_report(&pod.uid, hash) {
            None if !state.is_waiting(&pod.uid) => Write::Nothing,
            Some(previous) if previous != hash => Write::Everything,
            Some(_) if state.queue.was_early(&pod.uid) => Write::Nothing,
            _ => Write::Difference,
        }
    }

    fn patch(
        &self,
        pod: &Pod,
        write: Write,
        condition: Option<(&str, &str)>,
        nominated: Option<&str>,
    ) -> StatusPatch {
        let is_written = |differs: bool| write == Write::Everything || write == Write::Difference && differs;
        let shown = (pod.unschedulable_reason.as_str(), pod.unschedulable_message.as_str());
        let condition = condition.filter(|condition| is_written(*condition != shown));
        let condition = condition.map(|(reason, message)| NotScheduled::new(pod, reason, message));
        let nominated = nominated.filter(|node| is_written(*node != pod.nominated_node));
        StatusPatch::new(self.client.clone(), pod, condition, nominated)
    }
}

pub(super) fn reference(pod: &Pod) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("Pod".into()),
        name: Some(pod.name.clone()),
        namespace: Some(pod.namespace.clone()),
        uid: Some(pod.uid.clone()),
        ..ObjectReference::default()
    }
}
