//! replicaset-controller and replicationcontroller-controller: maintain the desired number of pods.

mod kind;
mod plan;
mod ranking;
#[cfg(test)]
mod spare_tests;
mod spares;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use client::{Delta, EventRecorder, Informer, WorkQueue, reference};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use kube::ResourceExt as _;

use crate::Context;
use crate::support::errors::{ApiError, message};
use crate::support::expectations::{Expectations, OwnWrites, RECHECK};
use crate::support::logging::some_names;
use crate::support::ownership::{self, Owner, Terms};
use crate::support::pod_control::{create_pod, delete_pod_at, pod_from_template, slow_start};
use crate::support::pod_view::PodView;
use crate::support::rejections::Rejections;
use crate::support::status::update_status_with_retry;
use crate::support::workers::run_workers;
use crate::support::{pacing, selectors};
use kind::Replicated;

pub(crate) async fn run_replica_sets(ctx: Context) -> anyhow::Result<()> {
    run::<ReplicaSet>(ctx, "concurrent-replicaset-syncs").await
}

pub(crate) async fn run_replication_controllers(ctx: Context) -> anyhow::Result<()> {
    run::<ReplicationController>(ctx, "concurrent-rc-syncs").await
}

/// The controller for one kind `K` of set: ReplicaSet or ReplicationController.
struct Controller<K> {
    ctx: Context,
    sets: Informer<K>,
    pods: Informer<Pod>,
    queue: WorkQueue<String>,
    /// The pod creations and deletions that the cache does not show yet, for each set.
    expectations: Expectations,
    /// The back-off that delays replacement pods for each set whose pods a kubelet has refused to start.
    rejections: Rejections,
    /// This controller's last status write to each set.
    statuses: OwnWrites,
    recorder: EventRecorder,
}

async fn run<K: Replicated>(ctx: Context, workers_flag: &'static str) -> anyhow::Result<()> {
    let pods = ctx.client.informer::<Pod>();
    ownership::index_by_controller(&pods);
    let sets = ctx.client.informer::<K>();
    ownership::index_by_controller(&sets);
    let controller = Arc::new(Controller {
        recorder: ctx.client.recorder(K::COMPONENT, ""),
        sets,
        pods,
        queue: ctx.queue("replicaset"),
        expectations: Expectations::default(),
        rejections: Rejections::default(),
        statuses: OwnWrites::default(),
        ctx: ctx.clone(),
    });

    let c = controller.clone();
    ctx.subscribe(&controller.sets, move |delta| {
        if matches!(delta, Delta::Deleted(_)) {
            c.expectations.forget(&delta.key());
        }
        c.queue.add(delta.key());
    });
    controller.sets.synced().await;
    let c = controller.clone();
    ctx.subscribe(&controller.pods, move |delta| c.pod_changed(delta));
    controller.pods.synced().await;

    let queue = controller.queue.clone();
    run_workers(queue, ctx.workers(workers_flag), ctx.scope_of(&controller.sets), move |key| {
        let controller = controller.clone();
        async move { controller.sync(&key).await }
    })
    .await;
    Ok(())
}

impl<K: Replicated> Controller<K> {
    /// Queues the sets that a changed pod concerns: its current and former owner, or the sets that may adopt it.
    fn pod_changed(&self, delta: &Delta) {
        let pod = delta.object();
        let set_of = |pod: &Encoded| {
            let owner = pod.attributes.controller().filter(|o| *o.kind == *K::kind(&()))?;
            let set = self.sets.get(pod.namespace(), &owner.name)?;
            (set.uid() == &*owner.uid).then(|| set.key())
        };

        let set = set_of(pod);
        if let Some(former) = delta.old().and_then(|old| set_of(old)).filter(|f| set.as_ref() != Some(f)) {
            self.queue.add(former);
        }
        if let Some(key) = &set {
            self.expectations.observe(key, delta);
            self.rejections.observe(key, delta);
        }

        match set {
            Some(key) => self.queue.add(key),
            // A set may adopt the orphan.
            None if pod.attributes.controller().is_none() && !matches!(delta, Delta::Deleted(_)) => {
                if let Delta::Updated { old, .. } = delta
                    && old.attributes.labels == pod.attributes.labels
                    && old.attributes.controller().is_none()
                {
                    return;
                }
                selectors::adopters(&self.sets, pod).into_iter().for_each(|key| self.queue.add(key));
            }
            None => {}
        }
    }

    /// Syncs one ReplicaSet or ReplicationController: creates or deletes pods to match its replicas, and writes its
    /// status.
    ///
    /// Returns the delay after which the set must be synced again even if nothing changes; `None` if only a change
    /// calls for another sync.
    async fn sync(&self, key: &str) -> anyhow::Result<Option<Duration>> {
        let Some(set) = self.sets.get_key(key).and_then(|set| self.sets.decode_without_managed_fields(&set))
        else {
            self.expectations.forget(key);
            self.rejections.forget(key);
            self.statuses.forget(key);
            return Ok(None);
        };

        // If the cache lacks the last status write, the next write would be refused as a conflict. The informer's event
        // queues the set again.
        if self.statuses.lags(&self.ctx, key, &set).await? {
            return Ok(Some(RECHECK));
        }

        // Adopt the pods that match. `is_cache_current` is false until the cache shows the pods that were last created
        // or deleted.
        let owner = Owner::of(&set);
        let is_cache_current = self.expectations.satisfied(key, self.pods.revision());
        let terms = Terms { active_only: true, ..Terms::default() };
        let owned = ownership::claim::<K, Pod>(&self.ctx, &self.pods, &owner, &set.selector(), terms).await?;
        self.queue.throttle(key.to_owned(), pacing::pause(owned.len()));
        let pods = plan::Pods::of(&set, &self.pods, &owned);
        let active = &pods.active;

        // Act only on a current cache, or the same pods would be created twice.
        let lacks_spares = pods.spares.missing().next().is_some();
        let lacks_pods = active.len() < usize::try_from(set.replicas()).unwrap_or_default() || lacks_spares;
        let pause = self.rejections.remaining(key, set.meta().generation).filter(|_| lacks_pods);
        let failure = match is_cache_current && !owner.deleting && pause.is_none() {
            true => self.manage(key, &set, &owner, &pods, &owned).await.err(),
            false => None,
        };

        // The status is written even after a failure, which it reports as a condition.
        let now = self.ctx.clock.now();
        let failure_text = failure.as_ref().map(message);
        let status = plan::status(&set, &pods, failure_text.as_deref(), now);
        let min_ready_seconds = set.min_ready_seconds();
        let names = |wanted: fn(&PodView) -> bool| {
            some_names(active.iter().filter(|pod| wanted(pod)).map(|pod| pod.metadata.name.as_str()))
        };
        tracing::debug!(
            desired = set.replicas(),
            active = active.len(),
            ready = status.ready,
            available = status.available,
            min_ready_seconds,
            unscheduled = names(|pod| !pod.is_scheduled()),
            pending_on_node = names(|pod| pod.is_scheduled() && pod.status.phase == "Pending"),
            running_not_ready = names(|pod| pod.status.phase == "Running" && !pod.is_ready()),
            waiting_for_cache = !is_cache_current,
            "counted the pods"
        );

        self.write_status(key, set, status).await?;
        if let Some(error) = failure {
            return Err(error.into());
        }

        // Ready pods become available after `minReadySeconds` without any event.
        let waits = active.iter().filter_map(|p| p.available_in(min_ready_seconds, now));
        let retry = lacks_spares.then_some(spares::RETRY_EVERY);
        let soon =
            waits.filter(|d| !d.is_zero()).chain(pause).chain(retry).map(|d| d + Duration::from_millis(10));
        Ok(soon.chain((!self.expectations.satisfied(key, self.pods.revision())).then_some(RECHECK)).min())
    }

    /// Creates or deletes the pods that `plan::replicas` asks for: replicas, and spares (stand-ins for pods on nodes
    /// that have stopped answering). `key` is the set's `namespace/name`, and `owner` is the set as its pods' owner.
    /// `owned` has the set's cached pod objects, and `pods` is the plan's view of them.
    async fn manage(
        &self,
        key: &str,
        set: &K,
        owner: &Owner,
        pods: &plan::Pods,
        owned: &[Arc<Encoded>],
    ) -> kube::Result<()> {
        let active = &pods.active;
        let regarding = reference(set);
        match plan::replicas(set, pods, self.ctx.clock.now(), || self.related(owner, set)) {
            plan::Replicas::Enough => {
                if active.len() < usize::try_from(set.replicas()).unwrap_or_default() {
                    let text = "Too many pods wait for a node; more are created when these have one";
                    self.recorder.warning(&regarding, "FailedCreate", text);
                }
                Ok(())
            }
            plan::Replicas::Create(count) => {
                tracing::debug!(
                    desired = set.replicas(),
                    active = active.len(),
                    count,
                    "too few pods; creating more"
                );

                let mut pod = pod_from_template(&set.template(), owner);
                // A spare is an extra copy of a pod whose node has stopped answering. A template that was copied from a
                // spare would make all pods count as one replica.
                if let Some(annotations) = &mut pod.metadata.annotations {
                    annotations.remove(spares::SPARE_FOR);
                }
                self.create(key, set, &vec![&pod; count]).await
            }
            plan::Replicas::CreateSpares(replicas) => {
                tracing::debug!(
                    pods = some_names(replicas.iter().map(String::as_str)),
                    "pods are on silent nodes; creating spares"
                );

                let mut new_pods = vec![pod_from_template(&set.template(), owner); replicas.len()];
                for (pod, replica) in new_pods.iter_mut().zip(replicas) {
                    pod.annotations_mut().insert(spares::SPARE_FOR.to_owned(), replica);
                }

                // A refused spare is reported only by an Event. As a failure of the sync, it would build up a back-off
                // that delays the ordinary replacement in a namespace at its quota.
                if let Err(error) = self.create(key, set, &Vec::from_iter(&new_pods)).await {
                    tracing::debug!(%error, "failed to create a spare; will retry");
                }
                Ok(())
            }
            plan::Replicas::Delete(to_delete) => {
                tracing::debug!(
                    desired = set.replicas(),
                    active = active.len(),
                    pods = some_names(to_delete.iter().map(|pod| pod.metadata.name.as_str())),
                    "too many pods; deleting the surplus"
                );

                self.delete(key, set, &to_delete, |_| None).await
            }
            plan::Replicas::DeleteCopies(to_delete) => {
                tracing::debug!(
                    pods = some_names(to_delete.iter().map(|pod| pod.metadata.name.as_str())),
                    "other copies of these pods are ready; deleting them"
                );

                // An outdated cache may show a spare as unready although its original was already deleted for it.
                let cached_version = |pod: &PodView| {
                    let cached = owned.iter().find(|cached| cached.uid() == pod.metadata.uid);
                    cached.map(|cached| cached.resource_version)
                };
                self.delete(key, set, &to_delete, cached_version).await
            }
        }
    }

    /// Deletes `pods` concurrently. If `required_version` returns a resource version for a pod, the pod is deleted only
    /// if it still has that version. A pod that has changed or is gone is no error.
    async fn delete(
        &self,
        key: &str,
        set: &K,
        pods: &[Arc<PodView>],
        required_version: impl Fn(&PodView) -> Option<u64>,
    ) -> kube::Result<()> {
        let regarding = &reference(set);
        self.expectations.expect_deletions(key, pods.iter().map(|pod| pod.metadata.uid.clone()));

        let mut deletions = FuturesUnordered::new();
        for pod in pods {
            let version = required_version(pod);
            deletions.push(async move {
                let (name, uid) = (&pod.metadata.name, &pod.metadata.uid);
                let result = delete_pod_at(&self.ctx, &self.recorder, regarding, name, uid, version).await;
                if result.is_err() {
                    self.expectations.deletion_observed(key, uid);
                }
                result
            });
        }

        // The event of a pod that has changed or is gone queues the set again.
        let mut failure = None;
        while let Some(result) = deletions.next().await {
            failure = failure.or(result.err().filter(|error| !error.is_not_found() && !error.is_conflict()));
        }
        failure.map_or(Ok(()), Err)
    }

    /// Creates `pods` in growing batches (slow start), and stops after a batch with a failure.
    async fn create(&self, key: &str, set: &K, pods: &[&Pod]) -> kube::Result<()> {
        let regarding = &reference(set);
        self.expectations.expect_creations(key, pods.len());
        let (created, failure) = slow_start(pods.len(), |index| async move {
            match create_pod(&self.ctx, &self.recorder, regarding, pods[index]).await {
                // The namespace is terminating, so no pods can or need to be created.
                Err(error) if error.is_namespace_terminating() => {
                    self.expectations.creation_observed(key);
                    Ok(())
                }
                made => made.map(|pod| self.expectations.wrote(key, &pod.metadata)),
            }
        })
        .await;

        for _ in created..pods.len() {
            self.expectations.creation_observed(key);
        }
        failure.map_or(Ok(()), Err)
    }

    /// The active pods of all sets that have the same controller as `set`, such as all ReplicaSets of one Deployment.
    /// For a set without a controller, these are its own pods.
    fn related(&self, owner: &Owner, set: &K) -> Vec<Arc<PodView>> {
        let references = set.meta().owner_references.iter().flatten();
        let controller = references.into_iter().find(|r| r.controller == Some(true));
        let siblings = match controller {
            Some(controller) => ownership::controlled_by(&self.sets, &controller.uid),
            None => self.sets.get(&owner.namespace, &owner.name).into_iter().collect(),
        };
        siblings
            .iter()
            .flat_map(|s| ownership::controlled_by(&self.pods, s.uid()))
            .filter_map(|p| self.pods.view::<PodView>(&p))
            .filter(|pod| pod.is_active())
            .collect()
    }

    async fn write_status(&self, key: &str, mut set: K, status: kind::Status) -> anyhow::Result<()> {
        if set.status() == status && set.meta().generation.unwrap_or(0) == status.observed_generation {
            return Ok(());
        }
        set.set_status(status.clone());
        let reapply = |mut live: K| {
            live.set_status(status);
            live
        };
        if let Some(written) = update_status_with_retry(&self.ctx, &set, reapply).await? {
            self.statuses.record(key, &written);
        }
        Ok(())
    }
}
