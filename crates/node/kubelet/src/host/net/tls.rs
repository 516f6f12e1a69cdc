//! HTTPS for probes and hooks, with the curves and protocols of Go's client. They check that a container answers, not
//! who it is.

use std::sync::{Arc, LazyLock};

use aws_lc_rs::agreement::{self, ECDH_P521, PrivateKey, PublicKey, UnparsedPublicKey};
use http::Request;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::crypto::{ActiveKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, InvalidMessage, NamedGroup, PeerMisbehaved, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::{BODY_BYTES_MAX, Error, HEAD_BYTES_MAX, Response, http1};

static CONFIG: LazyLock<Result<Arc<ClientConfig>, rustls::Error>> = LazyLock::new(|| {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.kx_groups.push(&P521);

    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    x509::ServerVerifier::unchecked().install(&mut config);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
});

/// Sends a GET over TLS, in the version of HTTP that the server chooses.
pub async fn exchange(stream: TcpStream, host: &str, request: Request<()>) -> Result<Response, Error> {
    let config = CONFIG.clone().map_err(|error| Error::Tls(error.into()))?;
    let name = ServerName::try_from(host.to_owned()).map_err(|error| Error::Tls(error.into()))?;
    let stream = TlsConnector::from(config).connect(name, stream).await.map_err(|error| {
        match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => Error::NotTls,
            _ => Error::Tls(error.into()),
        }
    })?;

    match stream.get_ref().1.alpn_protocol() {
        Some(b"h2") => exchange_http2(stream, request).await,
        _ => http1::exchange(stream, &request).await,
    }
}

async fn exchange_http2(stream: TlsStream<TcpStream>, mut request: Request<()>) -> Result<Response, Error> {
    // HTTP/2 has the host in the URL.
    if let Some(host) = request.headers_mut().remove(http::header::HOST) {
        let mut url = request.uri().clone().into_parts();
        url.authority = host.as_bytes().try_into().ok().or(url.authority);
        *request.uri_mut() = url.try_into().map_err(http::Error::from)?;
    }

    let mut builder = http2::Builder::new(TokioExecutor::new());
    let (mut sender, connection) =
        builder.max_header_list_size(HEAD_BYTES_MAX).handshake(TokioIo::new(stream)).await?;
    let mut driver = tokio::task::JoinSet::new();
    driver.spawn(connection);

    let (head, body) =
        sender.send_request(request.map(|()| Empty::<bytes::Bytes>::new())).await?.into_parts();
    let location = head.headers.get(http::header::LOCATION);
    let location = location.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await.unwrap_or_default().to_bytes().into();
    Ok(Response { status: head.status.as_u16(), location, body })
}

/// Key exchange on the curve P-521, which rustls lacks. In TLS 1.2, a server also uses a certificate with such a key only
/// if the client offers the curve.
#[derive(Debug)]
struct P521;

impl SupportedKxGroup for P521 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, rustls::Error> {
        let secret = PrivateKey::generate(&ECDH_P521).map_err(|_| rustls::Error::FailedToGetRandomBytes)?;
        let public =
            secret.compute_public_key().map_err(|error| rustls::Error::General(error.to_string()))?;
        Ok(Box::new(P521Exchange { secret, public }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

struct P521Exchange {
    secret: PrivateKey,
    public: PublicKey,
}

impl ActiveKeyExchange for P521Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, rustls::Error> {
        // This refuses points that are not on the curve, and the point at infinity.
        let peer = UnparsedPublicKey::new(&ECDH_P521, peer);
        let refusal = rustls::Error::from(PeerMisbehaved::InvalidKeyShare);
        agreement::agree(&self.secret, peer, refusal, |shared| Ok(SharedSecret::from(shared)))
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_ref()
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;
    use std::time::Duration;

    use tokio::io::{AsyncBufReadExt as _, BufReader};
    use tokio::process::Command;

    use super::super::{Target, get};
    use super::*;

    async fn status_at(port: u16) -> Result<u16, Error> {
        let target = Target {
            https: true,
            host: "127.0.0.1".into(),
            port,
            path: "/".into(),
            headers: vec![("Host".into(), "site.test".into())],
            user_agent: "test".into(),
        };
        Ok(get(&target, Duration::from_secs(60)).await?.status)
    }

    #[tokio::test]
    async fn a_server_may_need_the_curve_p521() {
        if !prerequisites::program("openssl") {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let openssl = |arguments: &str| {
            let mut command = Command::new("openssl");
            command
                .args(arguments.split(' '))
                .current_dir(&directory)
                .stdout(Stdio::piped())
                .kill_on_drop(true);
            command
        };
        let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes -keyout key";
        let made = openssl(&format!("req -x509 {key} -subj /CN=a -out cert")).output().await.unwrap();
        assert!(made.status.success(), "{made:?}");

        for options in ["-tls1_2", "-tls1_2 -groups P-521", "-tls1_3 -groups P-521"] {
            let serve = format!("s_server -www -accept 127.0.0.1:0 -cert cert -key key {options}");
            let mut server = openssl(&serve).spawn().unwrap();
            let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
            let port = loop {
                if let Some(port) =
                    lines.next_line().await.unwrap().unwrap().strip_prefix("ACCEPT 127.0.0.1:")
                {
                    break port.parse().unwrap();
                }
            };
            assert_eq!(status_at(port).await.expect(options), 200);
        }
    }

    #[tokio::test]
    async fn a_server_may_speak_only_http2() {
        let certificate = fixtures::Certificate::for_hosts(&["other.test"]);
        let mut config = fixtures::server_tls(&certificate.pem, &certificate.key_pem);
        config.alpn_protocols = vec![b"h2".to_vec()];
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();

        tokio::spawn(async move {
            let stream = listener.accept().await.unwrap().0;
            let stream = tokio_rustls::TlsAcceptor::from(Arc::new(config)).accept(stream).await.unwrap();
            let service = hyper::service::service_fn(|request: Request<_>| async move {
                let status = if request.uri() == "https://site.test/" { 202 } else { 404 };
                http::Response::builder().status(status).body(String::from("ok"))
            });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            server.serve_connection(TokioIo::new(stream), service).await
        });
        assert_eq!(status_at(port).await.unwrap(), 202);
    }
}
