//! resourceclaim-controller: creates ResourceClaims from the templates that pods and PodGroups reference, and
//! removes reservations, allocations and claims that no pod needs.

mod monitor;
mod template;
mod unobserved;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::object::{Encoded, object_key};
use client::{Delta, EventRecorder, Informer, WorkQueue};
use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference, ResourceClaimTemplate};
use k8s_openapi::api::scheduling::v1beta1::{PodGroup, PodGroupResourceClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{Patch, PatchParams, PostParams};
use memchr::memmem::Finder;
use pod_rules::claims::{self, ClaimOf, FINALIZER};
use serde_json::{Value, json};

use self::unobserved::Unobserved;
use crate::Context;
use crate::support::deletion;
use crate::support::errors::{IgnoreNotFound, message};
use crate::support::pods;
use crate::support::workers::run_workers;

const FIELD_MANAGER: &str = "ResourceClaimController";
/// Pods by the claims, templates and group that they name.
const NAMED_INDEX: &str = "resource-claims";

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Key {
    Pod(String),
    Group(String),
    Claim(String),
}

struct Controller {
    ctx: Context,
    pods: Informer<Pod>,
    claims: Informer<ResourceClaim>,
    unobserved: Arc<Unobserved>,
    templates: Informer<ResourceClaimTemplate>,
    /// `None` if the API server does not serve them.
    groups: Option<Informer<PodGroup>>,
    recorder: EventRecorder,
}

/// Few pods have claims; the others are not decoded.
fn has_claims(pod: &Encoded) -> bool {
    // Runs three times for every change of every pod; one search rules out nearly all.
    static COMMON_PART: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("esourceClaim"));
    let has = |text: &[u8]| memchr::memmem::find(&pod.body, text).is_some();
    COMMON_PART.find(&pod.body).is_some()
        && (has(b"\"resourceClaims\"") || has(b"\"extendedResourceClaimStatus\""))
}

fn template_key(namespace: &str, name: &str) -> String {
    format!("template:{namespace}/{name}")
}

fn group_key(namespace: &str, name: &str) -> String {
    format!("group:{namespace}/{name}")
}

fn named(encoded: &Encoded) -> Vec<String> {
    let Some(pod) = has_claims(encoded).then(|| encoded.decode::<Pod>().ok()).flatten() else {
        return Vec::new();
    };
    let namespace = encoded.namespace();
    let claims = claims::names(&pod).into_iter().map(|name| object_key(namespace, name));
    let templates = claims::entries(&pod).iter().filter_map(|e| e.resource_claim_template_name.as_ref());
    let group = claims::group_of(&pod).map(|name| group_key(namespace, name));
    claims.chain(templates.map(|name| template_key(namespace, name))).chain(group).collect()
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let workers = ctx.workers("concurrent-resourceclaim-syncs");
    let queue = ctx.queue("resource_claim");
    let Some(has_groups) = ctx.shutdown.run_until_cancelled(ctx.client.serves::<PodGroup>()).await else {
        return Ok(());
    };
    let controller = Arc::new(Controller {
        groups: has_groups.then(|| ctx.client.informer()),
        pods: ctx.client.informer(),
        claims: ctx.client.informer(),
        unobserved: Arc::default(),
        templates: ctx.client.informer(),
        recorder: ctx.client.recorder("resource_claim", ""),
        ctx: ctx.clone(),
    });
    controller.pods.add_index(NAMED_INDEX, named);
    let (q, pods, groups) = (queue.clone(), controller.pods.clone(), controller.groups.clone());
    ctx.subscribe(&controller.templates, move |delta| {
        let template = delta.object();
        for group in groups.iter().flat_map(|groups| groups.list_typed(Some(template.namespace()))) {
            let mut entries = group.spec.resource_claims.iter().flatten();
            if entries.any(|entry| entry.resource_claim_template_name.as_deref() == Some(template.name())) {
                q.add(Key::Group(object_key(template.namespace(), &group.metadata.name.unwrap_or_default())));
            }
        }
        for pod in pods.by_index(NAMED_INDEX, &template_key(template.namespace(), template.name())) {
            q.add(Key::Pod(pod.key()));
        }
    });
    let (q, pods, unobserved) = (queue.clone(), controller.pods.clone(), controller.unobserved.clone());
    ctx.subscribe(&controller.claims, move |delta| {
        if delta.old().is_none() {
            unobserved.forget(&delta.key());
        }
        match delta {
            Delta::Deleted(claim) => {
                // A claim that a group still needs is recreated.
                if let Some(owner) = claim.attributes.controller().filter(|owner| &*owner.kind == "PodGroup")
                {
                    q.add(Key::Group(object_key(claim.namespace(), &owner.name)));
                }
            }
            _ => q.add(Key::Claim(delta.key())),
        }
        for pod in pods.by_index(NAMED_INDEX, &delta.key()) {
            q.add(Key::Pod(pod.key()));
        }
    });
    let families = controller.ctx.families().clone();
    ctx.subscribe(&controller.claims, move |delta| {
        let change = if matches!(delta, Delta::Deleted(_)) { -1.0 } else { 1.0 };
        for (claim, change) in [(Some(delta.object()), change), (delta.old(), -1.0)] {
            if let Some(claim) = claim.and_then(|claim| claim.decode::<ResourceClaim>().ok()) {
                monitor::count_claim(&families, &claim, change);
            }
        }
    });
    controller.templates.synced().await;
    controller.claims.synced().await;
    if let Some(groups) = &controller.groups {
        follow_groups(&ctx, groups, &queue, &controller.pods);
        groups.synced().await;
    }
    let q = queue.clone();
    ctx.subscribe(&controller.pods, move |delta| {
        let encoded = delta.object();
        if !has_claims(encoded) {
            return;
        }
        let gone = matches!(delta, Delta::Deleted(_));
        if !gone {
            q.add(Key::Pod(delta.key()));
        }
        if let Ok(pod) = encoded.decode::<Pod>()
            && (gone || is_done(&pod))
        {
            for name in claims::names(&pod) {
                q.add(Key::Claim(object_key(encoded.namespace(), name)));
            }
        }
    });
    controller.pods.synced().await;
    run_workers(queue, workers, controller.ctx.scope(), move |key| {
        let controller = controller.clone();
        async move {
            match key {
                Key::Pod(key) => controller.sync_pod(&key).await,
                Key::Group(key) => controller.sync_group(&key).await,
                Key::Claim(key) => controller.sync_claim(&key).await,
            }?;
            Ok::<_, anyhow::Error>(None::<Duration>)
        }
    })
    .await;
    Ok(())
}

/// Whether a pod no longer needs its claims.
fn is_done(pod: &Pod) -> bool {
    pods::is_terminal(pod) || pods::is_deleting(pod) && pods::node_name(pod).is_empty()
}

fn follow_groups(ctx: &Context, groups: &Informer<PodGroup>, queue: &WorkQueue<Key>, pods: &Informer<Pod>) {
    let (q, pods, decoder) = (queue.clone(), pods.clone(), groups.clone());
    ctx.subscribe(groups, move |delta| {
        let object = delta.object();
        let Some(group) = decoder.decode(object) else { return };
        let entries = group.spec.resource_claims.as_deref().unwrap_or_default();
        if matches!(delta, Delta::Deleted(_)) {
            let names = entries.iter().filter_map(|entry| claim_of_group(&group, entry));
            names.for_each(|name| q.add(Key::Claim(object_key(object.namespace(), name))));
        } else if !entries.is_empty() {
            q.add(Key::Group(delta.key()));
        }
        // These pods may be waiting for the group itself or for its claims.
        for pod in pods.by_index(NAMED_INDEX, &group_key(object.namespace(), object.name())) {
            q.add(Key::Pod(pod.key()));
        }
    });
}

/// The name of the ResourceClaim for a group's entry, once it exists.
fn claim_of_group<'a>(group: &'a PodGroup, entry: &'a PodGroupResourceClaim) -> Option<&'a str> {
    let statuses = group.status.as_ref().and_then(|s| s.resource_claim_statuses.as_deref());
    let made = statuses.unwrap_or_default().iter().find(|status| status.name == entry.name);
    let made = made.and_then(|status| status.resource_claim_name.as_deref());
    entry.resource_claim_name.as_deref().or(made)
}

/// The claim statuses to apply: the newly created (`made`) and the existing (`known`) ones.
fn statuses(made: Vec<(&str, String)>, known: Vec<Value>) -> Vec<Value> {
    // Server-side apply removes entries that the list omits.
    let others = known.into_iter().filter(|status| !made.iter().any(|(entry, _)| status["name"] == *entry));
    let others: Vec<Value> = others.collect();
    let made = made.iter().map(|(entry, claim)| json!({"name": entry, "resourceClaimName": claim}));
    made.chain(others).collect()
}

/// The claim without the reservations of deleted pods; `None` if nothing changes. With no reservation left, it is
/// also deallocated if this controller is responsible for that.
fn released(claim: &ResourceClaim, remaining: Vec<ResourceClaimConsumerReference>) -> Option<ResourceClaim> {
    let ours = claim.metadata.finalizers.iter().flatten().any(|f| f == FINALIZER);
    let deleted = claim.metadata.deletion_timestamp.is_some();
    let fewer = remaining.len() < claims::reserved_for(claim).len();
    let over = ours && deleted && remaining.is_empty();
    if !fewer && !over {
        return None;
    }
    let mut claim = claim.clone();
    let status = claim.status.get_or_insert_default();
    if remaining.is_empty() && ours {
        status.allocation = None;
    }
    status.reserved_for = Some(remaining).filter(|r| !r.is_empty());
    Some(claim)
}

impl Controller {
    fn api(&self, namespace: &str) -> client::Api<ResourceClaim> {
        self.ctx.client.namespaced(namespace)
    }

    /// Creates the claims that a pod waits for, and reserves those of a pod that was bound without the scheduler.
    async fn sync_pod(&self, key: &str) -> anyhow::Result<()> {
        // The claims of a finished pod are deleted, so replacing them would never end.
        let Some(pod) = self.pods.get_key_typed(key).filter(pods::is_active) else { return Ok(()) };
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        let group = match (&self.groups, claims::group_of(&pod)) {
            (Some(groups), Some(name)) => match groups.get_typed(namespace, name) {
                Some(group) => Some(group),
                // The pod's group is needed to determine who owns its claims.
                None => return Ok(()),
            },
            _ => None,
        };
        let mut made = Vec::new();
        for entry in claims::entries(&pod) {
            match self.claim_for(namespace, &pod, group.as_ref(), entry).await {
                Ok(None) => {}
                Ok(Some(claim)) => made.push((entry.name.as_str(), claim)),
                Err(error) => {
                    return Err(self.report(&pod, &format!("PodResourceClaim {}", entry.name), error));
                }
            }
        }
        if !made.is_empty() {
            let known = claims::statuses(&pod).iter().map(|status| json!(status)).collect();
            let status = json!({"resourceClaimStatuses": statuses(made, known)});
            let patch = json!({"apiVersion": "v1", "kind": "Pod", "status": status});
            let params = PatchParams::apply(FIELD_MANAGER).force();
            let pods = self.ctx.client.namespaced::<Pod>(namespace);
            pods.patch_status(name, &params, &Patch::Apply(patch)).await.ignore_not_found()?;
        }
        if pods::node_name(&pod).is_empty() {
            return Ok(());
        }
        for entry in claims::entries(&pod) {
            let ClaimOf::Named { name, made_for_pod } = claims::claim_of(entry, claims::statuses(&pod))
            else {
                continue;
            };
            let Some(mut claim) = self.claims.get_typed(namespace, name) else { continue };
            let fits = !made_for_pod || claims::is_made_for(&claim, &pod);
            if fits && claims::is_allocated(&claim) && !claims::is_reserved_for(&claim, &pod) {
                let status = claim.status.get_or_insert_default();
                let consumer = claims::consumer_of(&pod, group.as_ref(), entry);
                status.reserved_for.get_or_insert_default().push(consumer);
                self.api(namespace).replace_status(name, &PostParams::default(), &claim).await?;
            }
        }
        Ok(())
    }

    /// Creates the claims that the pods of a group share.
    async fn sync_group(&self, key: &str) -> anyhow::Result<()> {
        let group = self.groups.as_ref().and_then(|groups| groups.get_key_typed(key));
        let Some(group) = group.filter(|group| group.metadata.deletion_timestamp.is_none()) else {
            return Ok(());
        };
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        let owner = template::group_as_owner(&group);
        let mut made = Vec::new();
        for entry in group.spec.resource_claims.iter().flatten() {
            let Some(template) = &entry.resource_claim_template_name else { continue };
            if let Some(claim) = claim_of_group(&group, entry)
                && self.is_there(namespace, claim, |c| template::is_of_entry(c, &owner, &entry.name)).await?
            {
                continue;
            }
            match self.make(namespace, &owner, &entry.name, template).await {
                Ok(claim) => made.extend(claim.map(|claim| (entry.name.as_str(), claim))),
                Err(error) => {
                    return Err(self.report(&group, &format!("PodGroupResourceClaim {}", entry.name), error));
                }
            }
        }
        if made.is_empty() {
            return Ok(());
        }
        let known = group.status.iter().flat_map(|s| s.resource_claim_statuses.iter().flatten());
        let known = known.map(|status| json!(status)).collect();
        let status = json!({"resourceClaimStatuses": statuses(made, known)});
        let patch = json!({"apiVersion": owner.api_version, "kind": owner.kind, "status": status});
        let params = PatchParams::apply(FIELD_MANAGER).force();
        let groups = self.ctx.client.namespaced::<PodGroup>(namespace);
        groups.patch_status(name, &params, &Patch::Apply(patch)).await.ignore_not_found()?;
        Ok(())
    }

    fn report<K: kube::Resource<DynamicType = ()>>(
        &self,
        regarding: &K,
        entry: &str,
        error: anyhow::Error,
    ) -> anyhow::Error {
        let why = match error.downcast_ref::<kube::Error>() {
            Some(refusal) => format!("{error}: {}", message(refusal)),
            None => error.to_string(),
        };
        let regarding = client::reference(regarding);
        self.recorder.warning(&regarding, "FailedResourceClaimCreation", format!("{entry}: {why}"));
        error
    }

    /// The claim to record in the pod's status for an entry; `None` if no update is needed or its group has no claim yet.
    async fn claim_for(
        &self,
        namespace: &str,
        pod: &Pod,
        group: Option<&PodGroup>,
        entry: &PodResourceClaim,
    ) -> anyhow::Result<Option<String>> {
        let Some(template) = &entry.resource_claim_template_name else { return Ok(None) };
        match claims::claim_of(entry, claims::statuses(pod)) {
            ClaimOf::NotNeeded => return Ok(None),
            ClaimOf::Named { name, .. } => {
                if self.is_there(namespace, name, |claim| claims::is_made_for(claim, pod)).await? {
                    return Ok(None);
                }
            }
            ClaimOf::NotThereYet => {}
        }
        let shared = group.and_then(|group| {
            let mut entries = group.spec.resource_claims.iter().flatten();
            Some((group, entries.find(|of_group| claims::is_shared(entry, of_group))?))
        });
        match shared {
            Some((group, of_group)) => Ok(claim_of_group(group, of_group).map(str::to_owned)),
            None => self.make(namespace, &template::pod_as_owner(pod), &entry.name, template).await,
        }
    }

    async fn is_there(
        &self,
        namespace: &str,
        name: &str,
        fits: impl Fn(&ResourceClaim) -> bool,
    ) -> anyhow::Result<bool> {
        if self.claims.get_typed(namespace, name).is_some_and(|claim| fits(&claim)) {
            return Ok(true);
        }
        // The informer cache may be stale, and a duplicate claim would last as long as its owner.
        let claim = self.api(namespace).get_opt(name).await?;
        Ok(claim.is_some_and(|claim| fits(&claim)))
    }

    /// A claim that was created for an entry but is not recorded in its owner's status yet.
    fn made(&self, owner: &OwnerReference, entry: &str) -> Option<String> {
        let owned = self.claims.by_owner(&owner.uid);
        let mut owned = owned.iter().filter_map(|claim| self.claims.decode(claim));
        owned.find(|claim| template::is_of_entry(claim, owner, entry)).and_then(|claim| claim.metadata.name)
    }

    async fn make(
        &self,
        namespace: &str,
        owner: &OwnerReference,
        entry: &str,
        template: &str,
    ) -> anyhow::Result<Option<String>> {
        // Read before the cache, or a claim that the informer observes in between would be in neither.
        let unobserved = self.unobserved.find(&owner.uid, entry);
        if let Some(name) = self.made(owner, entry) {
            return Ok(Some(name));
        }
        if let Some(key) = unobserved {
            let (_, name) = key.split_once('/').unwrap_or_default();
            // It may have been deleted since.
            if self.is_there(namespace, name, |claim| template::is_of_entry(claim, owner, entry)).await? {
                return Ok(Some(name.to_owned()));
            }
            self.unobserved.forget(&key);
        }
        let found = self.templates.get_typed(namespace, template);
        let found = found.with_context(|| {
            format!("resource claim template {template:?}: resourceclaimtemplate.resource.k8s.io {template:?} not found")
        })?;
        let claim = template::claim_from(&found, owner.clone(), entry);
        let created = self.api(namespace).create(&PostParams::default(), &claim).await;
        monitor::count_create(self.ctx.families(), &claim, created.is_ok());
        let Some(name) = created.context("create ResourceClaim ")?.metadata.name else { return Ok(None) };
        let key = object_key(namespace, &name);
        self.unobserved.remember(key.clone(), &owner.uid, entry);
        // The watch may have been faster than the response.
        if self.claims.get_key(&key).is_some() {
            self.unobserved.forget(&key);
        }
        Ok(Some(name))
    }

    /// The consumers in `reservedFor` that may still use the claim.
    async fn remaining(
        &self,
        namespace: &str,
        claim: &ResourceClaim,
    ) -> anyhow::Result<Vec<ResourceClaimConsumerReference>> {
        let mut remaining = Vec::new();
        for consumer in claims::reserved_for(claim) {
            let is_pod =
                consumer.api_group.as_deref().unwrap_or_default().is_empty() && consumer.resource == "pods";
            let is_needed = if claims::is_group(consumer) {
                self.has_group(namespace, consumer).await?
            } else if is_pod {
                let mut pod = self.pods.get_typed(namespace, &consumer.name);
                if pod.as_ref().is_none_or(|pod| pods::uid(pod) != consumer.uid) {
                    // Perhaps it is too new for the informer.
                    pod = self.ctx.client.namespaced::<Pod>(namespace).get_opt(&consumer.name).await?;
                }
                pod.is_some_and(|pod| pods::uid(&pod) == consumer.uid && !is_done(&pod))
            } else {
                true
            };
            if is_needed {
                remaining.push(consumer.clone());
            }
        }
        Ok(remaining)
    }

    async fn has_group(
        &self,
        namespace: &str,
        consumer: &ResourceClaimConsumerReference,
    ) -> anyhow::Result<bool> {
        let Some(groups) = &self.groups else { return Ok(true) };
        let mut group = groups.get_typed(namespace, &consumer.name);
        if group.as_ref().is_none_or(|group| group.metadata.uid.as_ref() != Some(&consumer.uid)) {
            group = self.ctx.client.namespaced::<PodGroup>(namespace).get_opt(&consumer.name).await?;
        }
        Ok(group.is_some_and(|group| group.metadata.uid.as_ref() == Some(&consumer.uid)))
    }

    /// Removes unused reservations and allocations, and deletes a claim whose pod is done.
    async fn sync_claim(&self, key: &str) -> anyhow::Result<()> {
        let Some(mut claim) = self.claims.get_key_typed(key) else { return Ok(()) };
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        let api = self.api(namespace);
        let remaining = self.remaining(namespace, &claim).await?;
        let unused = remaining.is_empty();
        if let Some(less) = released(&claim, remaining) {
            if less.status != claim.status {
                let written = api.replace_status(name, &PostParams::default(), &less).await;
                let Some(written) = written.ignore_not_found()? else { return Ok(()) };
                claim = written;
            }
            let finalizers = claim.metadata.finalizers.clone().unwrap_or_default();
            if !claims::is_allocated(&claim) && finalizers.iter().any(|f| f == FINALIZER) {
                let others: Vec<String> = finalizers.into_iter().filter(|f| f != FINALIZER).collect();
                claim.metadata.finalizers = Some(others);
                let written = api.replace(name, &PostParams::default(), &claim).await;
                if written.ignore_not_found()?.is_none() {
                    return Ok(());
                }
            }
        }
        if !unused || claim.metadata.deletion_timestamp.is_some() {
            return Ok(());
        }
        let mut owners = claim.metadata.owner_references.iter().flatten();
        let owner = owners.find(|o| o.controller == Some(true) && o.api_version == "v1" && o.kind == "Pod");
        // Claims of deleted pods are left to the garbage collector. A cached pod with another UID may be the earlier one.
        if let Some(owner) = owner
            && let Some(pod) = self.pods.get_typed(namespace, &owner.name)
            && pods::uid(&pod) == owner.uid
            && is_done(&pod)
        {
            api.delete(name, &deletion::if_unchanged(&claim.metadata)).await.ignore_not_found()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::fake_api::FakeApi;

    #[test]
    fn allocations_end_with_their_last_user() {
        let consumer = |name: &str| json!({"resource": "pods", "name": name, "uid": name});
        for (finalizer, deleted, kept, want) in [
            (true, false, &["a", "b"][..], None),
            (true, false, &["a"], Some((true, 1))),
            (true, false, &[], Some((false, 0))),
            // Allocated by another controller.
            (false, false, &[], Some((true, 0))),
            (true, true, &["a", "b"], None),
        ] {
            let mut claim: ResourceClaim = apimachinery::object::typed(&json!({
                "metadata": {"name": "c"}, "spec": {},
                "status": {"allocation": {}, "reservedFor": [consumer("a"), consumer("b")]}}))
            .unwrap();
            claim.metadata.finalizers = finalizer.then(|| vec![FINALIZER.to_owned()]);
            if deleted {
                claim.metadata.deletion_timestamp =
                    apimachinery::object::typed(&json!("2026-01-01T00:00:00Z")).unwrap();
            }
            let kept =
                kept.iter().map(|name| apimachinery::object::typed(&consumer(name)).unwrap()).collect();
            let less = released(&claim, kept);
            let seen = less.map(|c| (claims::is_allocated(&c), claims::reserved_for(&c).len()));
            assert_eq!(seen, want, "{finalizer} {deleted}");
        }
    }

    const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    const RECORD: &str = "PATCH /api/v1/namespaces/default/pods/web/status";

    /// Runs the controller until it has created a claim and failed to record it. The cache never sees the claim.
    async fn with_unrecorded_claim() -> (FakeApi, Value) {
        let pod = json!({"metadata": {"namespace": "default", "name": "web", "uid": "u"},
            "spec": {"containers": [], "resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "t"}]}});
        let template = json!({"metadata": {"namespace": "default", "name": "t"}, "spec": {"spec": {}}});
        let api = FakeApi::with(vec![("pods", pod), ("resourceclaimtemplates", template)]).await;
        tokio::spawn(run(api.ctx.clone()));
        api.expect("GET /apis/scheduling.k8s.io/v1beta1").await.fail(404, "NotFound").await;
        let create = api.expect(&format!("POST {CLAIMS}")).await;
        let mut claim = create.body.clone();
        claim["metadata"]["name"] = json!("first");
        create.answer(201, &claim).await;
        api.expect(RECORD).await.fail(500, "InternalError").await;
        (api, claim)
    }

    #[tokio::test]
    async fn a_lagging_cache_does_not_give_a_pod_a_second_claim() {
        let (api, claim) = with_unrecorded_claim().await;
        api.expect(&format!("GET {CLAIMS}/first")).await.answer(200, &claim).await;
        let record = api.expect(RECORD).await;
        assert_eq!(record.body["status"]["resourceClaimStatuses"][0]["resourceClaimName"], "first");
    }

    #[tokio::test]
    async fn a_claim_that_is_deleted_before_the_cache_sees_it_is_replaced() {
        let (api, _) = with_unrecorded_claim().await;
        api.expect(&format!("GET {CLAIMS}/first")).await.fail(404, "NotFound").await;
        api.expect(&format!("POST {CLAIMS}")).await;
    }

    #[tokio::test]
    async fn an_earlier_pod_in_the_cache_does_not_cost_its_successor_the_reservation() {
        let earlier = json!({"metadata": {"namespace": "default", "name": "web", "uid": "earlier"}});
        let claim = json!({"metadata": {"namespace": "default", "name": "c"}, "spec": {},
            "status": {"allocation": {}, "reservedFor": [{"resource": "pods", "name": "web", "uid": "u"}]}});
        let api = FakeApi::with(vec![("pods", earlier), ("resourceclaims", claim)]).await;
        tokio::spawn(run(api.ctx.clone()));
        api.expect("GET /apis/scheduling.k8s.io/v1beta1").await.fail(404, "NotFound").await;
        api.expect("GET /api/v1/namespaces/default/pods/web").await;
    }

    #[tokio::test]
    async fn the_deleted_claim_of_a_finished_pod_is_not_replaced() {
        let pod = |name: &str, phase: &str| {
            let entry = json!({"name": "gpu", "resourceClaimTemplateName": "t"});
            let made = json!({"name": "gpu", "resourceClaimName": format!("of-{name}")});
            let pod = json!({"metadata": {"namespace": "default", "name": name, "uid": name},
                "spec": {"containers": [], "resourceClaims": [entry]},
                "status": {"phase": phase, "resourceClaimStatuses": [made]}});
            ("pods", pod)
        };
        let template = json!({"metadata": {"namespace": "default", "name": "t"}, "spec": {"spec": {}}});
        let mut objects = vec![pod("done", "Succeeded"), pod("failed", "Failed"), pod("web", "Pending")];
        objects.push(("resourceclaimtemplates", template));
        let api = FakeApi::with(objects).await;
        tokio::spawn(run(api.ctx.clone()));
        api.expect("GET /apis/scheduling.k8s.io/v1beta1").await.fail(404, "NotFound").await;
        api.expect(&format!("GET {CLAIMS}/of-web")).await.missing().await;
        let create = api.expect(&format!("POST {CLAIMS}")).await;
        assert_eq!(create.body["metadata"]["generateName"], "web-gpu-");
    }
}
