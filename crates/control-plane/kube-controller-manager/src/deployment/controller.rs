//! The sync loop: takes Deployment keys from the queue and creates and scales ReplicaSets.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use client::{Api, Delta, EventRecorder, Informer, WorkQueue, reference};
use erased::Sort;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector as MetaSelector, ObjectMeta};
use kube::api::PostParams;

use super::explain;
use super::math::{self, Size, Targets};
use super::progress;
use super::replica_sets::{
    REVISION, annotate_new, annotate_scale, created, desired_annotation, name, replicas, revision,
};
use super::template;
use crate::Context;
use crate::support::deletion;
use crate::support::errors::{ApiError, IgnoreNotFound, message};
use crate::support::expectations::{OwnWrites, RECHECK};
use crate::support::ownership::{self, Owner, Terms};
use crate::support::pod_view::PodView;
use crate::support::selectors;
use crate::support::status::send_status;
use crate::support::workers::run_workers;

struct Controller {
    ctx: Context,
    deployments: Informer<Deployment>,
    sets: Informer<ReplicaSet>,
    pods: Informer<Pod>,
    queue: WorkQueue<String>,
    /// This controller's last status write to each Deployment, by the Deployment's UID.
    statuses: OwnWrites,
    /// This controller's last write to any ReplicaSet of each Deployment, by the Deployment's UID.
    set_writes: OwnWrites,
    recorder: EventRecorder,
}

/// Runs the Deployment controller until the controller manager stops.
pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let controller = Arc::new(Controller {
        deployments: ctx.client.informer(),
        sets: ctx.client.informer(),
        pods: ctx.client.informer(),
        queue: ctx.queue("deployment"),
        statuses: OwnWrites::default(),
        set_writes: OwnWrites::default(),
        recorder: ctx.client.recorder("deployment-controller", ""),
        ctx: ctx.clone(),
    });
    ownership::index_by_controller(&controller.sets);
    ownership::index_by_controller(&controller.pods);

    let c = controller.clone();
    ctx.subscribe(&controller.deployments, move |delta| {
        if let Delta::Deleted(deployment) = delta {
            c.statuses.forget(deployment.uid());
            c.set_writes.forget(deployment.uid());
        }
        c.queue.add(delta.key());
    });
    controller.deployments.synced().await;
    let c = controller.clone();
    ctx.subscribe(&controller.sets, move |delta| c.set_changed(delta));
    let c = controller.clone();
    ctx.subscribe(&controller.pods, move |delta| c.pod_changed(delta));
    controller.sets.synced().await;
    controller.pods.synced().await;

    let queue = controller.queue.clone();
    run_workers(
        queue,
        ctx.workers("concurrent-deployment-syncs"),
        ctx.scope_of(&controller.deployments),
        move |key| {
            let controller = controller.clone();
            async move { controller.sync(&key).await }
        },
    )
    .await;
    Ok(())
}

/// A Deployment's ReplicaSets, split into new and old.
struct Sets {
    /// The ReplicaSet with the Deployment's current pod template, if it exists.
    new: Option<ReplicaSet>,
    /// The Deployment's other ReplicaSets, oldest first.
    old: Vec<ReplicaSet>,
}

impl Sets {
    fn all(&self) -> Vec<&ReplicaSet> {
        self.old.iter().chain(&self.new).collect()
    }
}

impl Controller {
    /// Queues the Deployments that a changed ReplicaSet concerns: its current and former owner, or those that may adopt
    /// it.
    fn set_changed(&self, delta: &Delta) {
        let set = delta.object();
        let deployment_of = |o: &Encoded| {
            let owner = o.attributes.controller().filter(|c| *c.kind == *"Deployment")?;
            Some(format!("{}/{}", o.namespace(), owner.name))
        };
        if let Some(old) = delta.old().and_then(|o| deployment_of(o)) {
            self.queue.add(old);
        }
        match deployment_of(set) {
            Some(key) => self.queue.add(key),
            None if set.attributes.controller().is_none() && !matches!(delta, Delta::Deleted(_)) => {
                selectors::adopters(&self.deployments, set).into_iter().for_each(|key| self.queue.add(key));
            }
            None => {}
        }
    }

    /// Queues a pod's Deployment when the pod has stopped or is gone, if the Deployment has the Recreate strategy. Such
    /// a Deployment waits for the last pod of its old ReplicaSets.
    fn pod_changed(&self, delta: &Delta) {
        let pod = delta.object();
        let stopped = matches!(pod.attributes.field("status.phase"), Some("Succeeded" | "Failed"));
        if !stopped && !matches!(delta, Delta::Deleted(_)) {
            return;
        }
        let Some(owner) = pod.attributes.controller().filter(|o| *o.kind == *"ReplicaSet") else { return };
        let Some(set) = self.sets.get(pod.namespace(), &owner.name) else { return };
        let Some(owner) = set.attributes.controller() else { return };
        // Search the JSON instead of decoding it. A false match only costs a sync.
        let recreates =
            |deployment: &Arc<Encoded>| memchr::memmem::find(&deployment.body, b"\"Recreate\"").is_some();
        if let Some(deployment) = self.deployments.get(pod.namespace(), &owner.name).filter(recreates) {
            self.queue.add(deployment.key());
        }
    }

    /// Takes one Deployment a step towards its spec, by creating, scaling and deleting its ReplicaSets.
    ///
    /// Returns the delay after which the Deployment must be synced again even if nothing changes; `None` if only a
    /// change calls for another sync.
    async fn sync(&self, key: &str) -> anyhow::Result<Option<Duration>> {
        let Some(object) = self.deployments.get_key(key) else { return Ok(None) };

        // If the caches lack this controller's last writes, the next ones would be refused as conflicts. The informers'
        // events queue the Deployment again.
        if self.statuses.is_after(object.uid(), object.resource_version)
            || self.set_writes.is_after(object.uid(), self.sets.revision())
        {
            return Ok(Some(RECHECK));
        }

        let Some(mut deployment) = self.deployments.decode_without_managed_fields(&object) else {
            return Ok(None);
        };
        let selector = selector(&deployment);
        if selector.is_everything() {
            self.recorder.warning(
                &reference(&deployment),
                "SelectingAll",
                "This deployment is selecting all pods. A non-empty selector is required.",
            );
            return Ok(None);
        }

        // Adopt the ReplicaSets that match. The new one is the ReplicaSet with the Deployment's template.
        let owner = Owner::of(&deployment);
        let owned = ownership::claim::<Deployment, ReplicaSet>(
            &self.ctx,
            &self.sets,
            &owner,
            &selector,
            Terms::default(),
        )
        .await?;
        let owned: Vec<ReplicaSet> =
            owned.iter().filter_map(|s| self.sets.decode_without_managed_fields(s)).collect();
        let mut sets = split_new_and_old(&deployment, owned);
        if owner.deleting {
            return self.write_status(deployment, &sets).await;
        }

        self.record_pause(&mut deployment).await?;
        let paused = deployment.spec.paused.unwrap_or(false);
        let targets = Targets::of(&deployment);
        let scaling = sets
            .all()
            .iter()
            .any(|s| replicas(s) > 0 && desired_annotation(s).is_some_and(|d| d != targets.replicas));
        // Only a rolling update shares pods among several ReplicaSets. Recreating ends the old ones, whatever
        // their size.
        let scales = targets.rolling || sets.all().iter().filter(|s| replicas(s) > 0).count() <= 1;

        if paused || (scaling && scales) {
            tracing::debug!(
                paused,
                scaling,
                desired = targets.replicas,
                "not advancing the rollout: the Deployment is paused or its replica count has changed"
            );

            self.sync_new_set(&mut deployment, &mut sets, false).await?;
            self.scale(&deployment, &mut sets).await?;
            if paused {
                self.clean_up(&deployment, &mut sets).await?;
            }
            return self.write_counts(deployment, &sets).await;
        }

        match targets.rolling {
            true => self.roll(&mut deployment, &mut sets).await?,
            false => self.recreate(&mut deployment, &mut sets).await?,
        }
        self.write_status(deployment, &sets).await
    }

    /// Takes one step of a rolling update: scales the new ReplicaSet up, or else the old ones down, as far as
    /// `maxSurge` and `maxUnavailable` allow.
    async fn roll(&self, deployment: &mut Deployment, sets: &mut Sets) -> anyhow::Result<()> {
        self.sync_new_set(deployment, sets, true).await?;
        let targets = Targets::of(deployment);
        let total: i32 = sets.all().iter().map(|s| replicas(s)).sum();
        let Some(new) = &mut sets.new else { return Ok(()) };
        let size = math::new_size(targets, total, replicas(new));
        if self.resize(deployment, new, size).await? {
            return Ok(());
        }

        let measure = |s: &ReplicaSet| Size {
            wanted: replicas(s),
            available: s.status.as_ref().and_then(|s| s.available_replicas).unwrap_or(0),
        };
        let sizes: Vec<Size> = sets.old.iter().map(measure).collect();
        let wanted = math::old_sizes(targets, &sizes, measure(new));
        let mut moved = false;
        for (set, size) in sets.old.iter_mut().zip(wanted) {
            if size != replicas(set) {
                moved |= self.resize(deployment, set, size).await?;
            }
        }
        if !moved {
            explain::blocked(targets, new, measure(new), &sizes);
        }

        if !moved && progress::is_complete(deployment, &deployment.status.clone().unwrap_or_default()) {
            self.clean_up(deployment, sets).await?;
        }
        Ok(())
    }

    /// Takes one step of the Recreate strategy: scales the old ReplicaSets to zero, and scales up the new one once
    /// their pods have stopped.
    async fn recreate(&self, deployment: &mut Deployment, sets: &mut Sets) -> anyhow::Result<()> {
        self.sync_new_set(deployment, sets, false).await?;
        let mut moved = false;
        for set in &mut sets.old {
            if replicas(set) > 0 {
                moved |= self.resize(deployment, set, 0).await?;
            }
        }

        if moved || self.old_pods_run(sets) {
            tracing::debug!("the Recreate strategy is waiting for all old pods to stop");
            return Ok(());
        }

        self.sync_new_set(deployment, sets, true).await?;
        let targets = Targets::of(deployment);
        if let Some(new) = &mut sets.new {
            self.resize(deployment, new, targets.replicas).await?;
        }
        if progress::is_complete(deployment, &deployment.status.clone().unwrap_or_default()) {
            self.clean_up(deployment, sets).await?;
        }
        Ok(())
    }

    /// Whether any old ReplicaSet still has pods that have not terminated.
    fn old_pods_run(&self, sets: &Sets) -> bool {
        sets.old.iter().any(|set| {
            set.status.as_ref().is_some_and(|s| s.replicas > 0)
                || ownership::controlled_by(&self.pods, set.metadata.uid.as_deref().unwrap_or_default())
                    .iter()
                    .filter_map(|p| self.pods.view::<PodView>(p))
                    .any(|p| !p.is_terminal())
        })
    }

    /// Brings the annotations and `minReadySeconds` of the new ReplicaSet (`sets.new`) up to date, and records its
    /// revision in the Deployment. If there is no new ReplicaSet and `create` is true, creates it.
    async fn sync_new_set(
        &self,
        deployment: &mut Deployment,
        sets: &mut Sets,
        create: bool,
    ) -> anyhow::Result<()> {
        let next = sets.old.iter().map(revision).max().unwrap_or(0) + 1;
        let now = self.ctx.clock.now();
        if let Some(mut wanted) = sets.new.take() {
            let mut changed = annotate_new(deployment, &mut wanted, next, true);
            let min_ready = deployment.spec.min_ready_seconds;
            if wanted.spec.min_ready_seconds.unwrap_or(0) != min_ready.unwrap_or(0) {
                wanted.spec.min_ready_seconds = min_ready;
                changed = true;
            }
            if changed {
                wanted = self.replace_set(deployment, &wanted).await?;
            }

            self.record_revision(deployment, revision(&wanted)).await?;
            let status = deployment.status.clone().unwrap_or_default();
            if progress::deadline(deployment).is_some()
                && progress::condition(&status, progress::PROGRESSING).is_none()
            {
                let text = format!("Found new replica set {:?}", name(&wanted));
                self.record_progress(deployment, "True", "FoundNewReplicaSet", text, now).await?;
            }
            sets.new = Some(wanted);
            return Ok(());
        }

        if !create {
            return Ok(());
        }

        let wanted = new_set(deployment, sets, next);
        tracing::debug!(
            replica_set = name(&wanted),
            revision = next,
            replicas = replicas(&wanted),
            old_replica_sets = sets.old.len(),
            "no ReplicaSet matches the pod template; creating one"
        );

        let api = self.sets_api(deployment);
        let owner = Owner::of(deployment);
        let has_deadline = progress::deadline(deployment).is_some();
        match api.create(&PostParams::default(), &wanted).await {
            Ok(set) => {
                self.set_writes.record(uid(deployment), &set.metadata);
                if replicas(&set) > 0 {
                    let text = format!("Scaled up replica set {} from 0 to {}", name(&set), replicas(&set));
                    self.recorder.normal(&reference(deployment), "ScalingReplicaSet", text);
                }
                self.record_revision(deployment, next).await?;
                if has_deadline {
                    let text = format!("Created new replica set {:?}", name(&set));
                    self.record_progress(deployment, "True", "NewReplicaSetCreated", text, now).await?;
                }
                sets.new = Some(set);
                Ok(())
            }
            Err(error) if error.is_already_exists() => {
                let taken = api.get(name(&wanted)).await?;
                let ours = taken
                    .metadata
                    .owner_references
                    .iter()
                    .flatten()
                    .any(|r| r.controller == Some(true) && r.uid == owner.uid);
                if ours && same_template(deployment, &taken) {
                    self.record_revision(deployment, revision(&taken)).await?;
                    sets.new = Some(taken);
                    return Ok(());
                }

                // Hash collision: bump the collision count so that the retry gets a different name.
                let mut changed = deployment.clone();
                let status = changed.status.get_or_insert_default();
                status.collision_count = Some(status.collision_count.unwrap_or(0) + 1);
                self.replace_status(&changed).await?;
                Err(error.into())
            }
            Err(error) if error.is_namespace_terminating() => Ok(()),
            Err(error) => {
                let text =
                    format!("Failed to create new replica set {:?}: {}", name(&wanted), message(&error));
                if has_deadline {
                    self.record_progress(deployment, "False", "ReplicaSetCreateError", text.clone(), now)
                        .await?;
                }
                self.recorder.warning(&reference(deployment), "ReplicaSetCreateError", text);
                Err(error.into())
            }
        }
    }

    /// Scales the ReplicaSets of a Deployment that is paused or was scaled in the middle of a rollout.
    async fn scale(&self, deployment: &Deployment, sets: &mut Sets) -> anyhow::Result<()> {
        let targets = Targets::of(deployment);
        let active: Vec<&ReplicaSet> = sets.all().into_iter().filter(|s| replicas(s) > 0).collect();
        let only = match active.as_slice() {
            [] => sets.new.as_ref().or(sets.old.last()).map(|s| name(s).to_owned()),
            [one] => Some(name(one).to_owned()),
            _ => None,
        };

        let all = || -> Vec<ReplicaSet> { sets.all().into_iter().cloned().collect() };
        if let Some(only) = only {
            for mut set in all().into_iter().filter(|s| name(s) == only) {
                self.resize(deployment, &mut set, targets.replicas).await?;
                sets.put(set);
            }
        } else if sets.new.as_ref().is_some_and(|n| math::is_saturated(targets, n)) {
            for set in sets.old.iter_mut().filter(|s| replicas(s) > 0) {
                self.resize(deployment, set, 0).await?;
            }
        } else if targets.rolling {
            let mut active: Vec<ReplicaSet> = all().into_iter().filter(|s| replicas(s) > 0).collect();
            let before = deployment.status.as_ref().and_then(|s| s.replicas).unwrap_or(0);
            for (i, size) in math::proportional(targets, before, &active) {
                self.resize(deployment, &mut active[i], size).await?;
                sets.put(active[i].clone());
            }
        }
        Ok(())
    }

    /// Scales one ReplicaSet and annotates it with the Deployment's scale. Returns whether its size changed.
    async fn resize(&self, deployment: &Deployment, set: &mut ReplicaSet, size: i32) -> anyhow::Result<bool> {
        let before = replicas(set);
        let targets = Targets::of(deployment);
        let annotated = annotate_scale(set, targets);
        if size == before && !annotated {
            return Ok(false);
        }
        tracing::debug!(
            replica_set = name(set),
            from = before,
            to = size,
            desired = targets.replicas,
            max_surge = targets.max_surge,
            max_unavailable = targets.max_unavailable,
            "scaling a ReplicaSet"
        );

        set.spec.replicas = Some(size);
        *set = self.replace_set(deployment, set).await?;
        if size == before {
            return Ok(false);
        }
        let direction = if size > before { "up" } else { "down" };
        let text = format!("Scaled {direction} replica set {} from {before} to {size}", name(set));
        self.recorder.normal(&reference(deployment), "ScalingReplicaSet", text);
        Ok(true)
    }

    /// Deletes the old ReplicaSets with the lowest revisions beyond the Deployment's `revisionHistoryLimit`, if they
    /// are scaled to zero and have no pods. Called when the rollout is complete or paused.
    async fn clean_up(&self, deployment: &Deployment, sets: &mut Sets) -> anyhow::Result<()> {
        let limit = deployment.spec.revision_history_limit.unwrap_or(10);
        if limit == i32::MAX {
            return Ok(());
        }

        let mut cleanable: Vec<&ReplicaSet> =
            sets.old.iter().filter(|s| s.metadata.deletion_timestamp.is_none()).collect();
        let surplus = cleanable.len().saturating_sub(limit.max(0) as usize);
        cleanable.order_by_key(|s| (revision(s), created(s)));
        for set in cleanable.into_iter().take(surplus) {
            let status = set.status.clone().unwrap_or_default();
            let settled = status.observed_generation.unwrap_or(0) >= set.metadata.generation.unwrap_or(0);
            if status.replicas != 0 || replicas(set) != 0 || !settled {
                continue;
            }
            // The deletion is conditional, because a rollback of the Deployment may have scaled the ReplicaSet up
            // again.
            let delete = deletion::if_unchanged(&set.metadata);
            self.sets_api(deployment).delete(name(set), &delete).await.ignore_not_found()?;
        }
        Ok(())
    }

    /// Records in the `Progressing` condition that a Deployment was paused or resumed, so that the pause does not count
    /// towards the progress deadline. Does nothing if there is no deadline, or it has been exceeded.
    async fn record_pause(&self, deployment: &mut Deployment) -> anyhow::Result<()> {
        if progress::deadline(deployment).is_none() {
            return Ok(());
        }
        let status = deployment.status.clone().unwrap_or_default();
        let reason = progress::condition(&status, progress::PROGRESSING).and_then(|c| c.reason.as_deref());
        let paused = deployment.spec.paused.unwrap_or(false);
        let now = self.ctx.clock.now();
        match (reason, paused) {
            (Some(progress::TIMED_OUT), _) => Ok(()),
            (Some("DeploymentPaused"), false) => {
                self.record_progress(deployment, "Unknown", "DeploymentResumed", "Deployment is resumed", now)
                    .await
            }
            (reason, true) if reason != Some("DeploymentPaused") => {
                self.record_progress(deployment, "Unknown", "DeploymentPaused", "Deployment is paused", now)
                    .await
            }
            _ => Ok(()),
        }
    }

    /// Sets the Deployment's `Progressing` condition, and writes the status if that changes it.
    async fn record_progress(
        &self,
        deployment: &mut Deployment,
        status: &str,
        reason: &str,
        text: impl Into<String>,
        now: jiff::Timestamp,
    ) -> anyhow::Result<()> {
        let condition = progress::new_condition(progress::PROGRESSING, status, reason, text, now);
        let mut changed = deployment.clone();
        progress::set_condition(changed.status.get_or_insert_default(), condition);
        if changed != *deployment {
            *deployment = self.replace_status(&changed).await?;
        }
        Ok(())
    }

    /// Sets the Deployment's revision annotation, and writes it if that changes it.
    async fn record_revision(&self, deployment: &mut Deployment, revision: i64) -> anyhow::Result<()> {
        let revision = revision.to_string();
        let annotations = deployment.metadata.annotations.get_or_insert_default();
        if annotations.get(REVISION) == Some(&revision) {
            return Ok(());
        }
        annotations.insert(REVISION.to_owned(), revision);
        // Write through the status subresource: an update of the object would raise the generation, and is subject to
        // the policies for users' changes.
        *deployment = self.replace_status(deployment).await?;
        Ok(())
    }

    /// Computes and writes the Deployment's status, including the rollout's progress. Returns when to sync again to
    /// check the progress deadline.
    async fn write_status(&self, deployment: Deployment, sets: &Sets) -> anyhow::Result<Option<Duration>> {
        let now = self.ctx.clock.now();
        let status = progress::rollout_status(&deployment, &sets.all(), sets.new.as_ref(), now);
        let again = progress::requeue_after(&deployment, &status, now);
        explain::status(&deployment, &status, again);
        self.write(deployment, status).await?;
        Ok(again)
    }

    /// Writes the replica counts to the Deployment's status, without evaluating the rollout's progress, for a
    /// Deployment that is paused or being scaled. Returns `None`: no timed sync is needed.
    async fn write_counts(&self, deployment: Deployment, sets: &Sets) -> anyhow::Result<Option<Duration>> {
        let status = progress::counts(&deployment, &sets.all(), sets.new.as_ref(), self.ctx.clock.now());
        self.write(deployment, status).await?;
        Ok(None)
    }

    async fn write(&self, mut deployment: Deployment, status: DeploymentStatus) -> anyhow::Result<()> {
        if same_status(deployment.status.as_ref(), &status) {
            return Ok(());
        }
        deployment.status = Some(status);
        if let Some(written) = send_status(&self.ctx, &deployment).await? {
            self.statuses.record(uid(&deployment), &written);
        }
        Ok(())
    }

    async fn replace_status(&self, deployment: &Deployment) -> kube::Result<Deployment> {
        let name = deployment.metadata.name.clone().unwrap_or_default();
        let mut written =
            self.api(deployment).replace_status(&name, &PostParams::default(), deployment).await?;
        self.statuses.record(uid(deployment), &written.metadata);

        // Another write of this object follows. A write without managed fields keeps the stored ones, and the server
        // need not parse them.
        written.metadata.managed_fields = None;
        Ok(written)
    }

    async fn replace_set(&self, deployment: &Deployment, set: &ReplicaSet) -> kube::Result<ReplicaSet> {
        let written = self.sets_api(deployment).replace(name(set), &PostParams::default(), set).await?;
        self.set_writes.record(uid(deployment), &written.metadata);
        Ok(written)
    }

    fn api(&self, deployment: &Deployment) -> Api<Deployment> {
        self.ctx.client.namespaced(deployment.metadata.namespace.as_deref().unwrap_or_default())
    }

    fn sets_api(&self, deployment: &Deployment) -> Api<ReplicaSet> {
        self.ctx.client.namespaced(deployment.metadata.namespace.as_deref().unwrap_or_default())
    }
}

impl Sets {
    /// Replaces the ReplicaSet that has the same name as `set`.
    fn put(&mut self, set: ReplicaSet) {
        let slot = self.old.iter_mut().chain(&mut self.new).find(|s| name(s) == name(&set));
        if let Some(slot) = slot {
            *slot = set;
        }
    }
}

/// Whether two statuses are equal, if absent counts are taken as zero and absent conditions as empty. False if `old` is
/// `None`.
fn same_status(old: Option<&DeploymentStatus>, new: &DeploymentStatus) -> bool {
    let filled = |s: &DeploymentStatus| DeploymentStatus {
        replicas: Some(s.replicas.unwrap_or(0)),
        updated_replicas: Some(s.updated_replicas.unwrap_or(0)),
        ready_replicas: Some(s.ready_replicas.unwrap_or(0)),
        available_replicas: Some(s.available_replicas.unwrap_or(0)),
        unavailable_replicas: Some(s.unavailable_replicas.unwrap_or(0)),
        terminating_replicas: Some(s.terminating_replicas.unwrap_or(0)),
        conditions: Some(s.conditions.clone().unwrap_or_default()),
        ..s.clone()
    };
    old.is_some_and(|old| filled(old) == filled(new))
}

fn uid(deployment: &Deployment) -> &str {
    deployment.metadata.uid.as_deref().unwrap_or_default()
}

fn selector(deployment: &Deployment) -> apimachinery::selector::LabelSelector {
    selectors::from_typed(&deployment.spec.selector)
}

fn same_template(deployment: &Deployment, set: &ReplicaSet) -> bool {
    let Some(theirs) = &set.spec.template else {
        return false;
    };
    template::same(&deployment.spec.template, theirs)
}

/// Splits a Deployment's ReplicaSets into the new one, which has its pod template, and the old ones. If several match
/// the template, the oldest is the new one for as long as it exists.
fn split_new_and_old(deployment: &Deployment, mut sets: Vec<ReplicaSet>) -> Sets {
    sets.order_by(|a, b| created(a).cmp(&created(b)).then_with(|| name(a).cmp(name(b))));
    let new = sets.iter().position(|s| same_template(deployment, s)).map(|i| sets.remove(i));
    Sets { new, old: sets }
}

/// Builds the ReplicaSet for the Deployment's current pod template, with as many replicas as the strategy allows now.
fn new_set(deployment: &Deployment, sets: &Sets, revision: i64) -> ReplicaSet {
    let spec = deployment.spec.clone();
    let collisions = deployment.status.as_ref().and_then(|s| s.collision_count);
    let hash = template::hash(&spec.template, collisions);

    let mut pod_template = spec.template;
    let labels = pod_template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.insert(template::HASH_LABEL.to_owned(), hash.clone());
    let labels = labels.clone();
    let mut selector: MetaSelector = spec.selector;
    selector.match_labels.get_or_insert_default().insert(template::HASH_LABEL.to_owned(), hash.clone());

    let total: i32 = sets.all().iter().map(|s| replicas(s)).sum();
    let owner = Owner::of(deployment);
    let mut set = ReplicaSet {
        metadata: ObjectMeta {
            name: Some(template::hashed_name(&owner.name, &hash)),
            namespace: Some(owner.namespace.clone()),
            labels: Some(labels),
            owner_references: Some(vec![owner.reference()]),
            ..ObjectMeta::default()
        },
        spec: ReplicaSetSpec {
            replicas: Some(math::new_size(Targets::of(deployment), total, 0)),
            min_ready_seconds: spec.min_ready_seconds,
            selector,
            template: Some(pod_template),
        },
        status: None,
    };
    annotate_new(deployment, &mut set, revision, false);
    set
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::support::fake_api::FakeApi;

    #[tokio::test]
    async fn the_revision_is_recorded_through_the_status() {
        let deployment = json!({"metadata": {"namespace": "n", "name": "d", "uid": "d"},
            "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": {}}});
        let api = FakeApi::with(vec![("deployments", deployment)]).await;
        tokio::spawn(run(api.ctx.clone()));
        api.next("POST /apis/apps/v1/namespaces/n/replicasets").await.accept().await;
        let write = api.next("PUT /apis/apps/v1/namespaces/n/deployments/d/status").await;
        assert_eq!(write.body["metadata"]["annotations"][REVISION], "1");
    }

    #[tokio::test]
    async fn a_rollout_that_is_scaled_and_switched_to_recreate_goes_on() {
        let deployment = json!({"metadata": {"namespace": "n", "name": "d", "uid": "d"}, "spec": {"replicas": 3,
            "strategy": {"type": "Recreate"}, "selector": {"matchLabels": {"a": "b"}}, "template": {}}});
        let set = |name: &str| {
            let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d", "uid": "d", "controller": true});
            json!({"metadata": {"namespace": "n", "name": name, "uid": name, "labels": {"a": "b"}, "ownerReferences": [owner],
                    "annotations": {"deployment.kubernetes.io/desired-replicas": "2"}},
                "spec": {"replicas": 1, "selector": {}, "template": {"metadata": {"labels": {"old": name}}}}})
        };
        let objects = vec![("deployments", deployment), ("replicasets", set("a")), ("replicasets", set("b"))];
        let api = FakeApi::with(objects).await;
        tokio::spawn(run(api.ctx.clone()));
        let write = api.next("PUT /apis/apps/v1/namespaces/n/replicasets/a").await;
        assert_eq!(write.body["spec"]["replicas"], 0);
    }
}
