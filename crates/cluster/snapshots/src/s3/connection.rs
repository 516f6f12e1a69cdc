//! How the S3 service is reached.

use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use http::Uri;
use outbound::{Client, Config, Proxy, Reuse, Trust};
use rustls::ClientConfig;

use crate::flags::s3::S3Flags;

pub fn client(flags: &S3Flags, origin: Uri) -> Result<Client> {
    let proxy = flags.etcd_s3_proxy.clone().map_or(Proxy::Environment, Proxy::Url);
    proxy
        .check(&origin)
        .map_err(|error| anyhow!("--etcd-s3-proxy, or the proxy in the environment: {error}"))?;

    let tls = (!flags.etcd_s3_insecure).then(|| tls(flags)).transpose()?.map(Arc::new);
    Ok(Client::new(Config { tls, proxy, reuse: Reuse::RepeatingAll, ..Config::default() }))
}

fn tls(flags: &S3Flags) -> Result<ClientConfig> {
    let file = flags.etcd_s3_endpoint_ca.as_ref().map(|path| {
        std::fs::read_to_string(path)
            .with_context(|| format!("--etcd-s3-endpoint-ca: read {}", path.display()))
    });

    match file.transpose()?.or_else(|| flags.authorities.clone()) {
        _ if flags.etcd_s3_skip_ssl_verify => Ok(Trust::Anybody.tls_config()?),
        Some(pem) => {
            ensure!(pem.contains("BEGIN CERTIFICATE"), "--etcd-s3-endpoint-ca has no PEM certificate");
            Trust::Bundle(pem.into_bytes()).tls_config().context("--etcd-s3-endpoint-ca")
        }
        None => Trust::System
            .tls_config()
            .map_err(|error| anyhow!("{error}. Install them, or set --etcd-s3-endpoint-ca")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_trusted_server_certificates_are_accepted() {
        tls_cases::check(async |server| {
            let flags = S3Flags { authorities: Some(server.bundle.clone()), ..S3Flags::default() };
            let request = http::Request::get(server.url()).body(outbound::Body::empty()).unwrap();
            let _ = client(&flags, request.uri().clone()).unwrap().send(request).await;
        })
        .await;
    }
}
