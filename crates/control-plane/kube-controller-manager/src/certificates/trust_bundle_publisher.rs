//! kube-apiserver-serving-clustertrustbundle-publisher-controller: the API server's CA as a ClusterTrustBundle.

use std::time::Duration;

use client::{AnyVersion, Informer, JsonApi, Resource, Selection};
use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, ClusterTrustBundleSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::Context;
use crate::support::workers::run_workers;

const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let Some(root_ca) = ctx.config.root_ca.clone() else { return Ok(()) };
    let Some(resource) = ctx.client.stable_or::<ClusterTrustBundle>("v1beta1").await else { return Ok(()) };

    let queue = ctx.queue::<&'static str>("ca_cert_publisher_cluster_trust_bundles");
    let selection = Selection::all().with_fields(format!("spec.signerName={SIGNER}"));
    let bundles: Informer<AnyVersion<ClusterTrustBundle>> =
        Informer::new(ctx.client.raw_informer(resource.clone(), selection));
    let changed = queue.clone();
    ctx.subscribe(&bundles, move |_| changed.add(SIGNER));
    bundles.synced().await;

    queue.add(SIGNER);
    run_workers(queue, 1, ctx.scope(), move |_| {
        let present = bundles.list_typed(None).into_iter().map(|bundle| bundle.0).collect();
        publish(ctx.clone(), resource.clone(), root_ca.clone(), present)
    })
    .await;
    Ok(())
}

fn bundle_name(root_ca: &str) -> String {
    let digest = hex::encode(Sha256::digest(root_ca));
    format!("{}:{}", SIGNER.replace('/', ":"), &digest[..24])
}

/// Writes the current bundle before it deletes the signer's others, so that pods always find one.
async fn publish(
    ctx: Context,
    resource: Resource,
    root_ca: String,
    present: Vec<ClusterTrustBundle>,
) -> anyhow::Result<Option<Duration>> {
    let api = JsonApi::new(ctx.client.kube());
    let name = bundle_name(&root_ca);
    let spec = ClusterTrustBundleSpec { signer_name: Some(SIGNER.to_owned()), trust_bundle: root_ca };
    let (mut current, outdated): (Vec<_>, Vec<_>) =
        present.into_iter().partition(|bundle| bundle.metadata.name.as_ref() == Some(&name));

    let with_metadata = |metadata: ObjectMeta| json!({"apiVersion": resource.api_version(), "kind": "ClusterTrustBundle", "metadata": metadata, "spec": spec});
    match current.pop() {
        Some(bundle) if bundle.spec == spec => {}
        Some(bundle) => {
            api.put(&resource.object_path(None, &name)?, &with_metadata(bundle.metadata)).await?;
        }
        None => {
            let metadata = ObjectMeta { name: Some(name), ..ObjectMeta::default() };
            api.post(&resource.path(None), &with_metadata(metadata)).await?;
        }
    }

    for ClusterTrustBundle { metadata, .. } in outdated {
        let name = metadata.name.unwrap_or_default();
        let options = json!({"preconditions": {"uid": metadata.uid}});
        api.delete(&resource.object_path(None, &name)?, Some(&options)).await?;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::fake_api::FakeApi;

    #[tokio::test]
    async fn the_current_bundle_is_created_or_restored_before_others_are_deleted() {
        let bundle = |name: &str| -> ClusterTrustBundle {
            apimachinery::object::typed(&json!({"metadata": {"name": name}, "spec": {"trustBundle": "OLD"}}))
                .unwrap()
        };
        for (present, method) in
            [(vec![bundle("old")], "POST"), (vec![bundle("old"), bundle(&bundle_name("NEW"))], "PUT")]
        {
            let api = FakeApi::with(vec![]).await;
            let resource = Resource::new("certificates.k8s.io", "v1beta1", "clustertrustbundles");
            tokio::spawn(publish(api.ctx.clone(), resource, "NEW".to_owned(), present));

            let write = api.request().await;
            assert!(write.line.starts_with(method), "{}", write.line);
            assert_eq!(write.body["spec"]["trustBundle"], "NEW");
            write.accept().await;
            assert_eq!(
                api.request().await.line,
                "DELETE /apis/certificates.k8s.io/v1beta1/clustertrustbundles/old"
            );
        }
    }
}
