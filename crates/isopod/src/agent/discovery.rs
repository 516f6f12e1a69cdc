//! Token-based discovery: verifies that a server belongs to the token's cluster before sending it credentials.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::config::AuthInfo;
use tokio::time::Instant;

use super::token::{Token, TrustError};

/// How long to wait for a new token's signature.
const SIGNED_WITHIN: Duration = Duration::from_secs(5);
/// How long to wait for a new cluster to publish cluster-info once its API server responds.
const PUBLISHED_WITHIN: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Why a cluster was not joined.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// Transient: retry.
    #[error("{0:#}")]
    Unavailable(anyhow::Error),
    /// Permanent: the user must intervene.
    #[error("{0}")]
    Refused(String),
}

/// The certificate authorities, in PEM, of the cluster at `server`.
pub async fn authorities(server: &str, token: &Token) -> Result<String, Failure> {
    let signed_by = Instant::now() + SIGNED_WITHIN;
    loop {
        let info = cluster_info(server).await.map_err(Failure::Unavailable)?;
        let kubeconfig = info.get("kubeconfig").map(String::as_str).unwrap_or_default();
        let authorities = authorities_of(kubeconfig)
            .map_err(|e| Failure::Refused(format!("{server}: the cluster-info is malformed: {e:#}")))?;
        let signature = info.get(&format!("jws-kubeconfig-{}", token.id)).map(String::as_str);
        match token.trusts(&authorities, kubeconfig, signature) {
            Ok(()) => return Ok(authorities),
            Err(TrustError::Unknown { .. }) if Instant::now() < signed_by => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(why) => return Err(Failure::Refused(format!("{server} is not trusted: {why}"))),
        }
    }
}

/// The CA bundle, in PEM, that `server` presents. Not verified.
pub async fn presented(server: &str) -> Result<String> {
    let published_by = Instant::now() + PUBLISHED_WITHIN;
    let info = loop {
        match cluster_info(server).await {
            Err(error) if is_unpublished(&error) && Instant::now() < published_by => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            info => break info?,
        }
    };
    authorities_of(info.get("kubeconfig").map(String::as_str).unwrap_or_default())
        .with_context(|| format!("{server}: the cluster-info is malformed"))
}

/// A connection that verifies the server, and acts as the holder of the token.
pub fn bootstrap_client(server: &str, authorities: &str, token: &Token) -> Result<kube::Client> {
    client(server, authorities, &token.bearer(), "isopod-agent")
}

/// A connection that verifies the server before sending the token.
pub fn client(server: &str, authorities: &str, bearer: &str, name: &str) -> Result<kube::Client> {
    let mut config = kube::Config::new(server.parse().context("the server's address")?);
    config.root_cert = Some(der(authorities)?);
    config.auth_info = AuthInfo { token: Some(bearer.to_owned().into()), ..AuthInfo::default() };
    Ok(::client::Client::from_config(config, name)?.kube())
}

/// Fetches the public cluster-info. The server is not verified; the token verifies the content instead.
async fn cluster_info(server: &str) -> Result<BTreeMap<String, String>> {
    let mut config = kube::Config::new(server.parse().context("the server's address")?);
    config.accept_invalid_certs = true;
    config.read_timeout = Some(Duration::from_secs(10));
    let client = kube::Client::try_from(config)?;
    let info = kube::Api::<ConfigMap>::namespaced(client, "kube-public").get("cluster-info").await;
    Ok(info.with_context(|| format!("read the cluster-info of {server}"))?.data.unwrap_or_default())
}

/// Whether the cluster-info, or the right to read it, is missing.
fn is_unpublished(error: &anyhow::Error) -> bool {
    error.chain().any(
        |cause| matches!(cause.downcast_ref(), Some(kube::Error::Api(status)) if matches!(status.code, 403 | 404)),
    )
}

/// The authorities that a kubeconfig names, in PEM.
pub fn authorities_of(kubeconfig: &str) -> Result<String> {
    use base64::Engine as _;
    let kubeconfig = client::kubeconfig::parse(kubeconfig.as_bytes())?;
    let cluster = kubeconfig.clusters.into_iter().find_map(|c| c.cluster).context("it names no cluster")?;
    let encoded = cluster.certificate_authority_data.context("it has no certificate authority")?;
    let bytes = base64::engine::general_purpose::STANDARD.decode(encoded)?;
    Ok(String::from_utf8(bytes)?)
}

fn der(bundle: &str) -> Result<Vec<Vec<u8>>> {
    let blocks = x509_parser::pem::Pem::iter_from_buffer(bundle.as_bytes());
    blocks.map(|block| Ok(block?.contents)).collect()
}
