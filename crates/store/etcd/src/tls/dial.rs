//! Connects a gRPC client to a member. The library's own TLS cannot present every certificate that Go can.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use anyhow::{Context as _, Result, bail};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use private_key::tls::Pem;
use rustls::sign::SingleCertAndKey;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use x509::{Authorities, ServerVerifier};

/// The address of a member, and how to secure connections to it.
pub struct Dialer {
    endpoint: Endpoint,
    tls: Option<Connector>,
}

/// The CAs, the client certificate and its key, in PEM. Without CAs, no member is trusted.
pub struct Credentials<'a> {
    pub ca: Option<&'a [u8]>,
    pub certificate: Option<&'a [u8]>,
    pub key: Option<&'a [u8]>,
}

impl Dialer {
    /// Uses TLS if the URL begins with `https://`. `tune` sets the timeouts and windows.
    pub fn new(url: &str, credentials: &Credentials<'_>, tune: fn(Endpoint) -> Endpoint) -> Result<Dialer> {
        let Some(address) = url.strip_prefix("https://") else {
            return Ok(Dialer { endpoint: tune(Endpoint::from_shared(url.to_owned())?), tls: None });
        };

        let origin: Uri = url.parse()?;
        let host = origin.host().context("the URL has no host")?.trim_matches(['[', ']']);
        let tls = Connector {
            tls: Arc::new(credentials.config()?).into(),
            name: host.to_owned().try_into()?,
            port: origin.port_u16().unwrap_or(443),
        };

        // The library would add its own TLS to an address with https.
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.origin(origin);
        Ok(Dialer { endpoint: tune(endpoint), tls: Some(tls) })
    }

    pub async fn connect(&self) -> Result<Channel, tonic::transport::Error> {
        match &self.tls {
            Some(tls) => self.endpoint.connect_with_connector(tls.clone()).await,
            None => self.endpoint.connect().await,
        }
    }

    /// A channel that connects when it is first used.
    pub fn connect_lazy(&self) -> Channel {
        match &self.tls {
            Some(tls) => self.endpoint.connect_with_connector_lazy(tls.clone()),
            None => self.endpoint.connect_lazy(),
        }
    }
}

impl Credentials<'_> {
    fn config(&self) -> Result<rustls::ClientConfig> {
        let verifier = match Authorities::from_pem(self.ca.unwrap_or_default()) {
            Err(x509::Error::NoCertificate) => ServerVerifier::following(|| None),
            authorities => ServerVerifier::trusting(authorities.context("the CA certificates")?),
        };
        let mut config = verifier.into_config()?;
        config.alpn_protocols = vec![b"h2".to_vec()];

        match (self.certificate, self.key) {
            (Some(certificate), Some(key)) => {
                let certificate = Pem::new("the client certificate", certificate);
                let identity = private_key::tls::load(&certificate, &Pem::new("the client key", key))?;
                config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
            }
            (None, None) => {}
            _ => bail!("a client certificate and its key must be set together"),
        }
        Ok(config)
    }
}

#[derive(Clone)]
struct Connector {
    tls: TlsConnector,
    name: ServerName<'static>,
    port: u16,
}

impl tonic::codegen::Service<Uri> for Connector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Connector { tls, name, port } = self.clone();
        async move {
            let stream = TcpStream::connect((name.to_str().into_owned(), port)).await?;
            stream.set_nodelay(true)?;
            Ok(TokioIo::new(tls.connect(name, stream).await?))
        }
        .boxed()
    }
}
