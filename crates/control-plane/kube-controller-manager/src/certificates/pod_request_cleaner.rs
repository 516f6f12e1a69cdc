//! podcertificaterequest-cleaner-controller: deletes old PodCertificateRequests. A kubelet keeps the certificate that it
//! got, and asks again if it got no answer.

use std::time::Duration;

use client::{Delta, run_workers};
use jiff::SignedDuration;
use k8s_openapi::api::certificates::v1beta1::PodCertificateRequest;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::Context;
use crate::support::deletion;
use crate::support::errors::IgnoreNotFound;

const AGE_MAX: SignedDuration = SignedDuration::from_mins(15);

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    if !ctx.client.serves::<PodCertificateRequest>().await {
        return Ok(());
    }

    let queue = ctx.queue::<String>("podcertificaterequest_cleaner");
    let requests = ctx.client.informer::<PodCertificateRequest>();
    let changed = queue.clone();
    ctx.subscribe(&requests, move |delta| {
        if !matches!(delta, Delta::Deleted(_)) {
            changed.add(delta.key());
        }
    });
    requests.synced().await;

    run_workers(queue, 1, ctx.shutdown.clone(), move |key| {
        let metadata = requests.get_key_typed(&key).map(|request| request.metadata);
        delete_if_old(ctx.clone(), metadata.unwrap_or_default())
    })
    .await;
    Ok(())
}

/// Returns the time that a younger request has left.
async fn delete_if_old(ctx: Context, request: ObjectMeta) -> kube::Result<Option<Duration>> {
    let (Some(namespace), Some(name), Some(created)) =
        (&request.namespace, &request.name, &request.creation_timestamp)
    else {
        return Ok(None);
    };
    let left = AGE_MAX - ctx.clock.now().duration_since(created.0);
    if left.is_positive() {
        return Ok(Some(left.unsigned_abs()));
    }

    let api = ctx.client.namespaced::<PodCertificateRequest>(namespace);
    api.delete(name, &deletion::of_uid(request.uid.as_deref())).await.ignore_not_found()?;
    Ok(None)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::support::fake_api::FakeApi;

    #[tokio::test]
    async fn only_old_requests_are_deleted() {
        let api = FakeApi::with(vec![]).await;
        let aged = |minutes: i64| -> ObjectMeta {
            let created = api.ctx.clock.now() - SignedDuration::from_mins(minutes);
            serde_json::from_value(
                json!({"namespace": "n", "name": "r", "uid": "1", "creationTimestamp": created}),
            )
            .unwrap()
        };
        let left = delete_if_old(api.ctx.clone(), aged(10)).await.unwrap();
        assert!(left.unwrap() <= Duration::from_secs(300));

        tokio::spawn(delete_if_old(api.ctx.clone(), aged(16)));
        let request =
            api.next("DELETE /apis/certificates.k8s.io/v1beta1/namespaces/n/podcertificaterequests/r").await;
        assert_eq!(request.body["preconditions"]["uid"], "1");
    }
}
