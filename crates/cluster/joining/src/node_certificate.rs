//! Requests a node's certificate from one of the cluster's signers, with a CertificateSigningRequest (CSR).

use std::time::Duration;

use anyhow::{Result, bail};
use backoff::Backoff;
use client::Api;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec};
use kube::api::{ObjectMeta, PostParams};
use terminal::command;
use tokio::time::Instant;

/// The signers of the kubelet's client certificate and of its serving certificate.
pub const NODE_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub const SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";
/// On a Node after a rotation of the CA: the [`pki::certificate::key_id`] of the CA that all of its certificates are
/// from.
pub const ISSUER_ANNOTATION: &str = "isopod.io/certificate-authority";

/// Submits a CSR to one of the cluster's signers and waits for the certificate.
pub async fn request_certificate(
    client: &kube::Client,
    signer: &str,
    request: String,
    within: Duration,
) -> Result<String> {
    let usage = if signer == SERVING_SIGNER { "server auth" } else { "client auth" };
    let csr = CertificateSigningRequest {
        metadata: ObjectMeta { generate_name: Some("node-csr-".into()), ..ObjectMeta::default() },
        spec: CertificateSigningRequestSpec {
            request: ByteString(request.into_bytes()),
            signer_name: signer.into(),
            usages: Some(vec!["digital signature".into(), usage.into()]),
            ..CertificateSigningRequestSpec::default()
        },
        status: None,
    };
    let requests: Api<CertificateSigningRequest> = Api::all(client.clone());
    let mut current = requests.create(&PostParams::default(), &csr).await?;
    let name = current.metadata.name.clone().unwrap_or_default();
    let deadline = Instant::now() + within;
    let mut delays = Backoff::new(Duration::from_millis(20), Duration::from_secs(1)).delays();
    loop {
        let status = current.status.unwrap_or_default();
        if let Some(certificate) = status.certificate.filter(|c| !c.0.is_empty()) {
            return Ok(String::from_utf8(certificate.0)?);
        }
        for condition in status.conditions.unwrap_or_default() {
            if condition.type_ == "Denied" || condition.type_ == "Failed" {
                let why = condition.message.or(condition.reason).unwrap_or_default();
                return Err(anyhow::Error::new(Denied(why)));
            }
        }
        if Instant::now() > deadline {
            bail!(
                "the CSR {name} was neither approved nor denied within {} s; a server must be running, or an administrator must \
                 approve it ({})",
                within.as_secs(),
                command!("kubectl certificate approve", name)
            );
        }
        tokio::time::sleep(delays.next_delay()).await;
        current = requests.get(&name).await?;
    }
}

/// The CSR was denied, with this reason.
#[derive(Debug, thiserror::Error)]
#[error("denied: {0}")]
pub struct Denied(String);
