//! Judges a _release_: the new images that a command has given an application. Besides success and failure, a release
//! has a third outcome, _undecided_.
//!
//! `images` finds the workloads with new images. While the application does not answer, `activity` looks for signs
//! that the release is working, such as on a migration, and `log_lines` tells the lines that show work from the others.
//! Once it answers, `footprint` compares it with the old version, and names the changes that only its owner can judge.

mod activity;
mod footprint;
mod images;
mod log_lines;

use std::time::Duration;

use client::JsonApi;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use pod_report::{Query, Report};

pub(super) use self::activity::{Activity, Sign, Subject};
pub use self::footprint::{Footprint, Thoroughness, is_new_login};
pub(super) use self::images::Images;
use crate::object_ref::name_of;
use crate::verdict::{Observation, pod_report};
use crate::workload::Workload;

/// The time limit for a node's report or a log. A slow node must not hold up the wait for an application.
const NODE_TIMEOUT: Duration = Duration::from_secs(15);
/// How many containers are examined at once. A kubelet collects eight reports at a time.
const PARALLEL_CONTAINERS: usize = 8;

/// A running container.
#[derive(Clone, Debug)]
struct Container {
    namespace: String,
    pod: String,
    name: String,
}

impl Container {
    fn new(workload: &Workload, pod: &Pod, status: &ContainerStatus) -> Container {
        let namespace = workload.object.namespace.clone();
        Container { namespace, pod: name_of(&pod.metadata).to_owned(), name: status.name.clone() }
    }

    /// Asks the node how the container uses its volumes during the next `seconds`. The report is empty if the node
    /// cannot tell.
    async fn usage(&self, api: &JsonApi, seconds: u64) -> Report {
        let api = api.with_timeout(NODE_TIMEOUT);
        let report = pod_report(&api, (&self.namespace, &self.pod), &self.name, &Query::Usage(seconds)).await;
        report.ok().flatten().map(|report| *report).unwrap_or_default()
    }
}

/// Returns the workload's pods that are not being deleted.
fn pods_of<'a>(now: &'a Observation, workload: &'a Workload) -> impl Iterator<Item = &'a Pod> {
    now.objects.pods.iter().filter(|pod| {
        workload.pods.contains(name_of(&pod.metadata)) && pod.metadata.deletion_timestamp.is_none()
    })
}

/// Whether a container's program runs. It also does while the container waits for its postStart hook.
pub fn is_running(status: &ContainerStatus) -> bool {
    let Some(state) = &status.state else { return false };
    let message = state.waiting.as_ref().and_then(|waiting| waiting.message.as_deref());
    state.running.is_some() || message == Some(pod_report::POST_START_RUNS)
}
