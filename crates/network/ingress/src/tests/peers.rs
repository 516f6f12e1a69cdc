//! Clients, servers and certificates for the tests.

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_rustls::client::TlsStream;

use super::*;

/// A certificate and its key.
pub struct Holder {
    /// With those of its issuers, but for the root.
    pub chain: String,
    pub key: String,
    pub serial: u64,
    is_root: bool,
    pub issuer: Issuer<'static, KeyPair>,
}

impl Holder {
    /// `names` with a colon are URIs. Without any it is a CA.
    pub fn new(common_name: &str, names: &[&str], parent: Option<&Holder>) -> Holder {
        let (mut params, key, serial) = (
            CertificateParams::default(),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            rand::random::<u32>().into(),
        );
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.serial_number = Some(rcgen::SerialNumber::from(serial));
        let alternative = |name: &&str| match name.contains(':') {
            true => rcgen::SanType::URI((*name).try_into().unwrap()),
            false => rcgen::SanType::DnsName((*name).try_into().unwrap()),
        };
        params.subject_alt_names = names.iter().map(alternative).collect();
        if names.is_empty() {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let own =
            parent.map_or_else(|| params.self_signed(&key), |parent| params.signed_by(&key, &parent.issuer));
        let chain =
            own.unwrap().pem() + parent.filter(|parent| !parent.is_root).map_or("", |parent| &parent.chain);
        Holder {
            chain,
            key: key.serialize_pem(),
            serial,
            is_root: parent.is_none(),
            issuer: Issuer::new(params, key),
        }
    }

    pub fn parts(&self) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let chain = CertificateDer::pem_slice_iter(self.chain.as_bytes()).map(Result::unwrap).collect();
        (chain, PrivateKeyDer::from_pem_slice(self.key.as_bytes()).unwrap())
    }

    pub fn secret(&self) -> Secret {
        secret(&[("tls.crt", &self.chain), ("tls.key", &self.key)])
    }
}

/// An echo server behind TLS, which knows clients of `clients` only, if any. Its responses begin with `tls:` and the name that it was asked for.
pub async fn tls_backend(own: &Holder, clients: Option<&Holder>) -> SocketAddr {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder =
        ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions().unwrap();
    let builder = match clients {
        None => builder.with_no_client_auth(),
        Some(ca) => {
            let verifier =
                rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::new(roots(ca)), provider);
            builder.with_client_cert_verifier(verifier.build().unwrap())
        }
    };
    let (chain, key) = own.parts();
    let mut config = builder.with_single_cert(chain, key).unwrap();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    listen(move |stream| {
        let accepting = acceptor.accept(stream);
        async move {
            let Ok(stream) = accepting.await else { return };
            let name = format!("tls:{}", stream.get_ref().1.server_name().unwrap_or_default());
            echo(name, stream).await;
        }
    })
    .await
}

fn roots(ca: &Holder) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add(ca.parts().0.remove(0)).unwrap();
    roots
}

pub async fn listen<F: Future<Output = ()> + Send + 'static>(
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });
    address
}

/// An address that refuses connections for as long as its socket is held.
pub fn refusing() -> (SocketAddr, tokio::net::TcpSocket) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    (socket.local_addr().unwrap(), socket)
}

pub async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = vec![];
    while !head.ends_with(b"\r\n\r\n")
        && let Ok(byte) = stream.read_u8().await
    {
        head.push(byte);
    }
    String::from_utf8_lossy(&head).into_owned()
}

/// Answers each request with what `respond` makes of its head, which is also sent to the receiver, and then stays silent.
pub async fn scripted(respond: fn(&str) -> String) -> (SocketAddr, mpsc::UnboundedReceiver<String>) {
    let (sender, heads) = mpsc::unbounded_channel();
    let address = listen(move |mut stream| {
        let sender = sender.clone();
        async move {
            let head = read_head(&mut stream).await;
            let response = respond(&head);
            let _ = sender.send(head);
            let _ = stream.write_all(response.as_bytes()).await;
            let _ = stream.read_to_end(&mut vec![]).await;
        }
    });
    (address.await, heads)
}

pub fn empty_response(status: &str, headers: &str) -> String {
    format!("HTTP/1.1 {status} X\r\n{headers}Content-Length: 0\r\nConnection: close\r\n\r\n")
}

/// What comes back until the connection ends, in whatever way.
pub async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: impl AsRef<[u8]>) -> String {
    let _ = stream.write_all(request.as_ref()).await;
    let _ = stream.flush().await;
    let mut out = vec![];
    let _ = tokio::time::timeout(PATIENCE, stream.read_to_end(&mut out)).await.unwrap();
    String::from_utf8_lossy(&out).into_owned()
}

pub fn get(host: &str, path: &str, head: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{head}\r\n")
}

/// The values of a header in a response's head, joined by ` | `.
pub fn header(response: &str, name: &str) -> String {
    let lines = response.lines().take_while(|line| !line.is_empty()).filter_map(|line| line.split_once(": "));
    lines
        .filter(|(own, _)| own.eq_ignore_ascii_case(name))
        .map(|(_, value)| value)
        .collect::<Vec<_>>()
        .join(" | ")
}

pub fn body(response: &str) -> &str {
    response.split_once("\r\n\r\n").map_or("", |(_, body)| body)
}

/// The status, and then where a redirect leads, or the echo server's name and the target that it saw.
pub fn outcome(response: &str) -> String {
    let words: Vec<&str> = body(response).lines().next().unwrap_or_default().split(' ').collect();
    match status(response) {
        "200" if words.len() == 3 => format!("200 {} {}", words[0], words[2]),
        code => format!("{code} {}", header(response, "location")).trim_end().to_owned(),
    }
}

pub async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    ca: &Holder,
    name: &str,
    own: Option<&Holder>,
) -> std::io::Result<TlsStream<S>> {
    let builder = ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots(ca));
    let config = match own.map(Holder::parts) {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key).unwrap(),
        None => builder.with_no_client_auth(),
    };
    TlsConnector::from(Arc::new(config)).connect(ServerName::try_from(name.to_owned()).unwrap(), stream).await
}

impl Running {
    /// Sends a request over TLS for `name`. The response is `no TLS` unless the server's certificate is from `ca`.
    pub async fn send_securely(
        &self,
        ca: &Holder,
        name: &str,
        own: Option<&Holder>,
        request: &str,
    ) -> String {
        match handshake(TcpStream::connect(self.https).await.unwrap(), ca, name, own).await {
            Ok(stream) => exchange(stream, request).await,
            Err(_) => "no TLS".to_owned(),
        }
    }

    /// Serves `one` at `/` of `a.test` with these annotations, and returns the reasons of the warnings.
    pub fn annotate(&self, api: &Api, annotations: &[(&str, &str)]) -> String {
        self.apply(vec![annotated("a", json!([path("/", "one")]), annotations)], api)
    }
}
