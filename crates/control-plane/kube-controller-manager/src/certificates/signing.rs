//! certificatesigningrequest-signing-controller: signs approved requests for the signers of kubernetes.io.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::PostParams;
use x509::Request;

use super::authority::Authority;
use super::request::fits;
use super::signers::Signers;
use super::{has_condition, is_issued};
use crate::Context;
use crate::support::errors::IgnoreNotFound;

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let signers = Arc::new(Signers::load(&ctx.config).await?);
    if signers.is_empty() {
        tracing::info!("no --cluster-signing-cert-file: certificate requests are not signed");
        return Ok(());
    }
    super::each(ctx, 5, move |ctx, csr| {
        let signers = signers.clone();
        async move {
            match signers.of(&csr.spec.signer_name) {
                Some(authority) => sign(&ctx, authority, csr).await,
                None => Ok(None),
            }
        }
    })
    .await
}

async fn sign(
    ctx: &Context,
    authority: &Authority,
    mut csr: CertificateSigningRequest,
) -> kube::Result<Option<Duration>> {
    if is_issued(&csr)
        || !has_condition(&csr, "Approved")
        || has_condition(&csr, "Failed")
        || has_condition(&csr, "Denied")
    {
        return Ok(None);
    }
    let name = csr.metadata.name.clone().unwrap_or_default();
    let usages = csr.spec.usages.clone().unwrap_or_default();
    let request = match Request::parse(&csr.spec.request.0) {
        Ok(request) => request,
        Err(error) => {
            tracing::warn!(
                name,
                error = format!("{error:#}"),
                "failed to parse spec.request of the CertificateSigningRequest; no certificate is issued"
            );
            return Ok(None);
        }
    };
    let now = ctx.clock.now();
    let status = csr.status.get_or_insert_default();
    match fits(&request, &csr.spec.signer_name, &usages) {
        None => return Ok(None),
        Some(Err(why)) => {
            status.conditions.get_or_insert_default().push(CertificateSigningRequestCondition {
                type_: "Failed".into(),
                status: "True".into(),
                reason: Some("SignerValidationFailure".into()),
                message: Some(why.to_string()),
                last_update_time: Some(Time(now)),
                last_transition_time: None,
            });
        }
        Some(Ok(())) => {
            let requested = csr.spec.expiration_seconds.map(|s| Duration::from_secs(s.max(0) as u64));
            let signed =
                authority.sign(&request, &usages, requested, ctx.config.cluster_signing_duration, now);
            match signed {
                Ok(pem) => status.certificate = Some(ByteString(pem)),
                Err(error) => {
                    tracing::warn!(
                        name,
                        error = format!("{error:#}"),
                        "failed to sign the CertificateSigningRequest"
                    );
                    return Ok(Some(Duration::from_secs(60)));
                }
            }
        }
    }
    let api = ctx.client.all::<CertificateSigningRequest>();
    api.replace_status(&name, &PostParams::default(), &csr).await.ignore_not_found()?;
    Ok(None)
}
