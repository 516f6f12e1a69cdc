//! CertificateSigningRequests: automatic approval, signing and cleanup. Also the controllers of the group's other kinds.

pub(crate) mod approving;
pub(crate) mod authority;
pub(crate) mod cleaner;
pub(crate) mod pod_request_cleaner;
mod request;
pub(crate) mod signers;
pub(crate) mod signing;
pub(crate) mod trust_bundle_publisher;

use std::time::Duration;

use client::Delta;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;

use crate::Context;
use crate::support::workers::run_workers;

pub(crate) const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
pub(crate) const CLIENT_KUBELET: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub(crate) const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
pub(crate) const LEGACY: &str = "kubernetes.io/legacy-unknown";

fn has_condition(csr: &CertificateSigningRequest, kind: &str) -> bool {
    let conditions = csr.status.as_ref().and_then(|s| s.conditions.as_ref());
    conditions.is_some_and(|all| all.iter().any(|c| c.type_ == kind && c.status == "True"))
}

fn is_issued(csr: &CertificateSigningRequest) -> bool {
    csr.status.as_ref().and_then(|s| s.certificate.as_ref()).is_some_and(|c| !c.0.is_empty())
}

/// Calls `work` for every added or updated request, and again after the delay that it returns.
async fn each<F, Fut>(ctx: Context, workers: usize, work: F) -> anyhow::Result<()>
where
    F: Fn(Context, CertificateSigningRequest) -> Fut,
    Fut: Future<Output = kube::Result<Option<Duration>>> + Send + 'static,
{
    let queue = ctx.queue("certificate");
    let requests = ctx.client.informer::<CertificateSigningRequest>();
    let q = queue.clone();
    ctx.subscribe(&requests, move |delta| {
        if !matches!(delta, Delta::Deleted(_)) {
            q.add(delta.key());
        }
    });
    requests.synced().await;
    run_workers(queue, workers, ctx.scope(), move |key| {
        let work = requests.get_key_typed(&key).map(|csr| work(ctx.clone(), csr));
        async move {
            match work {
                Some(work) => work.await,
                None => Ok(None),
            }
        }
    })
    .await;
    Ok(())
}
