//! kube-apiserver-serving-clustertrustbundle-publisher-controller: the API server's CA as a ClusterTrustBundle.

use std::time::Duration;

use client::{Selection, run_workers};
use k8s_openapi::api::certificates::v1beta1::{ClusterTrustBundle, ClusterTrustBundleSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use sha2::{Digest as _, Sha256};

use crate::Context;
use crate::support::deletion;
use crate::support::errors::IgnoreNotFound;

const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let Some(root_ca) = ctx.config.root_ca.clone() else { return Ok(()) };
    if !ctx.client.serves::<ClusterTrustBundle>().await {
        return Ok(());
    }

    let queue = ctx.queue::<&'static str>("ca_cert_publisher_cluster_trust_bundles");
    let selection = Selection::all().with_fields(format!("spec.signerName={SIGNER}"));
    let bundles = ctx.client.informer_selected::<ClusterTrustBundle>(selection);
    let changed = queue.clone();
    ctx.subscribe(&bundles, move |_| changed.add(SIGNER));
    bundles.synced().await;

    queue.add(SIGNER);
    run_workers(queue, 1, ctx.shutdown.clone(), move |_| {
        publish(ctx.clone(), root_ca.clone(), bundles.list_typed(None))
    })
    .await;
    Ok(())
}

fn bundle_name(root_ca: &str) -> String {
    let digest = format!("{:x}", Sha256::digest(root_ca));
    format!("{}:{}", SIGNER.replace('/', ":"), &digest[..24])
}

/// Writes the current bundle before it deletes the signer's others, so that pods always find one.
async fn publish(
    ctx: Context,
    root_ca: String,
    present: Vec<ClusterTrustBundle>,
) -> kube::Result<Option<Duration>> {
    let api = ctx.client.all::<ClusterTrustBundle>();
    let name = bundle_name(&root_ca);
    let spec = ClusterTrustBundleSpec { signer_name: Some(SIGNER.to_owned()), trust_bundle: root_ca };
    let (mut current, outdated): (Vec<_>, Vec<_>) =
        present.into_iter().partition(|bundle| bundle.metadata.name.as_ref() == Some(&name));

    match current.pop() {
        Some(bundle) if bundle.spec == spec => {}
        Some(bundle) => {
            api.replace(&name, &PostParams::default(), &ClusterTrustBundle { spec, ..bundle }).await?;
        }
        None => {
            let metadata = ObjectMeta { name: Some(name), ..ObjectMeta::default() };
            api.create(&PostParams::default(), &ClusterTrustBundle { metadata, spec }).await?;
        }
    }

    for ClusterTrustBundle { metadata, .. } in outdated {
        let name = metadata.name.unwrap_or_default();
        api.delete(&name, &deletion::of_uid(metadata.uid.as_deref())).await.ignore_not_found()?;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::support::fake_api::FakeApi;

    #[tokio::test]
    async fn the_current_bundle_is_created_or_restored_before_others_are_deleted() {
        let bundle = |name: &str| -> ClusterTrustBundle {
            serde_json::from_value(json!({"metadata": {"name": name}, "spec": {"trustBundle": "OLD"}}))
                .unwrap()
        };
        for (present, method) in
            [(vec![bundle("old")], "POST"), (vec![bundle("old"), bundle(&bundle_name("NEW"))], "PUT")]
        {
            let api = FakeApi::with(vec![]).await;
            tokio::spawn(publish(api.ctx.clone(), "NEW".to_owned(), present));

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
