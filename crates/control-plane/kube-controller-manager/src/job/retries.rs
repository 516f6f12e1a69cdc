//! When failed pods are replaced, and how often an index has failed. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::JobSpec;
use k8s_openapi::api::core::v1::Pod;

use super::plan::{has_finalizer, index_of};
use super::policy::{self, Failure};
use crate::support::pods;

pub(super) const INDEX_FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
const INDEX_IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
const DELAYS: backoff::Backoff = backoff::Backoff::exact(Duration::from_secs(10), Duration::from_secs(600));

/// Failures since the last success, which determine the backoff for new pods.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Backoff {
    pub(super) failures: u32,
    pub(super) last: Option<Timestamp>,
}

impl Backoff {
    pub(super) fn left(&self, now: Timestamp) -> Duration {
        let Some(last) = self.last.filter(|_| self.failures > 0) else { return Duration::ZERO };
        let at = last + DELAYS.after(self.failures);
        Duration::try_from(at.duration_since(now)).unwrap_or_default()
    }
}

/// The failures of an index. They are stored nowhere but in the annotations of its latest pod.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Failures {
    pub(super) counted: u32,
    /// By the pod failure policy. They prolong the backoff all the same.
    pub(super) ignored: u32,
}

impl Failures {
    /// Those up to and including a failed pod.
    pub(super) fn through(spec: &JobSpec, pod: &Pod) -> Failures {
        let before = |key: &str| {
            let text = pod.metadata.annotations.as_ref().and_then(|a| a.get(key));
            text.and_then(|t| t.parse::<u32>().ok()).unwrap_or(0)
        };
        let ignored = policy::failure_action(spec.pod_failure_policy.as_ref(), pod) == Failure::Ignore;
        Failures {
            counted: before(INDEX_FAILURES).saturating_add(u32::from(!ignored)),
            ignored: before(INDEX_IGNORED_FAILURES).saturating_add(u32::from(ignored)),
        }
    }

    pub(super) fn annotate(self, annotations: &mut BTreeMap<String, String>) {
        annotations.insert(INDEX_FAILURES.to_owned(), self.counted.to_string());
        if self.ignored > 0 {
            annotations.insert(INDEX_IGNORED_FAILURES.to_owned(), self.ignored.to_string());
        }
    }
}

/// The last failed pod of an index.
pub(super) struct LastFailure<'a> {
    pub(super) pod: &'a Pod,
    pub(super) failures: Failures,
    pub(super) backoff: Backoff,
}

/// By index; empty unless the job limits failures per index.
pub(super) fn last_failures<'a>(
    spec: &JobSpec,
    all: &'a [Pod],
    now: Timestamp,
) -> BTreeMap<i32, LastFailure<'a>> {
    let mut last: BTreeMap<i32, LastFailure<'a>> = BTreeMap::new();
    if spec.backoff_limit_per_index.is_none() {
        return last;
    }
    for pod in all.iter().filter(|pod| has_finalizer(pod) && policy::has_failed(spec, pod)) {
        let Some(index) = index_of(pod, spec.completions.unwrap_or(1)) else { continue };
        let failures = Failures::through(spec, pod);
        let backoff = Backoff {
            failures: failures.counted.saturating_add(failures.ignored),
            last: Some(finished_at(pod, now)),
        };
        if last.get(&index).is_none_or(|known| known.backoff.failures < backoff.failures) {
            last.insert(index, LastFailure { pod, failures, backoff });
        }
    }
    last
}

/// The best estimate that does not move from one sync to the next, or a backoff would never end.
pub(super) fn finished_at(pod: &Pod, now: Timestamp) -> Timestamp {
    let statuses = pod.status.iter().flat_map(|s| s.container_statuses.iter().flatten());
    let ends = statuses.map(|c| Some(c.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref()?.0));
    let ended = ends.collect::<Option<Vec<_>>>().and_then(|ends| ends.into_iter().max());
    let unready = pods::condition(pod, "Ready").filter(|c| c.status == "False");
    let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or(0).unsigned_abs();
    ended
        .or_else(|| Some(unready?.last_transition_time.as_ref()?.0))
        .or_else(|| pod.metadata.deletion_timestamp.as_ref()?.0.checked_sub(Duration::from_secs(grace)).ok())
        .or_else(|| Some(pod.metadata.creation_timestamp.as_ref()?.0))
        .map_or(now, |at| at.min(now))
}
