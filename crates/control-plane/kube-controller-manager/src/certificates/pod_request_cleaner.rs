//! podcertificaterequest-cleaner-controller: deletes old PodCertificateRequests. A kubelet keeps the certificate that it
//! got, and asks again if it got no answer.

use std::time::Duration;

use client::{AnyVersion, Delta, Informer, Resource, Selection};
use jiff::SignedDuration;
use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use crate::Context;
use crate::support::dynamic;
use crate::support::workers::run_workers;

const AGE_MAX: SignedDuration = SignedDuration::from_mins(15);

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let Some(resource) = ctx.client.stable_or::<PodCertificateRequest>("v1beta1").await else {
        return Ok(());
    };

    let queue = ctx.queue::<String>("podcertificaterequest_cleaner");
    let requests: Informer<AnyVersion<PodCertificateRequest>> =
        Informer::new(ctx.client.raw_informer(resource.clone(), Selection::all()));
    let changed = queue.clone();
    ctx.subscribe(&requests, move |delta| {
        if !matches!(delta, Delta::Deleted(_)) {
            changed.add(delta.key());
        }
    });
    requests.synced().await;

    run_workers(queue, 1, ctx.scope(), move |key| {
        let metadata = requests.get_key_typed(&key).map(|request| request.0.metadata);
        delete_if_old(ctx.clone(), resource.clone(), metadata.unwrap_or_default())
    })
    .await;
    Ok(())
}

/// Returns the time that a younger request has left.
async fn delete_if_old(
    ctx: Context,
    resource: Resource,
    request: ObjectMeta,
) -> kube::Result<Option<Duration>> {
    let (Some(namespace), Some(name), Some(created)) =
        (&request.namespace, &request.name, &request.creation_timestamp)
    else {
        return Ok(None);
    };
    let left = AGE_MAX - ctx.clock.now().duration_since(created.0);
    if left.is_positive() {
        return Ok(Some(left.unsigned_abs()));
    }

    let preconditions = json!({"uid": request.uid});
    dynamic::delete(&ctx.client.kube(), &resource, namespace, name, preconditions, "Background").await?;
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::fake_api::FakeApi;

    #[tokio::test]
    async fn only_old_requests_are_deleted() {
        let api = FakeApi::with(vec![]).await;
        let aged = |minutes: i64| -> ObjectMeta {
            let created = api.ctx.clock.now() - SignedDuration::from_mins(minutes);
            apimachinery::object::typed(
                &json!({"namespace": "n", "name": "r", "uid": "1", "creationTimestamp": created}),
            )
            .unwrap()
        };
        let resource = Resource::of::<PodCertificateRequest>();
        let left = delete_if_old(api.ctx.clone(), resource.clone(), aged(10)).await.unwrap();
        assert!(left.unwrap() <= Duration::from_secs(300));

        tokio::spawn(delete_if_old(api.ctx.clone(), resource, aged(16)));
        let request =
            api.next("DELETE /apis/certificates.k8s.io/v1/namespaces/n/podcertificaterequests/r").await;
        assert_eq!(request.body["preconditions"]["uid"], "1");
    }
}
