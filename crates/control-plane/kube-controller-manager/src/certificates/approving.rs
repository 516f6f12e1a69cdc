//! certificatesigningrequest-approving-controller: approves client certificates of kubelets whose user may have them.

use std::time::Duration;

use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition};
use kube::api::PostParams;
use x509::Request;

use super::request::fits;
use super::{CLIENT_KUBELET, has_condition, is_issued};
use crate::Context;
use crate::support::errors::IgnoreNotFound;

/// The permission that a kubelet needs for each kind of request, and the approval's message.
const KINDS: [(&str, &str); 2] = [
    ("selfnodeclient", "Auto approving self kubelet client certificate after SubjectAccessReview."),
    ("nodeclient", "Auto approving kubelet client certificate after SubjectAccessReview."),
];

/// A request that its user may not make is reviewed again when it is twice as old, within these bounds.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(300);

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    super::each(ctx, 5, |ctx, csr| async move { approve(&ctx, csr).await }).await
}

/// The entries of `KINDS` that match a request.
fn kinds(csr: &CertificateSigningRequest) -> Vec<(&'static str, &'static str)> {
    let decided = is_issued(csr) || has_condition(csr, "Approved") || has_condition(csr, "Denied");
    if decided || csr.spec.signer_name != CLIENT_KUBELET {
        return Vec::new();
    }
    let Ok(request) = Request::parse(&csr.spec.request.0) else { return Vec::new() };
    let usages = csr.spec.usages.clone().unwrap_or_default();
    if request.ambiguity().is_some() || !matches!(fits(&request, CLIENT_KUBELET, &usages), Some(Ok(()))) {
        return Vec::new();
    }
    let own = csr.spec.username.as_deref() == Some(request.subject.common_name());
    KINDS.into_iter().filter(|(kind, _)| own || *kind == "nodeclient").collect()
}

async fn approve(ctx: &Context, mut csr: CertificateSigningRequest) -> kube::Result<Option<Duration>> {
    let kinds = kinds(&csr);
    for &(kind, message) in &kinds {
        if !may(ctx, &csr, kind).await? {
            continue;
        }
        let status = csr.status.get_or_insert_default();
        status.conditions.get_or_insert_default().push(CertificateSigningRequestCondition {
            type_: "Approved".into(),
            status: "True".into(),
            reason: Some("AutoApproved".into()),
            message: Some(message.into()),
            last_update_time: None,
            last_transition_time: None,
        });
        let name = csr.metadata.name.clone().unwrap_or_default();
        let api = ctx.client.all::<CertificateSigningRequest>();
        let answer: kube::Result<CertificateSigningRequest> =
            api.replace_subresource("approval", &name, &PostParams::default(), &csr).await;
        answer.ignore_not_found()?;
        return Ok(None);
    }
    // The permission may be granted later, as when a node joins while its cluster is still being set up.
    let age = csr
        .metadata
        .creation_timestamp
        .and_then(|at| Duration::try_from(ctx.clock.now().duration_since(at.0)).ok());
    Ok((!kinds.is_empty()).then(|| age.unwrap_or_default().clamp(RETRY_MIN, RETRY_MAX)))
}

async fn may(ctx: &Context, csr: &CertificateSigningRequest, kind: &str) -> kube::Result<bool> {
    let review = SubjectAccessReview {
        spec: SubjectAccessReviewSpec {
            user: csr.spec.username.clone(),
            uid: csr.spec.uid.clone(),
            groups: csr.spec.groups.clone(),
            extra: csr.spec.extra.clone(),
            resource_attributes: Some(ResourceAttributes {
                group: Some("certificates.k8s.io".into()),
                resource: Some("certificatesigningrequests".into()),
                subresource: Some(kind.into()),
                verb: Some("create".into()),
                version: Some("*".into()),
                ..ResourceAttributes::default()
            }),
            non_resource_attributes: None,
        },
        ..SubjectAccessReview::default()
    };
    let answer = ctx.client.all::<SubjectAccessReview>().create(&PostParams::default(), &review).await?;
    Ok(answer.status.is_some_and(|s| s.allowed))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use serde_json::json;

    use super::*;
    use crate::support::fake_api::FakeApi;

    #[tokio::test]
    async fn a_request_is_approved_once_its_user_gets_the_permission() {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, "system:node:a");
        params.distinguished_name.push(rcgen::DnType::OrganizationName, "system:nodes");
        let request = params
            .serialize_request(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .pem()
            .unwrap();
        let spec = json!({"signerName": CLIENT_KUBELET, "usages": ["digital signature", "client auth"],
            "username": "joining", "request": ByteString(request.into_bytes())});
        let api = FakeApi::with(vec![(
            "certificatesigningrequests",
            json!({"metadata": {"name": "r"}, "spec": spec}),
        )])
        .await;
        tokio::spawn(run(api.ctx.clone()));
        for allowed in [false, true] {
            let review = api.next("POST /apis/authorization.k8s.io/v1/subjectaccessreviews").await;
            review.answer(201, &json!({"spec": {}, "status": {"allowed": allowed}})).await;
        }
        api.next("PUT /apis/certificates.k8s.io/v1/certificatesigningrequests/r/approval").await;
    }
}
