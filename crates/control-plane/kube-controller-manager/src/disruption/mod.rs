//! disruption-controller: how many pods of each PodDisruptionBudget may be disrupted now.

mod stale_targets;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::object::{Encoded, Owner};
use apimachinery::selector::LabelSelector;
use client::{Delta, EventRecorder, Informer, RawInformer, Resource, Selection, WorkQueue, reference};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;

use crate::Context;
use crate::deployment::math::scaled;
use crate::support::errors::{IgnoreNotFound, message};
use crate::support::pod_view::{PodView, views};
use crate::support::selectors::{self, PodSelectors};
use crate::support::status::update_status;
use crate::support::workers::run_workers;

/// An evicted pod that is still there after this long was not deleted after all.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);
/// No event tells when the scale of a custom resource becomes readable.
const RETRY_SCALES: Duration = Duration::from_secs(30);
const ALLOWED: &str = "DisruptionAllowed";
/// Kinds whose scale is read from informers.
const SCALED: [(&str, &str, &str); 4] = [
    ("apps/v1", "ReplicaSet", "replicasets"),
    ("apps/v1", "Deployment", "deployments"),
    ("apps/v1", "StatefulSet", "statefulsets"),
    ("v1", "ReplicationController", "replicationcontrollers"),
];

struct Controller {
    ctx: Context,
    budgets: Informer<PodDisruptionBudget>,
    pods: Informer<Pod>,
    scaled: HashMap<&'static str, RawInformer>,
    selectors: PodSelectors,
    queue: WorkQueue<String>,
    recorder: EventRecorder,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let informer = |(api_version, kind, plural): (&'static str, &'static str, &str)| {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        (kind, ctx.client.raw_informer(Resource::new(group, version, plural), Selection::all()))
    };
    let controller = Arc::new(Controller {
        budgets: ctx.client.informer(),
        pods: ctx.client.informer(),
        scaled: SCALED.into_iter().map(informer).collect(),
        selectors: PodSelectors::default(),
        queue: ctx.queue("disruption"),
        recorder: ctx.client.recorder("controllermanager", ""),
        ctx: ctx.clone(),
    });
    let c = controller.clone();
    ctx.subscribe(&controller.budgets, move |delta| {
        c.selectors.observe(delta, |budget| Some(selector(&c.budgets.decode(budget)?.spec?)));
        if !matches!(delta, Delta::Deleted(_)) {
            c.queue.add(delta.key());
        }
    });
    controller.budgets.synced().await;
    let c = controller.clone();
    ctx.subscribe(&controller.pods, move |delta| {
        for pod in [Some(delta.object()), delta.old()].into_iter().flatten() {
            c.selectors.selecting(pod).into_iter().for_each(|key| c.queue.add(key));
        }
    });
    controller.pods.synced().await;
    for informer in controller.scaled.values() {
        let (c, workloads) = (controller.clone(), informer.clone());
        // Scaling, adoption and release change the expected number of pods, though no pod may change.
        ctx.subscribe(informer, move |delta| {
            let matters = || match delta {
                Delta::Updated { old, new } => {
                    old.attributes.controller() != new.attributes.controller()
                        || scale(&workloads, old) != scale(&workloads, new)
                }
                Delta::Added(_) | Delta::Deleted(_) => true,
            };
            if !c.budgets.is_empty() && matters() {
                c.enqueue_for(delta.object().uid());
            }
        });
        informer.synced().await;
    }
    let queue = controller.queue.clone();
    let budgets = run_workers(
        queue,
        ctx.workers("concurrent-disruption-syncs"),
        ctx.scope_of(&controller.budgets),
        move |key| {
            let controller = controller.clone();
            async move { controller.sync(&key).await }
        },
    );
    tokio::join!(budgets, stale_targets::run(&ctx));
    Ok(())
}

fn scale(workloads: &RawInformer, workload: &Arc<Encoded>) -> Option<i32> {
    #[derive(Deserialize)]
    struct Workload {
        spec: Option<Spec>,
    }
    #[derive(Deserialize)]
    struct Spec {
        replicas: Option<i32>,
    }
    Some(workloads.view::<Workload>(workload)?.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1))
}

/// A budget without a selector covers nothing, one with an empty selector everything.
fn selector(spec: &PodDisruptionBudgetSpec) -> LabelSelector {
    selectors::from_optional(spec.selector.as_ref())
}

/// The counts from which the status is computed.
struct Counts {
    expected: i32,
    desired: i32,
    unmanaged: usize,
}

/// `scales` maps the UID of each pod's controller to its scale.
fn counts(spec: &PodDisruptionBudgetSpec, pod_count: usize, scales: &[i32], unmanaged: usize) -> Counts {
    let total = scales.iter().copied().fold(0, i32::saturating_add);
    match (&spec.max_unavailable, &spec.min_available) {
        (Some(limit), _) => {
            let desired = (total - scaled(Some(limit), total, true)).max(0);
            Counts { expected: total, desired, unmanaged }
        }
        (None, Some(IntOrString::Int(n))) => Counts { expected: pod_count as i32, desired: *n, unmanaged: 0 },
        (None, Some(share)) => {
            Counts { expected: total, desired: scaled(Some(share), total, true), unmanaged }
        }
        (None, None) => Counts { expected: 0, desired: 0, unmanaged: 0 },
    }
}

/// Evicted pods that have not been deleted yet, and when the first of them times out.
fn disrupted(
    status: &PodDisruptionBudgetStatus,
    pods_all: &[Arc<PodView>],
    now: Timestamp,
) -> (BTreeMap<String, Time>, Option<Duration>) {
    let mut kept = BTreeMap::new();
    let mut next: Option<Duration> = None;
    for (name, at) in status.disrupted_pods.iter().flatten() {
        let waits = pods_all.iter().any(|p| p.metadata.name == *name && !p.is_deleting());
        let due = at.0 + DELETION_TIMEOUT;
        if waits && due > now {
            let left = Duration::try_from(due.duration_since(now)).unwrap_or_default();
            next = Some(next.map_or(left, |n| n.min(left)));
            kept.insert(name.clone(), at.clone());
        }
    }
    (kept, next)
}

fn set_condition(
    status: &mut PodDisruptionBudgetStatus,
    value: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let conditions = status.conditions.get_or_insert_default();
    let old = conditions.iter().find(|c| c.type_ == ALLOWED && c.status == value);
    let since = old.map_or(Time(now), |c| c.last_transition_time.clone());
    let condition = Condition {
        type_: ALLOWED.to_owned(),
        status: value.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        observed_generation: status.observed_generation,
        last_transition_time: since,
    };
    match conditions.iter_mut().find(|c| c.type_ == ALLOWED) {
        Some(c) => *c = condition,
        None => conditions.push(condition),
    }
}

impl Controller {
    /// Queues the budgets over the pods of a workload, and over those of a Deployment's ReplicaSets.
    fn enqueue_for(&self, workload: &str) {
        let sets = self.scaled.get("ReplicaSet").into_iter().flat_map(|sets| sets.by_owner(workload));
        let pods = sets.flat_map(|set| self.pods.by_owner(set.uid())).chain(self.pods.by_owner(workload));
        pods.flat_map(|pod| self.selectors.selecting(&pod)).for_each(|key| self.queue.add(key));
    }

    async fn sync(&self, key: &str) -> anyhow::Result<Option<Duration>> {
        let Some(budget) = self.budgets.get_key_typed(key) else { return Ok(None) };
        let spec = budget.spec.clone().unwrap_or_default();
        let namespace = budget.metadata.namespace.clone().unwrap_or_default();
        let selector = selector(&spec);
        let objects = self.pods.select(&namespace, &selector);
        let all = views(&self.pods, &objects);
        let regarding = reference(&budget);
        if all.is_empty() {
            self.recorder.normal(&regarding, "NoPods", "No matching pods found");
        }
        let now = self.ctx.clock.now();
        let old = budget.status.clone().unwrap_or_default();
        let mut status =
            PodDisruptionBudgetStatus { observed_generation: budget.metadata.generation, ..old.clone() };
        let again;
        let counts_pods =
            spec.max_unavailable.is_none() && !matches!(spec.min_available, Some(IntOrString::String(_)));
        let scales =
            if counts_pods { Ok(Default::default()) } else { self.scales(&namespace, &objects).await };
        match scales {
            Ok((scales, unmanaged)) => {
                let counts = counts(&spec, all.len(), &scales, unmanaged);
                if counts.unmanaged > 0 {
                    self.recorder.warning(
                        &regarding,
                        "UnmanagedPods",
                        "Pods selected by this PodDisruptionBudget were found to be unmanaged. As a result, the status of the PDB cannot be calculated correctly. To account for these pods please set \".spec.minAvailable\" field of the PDB to an integer value.",
                    );
                }
                let (waiting, next) = disrupted(&old, &all, now);
                again = next;
                let healthy = all
                    .iter()
                    .filter(|p| !p.is_deleting() && !waiting.contains_key(&p.metadata.name) && p.is_ready())
                    .count() as i32;
                let allowed = if counts.expected > 0 { (healthy - counts.desired).max(0) } else { 0 };
                status.current_healthy = Some(healthy);
                status.desired_healthy = Some(counts.desired);
                status.expected_pods = Some(counts.expected);
                status.disruptions_allowed = Some(allowed);
                status.disrupted_pods = Some(waiting).filter(|w| !w.is_empty());
                match allowed > 0 {
                    true => set_condition(&mut status, "True", "SufficientPods", "", now),
                    false => set_condition(&mut status, "False", "InsufficientPods", "", now),
                }
            }
            Err(error) => {
                // Fail safe: allow no disruptions.
                let text = error.downcast_ref().map_or_else(|| error.to_string(), message);
                again = Some(RETRY_SCALES);
                self.recorder.warning(
                    &regarding,
                    "CalculateExpectedPodCountFailed",
                    format!("Failed to calculate the number of expected pods: {text}"),
                );
                status.disruptions_allowed = Some(0);
                set_condition(&mut status, "False", "SyncFailed", &text, now);
            }
        }
        let bare = |s: &PodDisruptionBudgetStatus| PodDisruptionBudgetStatus {
            disrupted_pods: s.disrupted_pods.clone().filter(|p| !p.is_empty()),
            ..s.clone()
        };
        if budget.status.is_none() || bare(&status) != bare(&old) {
            let wanted = PodDisruptionBudget { status: Some(status), ..budget };
            update_status(&self.ctx, &wanted).await?;
        }
        Ok(again)
    }

    /// The scales of the pods' controllers, and the number of pods without a controller.
    async fn scales(&self, namespace: &str, pods_all: &[Arc<Encoded>]) -> anyhow::Result<(Vec<i32>, usize)> {
        let mut by_uid: HashMap<String, i32> = HashMap::new();
        let (mut seen, mut unmanaged) = (HashSet::new(), 0);
        for pod in pods_all {
            let Some(owner) = pod.attributes.controller() else {
                unmanaged += 1;
                continue;
            };
            if !seen.insert(&*owner.uid) {
                continue;
            }
            let find = |owner: &Owner| {
                let informer = self.scaled.get(&*owner.kind)?;
                Some((informer, informer.get(namespace, &owner.name).filter(|o| *o.uid() == *owner.uid)?))
            };
            let found = match find(owner) {
                Some(set) => {
                    // If a Deployment owns the ReplicaSet, use the Deployment's scale.
                    let deployment =
                        set.1.attributes.controller().filter(|o| *o.kind == *"Deployment").and_then(find);
                    let (informer, scaled) = deployment.unwrap_or(set);
                    scale(informer, &scaled).map(|scale| (scaled.uid().to_owned(), scale))
                }
                None => self.get_scale(namespace, owner).await?.map(|scale| (owner.uid.to_string(), scale)),
            };
            let (uid, scale) =
                found.with_context(|| format!("found no controllers for pod {:?}", pod.name()))?;
            by_uid.insert(uid, scale);
        }
        Ok((by_uid.into_values().collect(), unmanaged))
    }

    /// The scale subresource of any other kind.
    async fn get_scale(&self, namespace: &str, owner: &Owner) -> anyhow::Result<Option<i32>> {
        let (group, version) = owner.api_version.split_once('/').unwrap_or(("", &owner.api_version));
        let (kind, name) = (&*owner.kind, &*owner.name);
        let kube = self.ctx.client.kube();
        let found = crate::support::discovery::discover(&kube).await?;
        let of = |r: &crate::support::discovery::Discovered| r.resource.group == group && r.kind == kind;
        let Some(found) = found.resources.into_iter().find(of) else { return Ok(None) };
        let resource = Resource { version: version.to_owned(), ..found.resource };
        let path = resource.object_path(Some(namespace), name)? + "/scale";
        let request = http::Request::get(path).body(Vec::new())?;
        let scale = kube.request::<serde_json::Value>(request).await.ignore_not_found()?;
        let scale = scale.filter(|scale| scale["metadata"]["uid"] == *owner.uid);
        // Zero is left out.
        Ok(scale.and_then(|s| i32::try_from(s["spec"]["replicas"].as_i64().unwrap_or(0)).ok()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::support::fake_api::FakeApi;

    #[test]
    fn computes_expected_and_desired_healthy_pods() {
        let text = |t: &str| Some(IntOrString::String(t.into()));
        for (min, max, pods_seen, scales, want) in [
            (Some(IntOrString::Int(2)), None, 3, vec![5], (3, 2)),
            (text("50%"), None, 3, vec![5], (5, 3)),
            (None, Some(IntOrString::Int(1)), 3, vec![5, 2], (7, 6)),
            (None, text("30%"), 3, vec![10], (10, 7)),
            (None, Some(IntOrString::Int(9)), 3, vec![5], (5, 0)),
        ] {
            let spec = PodDisruptionBudgetSpec {
                min_available: min,
                max_unavailable: max,
                ..PodDisruptionBudgetSpec::default()
            };
            let c = counts(&spec, pods_seen, &scales, 0);
            assert_eq!((c.expected, c.desired), want);
        }
    }

    #[test]
    fn evicted_pods_count_until_they_are_gone_or_overdue() {
        let now: Timestamp = "2026-01-01T00:03:00Z".parse().unwrap();
        let status: PodDisruptionBudgetStatus = apimachinery::object::typed(&json!({
            "currentHealthy": 0, "desiredHealthy": 0, "disruptionsAllowed": 0, "expectedPods": 0,
            "disruptedPods": {"a": "2026-01-01T00:02:00Z", "late": "2026-01-01T00:01:00Z", "gone": "2026-01-01T00:02:00Z"}}))
        .unwrap();
        let pod = |n: &str| -> Arc<PodView> {
            apimachinery::object::typed(&json!({"metadata": {"name": n}})).unwrap()
        };
        let (kept, next) = disrupted(&status, &[pod("a"), pod("late")], now);
        assert_eq!(kept.keys().collect::<Vec<_>>(), ["a"]);
        assert_eq!(next, Some(Duration::from_secs(60)));
    }

    const STATUS: &str = "PUT /apis/policy/v1/namespaces/n/poddisruptionbudgets/b/status";

    /// Starts with a budget that allows a disruption of the one ready pod of a Job.
    async fn start(limit: &str) -> FakeApi {
        let owner =
            json!({"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "j", "controller": true});
        let pod = json!({"metadata": {"namespace": "n", "name": "p", "ownerReferences": [owner]},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let budget = json!({"metadata": {"namespace": "n", "name": "b"}, "spec": {"selector": {}, limit: 0},
            "status": {"disruptionsAllowed": 1}});
        let api = FakeApi::with(vec![("pods", pod), ("poddisruptionbudgets", budget)]).await;
        tokio::spawn(run(api.ctx.clone()));
        api
    }

    #[tokio::test]
    async fn a_number_of_available_pods_needs_no_scale() {
        let status = start("minAvailable").await.next(STATUS).await.body["status"].clone();
        assert_eq!([&status["expectedPods"], &status["disruptionsAllowed"]], [1, 1]);
    }

    #[tokio::test]
    async fn a_budget_follows_the_deployment_that_adopts_its_replica_set() {
        let owner = |kind, name| json!([{"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": name, "controller": true}]);
        let workload = |name, replicas| json!({"metadata": {"namespace": "n", "name": name, "uid": name}, "spec": {"replicas": replicas}});
        let pod = json!({"metadata": {"namespace": "n", "name": "p", "ownerReferences": owner("ReplicaSet", "set")}});
        let budget = json!({"metadata": {"namespace": "n", "name": "b"}, "spec": {"selector": {}, "maxUnavailable": 1}});
        let (mut set, deployment) = (workload("set", 4), workload("web", 3));
        let api = FakeApi::with(vec![
            ("pods", pod),
            ("poddisruptionbudgets", budget),
            ("replicasets", set.clone()),
            ("deployments", deployment.clone()),
        ])
        .await;
        tokio::spawn(run(api.ctx.clone()));
        // A sync that was queued twice writes the same status again.
        let expects = async |pods: i32| {
            while api.next(STATUS).await.accept().await["status"]["expectedPods"] != pods {}
        };
        expects(4).await;
        set["metadata"]["ownerReferences"] = owner("Deployment", "web");
        set["metadata"]["resourceVersion"] = json!("2");
        api.apply("replicasets", &set);
        expects(3).await;
        api.delete("deployments", &deployment);
        expects(4).await;
        api.apply("deployments", &deployment);
        expects(3).await;
    }

    #[tokio::test]
    async fn a_scale_that_cannot_be_read_allows_no_disruption() {
        let api = start("maxUnavailable").await;
        api.next("GET /api").await.fail(500, "InternalError").await;
        assert_eq!(api.next(STATUS).await.body["status"]["disruptionsAllowed"], 0);
    }
}
