//! persistentvolumeclaim-protection-controller, persistentvolume-protection-controller and
//! volumeattributesclass-protection-controller: delay the deletion of claims, volumes and classes that are in use.

pub(crate) mod borrowed;
mod unused;

use std::sync::Arc;
use std::time::Duration;

use client::{Delta, Informer};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use kube::api::{ListParams, PostParams};

use crate::Context;
use crate::support::errors::IgnoreNotFound;
use crate::support::workers::run_workers;
use crate::support::{pods, status};

const CLAIM: &str = "kubernetes.io/pvc-protection";
const VOLUME: &str = "kubernetes.io/pv-protection";
const CLASS: &str = "kubernetes.io/vac-protection";

/// The desired finalizers; `None` if they are up to date. The finalizer is present until the object can be deleted.
fn plan(finalizers: &[String], ours: &str, deleting: bool, in_use: bool) -> Option<Vec<String>> {
    let has = finalizers.iter().any(|f| f == ours);
    match (deleting, has) {
        (false, false) => Some(finalizers.iter().cloned().chain([ours.to_owned()]).collect()),
        (true, true) if !in_use => Some(finalizers.iter().filter(|f| *f != ours).cloned().collect()),
        _ => None,
    }
}

/// Whether a pod keeps a deleted claim. One without a node does not: the scheduler gives it none while the claim is
/// being deleted. A finished one does, because its node may not have unmounted the volume yet.
pub fn uses(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    // Such a pod is only waiting for the claims that it owns to go, if it is deleted in the foreground.
    let stopped = pods::is_deleting(pod) && pod.metadata.deletion_grace_period_seconds == Some(0);
    let owns = claim.metadata.owner_references.iter().flatten().any(|owner| owner.uid == pods::uid(pod));
    let mut volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    !pods::node_name(pod).is_empty()
        && volumes.any(|v| match (&v.persistent_volume_claim, &v.ephemeral) {
            (Some(source), _) => source.claim_name == name && !(owns && stopped),
            (None, Some(_)) => owns && !stopped && format!("{}-{}", pods::name(pod), v.name) == name,
            _ => false,
        })
}

async fn is_used(ctx: &Context, cache: &Informer<Pod>, claim: &PersistentVolumeClaim) -> kube::Result<bool> {
    let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    if pods::that_may_claim(cache, namespace, name).iter().any(|pod| uses(pod, claim)) {
        return Ok(true);
    }

    // The cache suffices for other namespaces, because a kubelet deletes no directory that a pod has mounted.
    if cache
        .list(None)
        .iter()
        .filter_map(|pod| borrowed::candidate(pod))
        .any(|pod| borrowed::borrows(&pod, namespace, name))
    {
        return Ok(true);
    }

    // The cache may lack a pod that has just started.
    let live = ctx.client.namespaced::<Pod>(namespace).list(&ListParams::default()).await?;
    Ok(live.items.iter().any(|pod| uses(pod, claim)))
}

pub(crate) async fn run_claims(ctx: Context) -> anyhow::Result<()> {
    let claims: Informer<PersistentVolumeClaim> = ctx.client.informer();
    let all: Informer<Pod> = ctx.client.informer();
    let reports_unused = ctx.config.feature_gates.is_on("PersistentVolumeClaimUnusedSinceTime");
    if reports_unused {
        unused::index_by_claim(&all);
    }

    let queue = ctx.queue("pvcprotection");
    let q = queue.clone();
    ctx.subscribe(&claims, move |delta| {
        if !matches!(delta, Delta::Deleted(_)) {
            q.add(delta.key());
        }
    });
    claims.synced().await;
    let (q, known, decoder) = (queue.clone(), claims.clone(), all.clone());
    ctx.subscribe(&all, move |delta| {
        // Without claims, no deletion is waiting for this pod.
        let pod = delta.object();
        let ended = matches!(delta, Delta::Deleted(_)) || pod.attributes.deleting;
        let began_or_finished = delta.old().is_none_or(|old| {
            old.uid() != pod.uid()
                || old.attributes.field("status.phase") != pod.attributes.field("status.phase")
        });
        if !(ended || began_or_finished) || known.is_empty() {
            return;
        }

        for claim in borrowed::candidate(delta.old().unwrap_or(pod)).iter().flat_map(borrowed::claim_keys) {
            q.add(claim);
        }
        if !pods::has_claims(pod) {
            return;
        }
        for claim in decoder.decode(pod).iter().flat_map(pods::claims_of) {
            q.add(format!("{}/{claim}", pod.namespace()));
        }
    });
    all.synced().await;
    run_workers(queue, 2, ctx.scope_of(&claims), move |key| {
        let (ctx, claims, all) = (ctx.clone(), claims.clone(), all.clone());
        async move {
            let Some(claim) = claims.get_key_typed(&key) else { return Ok(None) };
            let (namespace, name) = key.split_once('/').unwrap_or_default();
            let deleting = claim.metadata.deletion_timestamp.is_some();
            let finalizers = claim.metadata.finalizers.clone().unwrap_or_default();
            let in_use =
                deleting && finalizers.iter().any(|f| f == CLAIM) && is_used(&ctx, &all, &claim).await?;
            if let Some(wanted) = plan(&finalizers, CLAIM, deleting, in_use) {
                let mut claim = claim;
                claim.metadata.finalizers = Some(wanted);
                let api = ctx.client.namespaced::<PersistentVolumeClaim>(namespace);
                api.replace(name, &PostParams::default(), &claim).await.ignore_not_found()?;
            } else if reports_unused && let Some(claim) = unused::updated(claim, &all, ctx.clock.now()) {
                status::send_status(&ctx, &claim).await?;
            }
            Ok::<_, kube::Error>(None::<Duration>)
        }
    })
    .await;
    Ok(())
}

pub(crate) async fn run_volumes(ctx: Context) -> anyhow::Result<()> {
    let volumes: Informer<PersistentVolume> = ctx.client.informer();
    let queue = ctx.queue("pvprotection");
    let q = queue.clone();
    ctx.subscribe(&volumes, move |delta| {
        if !matches!(delta, Delta::Deleted(_)) {
            q.add(delta.key());
        }
    });
    volumes.synced().await;
    let volumes = Arc::new(volumes);
    run_workers(queue, 1, ctx.scope(), move |name| {
        let (ctx, volumes) = (ctx.clone(), volumes.clone());
        async move {
            let Some(volume) = volumes.get_typed("", &name) else { return Ok(None) };
            let deleting = volume.metadata.deletion_timestamp.is_some();
            let bound = volume.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Bound");
            let finalizers = volume.metadata.finalizers.clone().unwrap_or_default();
            if let Some(wanted) = plan(&finalizers, VOLUME, deleting, bound) {
                let mut volume = volume;
                volume.metadata.finalizers = Some(wanted);
                let api = ctx.client.all::<PersistentVolume>();
                api.replace(&name, &PostParams::default(), &volume).await.ignore_not_found()?;
            }
            Ok::<_, kube::Error>(None::<Duration>)
        }
    })
    .await;
    Ok(())
}

/// A claim's requested, current and target VolumeAttributesClasses.
fn classes_of_claim(claim: &PersistentVolumeClaim) -> Vec<String> {
    let status = claim.status.as_ref();
    let wanted = claim.spec.as_ref().and_then(|s| s.volume_attributes_class_name.clone());
    let current = status.and_then(|s| s.current_volume_attributes_class_name.clone());
    let target =
        status.and_then(|s| s.modify_volume_status.as_ref()?.target_volume_attributes_class_name.clone());
    [wanted, current, target].into_iter().flatten().filter(|name| !name.is_empty()).collect()
}

fn class_of_volume(volume: &PersistentVolume) -> Option<String> {
    volume.spec.as_ref()?.volume_attributes_class_name.clone().filter(|name| !name.is_empty())
}

pub(crate) async fn run_attributes_classes(ctx: Context) -> anyhow::Result<()> {
    let classes: Informer<VolumeAttributesClass> = ctx.client.informer();
    let claims: Informer<PersistentVolumeClaim> = ctx.client.informer();
    let volumes: Informer<PersistentVolume> = ctx.client.informer();
    let queue = ctx.queue("vacprotection");
    let q = queue.clone();
    ctx.subscribe(&classes, move |delta| {
        if !matches!(delta, Delta::Deleted(_)) {
            q.add(delta.key());
        }
    });
    classes.synced().await;
    // The object may have been the last user of the class.
    let (q, known, decoder) = (queue.clone(), classes.clone(), claims.clone());
    ctx.subscribe(&claims, move |delta| {
        let before = match delta {
            Delta::Added(_) => return,
            Delta::Updated { old, .. } | Delta::Deleted(old) => old,
        };
        if !known.is_empty() {
            decoder.decode(before).iter().flat_map(classes_of_claim).for_each(|name| q.add(name));
        }
    });
    claims.synced().await;
    let (q, known, decoder) = (queue.clone(), classes.clone(), volumes.clone());
    ctx.subscribe(&volumes, move |delta| {
        let before = match delta {
            Delta::Added(_) => return,
            Delta::Updated { old, .. } | Delta::Deleted(old) => old,
        };
        if !known.is_empty() {
            decoder.decode(before).iter().filter_map(class_of_volume).for_each(|name| q.add(name));
        }
    });
    volumes.synced().await;
    run_workers(queue, 1, ctx.scope(), move |name| {
        let (ctx, classes, claims, volumes) = (ctx.clone(), classes.clone(), claims.clone(), volumes.clone());
        async move {
            let Some(mut class) = classes.get_typed("", &name) else { return Ok(None) };
            let deleting = class.metadata.deletion_timestamp.is_some();
            let in_use = deleting
                && (volumes.list_typed(None).iter().any(|v| class_of_volume(v).as_ref() == Some(&name))
                    || claims.list_typed(None).iter().any(|c| classes_of_claim(c).contains(&name)));
            let finalizers = class.metadata.finalizers.clone().unwrap_or_default();
            if let Some(wanted) = plan(&finalizers, CLASS, deleting, in_use) {
                class.metadata.finalizers = Some(wanted);
                let api = ctx.client.all::<VolumeAttributesClass>();
                api.replace(&name, &PostParams::default(), &class).await.ignore_not_found()?;
            }
            Ok::<_, kube::Error>(None::<Duration>)
        }
    })
    .await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::support::fake_api::FakeApi;

    #[test]
    fn finalizer_is_kept_until_the_object_is_deleted_and_unused() {
        let list = |names: &[&str]| names.iter().map(|n| n.to_string()).collect::<Vec<_>>();
        for (present, deleting, in_use, want) in [
            (list(&["x"]), false, false, Some(list(&["x", CLAIM]))),
            (list(&[CLAIM]), false, true, None),
            (list(&[CLAIM, "x"]), true, true, None),
            (list(&[CLAIM, "x"]), true, false, Some(list(&["x"]))),
            (list(&["x"]), true, false, None),
        ] {
            assert_eq!(plan(&present, CLAIM, deleting, in_use), want);
        }
    }

    #[test]
    fn claims_protect_current_and_target_attributes_classes() {
        let claim: PersistentVolumeClaim = apimachinery::object::typed(&serde_json::json!({
            "spec": {"volumeAttributesClassName": "new"},
            "status": {"currentVolumeAttributesClassName": "old",
                "modifyVolumeStatus": {"status": "InProgress", "targetVolumeAttributesClassName": "next"}}}))
        .unwrap();
        assert_eq!(classes_of_claim(&claim), ["new", "old", "next"]);
        assert!(classes_of_claim(&PersistentVolumeClaim::default()).is_empty());
    }

    fn deleted_claim(name: &str) -> Value {
        json!({"metadata": {"namespace": "default", "name": name, "finalizers": [CLAIM],
            "deletionTimestamp": "2026-01-01T00:00:00Z",
            "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "web", "uid": "own"}]}})
    }

    fn user(uid: &str, node: &str, phase: &str, grace: Option<i64>) -> Value {
        let volumes = json!([{"name": "a", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "tmp", "ephemeral": {}}]);
        json!({"metadata": {"name": "web", "uid": uid, "deletionGracePeriodSeconds": grace,
                "deletionTimestamp": grace.map(|_| "2026-01-01T00:00:00Z")},
            "spec": {"nodeName": node, "containers": [], "volumes": volumes}, "status": {"phase": phase}})
    }

    #[test]
    fn pods_with_a_node_keep_their_claims() {
        for (claim, pod, want) in [
            ("data", user("own", "n", "Running", None), true),
            ("data", user("own", "n", "Succeeded", None), true),
            ("data", user("own", "", "Pending", None), false),
            ("data", user("own", "n", "Failed", Some(0)), false),
            ("data", user("guest", "n", "Failed", Some(0)), true),
            ("other", user("own", "n", "Running", None), false),
            ("web-tmp", user("own", "n", "Running", Some(30)), true),
            ("web-tmp", user("own", "n", "Running", Some(0)), false),
            ("web-tmp", user("successor", "n", "Pending", None), false),
        ] {
            let deleted = apimachinery::object::typed(&deleted_claim(claim)).unwrap();
            assert_eq!(uses(&apimachinery::object::typed(&pod).unwrap(), &deleted), want, "{claim} {pod}");
        }
    }

    #[tokio::test]
    async fn a_pod_that_the_cache_lacks_keeps_its_claim() {
        const LIST: &str = "GET /api/v1/namespaces/default/pods";
        let api = FakeApi::with(vec![("persistentvolumeclaims", deleted_claim("data"))]).await;
        tokio::spawn(run_claims(api.ctx.clone()));
        api.next(LIST)
            .await
            .answer(200, &json!({"metadata": {}, "items": [user("own", "n", "Running", None)]}))
            .await;
        api.apply("persistentvolumeclaims", &deleted_claim("data"));
        api.next(LIST).await.answer(200, &json!({"metadata": {}, "items": []})).await;
        api.next("PUT /api/v1/namespaces/default/persistentvolumeclaims/data").await;
    }

    #[tokio::test]
    async fn a_pod_of_another_group_keeps_a_claim_until_it_ends() {
        let mut pod = user("guest", "n", "Running", None);
        pod["metadata"]["namespace"] = "blog".into();
        pod["spec"]["volumes"] =
            json!([{"name": "a", "hostPath": {"path": pod_options::claim_path("default", "data")}}]);

        // The release of a later claim shows that the first has been synced.
        let mut later = deleted_claim("data");
        later["metadata"]["namespace"] = "later".into();
        let api = FakeApi::with(vec![
            ("persistentvolumeclaims", deleted_claim("data")),
            ("persistentvolumeclaims", later),
            ("pods", pod.clone()),
        ])
        .await;
        tokio::spawn(run_claims(api.ctx.clone()));

        let await_release = async |namespace: &str| {
            let list = api.next(&format!("GET /api/v1/namespaces/{namespace}/pods")).await;
            list.answer(200, &json!({"metadata": {}, "items": []})).await;
            api.next(&format!("PUT /api/v1/namespaces/{namespace}/persistentvolumeclaims/data"))
                .await
                .accept()
                .await;
        };
        await_release("later").await;

        pod["status"]["phase"] = "Succeeded".into();
        api.apply("pods", &pod);
        await_release("default").await;
    }

    #[tokio::test]
    async fn a_bound_claim_is_unused_while_no_unfinished_pod_names_it() {
        let claim = |name: &str, phase: &str| {
            let metadata = json!({"namespace": "default", "name": name, "finalizers": [CLAIM]});
            let status = json!({"phase": phase, "conditions": [{"type": "Resizing", "status": "True"}]});
            ("persistentvolumeclaims", json!({"metadata": metadata, "status": status}))
        };
        let api = FakeApi::with(vec![claim("a", "Pending"), claim("data", "Bound")]).await;
        tokio::spawn(run_claims(api.ctx.clone()));

        for (phase, unused) in [(None, "True"), (Some("Pending"), "False"), (Some("Failed"), "True")] {
            if let Some(phase) = phase {
                let mut pod = user("own", "", phase, None);
                pod["metadata"]["namespace"] = "default".into();
                api.apply("pods", &pod);
            }

            let write = api.next("PUT /api/v1/namespaces/default/persistentvolumeclaims/data/status").await;
            let conditions = &write.body["status"]["conditions"];
            assert_eq!(conditions[0]["type"], "Resizing");
            assert_eq!(conditions[1]["status"], unused, "{phase:?}");
            api.apply("persistentvolumeclaims", &write.body);
            write.accept().await;
        }
    }
}
