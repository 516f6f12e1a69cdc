//! ephemeral-volume-controller: creates the claims for the generic ephemeral volumes of pods.

use std::sync::LazyLock;

use apimachinery::object::Encoded;
use client::{Delta, Informer, reference};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use memchr::memmem::Finder;

use crate::Context;
use crate::support::errors::ApiError;
use crate::support::ownership::Owner;
use crate::support::workers::run_workers;

fn needs_claims(pod: &Encoded) -> bool {
    // Cheap enough to check without decoding: few pods have such volumes.
    static FIELD: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"volumeClaimTemplate\""));
    !pod.attributes.deleting && FIELD.find(&pod.body).is_some()
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let all: Informer<Pod> = ctx.client.informer();
    let claims: Informer<PersistentVolumeClaim> = ctx.client.informer();
    let recorder = ctx.client.recorder("ephemeral-volume-controller", "");
    let queue = ctx.queue("ephemeral_volume");
    let created = ctx.families().counter(
        "ephemeral_volume_controller_create_total",
        "[ALPHA] Claims that were requested for volumes of pods.",
        &[],
    );
    let failed = ctx.families().counter(
        "ephemeral_volume_controller_create_failures_total",
        "[ALPHA] Claims for volumes of pods that could not be created.",
        &[],
    );
    claims.synced().await;
    let q = queue.clone();
    ctx.subscribe(&all, move |delta| {
        let pod = delta.object();
        if !matches!(delta, Delta::Deleted(_)) && needs_claims(pod) {
            q.add(pod.key());
        }
    });
    let (q, pods) = (queue.clone(), all.clone());
    ctx.subscribe(&claims, move |delta| {
        let Delta::Deleted(claim) = delta else { return };
        // Claims are named `<pod>-<volume>`. Unlike the owner, the name also leads to a pod that waits for another's
        // claim to go, and unlike an index it costs nothing when pods change.
        let names = claim.name().match_indices('-').map(|(end, _)| &claim.name()[..end]);
        for pod in names.filter_map(|name| pods.get(claim.namespace(), name)).filter(|pod| needs_claims(pod))
        {
            q.add(pod.key());
        }
    });
    run_workers(queue, ctx.workers("concurrent-ephemeralvolume-syncs"), ctx.scope_of(&all), move |key| {
        let (ctx, pod, claims, recorder) =
            (ctx.clone(), all.get_key_typed(&key), claims.clone(), recorder.clone());
        let (created, failed) = (created.clone(), failed.clone());
        async move {
            let Some(pod) = pod.filter(|pod| pod.metadata.deletion_timestamp.is_none()) else {
                return Ok(None);
            };
            let owner = Owner::of(&pod);
            for volume in pod.spec.iter().flat_map(|s| s.volumes.iter().flatten()) {
                let Some(template) = volume.ephemeral.as_ref().and_then(|e| e.volume_claim_template.clone())
                else {
                    continue;
                };
                let name = format!("{}-{}", owner.name, volume.name);
                if let Some(present) = claims.get(&owner.namespace, &name) {
                    let ours = present.attributes.controller().is_some_and(|o| *o.uid == *owner.uid);
                    if !ours {
                        let (namespace, pod_name) = (&owner.namespace, &owner.name);
                        let text = format!(
                            "ephemeral volume {}: PVC {namespace}/{name} was not created for pod \
                             {namespace}/{pod_name} (pod is not owner)",
                            volume.name
                        );
                        recorder.warning(&reference(&pod), "FailedBinding", &text);
                        anyhow::bail!(text);
                    }
                    continue;
                }
                let meta = template.metadata.unwrap_or_default();
                let claim = PersistentVolumeClaim {
                    metadata: ObjectMeta {
                        name: Some(name.clone()),
                        namespace: Some(owner.namespace.clone()),
                        labels: meta.labels,
                        annotations: meta.annotations,
                        owner_references: Some(vec![owner.reference()]),
                        ..ObjectMeta::default()
                    },
                    spec: Some(template.spec),
                    status: None,
                };
                let api = ctx.client.namespaced::<PersistentVolumeClaim>(&owner.namespace);
                created.inc(&[]);
                let result = api.create(&PostParams::default(), &claim).await;
                if result.is_err() {
                    failed.inc(&[]);
                }
                match result {
                    Err(error) if error.is_already_exists() || error.is_namespace_terminating() => {}
                    Err(error) => {
                        let text = format!("ephemeral volume controller: create PVC {name}: {error}");
                        recorder.warning(&reference(&pod), "FailedBinding", text);
                        return Err(error.into());
                    }
                    Ok(_) => {}
                }
            }
            Ok::<_, anyhow::Error>(None)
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

    const CREATE: &str = "POST /api/v1/namespaces/default/persistentvolumeclaims";

    fn claim(owner: &str) -> Value {
        let owner =
            json!({"apiVersion": "v1", "kind": "Pod", "name": "web-0", "uid": owner, "controller": true});
        json!({"metadata": {"namespace": "default", "name": "web-0-my-data", "ownerReferences": [owner]}})
    }

    /// Runs the controller for a pod with two volumes, of which only the first has a claim.
    async fn start(claim: Value) -> FakeApi {
        let volumes = ["my-data", "logs"]
            .map(|name| json!({"name": name, "ephemeral": {"volumeClaimTemplate": {"spec": {}}}}));
        let pod = json!({"metadata": {"namespace": "default", "name": "web-0", "uid": "own"},
            "spec": {"containers": [], "volumes": volumes}});
        let api = FakeApi::with(vec![("pods", pod), ("persistentvolumeclaims", claim)]).await;
        tokio::spawn(run(api.ctx.clone()));
        api
    }

    #[tokio::test]
    async fn a_deleted_claim_is_recreated_without_an_update_of_its_pod() {
        let api = start(claim("own")).await;
        assert_eq!(api.expect(CREATE).await.accept().await["metadata"]["name"], "web-0-logs");
        api.delete("persistentvolumeclaims", &claim("own"));
        assert_eq!(api.expect(CREATE).await.body["metadata"]["name"], "web-0-my-data");
    }

    #[tokio::test]
    async fn a_claim_of_another_owner_is_reported_on_the_pod() {
        let want = "Warning FailedBinding ephemeral volume my-data: \
            PVC default/web-0-my-data was not created for pod default/web-0 (pod is not owner)";
        assert_eq!(start(claim("other")).await.event().await, want);
    }

    #[tokio::test]
    async fn a_claim_that_the_pod_owns_but_does_not_control_is_reported() {
        let mut claim = claim("own");
        claim["metadata"]["ownerReferences"][0]["controller"] = json!(false);
        assert!(start(claim).await.event().await.ends_with("(pod is not owner)"));
    }
}
