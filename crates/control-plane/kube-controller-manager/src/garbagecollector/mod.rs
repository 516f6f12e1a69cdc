//! garbage-collector-controller: deletes the dependents of deleted owners according to the propagation policy.
//!
//! There is no separate dependency graph: the informers' owner index gives an object's dependents and their caches
//! show whether an owner exists. Cache misses are checked against the API before anything is deleted.

mod plan;
mod resources;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use apimachinery::object::Encoded;
use client::{Delta, EventRecorder, Resource, Selection, WorkQueue};
use futures::StreamExt;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use memchr::memmem::Finder;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;

use crate::Context;
use crate::support::discovery::discover;
use crate::support::dynamic;
use crate::support::errors::ApiError;
use crate::support::pacing;
use crate::support::workers::run_workers;
use plan::{Action, Observed, OwnerState, plan};
use resources::{Kind, Resources, Served};

pub(crate) const FOREGROUND: &str = "foregroundDeletion";
pub(crate) const ORPHAN: &str = "orphan";
/// Bounds the memory of owners that are gone.
const GONE_OWNERS_MAX: usize = 10_000;
/// Discovery lags behind a changed CRD, so it is read again after this.
const REDISCOVER_AFTER: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(4)];
/// An aggregated API can change its resources without a change of its APIService.
const REDISCOVER_EVERY: Duration = Duration::from_secs(30);
/// How often an owner is looked for whose deletion no informer would report.
const RECHECK_OWNER: Duration = Duration::from_secs(10);
const RECHECK_LISTS: Duration = Duration::from_millis(200);

/// Identifies an object. The UID alone does not: a wrong reference can name it with another kind, name or namespace.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Item {
    kind: Kind,
    namespace: String,
    name: String,
    uid: String,
}

impl std::fmt::Debug for Item {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}/{}", self.kind.1, self.namespace, self.name)
    }
}

/// How the collector knows that an owner is gone.
#[derive(Clone, Copy, PartialEq)]
enum Gone {
    /// From an informer, which a stale list can mislead. Trusted only if the kind is gone too, as with its CRD.
    Reported,
    Confirmed,
}

struct Collector {
    ctx: Context,
    resources: Resources,
    queue: WorkQueue<Item>,
    /// One key: discovery is one piece of work.
    discovery: WorkQueue<()>,
    gone: Mutex<HashMap<Item, Gone>>,
    recorder: EventRecorder,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let collector = Arc::new(Collector {
        resources: Resources::default(),
        queue: ctx.queue("garbage_collector_attempt_to_delete"),
        discovery: ctx.queue("garbage_collector_discovery"),
        gone: Mutex::default(),
        recorder: ctx.client.recorder("garbage-collector-controller", ""),
        ctx: ctx.clone(),
    });
    let [definitions, services] =
        [("apiextensions.k8s.io", "customresourcedefinitions"), ("apiregistration.k8s.io", "apiservices")]
            .map(|(group, plural)| {
                ctx.client.raw_informer(Resource::new(group, "v1", plural), Selection::all())
            });
    let c = collector.clone();
    ctx.subscribe(&definitions, move |delta| {
        c.resources.definition_changed(delta);
        c.discovery.add_after((), REDISCOVER_AFTER[0]);
    });
    let queue = collector.discovery.clone();
    ctx.subscribe(&services, move |_| queue.add_after((), REDISCOVER_AFTER[0]));
    definitions.synced().await;
    collector.discovery.add(());
    let workers = ctx.config.concurrent_gc_syncs;
    tokio::join!(
        run_workers(collector.discovery.clone(), 1, ctx.scope(), |()| collector.clone().refresh()),
        run_workers(collector.queue.clone(), workers, ctx.scope(), |item| collector.clone().sync(item)),
    );
    Ok(())
}

impl Collector {
    /// Starts and stops informers to match discovery.
    async fn refresh(self: Arc<Self>) -> anyhow::Result<Option<Duration>> {
        let discovery = match discover(&self.ctx.client.kube()).await {
            Ok(discovery) => discovery,
            Err(error) => {
                tracing::debug!(error = format!("{error:#}"), "discovery failed");
                return Ok(Some(REDISCOVER_AFTER[1]));
            }
        };
        // Subscribing queues objects, so every resource must be known first: any may hold their dependents.
        let (added, removed) = self.resources.update(&self.ctx.client, &discovery);
        let unchanged = added.is_empty() && removed.is_empty() && !self.resources.are_undiscovered();
        for served in added {
            let Some(informer) = &served.informer else { continue };
            let (collector, kind) = (Arc::downgrade(&self), served.kind());
            informer.subscribe(move |delta| {
                if let Some(collector) = collector.upgrade() {
                    collector.changed(&kind, delta);
                }
            });
        }
        // No informer reports the objects that are deleted between the end of one and the list of the next.
        for owner in removed.iter().flat_map(|served| &served.informer).flat_map(|i| i.list(None)) {
            self.wake_dependents(owner.uid());
            self.wake_owners(&owner);
        }
        if unchanged && !self.resources.are_listing() {
            self.forget_collected_owners();
        }
        Ok(Some(if unchanged { REDISCOVER_EVERY } else { REDISCOVER_AFTER[1] }))
    }

    fn changed(&self, kind: &Kind, delta: &Delta) {
        let object = delta.object();
        match delta {
            Delta::Added(_) => {
                if !object.attributes.owners.is_empty() || object.attributes.deleting {
                    self.queue.add(item(kind.clone(), object));
                }
            }
            Delta::Updated { old, new } => {
                if new.attributes.deleting || old.attributes.owners != new.attributes.owners {
                    self.queue.add(item(kind.clone(), new));
                }
                self.wake_owners(old);
            }
            Delta::Deleted(_) => {
                if self.wake_dependents(object.uid()) {
                    self.record_gone(item(kind.clone(), object), Gone::Reported);
                }
                self.wake_owners(object);
            }
        }
    }

    /// Returns whether there are any.
    fn wake_dependents(&self, uid: &str) -> bool {
        let dependents = self.resources.dependents(uid);
        for (dependent, served) in &dependents {
            self.queue.add(item(served.kind(), dependent));
        }
        !dependents.is_empty()
    }

    /// Requeues owners in foreground deletion when a dependent is deleted or no longer blocks them.
    fn wake_owners(&self, object: &Encoded) {
        for owner in &object.attributes.owners {
            if let Some(cached) = self.cached_owner(object, owner).filter(|o| o.attributes.deleting) {
                self.queue.add(item(resources::kind(&owner.api_version, &owner.kind), &cached));
            }
        }
    }

    fn cached_owner(&self, object: &Encoded, owner: &apimachinery::object::Owner) -> Option<Arc<Encoded>> {
        let served = self.resources.get(&resources::kind(&owner.api_version, &owner.kind))?;
        served.cached(object.namespace(), &owner.name, &owner.uid)
    }

    /// Forgets the deleted owners that no object refers to any more.
    fn forget_collected_owners(&self) {
        // The lock is not held while informers are read, because their subscribers take it.
        let mut owners: Vec<Item> = self.gone.lock().keys().cloned().collect();
        owners.retain(|owner| self.resources.dependents(&owner.uid).is_empty());

        let mut gone = self.gone.lock();
        for owner in &owners {
            gone.remove(owner);
        }
        gone.shrink_to_fit();
    }

    fn record_gone(&self, owner: Item, how: Gone) {
        let mut gone = self.gone.lock();
        if gone.len() >= GONE_OWNERS_MAX {
            gone.clear();
        }
        gone.insert(owner, how);
    }

    async fn sync(self: Arc<Self>, item: Item) -> anyhow::Result<Option<Duration>> {
        let Some(served) = self.resources.get(&item.kind) else { return Ok(None) };
        let Some(object) = served.cached(&item.namespace, &item.name, &item.uid) else { return Ok(None) };
        let result = match object.attributes.deleting {
            true => self.finalize(&served, &item, &object).await,
            false => self.collect(&served, &item, &object).await,
        };
        // A missing object is no error, so this is a version that is not served any more.
        if result.as_ref().is_err_and(|e| e.downcast_ref::<kube::Error>().is_some_and(ApiError::is_not_found))
        {
            self.discovery.add_after((), REDISCOVER_AFTER[0]);
        }
        result
    }

    /// Deletes an object whose owners are all gone, or removes its references to those that are.
    async fn collect(
        &self,
        served: &Served,
        item: &Item,
        object: &Encoded,
    ) -> anyhow::Result<Option<Duration>> {
        let cached: Vec<_> = object.attributes.owners.iter().map(|o| self.cached_owner(object, o)).collect();
        if cached.iter().all(|owner| owner.as_ref().is_some_and(|owner| !owner.attributes.deleting)) {
            return Ok(None);
        }
        let (kube, resource) = (self.ctx.client.kube(), &served.found.resource);
        let live = dynamic::get(&kube, resource, &item.namespace, &item.name).await?;
        let live =
            live.filter(|live| live.uid.as_deref() == Some(&item.uid) && live.deletion_timestamp.is_none());
        let Some(live) = live else { return Ok(None) };
        let owners = live.owner_references.clone().unwrap_or_default();
        let mut states = Vec::with_capacity(owners.len());
        for owner in &owners {
            states.push(self.owner_state(served, item, owner).await?);
        }
        if states.contains(&OwnerState::WaitsForDependents) && self.resources.are_listing() {
            return Ok(Some(RECHECK_LISTS));
        }
        let dependents = self.resources.dependents(&item.uid);
        let observed = Observed {
            finalizers: live.finalizers.as_deref().unwrap_or_default(),
            owners: &owners,
            states: &states,
            has_dependents: !dependents.is_empty(),
            // An ownership cycle would block foreground deletion forever.
            cycle: dependents
                .iter()
                .any(|(d, _)| d.attributes.deleting && finalizers(d).iter().any(|f| f == FOREGROUND)),
        };
        let set_owners = |owners: Vec<OwnerReference>| {
            let patch = json!({"metadata": {"uid": item.uid, "resourceVersion": live.resource_version,
                "ownerReferences": owners}});
            dynamic::merge(&kube, resource, &item.namespace, &item.name, patch)
        };
        let owner_states = || owners.iter().map(|owner| &owner.name).zip(&states).collect::<Vec<_>>();
        let (preconditions, propagation) = match plan(&observed) {
            Action::Keep => return Ok(cached.iter().any(Option::is_none).then_some(RECHECK_OWNER)),
            Action::DropOwners(rest) => {
                tracing::debug!(owners = ?owner_states(), "removing references to deleted owners");
                set_owners(rest).await?;
                return Ok(None);
            }
            Action::UnblockAndDelete => {
                let unblocked =
                    |o: &OwnerReference| OwnerReference { block_owner_deletion: Some(false), ..o.clone() };
                let Some(written) = set_owners(owners.iter().map(unblocked).collect()).await? else {
                    return Ok(None);
                };
                (json!({"uid": item.uid, "resourceVersion": written.resource_version}), "Foreground")
            }
            Action::Delete(propagation) => {
                (json!({"uid": item.uid, "resourceVersion": live.resource_version}), propagation)
            }
        };
        tracing::debug!(
            owners = ?owner_states(),
            propagation,
            "deleting the object: its owners are gone or being deleted"
        );

        dynamic::delete(&kube, resource, &item.namespace, &item.name, preconditions, propagation).await?;
        Ok(None)
    }

    async fn owner_state(
        &self,
        of: &Served,
        item: &Item,
        owner: &OwnerReference,
    ) -> kube::Result<OwnerState> {
        let kind = resources::kind(&owner.api_version, &owner.kind);
        let owner_in = |namespace: &str| Item {
            kind: kind.clone(),
            namespace: namespace.to_owned(),
            name: owner.name.clone(),
            uid: owner.uid.clone(),
        };
        let Some(served) = self.resources.get(&kind) else {
            // The kind may be served again, with its objects, so nothing is deleted on a guess.
            let is_gone = ["", &item.namespace].iter().any(|n| self.gone.lock().contains_key(&owner_in(n)));
            return Ok(if is_gone { OwnerState::Absent } else { OwnerState::Present });
        };
        if served.found.namespaced && item.namespace.is_empty() {
            self.recorder.warning(
                &ObjectReference {
                    kind: Some(of.found.kind.clone()),
                    api_version: Some(of.found.resource.api_version()),
                    name: Some(item.name.clone()),
                    uid: Some(item.uid.clone()),
                    ..ObjectReference::default()
                },
                "OwnerRefInvalidNamespace",
                format!(
                    "ownerRef [{}/{}, namespace: , name: {}, uid: {}] does not exist in namespace \"\"",
                    owner.api_version, owner.kind, owner.name, owner.uid
                ),
            );
            return Ok(OwnerState::Present);
        }
        let owner = owner_in(served.scope(&item.namespace));
        if self.gone.lock().get(&owner) == Some(&Gone::Confirmed) {
            return Ok(OwnerState::Absent);
        }
        let live =
            dynamic::get(&self.ctx.client.kube(), &served.found.resource, &owner.namespace, &owner.name)
                .await?;
        let Some(live) = live.filter(|l| l.uid.as_deref() == Some(&owner.uid)) else {
            self.record_gone(owner, Gone::Confirmed);
            return Ok(OwnerState::Absent);
        };
        let waits =
            live.deletion_timestamp.is_some() && live.finalizers.iter().flatten().any(|f| f == FOREGROUND);
        Ok(if waits { OwnerState::WaitsForDependents } else { OwnerState::Present })
    }

    /// Carries out the propagation policy of an object that is being deleted.
    async fn finalize(
        &self,
        served: &Served,
        item: &Item,
        object: &Encoded,
    ) -> anyhow::Result<Option<Duration>> {
        let finalizers = finalizers(object);
        let Some(policy) = [ORPHAN, FOREGROUND].into_iter().find(|p| finalizers.iter().any(|f| f == p))
        else {
            return Ok(None);
        };
        if self.resources.are_listing() {
            return Ok(Some(RECHECK_LISTS));
        }
        let dependents = self.resources.dependents(&item.uid);
        self.queue.throttle(item.clone(), pacing::pause(dependents.len()));
        if policy == ORPHAN {
            let kube = self.ctx.client.kube();
            let released = futures::stream::iter(dependents)
                .map(|(dependent, served)| {
                    let (kube, owner) = (kube.clone(), item.uid.clone());
                    async move { release(&kube, &served.found.resource, &dependent, &owner).await }
                })
                .buffer_unordered(8)
                .collect::<Vec<_>>()
                .await;
            released.into_iter().collect::<anyhow::Result<()>>()?;
        } else {
            for (dependent, served) in dependents.iter().filter(|(d, _)| !d.attributes.deleting) {
                self.queue.add(self::item(served.kind(), dependent));
            }
            // A reference from outside the owner's namespace is invalid.
            let in_scope = |d: &Encoded| served.scope(d.namespace()) == item.namespace;
            if dependents.iter().any(|(d, _)| in_scope(d) && blocks(d, &item.uid)) {
                // The deletion of each dependent requeues the owner.
                return Ok(None);
            }
        }
        self.remove_finalizer(&served.found.resource, item, policy).await?;
        Ok(None)
    }

    async fn remove_finalizer(
        &self,
        resource: &Resource,
        item: &Item,
        finalizer: &str,
    ) -> anyhow::Result<()> {
        let kube = self.ctx.client.kube();
        for _ in 0..5 {
            let Some(live) = dynamic::get(&kube, resource, &item.namespace, &item.name).await? else {
                return Ok(());
            };
            let mut finalizers = live.finalizers.clone().unwrap_or_default();
            if live.uid.as_deref() != Some(&item.uid) || !finalizers.iter().any(|f| f == finalizer) {
                return Ok(());
            }
            finalizers.retain(|f| f != finalizer);
            let patch =
                json!({"metadata": {"resourceVersion": live.resource_version, "finalizers": finalizers}});
            match dynamic::merge(&kube, resource, &item.namespace, &item.name, patch).await {
                Err(error) if error.is_conflict() => continue,
                result => return Ok(result.map(drop)?),
            }
        }
        anyhow::bail!("{item:?} changes too fast to remove its finalizer {finalizer}")
    }
}

/// Removes the owner reference to `owner` from a dependent.
async fn release(
    kube: &kube::Client,
    resource: &Resource,
    dependent: &Encoded,
    owner: &str,
) -> anyhow::Result<()> {
    for _ in 0..5 {
        let live = dynamic::get(kube, resource, dependent.namespace(), dependent.name()).await?;
        let Some(live) = live.filter(|l| l.uid.as_deref() == Some(dependent.uid())) else { return Ok(()) };
        let mut owners = live.owner_references.clone().unwrap_or_default();
        owners.retain(|o| o.uid != owner);
        let patch = json!({"metadata": {"uid": live.uid, "resourceVersion": live.resource_version,
            "ownerReferences": owners}});
        match dynamic::merge(kube, resource, dependent.namespace(), dependent.name(), patch).await {
            Err(error) if error.is_conflict() => continue,
            result => return Ok(result.map(drop)?),
        }
    }
    anyhow::bail!("{} changes too fast to be orphaned", dependent.key())
}

fn item(kind: Kind, object: &Encoded) -> Item {
    Item {
        kind,
        namespace: object.namespace().to_owned(),
        name: object.name().to_owned(),
        uid: object.uid().to_owned(),
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Partial {
    metadata: Ties,
}

/// The metadata that holds an object, or its owners, back.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Ties {
    finalizers: Option<Vec<String>>,
    owner_references: Option<Vec<OwnerReference>>,
}

fn metadata(object: &Encoded) -> Ties {
    object.decode_without_managed_fields::<Partial>().unwrap_or_default().metadata
}

fn finalizers(object: &Encoded) -> Vec<String> {
    // Every change of a terminating pod comes here, and few pods have finalizers.
    static FIELD: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"finalizers\""));
    FIELD.find(&object.body).and_then(|_| metadata(object).finalizers).unwrap_or_default()
}

fn blocks(dependent: &Encoded, owner: &str) -> bool {
    let owners = metadata(dependent).owner_references.unwrap_or_default();
    owners.iter().any(|o| o.uid == owner && o.block_owner_deletion == Some(true))
}
