//! Computes the pods to create or delete for a set, and its new status. Pure.

use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::selector::LabelSelector;
use client::RawInformer;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSetCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::kind::{Replicated, Status};
use super::ranking::choose;
use super::spares::Spares;
use crate::support::pod_view::PodView;
use crate::support::pods::WAITING_MAX;
use crate::support::selectors;

/// Maximum number of pods created or deleted per sync.
const BURST: usize = 500;
const REPLICA_FAILURE: &str = "ReplicaFailure";

#[derive(Debug, PartialEq)]
pub(crate) enum Replicas {
    Enough,
    Create(usize),
    /// One for each of the replicas with these names.
    CreateSpares(Vec<String>),
    Delete(Vec<Arc<PodView>>),
    /// Originals and spares whose replicas have another pod that is ready.
    DeleteCopies(Vec<Arc<PodView>>),
}

/// The pods that a set owns.
#[derive(Default)]
pub(crate) struct Pods {
    /// One pod for each replica.
    pub(crate) active: Vec<Arc<PodView>>,
    /// How many of those have all labels of the template.
    fully_labeled: i32,
    terminating: i32,
    pub(super) spares: Spares,
}

impl Pods {
    pub(crate) fn of<K: Replicated>(set: &K, informer: &RawInformer, owned: &[Arc<Encoded>]) -> Pods {
        let template = set.template();
        let labels = template.metadata.as_ref().and_then(|metadata| metadata.labels.as_ref());
        let template = labels.map_or_else(LabelSelector::everything, selectors::from_map);

        let mut pods = Pods::default();
        for object in owned {
            match informer.view::<PodView>(object).filter(|pod| !pod.is_terminal()) {
                Some(pod) if pod.is_deleting() => pods.terminating += 1,
                Some(pod) => {
                    pods.fully_labeled += i32::from(template.matches(&object.attributes));
                    pods.active.push(pod);
                }
                None => {}
            }
        }

        pods.spares = Spares::among(&pods.active);
        pods.active.retain(|pod| pods.spares.is_counted(pod));
        pods.fully_labeled = pods.fully_labeled.min(pods.active.len() as i32);
        pods
    }
}

/// `related` returns the active pods of the set's siblings; called only when scaling down.
pub(crate) fn replicas<K: Replicated>(
    set: &K,
    Pods { active, spares, .. }: &Pods,
    now: Timestamp,
    related: impl FnOnce() -> Vec<Arc<PodView>>,
) -> Replicas {
    let wanted = set.replicas().max(0) as usize;
    let surplus = spares.surplus();

    // Surplus copies go first, because they may hold the quota that a new pod needs.
    if !surplus.is_empty() {
        Replicas::DeleteCopies(surplus.into_iter().take(BURST).collect())
    } else if active.len() < wanted {
        let waiting = active.iter().filter(|pod| !pod.is_scheduled()).count();
        match (wanted - active.len()).min(BURST).min(WAITING_MAX.saturating_sub(waiting)) {
            0 => Replicas::Enough,
            count => Replicas::Create(count),
        }
    } else if active.len() > wanted {
        let count = (active.len() - wanted).min(BURST);
        let chosen = choose(active, &related(), count, now);
        Replicas::Delete(chosen.iter().flat_map(|pod| spares.copies(pod)).cloned().collect())
    } else if spares.missing().next().is_some() {
        Replicas::CreateSpares(spares.missing().take(BURST).cloned().collect())
    } else {
        Replicas::Enough
    }
}

pub(crate) fn status<K: Replicated>(set: &K, pods: &Pods, failure: Option<&str>, now: Timestamp) -> Status {
    let active = &pods.active;
    let count = |f: &dyn Fn(&PodView) -> bool| active.iter().filter(|p| f(p)).count() as i32;
    let mut conditions = set.status().conditions;
    let failed_before = conditions.iter().any(|c| c.type_.as_deref() == Some(REPLICA_FAILURE));
    match failure {
        Some(message) if !failed_before => {
            let too_few = active.len() < set.replicas().max(0) as usize;
            conditions.push(ReplicaSetCondition {
                type_: Some(REPLICA_FAILURE.to_owned()),
                status: Some("True".to_owned()),
                reason: Some(if too_few { "FailedCreate" } else { "FailedDelete" }.to_owned()),
                message: Some(message.to_owned()),
                last_transition_time: Some(Time(now)),
            });
        }
        None => conditions.retain(|c| c.type_.as_deref() != Some(REPLICA_FAILURE)),
        Some(_) => {}
    }
    Status {
        replicas: active.len() as i32,
        fully_labeled: pods.fully_labeled,
        ready: count(&PodView::is_ready),
        available: count(&|p| p.is_available(set.min_ready_seconds(), now)),
        terminating: K::REPORTS_TERMINATING.then_some(pods.terminating),
        observed_generation: set.meta().generation.unwrap_or(0),
        conditions,
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::ReplicaSet;
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;
    use crate::support::fake_api::{FakeApi, encoded};

    fn set(replicas: i32, min_ready: i32) -> ReplicaSet {
        apimachinery::object::typed(&json!({"metadata": {"name": "s", "generation": 3}, "spec": {
            "replicas": replicas, "minReadySeconds": min_ready, "selector": {"matchLabels": {"a": "b"}},
            "template": {"metadata": {"labels": {"a": "b", "v": "1"}}}}}))
        .unwrap()
    }

    fn pod(name: &str, version: &str, ready_at: Option<&str>) -> Arc<Encoded> {
        let ready = json!({"type": "Ready", "status": if ready_at.is_some() {"True"} else {"False"}, "lastTransitionTime": ready_at});
        encoded(&json!({"metadata": {"name": name, "labels": {"a": "b", "v": version}},
            "status": {"phase": "Running", "conditions": [ready]}}))
    }

    #[test]
    fn creates_and_deletes_pods_to_match_replicas() {
        let pods = |active: &[Arc<PodView>]| Pods { active: active.to_vec(), ..Pods::default() };
        let active = [pod("a", "1", None), pod("b", "1", Some("2026-01-01T00:00:00Z"))];
        let active: [Arc<PodView>; 2] = active.map(|pod| pod.decode().unwrap());
        assert_eq!(replicas(&set(2, 0), &pods(&active), Timestamp::UNIX_EPOCH, Vec::new), Replicas::Enough);
        assert_eq!(
            replicas(&set(5, 0), &pods(&active), Timestamp::UNIX_EPOCH, Vec::new),
            Replicas::Create(3)
        );
        assert_eq!(
            replicas(&set(1000, 0), &pods(&active), Timestamp::UNIX_EPOCH, Vec::new),
            Replicas::Create(BURST)
        );
        assert_eq!(
            replicas(&set(1, 0), &pods(&active), Timestamp::UNIX_EPOCH, Vec::new),
            Replicas::Delete(vec![active[0].clone()])
        );
        let waiting: Vec<Arc<PodView>> = std::iter::repeat_n(Arc::default(), 5000).collect();
        assert_eq!(
            replicas(&set(i32::MAX, 0), &pods(&waiting), Timestamp::UNIX_EPOCH, Vec::new),
            Replicas::Enough
        );
        assert_eq!(
            replicas(&set(i32::MAX, 0), &pods(&waiting[..4990]), Timestamp::UNIX_EPOCH, Vec::new),
            Replicas::Create(10)
        );
    }

    #[tokio::test]
    async fn status_counts_replicas_and_reports_failures() {
        let now: Timestamp = "2026-01-01T00:00:10Z".parse().unwrap();
        let active = [
            pod("a", "1", None),
            pod("b", "1", Some("2026-01-01T00:00:00Z")),
            pod("c", "2", Some("2026-01-01T00:00:09Z")),
            encoded(&json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}})),
            encoded(&json!({"metadata": {}, "status": {"phase": "Failed"}})),
        ];
        let informer = FakeApi::with(Vec::new()).await.ctx.client.informer::<Pod>();
        let active = Pods::of(&set(3, 5), &informer, &active);
        let s = status(&set(3, 5), &active, None, now);
        assert_eq!(
            (s.replicas, s.fully_labeled, s.ready, s.available, s.terminating, s.observed_generation),
            (3, 2, 2, 1, Some(1), 3)
        );
        let s = status(&set(9, 0), &active, Some("quota"), now);
        assert_eq!(s.conditions[0].reason.as_deref(), Some("FailedCreate"));
        let mut failed = set(3, 0);
        failed.set_status(s);
        assert!(status(&failed, &active, None, now).conditions.is_empty());
    }
}
