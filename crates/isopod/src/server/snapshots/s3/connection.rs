//! Sends HTTP requests to the S3 service, each on a connection of its own. Redirects are not followed.

use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use http::header::{HOST, PROXY_AUTHORIZATION};
use http::{Request, Response, Uri};
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use kube::client::ConfigExt;
use kube_apiserver::server_certificates::checked_by;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tower_service::Service;

use crate::settings::s3_flags::S3Flags;

pub type Body = UnsyncBoxBody<Bytes, std::io::Error>;

pub struct Connector {
    origin: Uri,
    /// Without the brackets of an IPv6 address.
    host: String,
    /// `None` for plain HTTP.
    tls: Option<TlsConnector>,
    proxy: Option<Intercept>,
}

impl Connector {
    pub fn new(flags: &S3Flags, origin: Uri) -> Result<Connector> {
        let host = origin.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
        let proxy = match &flags.etcd_s3_proxy {
            Some(url) => {
                let proxy = Matcher::builder().all(url.clone()).build().intercept(&origin);
                Some(proxy.context("--etcd-s3-proxy is not a URL")?)
            }
            None if is_local => None,
            None => Matcher::from_env().intercept(&origin),
        };
        ensure!(
            proxy.as_ref().is_none_or(|proxy| proxy.uri().scheme_str() == Some("http")),
            "--etcd-s3-proxy, or the proxy in the environment: only http:// proxies are supported"
        );
        let tls = (!flags.etcd_s3_insecure).then(|| tls(flags, &origin)).transpose()?;
        Ok(Connector { origin, host, tls: tls.map(|config| Arc::new(config).into()), proxy })
    }

    /// The request has an absolute URL.
    pub async fn send(&self, mut request: Request<Body>) -> Result<Response<Incoming>> {
        let authority = self.origin.authority().map_or("", |authority| authority.as_str());
        request.headers_mut().insert(HOST, authority.parse()?);
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        let stream = match &self.proxy {
            None => tcp.call(self.origin.clone()).await?,
            Some(proxy) if self.tls.is_none() => {
                if let Some(credentials) = proxy.basic_auth() {
                    request.headers_mut().insert(PROXY_AUTHORIZATION, credentials.clone());
                }
                return exchange(tcp.call(proxy.uri().clone()).await.context("proxy")?, request).await;
            }
            Some(proxy) => {
                let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
                if let Some(credentials) = proxy.basic_auth() {
                    tunnel = tunnel.with_auth(credentials.clone());
                }
                tunnel.call(self.origin.clone()).await.context("proxy")?
            }
        };
        let target = request.uri().path_and_query().cloned().map(Uri::from).unwrap_or_default();
        *request.uri_mut() = target;
        let Some(tls) = &self.tls else { return exchange(stream, request).await };
        let stream = tls.connect(ServerName::try_from(self.host.clone())?, stream.into_inner()).await?;
        exchange(TokioIo::new(stream), request).await
    }
}

fn tls(flags: &S3Flags, origin: &Uri) -> Result<ClientConfig> {
    let file = flags.etcd_s3_endpoint_ca.as_ref().map(|path| {
        std::fs::read_to_string(path)
            .with_context(|| format!("--etcd-s3-endpoint-ca: read {}", path.display()))
    });
    match file.transpose()?.or_else(|| flags.authorities.clone()) {
        _ if flags.etcd_s3_skip_ssl_verify => Ok(checked_by(None)?.with_no_client_auth()),
        Some(pem) => {
            ensure!(pem.contains("BEGIN CERTIFICATE"), "--etcd-s3-endpoint-ca has no PEM certificate");
            Ok(checked_by(Some(pem.as_bytes())).context("--etcd-s3-endpoint-ca")?.with_no_client_auth())
        }
        None => kube::Config::new(origin.clone()).rustls_client_config().map_err(|error| {
            anyhow!("read the system's CAs: {error}. Install them, or set --etcd-s3-endpoint-ca")
        }),
    }
}

async fn exchange<T>(stream: T, request: Request<Body>) -> Result<Response<Incoming>>
where
    T: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    // Ends when the response has been read or dropped.
    tokio::spawn(connection);
    Ok(sender.send_request(request).await?)
}
