//! ephemeral-volume-controller: creates the claims for the generic ephemeral volumes of pods.

use client::{Delta, Informer, reference, run_workers};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;

use crate::Context;
use crate::support::errors::ApiError;
use crate::support::ownership::Owner;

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
    all.subscribe(move |delta| {
        // Cheap enough to check without decoding: few pods have such volumes.
        let pod = delta.object();
        if !matches!(delta, Delta::Deleted(_))
            && !pod.attributes.deleting
            && memchr::memmem::find(&pod.body, b"\"volumeClaimTemplate\"").is_some()
        {
            q.add(pod.key());
        }
    });
    run_workers(queue, ctx.workers("concurrent-ephemeralvolume-syncs"), ctx.shutdown.clone(), move |key| {
        let (ctx, pod, claims, recorder) =
            (ctx.clone(), all.get_key_typed(&key), claims.clone(), recorder.clone());
        let (created, failed) = (created.clone(), failed.clone());
        async move {
            let Some(pod) = pod else { return Ok(None) };
            let owner = Owner::of(&pod);
            for volume in pod.spec.iter().flat_map(|s| s.volumes.iter().flatten()) {
                let Some(template) = volume.ephemeral.as_ref().and_then(|e| e.volume_claim_template.clone())
                else {
                    continue;
                };
                let name = format!("{}-{}", owner.name, volume.name);
                if let Some(present) = claims.get(&owner.namespace, &name) {
                    let ours = present.attributes.owners.iter().any(|o| *o.uid == *owner.uid);
                    anyhow::ensure!(ours, "PVC {name} was not created for pod {}", owner.name);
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
