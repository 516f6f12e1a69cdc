//! statefulset-controller: manages ordered pods with stable names and volume claims.

mod plan;
mod retention;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use client::{Delta, EventRecorder, Informer, WorkQueue, reference};
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;

use crate::Context;
use crate::support::deletion;
use crate::support::errors::{ApiError, IgnoreNotFound, message};
use crate::support::expectations::{Expectations, OwnWrites, RECHECK};
use crate::support::logging::some_names;
use crate::support::ownership::{self, Owner, Terms};
use crate::support::pacing;
use crate::support::pods;
use crate::support::rejections::{Rejections, is_rejected};
use crate::support::revisions;
use crate::support::selectors;
use crate::support::status::update_status_with_retry;
use crate::support::workers::run_workers;
use plan::{Revision, Step};

const REVISION_HASH: &str = "controller.kubernetes.io/hash";
/// A sync gives up creating pods after this many. Under a full quota each further attempt would only leave a claim.
const FAILED_CREATIONS_MAX: usize = 10;

struct Controller {
    ctx: Context,
    sets: Informer<StatefulSet>,
    revisions: Informer<ControllerRevision>,
    pods: Informer<Pod>,
    claims: Informer<PersistentVolumeClaim>,
    queue: WorkQueue<String>,
    expectations: Expectations,
    rejections: Rejections,
    statuses: OwnWrites,
    /// The last change of the owners of any of a set's claims.
    claim_writes: OwnWrites,
    recorder: EventRecorder,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let controller = Arc::new(Controller {
        sets: ctx.client.informer(),
        revisions: ctx.client.informer(),
        pods: ctx.client.informer(),
        claims: ctx.client.informer(),
        queue: ctx.queue("statefulset"),
        expectations: Expectations::default(),
        rejections: Rejections::default(),
        statuses: OwnWrites::default(),
        claim_writes: OwnWrites::default(),
        recorder: ctx.client.recorder("statefulset-controller", ""),
        ctx: ctx.clone(),
    });
    ownership::index_by_controller(&controller.pods);
    ownership::index_by_controller(&controller.revisions);
    let queue = controller.queue.clone();
    ctx.subscribe(&controller.sets, move |delta| queue.add(delta.key()));
    controller.sets.synced().await;
    let c = controller.clone();
    ctx.subscribe(&controller.pods, move |delta| c.pod_changed(delta));
    controller.pods.synced().await;
    controller.revisions.synced().await;
    let c = controller.clone();
    ctx.subscribe(&controller.claims, move |delta| c.claim_changed(delta));
    controller.claims.synced().await;
    let queue = controller.queue.clone();
    run_workers(
        queue,
        ctx.workers("concurrent-statefulset-syncs"),
        ctx.scope_of(&controller.sets),
        move |key| {
            let controller = controller.clone();
            async move { controller.sync(&key).await }
        },
    )
    .await;
    Ok(())
}

impl Controller {
    fn pod_changed(&self, delta: &Delta) {
        let pod = delta.object();
        if let Some(owner) = pod.attributes.controller().filter(|owner| *owner.kind == *"StatefulSet") {
            let key = format!("{}/{}", pod.namespace(), owner.name);
            self.rejections.observe(&key, delta);
            self.queue.add(key);
        }

        // By name rather than by owner: a set also adopts such a pod, or waits for it to make room.
        if let Some(set) =
            pod.name().rsplit_once('-').and_then(|(set, _)| self.sets.get(pod.namespace(), set))
        {
            self.queue.add(set.key());
        }
    }

    /// Claims are named `<template>-<set>-<ordinal>`.
    fn claim_changed(&self, delta: &Delta) {
        let claim = delta.object();
        let Some((stem, _)) = claim.name().rsplit_once('-') else { return };
        let names = stem.match_indices('-').map(|(at, _)| &stem[at + 1..]);
        for set in names.filter_map(|name| self.sets.get(claim.namespace(), name)) {
            self.queue.add(set.key());
        }
    }

    async fn sync(&self, key: &str) -> anyhow::Result<Option<Duration>> {
        let Some(set) = self.sets.get_key_typed(key) else {
            self.expectations.forget(key);
            self.rejections.forget(key);
            self.statuses.forget(key);
            self.claim_writes.forget(key);
            return Ok(None);
        };
        // Without the last pod, an ordered set would go on beside it; an old status names an old current revision.
        // An old claim hides that it is about to be deleted with its pod.
        if !self.expectations.satisfied(key, self.pods.revision())
            || self.statuses.lags(&self.ctx, key, &set).await?
            || self.claim_writes.is_after(key, self.claims.revision())
        {
            return Ok(Some(RECHECK));
        }
        let spec = set.spec.clone();
        let selector = selectors::from_typed(&spec.selector);
        let owner = Owner::of(&set);
        let old_status = set.status.clone().unwrap_or_default();
        let history = revisions::ensure::<StatefulSet>(
            &self.ctx,
            &self.revisions,
            &owner,
            &selector,
            revisions::Source {
                annotations: set.metadata.annotations.as_ref(),
                template: &spec.template,
                hash_label: REVISION_HASH,
            },
            old_status.collision_count,
        )
        .await?;
        let terms = Terms { named: Some(|set, pod| plan::ordinal(set, pod).is_some()), ..Terms::default() };
        let owned =
            ownership::claim::<StatefulSet, Pod>(&self.ctx, &self.pods, &owner, &selector, terms).await?;
        self.queue.throttle(key.to_owned(), pacing::pause(owned.len()));
        let all: Vec<Pod> = owned.iter().filter_map(|p| self.pods.decode(p)).collect();
        let current = old_status.current_revision.as_deref().unwrap_or_default();
        let current = history.all.iter().find(|r| revisions::name(r) == current).unwrap_or(&history.update);
        let revision = |r| Revision {
            name: revisions::name(r),
            template: revisions::template(r).unwrap_or_else(|| spec.template.clone()),
        };
        let now = self.ctx.clock.now();
        let (current, update) = (revision(current), revision(&history.update));
        let pace = match self.ctx.config.feature_gates.is_on("MaxUnavailableStatefulSet") {
            true => plan::Pace::MaxUnavailable,
            false => plan::Pace::OneAtATime,
        };
        let plan = plan::plan(&set, &current, &update, &all, history.collisions, now, pace);
        tracing::debug!(
            desired = spec.replicas,
            pods = all.len(),
            not_ready = some_names(all.iter().filter(|pod| !pods::is_ready(pod)).map(pods::name)),
            updated = plan.status.updated_replicas,
            current_revision = current.name,
            update_revision = update.name,
            strategy = spec.update_strategy.as_ref().and_then(|s| s.type_.as_deref()),
            partition = spec.update_strategy.as_ref().and_then(|s| s.rolling_update.as_ref()?.partition),
            create = plan.steps.iter().filter(|step| matches!(step, Step::Create(_))).count(),
            delete = plan.steps.iter().filter(|step| matches!(step, Step::Delete(_))).count(),
            "planned the StatefulSet's pods"
        );

        let mut failure = None;
        let mut unprepared = Vec::new();
        // A surplus pod that owns its claims takes them along if it is evicted, so it gets them only when its turn comes.
        let is_due = |pod: &&Pod| !owner.deleting && (plan.shrinks || plan::is_wanted(&set, pods::name(pod)));
        for pod in all.iter().filter(is_due) {
            if let Err(error) = self.apply_retention(key, &set, pod).await {
                unprepared.push(pods::name(pod));
                failure = Some(error);
            }
        }

        let pause = self.rejections.remaining(key, set.metadata.generation);
        let mut undone = Vec::new();
        let mut failed_creations = 0;
        for step in plan.steps {
            let result = match &step {
                Step::Create(pod) => {
                    let created = match failed_creations < FAILED_CREATIONS_MAX {
                        true => self.create(key, &set, &owner, pod).await,
                        false => Ok(false),
                    };
                    failed_creations += usize::from(created.is_err());
                    if !matches!(created, Ok(true)) {
                        undone.push(pod.clone());
                    }
                    created.map(|_| ())
                }
                // A surplus pod must own its claims before it goes, and one that is wanted again must not.
                Step::Delete(pod)
                    if unprepared.contains(&pods::name(pod))
                        && (!plan::is_wanted(&set, pods::name(pod)) || self.owns_a_claim(&set, pod)) =>
                {
                    continue;
                }
                // A rollout must not take a ready pod while pods cannot be created.
                Step::Delete(pod)
                    if !undone.is_empty()
                        && pods::is_ready(pod)
                        && plan::is_wanted(&set, pods::name(pod)) =>
                {
                    continue;
                }
                // Meanwhile the pod shows why it was rejected.
                Step::Delete(pod) if pause.is_some() && is_rejected(pod) => continue,
                Step::Delete(pod) => self.delete(&set, &owner, pod).await,
                Step::Label(pod) => self.label(&owner, pod).await,
                Step::Claims(pod) => self.make_claims(&set, pod).await,
            };
            if let Err(error) = result {
                failure = failure.or(Some(error));
            }
        }
        let mut status = plan.status;
        for pod in &undone {
            plan::leave_out(&mut status, pod);
        }
        self.write(key, &set, status).await?;
        if let Some(error) = failure {
            return Err(error);
        }
        let limit = spec.revision_history_limit.unwrap_or(10);
        let in_use = |r: &ControllerRevision| {
            let name = revisions::name(r);
            let of = |p: &Pod| {
                p.metadata
                    .labels
                    .as_ref()
                    .and_then(|l| l.get(revisions::POD_REVISION))
                    .is_some_and(|h| h == name)
            };
            name == current.name || all.iter().any(of)
        };
        revisions::clean_up(&self.ctx, &owner, &history, limit, in_use).await?;
        let min_ready = spec.min_ready_seconds.unwrap_or(0);
        let waits = all.iter().filter_map(|p| pods::available_in(p, min_ready, now));
        Ok(waits.filter(|d| !d.is_zero()).chain(pause).min().map(|d| d + Duration::from_millis(10)))
    }

    /// Returns whether the pod was created.
    async fn create(&self, key: &str, set: &StatefulSet, owner: &Owner, pod: &Pod) -> anyhow::Result<bool> {
        let name = pods::name(pod);
        for claim in self.claims_of(set, pod) {
            let owners = claim.metadata.owner_references.unwrap_or_default();
            let collected = retention::goes_with_earlier_pod(set, pod, &owners);
            anyhow::ensure!(!collected, "a claim of the earlier pod {name} has yet to be deleted");
        }
        self.make_claims(set, pod).await?;
        self.apply_retention(key, set, pod).await?;
        let api = self.ctx.client.namespaced::<Pod>(&owner.namespace);
        match api.create(&PostParams::default(), pod).await {
            Ok(created) => {
                self.expectations.wrote(key, &created.metadata);
                let text = format!("Create Pod {name} in StatefulSet {} successful", owner.name);
                self.recorder.normal(&reference(set), "SuccessfulCreate", text);
                Ok(true)
            }
            // The pod of that name may be another owner's. Its next change queues the set.
            Err(error) if error.is_already_exists() || error.is_namespace_terminating() => Ok(false),
            Err(error) => {
                let text = format!(
                    "Create Pod {name} in StatefulSet {} failed error: {}",
                    owner.name,
                    message(&error)
                );
                self.recorder.warning(&reference(set), "FailedCreate", text);
                Err(error.into())
            }
        }
    }

    async fn delete(&self, set: &StatefulSet, owner: &Owner, pod: &Pod) -> anyhow::Result<()> {
        let name = pods::name(pod);
        let api = self.ctx.client.namespaced::<Pod>(&owner.namespace);
        match api.delete(name, &deletion::of_uid(pod.metadata.uid.as_deref())).await {
            Ok(_) => {
                let text = format!("Delete Pod {name} in StatefulSet {} successful", owner.name);
                self.recorder.normal(&reference(set), "SuccessfulDelete", text);
                Ok(())
            }
            Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
            Err(error) => {
                let text = format!(
                    "Delete Pod {name} in StatefulSet {} failed error: {}",
                    owner.name,
                    message(&error)
                );
                self.recorder.warning(&reference(set), "FailedDelete", text);
                Err(error.into())
            }
        }
    }

    async fn label(&self, owner: &Owner, pod: &Pod) -> anyhow::Result<()> {
        let name = pods::name(pod);
        let labels = plan::ordinal(&owner.name, name).map(|ordinal| plan::identity(name, ordinal));
        let patch = json!({"metadata": {"uid": pods::uid(pod), "labels": labels.unwrap_or_default()}});
        let api = self.ctx.client.namespaced::<Pod>(&owner.namespace);
        api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await.ignore_not_found()?;
        Ok(())
    }

    /// Those of a pod's claims that the informer knows.
    fn claims_of(&self, set: &StatefulSet, pod: &Pod) -> Vec<PersistentVolumeClaim> {
        let cached = |wanted: PersistentVolumeClaim| {
            self.claims.get_typed(&wanted.metadata.namespace?, &wanted.metadata.name?)
        };
        plan::claims(set, pod).into_iter().filter_map(cached).collect()
    }

    fn owns_a_claim(&self, set: &StatefulSet, pod: &Pod) -> bool {
        let claims = self.claims_of(set, pod);
        let mut owners = claims.iter().flat_map(|claim| claim.metadata.owner_references.iter().flatten());
        owners.any(|owner| owner.uid == pods::uid(pod))
    }

    async fn apply_retention(&self, key: &str, set: &StatefulSet, pod: &Pod) -> anyhow::Result<()> {
        for mut claim in self.claims_of(set, pod) {
            let namespace = claim.metadata.namespace.clone().unwrap_or_default();
            let name = claim.metadata.name.clone().unwrap_or_default();
            let present = claim.metadata.owner_references.take().unwrap_or_default();
            let wanted = retention::retention(set, pod, &present);
            if wanted.conflict {
                let text = format!(
                    "PersistentVolumeClaim {name} has another controller; the retention policy is ignored for it"
                );
                self.recorder.warning(&reference(set), "ConflictingController", text);
            }
            if wanted.owners == present {
                continue;
            }
            // A new owner can cost the data, and the cache may not know that the set was changed, or is being deleted
            // with its claims orphaned.
            let sets = self.ctx.client.namespaced::<StatefulSet>(&namespace);
            let live = sets.get(set.metadata.name.as_deref().unwrap_or_default()).await?.metadata;
            let same = live.uid == set.metadata.uid && live.generation == set.metadata.generation;
            anyhow::ensure!(same && live.deletion_timestamp.is_none(), "the StatefulSet has changed");

            // The controller's role allows no patch of a claim.
            claim.metadata.owner_references = Some(wanted.owners);
            let api = self.ctx.client.namespaced::<PersistentVolumeClaim>(&namespace);
            if let Some(claim) =
                api.replace(&name, &PostParams::default(), &claim).await.ignore_not_found()?
            {
                self.claim_writes.record(key, &claim.metadata);
            }
        }
        Ok(())
    }

    async fn make_claims(&self, set: &StatefulSet, pod: &Pod) -> anyhow::Result<()> {
        for claim in plan::claims(set, pod) {
            let (ns, name) = (&claim.metadata.namespace, &claim.metadata.name);
            let (ns, name) = (ns.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default());
            if let Some(present) = self.claims.get(ns, name) {
                anyhow::ensure!(!present.attributes.deleting, "pvc {name} is being deleted");
                continue;
            }
            let api = self.ctx.client.namespaced::<PersistentVolumeClaim>(ns);
            let set_name = set.metadata.name.as_deref().unwrap_or_default();
            match api.create(&PostParams::default(), &claim).await {
                Ok(_) => {
                    let text = format!(
                        "Create Claim {name} Pod {} in StatefulSet {set_name} success",
                        pods::name(pod)
                    );
                    self.recorder.normal(&reference(set), "SuccessfulCreate", text);
                }
                Err(error) if error.is_already_exists() => {}
                Err(error) => {
                    let text = format!(
                        "Create Claim {name} for Pod {} in StatefulSet {set_name} failed error: {}",
                        pods::name(pod),
                        message(&error)
                    );
                    self.recorder.warning(&reference(set), "FailedCreate", text);
                    return Err(error.into());
                }
            }
        }
        Ok(())
    }

    async fn write(&self, key: &str, set: &StatefulSet, status: StatefulSetStatus) -> anyhow::Result<()> {
        let filled = |s: &StatefulSetStatus| StatefulSetStatus {
            ready_replicas: Some(s.ready_replicas.unwrap_or(0)),
            available_replicas: Some(s.available_replicas.unwrap_or(0)),
            current_replicas: Some(s.current_replicas.unwrap_or(0)),
            updated_replicas: Some(s.updated_replicas.unwrap_or(0)),
            collision_count: Some(s.collision_count.unwrap_or(0)),
            conditions: s.conditions.clone().filter(|c| !c.is_empty()),
            ..s.clone()
        };
        if set.status.as_ref().is_some_and(|old| filled(old) == filled(&status)) {
            return Ok(());
        }
        let wanted = StatefulSet { status: Some(status.clone()), ..set.clone() };
        let reapply = |live: StatefulSet| StatefulSet { status: Some(status), ..live };
        if let Some(written) = update_status_with_retry(&self.ctx, &wanted, reapply).await? {
            self.statuses.record(key, &written);
        }
        Ok(())
    }
}
