//! Reads from the workloads of a Compose project which services run once, and which services wait for which. Pure.

use std::collections::BTreeMap;

use application::compose::ONE_OFF;
use application::{Application, Readiness, Workload};
use recovery::typed::annotation;
use serde::Deserialize;

/// An annotation on a workload, with the `depends_on` of its Compose service as JSON.
const CONDITIONS: &str = "compose.isopod.io/conditions";

#[derive(Deserialize)]
struct Dependency {
    condition: String,
}

/// Whether the workload is the Job of a Compose service, such as a migration. False for the one-off Jobs of
/// `compose run`.
pub fn runs_once(workload: &Workload) -> bool {
    let is_one_off = workload.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(ONE_OFF));
    workload.object.kind == "Job" && workload.compose_service().is_some() && !is_one_off
}

fn depends_on(workload: &Workload) -> BTreeMap<String, Dependency> {
    annotation(&workload.metadata, CONDITIONS)
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

/// Whether another Compose service depends on `job` with the condition `service_completed_successfully`.
pub fn is_awaited(application: &Application, job: &Workload) -> bool {
    application.workloads.iter().flat_map(depends_on).any(|(service, dependency)| {
        Some(service.as_str()) == job.compose_service()
            && dependency.condition == "service_completed_successfully"
    })
}

/// Whether `job` is the Job of a Compose service that must succeed if an update runs it again: it is not stopped, and
/// has completed before or another service waits for its completion. Any other Job may be a server that never ends.
pub fn must_succeed(application: &Application, job: &Workload) -> bool {
    runs_once(job)
        && job.readiness != Readiness::Stopped
        && (job.readiness == Readiness::Completed || is_awaited(application, job))
}

/// Returns the workloads that `workload` depends on through Compose's `depends_on`, directly or indirectly.
pub fn prerequisites<'a>(application: &'a Application, workload: &Workload) -> Vec<&'a Workload> {
    let mut found: Vec<&Workload> = Vec::new();
    let mut pending = Vec::from_iter(depends_on(workload).into_keys());
    while let Some(service) = pending.pop() {
        let named =
            application.workloads.iter().find(|other| other.compose_service() == Some(service.as_str()));
        if let Some(named) = named.filter(|named| found.iter().all(|known| known.object != named.object)) {
            pending.extend(depends_on(named).into_keys());
            found.push(named);
        }
    }
    found
}
