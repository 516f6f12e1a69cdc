//! Token-based discovery: verifies that a server belongs to the token's cluster before sending it credentials.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::config::AuthInfo;
use tokio::time::Instant;

use crate::join_token::{Pin, Token, TrustError};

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

/// Expands `--server`, which may omit default parts, into a full URL.
pub fn server_url(server: &str) -> Result<String> {
    let url = server.trim().trim_end_matches('/');
    let url = if url.contains("://") { url.to_owned() } else { format!("https://{url}") };
    if !url.starts_with("https://") {
        bail!("--server {server}: the URL must start with https://");
    }
    let uri: http::Uri = url.parse().with_context(|| format!("--server {server}"))?;
    Ok(if uri.port().is_some() { url } else { format!("{url}:6443") })
}

/// The certificate authorities, in PEM, of the cluster at `server`.
pub async fn authorities(server: &str, token: &Token) -> Result<String, Failure> {
    let signed_by = Instant::now() + SIGNED_WITHIN;
    loop {
        let info = cluster_info(server, None).await.map_err(Failure::Unavailable)?;
        let kubeconfig = info.get("kubeconfig").map(String::as_str).unwrap_or_default();
        let authorities = authorities_of(kubeconfig)
            .map_err(|e| Failure::Refused(format!("{server}: the cluster-info is malformed: {e:#}")))?;
        let signature = info.get(&format!("jws-kubeconfig-{}", token.id)).map(String::as_str);
        match token.trusts(&authorities, kubeconfig, signature) {
            // Whoever else has the token could have signed, too.
            Ok(()) => return vouched(server, token.select(&authorities)).await.map_err(Failure::Unavailable),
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
        match cluster_info(server, None).await {
            Err(error) if is_unpublished(&error) && Instant::now() < published_by => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            info => break info?,
        }
    };
    authorities_of(info.get("kubeconfig").map(String::as_str).unwrap_or_default())
        .with_context(|| format!("{server}: the cluster-info is malformed"))
}

/// The CA bundle, in PEM, from a server that has a certificate of the `pinned` CAs (DER). Only this bundle may be
/// trusted: the one that anybody presents can list a pinned CA beside their own.
async fn vouched(server: &str, pinned: Vec<Vec<u8>>) -> Result<String> {
    ensure!(!pinned.is_empty(), "{server} does not present the token's CA");
    let info = cluster_info(server, Some(pinned)).await.context("verify the server with the token's CA")?;
    authorities_of(info.get("kubeconfig").map(String::as_str).unwrap_or_default())
        .with_context(|| format!("{server}: the cluster-info is malformed"))
}

/// A connection that verifies the server, and acts as the holder of the token.
pub fn bootstrap_client(server: &str, authorities: &str, token: &Token) -> Result<kube::Client> {
    client(server, der(authorities)?, &token.bearer(), "isopod-agent")
}

/// A connection for the server token, which gives away the cluster's keys. It trusts only the pinned CAs of the
/// `presented` bundle: whoever may write in `kube-public` can add others. After a rotation they vouch for the new CA.
pub fn pinned_client(server: &str, presented: &str, pin: &Pin, password: &str) -> Result<kube::Client> {
    let pinned = pin.select(presented);
    ensure!(!pinned.is_empty(), "{server} does not present the token's CA");
    client(server, pinned, password, "isopod-server")
}

/// A connection that verifies the server before sending the token.
fn client(server: &str, trusted: Vec<Vec<u8>>, bearer: &str, name: &str) -> Result<kube::Client> {
    let mut config = kube::Config::new(server.parse().context("the server's address")?);
    config.root_cert = Some(trusted);
    config.auth_info = AuthInfo { token: Some(bearer.to_owned().into()), ..AuthInfo::default() };
    Ok(::client::Client::from_config(config, name)?.kube())
}

/// Fetches the public cluster-info. Without `trusted` CAs the server is not verified.
async fn cluster_info(server: &str, trusted: Option<Vec<Vec<u8>>>) -> Result<BTreeMap<String, String>> {
    let mut config = kube::Config::new(server.parse().context("the server's address")?);
    config.accept_invalid_certs = trusted.is_none();
    config.root_cert = trusted;
    let maps = kube::Api::<ConfigMap>::namespaced(client::connect(config)?, "kube-public");

    let operation = || format!("read the cluster-info of {server}");
    let info = tokio::time::timeout(Duration::from_secs(10), maps.get("cluster-info")).await;
    Ok(info.with_context(operation)?.with_context(operation)?.data.unwrap_or_default())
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

#[cfg(test)]
mod tests {

    use aws_lc_rs::hmac;
    use base64::Engine as _;
    use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
    use fixtures::{Answer, Service, server_tls};
    use serde_json::json;

    use super::*;
    use pki::authority::Authority;
    use pki::files::Locked;
    use pki::{Pki, Subject};

    const SECRET: &str = "0123456789abcdef";

    /// A server with a certificate of `pki` that publishes `bundle`, signed with the token.
    fn serve(pki: &Pki, bundle: &str) -> String {
        let addresses = [std::net::Ipv4Addr::LOCALHOST.into()];
        let subject =
            Subject { common_name: "server", addresses: &addresses, server: true, ..Subject::default() };
        let pair = pki.leaf("server", &subject).unwrap();
        let tls = server_tls(&pair.certificate, &pair.key);
        let cluster = json!({"name": "", "cluster": {"certificate-authority-data": STANDARD.encode(bundle)}});
        let kubeconfig = json!({"apiVersion": "v1", "kind": "Config", "clusters": [cluster]}).to_string();
        let signed = format!("e30.{}", URL_SAFE_NO_PAD.encode(&kubeconfig));
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), signed.as_bytes());
        let signature = format!("e30..{}", URL_SAFE_NO_PAD.encode(tag));
        let body =
            json!({"metadata": {}, "data": {"kubeconfig": kubeconfig, "jws-kubeconfig-abcdef": signature}});
        Service::https_with(tls, pki.ca_certificate(), move |_| Answer::json(&body)).url
    }

    #[tokio::test]
    async fn a_bundle_is_trusted_only_from_a_server_of_the_pinned_ca() {
        let directory = tempfile::tempdir().unwrap();
        let [own, other] = ["own", "other"].map(|name| Pki::open(&directory.path().join(name)).unwrap());
        let bundle = [own.ca_certificate(), other.ca_certificate()].concat();
        let token =
            Token::parse(&crate::join_token::pinned(own.ca_certificate(), "abcdef", SECRET), &[]).unwrap();

        let server = serve(&own, &bundle);
        assert_eq!(authorities(&server, &token).await.unwrap(), bundle);
        let impostor = serve(&other, &bundle);
        let refused = authorities(&impostor, &token).await.unwrap_err().to_string();
        assert!(refused.starts_with("verify the server with the token's CA"), "{refused}");
    }

    #[tokio::test]
    async fn the_server_token_goes_only_to_the_pinned_ca_and_its_successors() {
        let directory = tempfile::tempdir().unwrap();
        let open = |name: &str| Pki::open(&directory.path().join(name)).unwrap();
        let own = open("own");
        let other = open("other");
        let token = crate::join_token::pinned_credential(own.ca_certificate(), "server:password");
        let (pin, _) = Pin::split(&token).unwrap();
        {
            let files = Locked::open(&directory.path().join("own")).unwrap();
            let next = Authority::Cluster.successor(pki::KeyKind::P384).unwrap();
            files.commit(&Authority::Cluster.promote(&files, &next).unwrap()).unwrap();
        }

        let rotated = open("own");
        let bundle = [rotated.ca_certificate(), other.ca_certificate()].concat();
        for (pki, is_reached) in [(&own, true), (&rotated, true), (&other, false)] {
            let server = serve(pki, &bundle);
            let client = pinned_client(&server, &bundle, &pin, "password").unwrap();
            let answer = kube::Api::<ConfigMap>::namespaced(client, "kube-public").get("cluster-info").await;
            assert_eq!(answer.is_ok(), is_reached, "{answer:?}");
        }
    }

    #[tokio::test]
    async fn only_trusted_server_certificates_are_accepted() {
        tls_cases::check(async |server| {
            let _ = super::cluster_info(&server.url(), Some(super::der(&server.bundle).unwrap())).await;
        })
        .await;
    }
}
