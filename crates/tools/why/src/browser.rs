//! Looks up names and sends GET requests from this machine, without any credentials of the caller.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use application::browser::{self, Journey, Standing};
use http::header::{ACCEPT, COOKIE, USER_AGENT};
use http::{HeaderMap, StatusCode};
use http_body_util::BodyExt;
use ingress::explain::{Cause, PROXY_STATUS};
use outbound::{Addresses, Body, Error, Reuse, Trust};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use tokio::time::timeout;
use x509::{Purpose, ServerVerifier};

use crate::words::between;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than the proxy waits for a connection and a handshake, so that its verdict arrives.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(16);
/// A body may be an endless stream.
const BODY_TIMEOUT: Duration = Duration::from_secs(2);
const BODY_BYTES_MAX: usize = 128 << 10;

#[derive(Debug)]
pub enum Lookup {
    Found(Vec<IpAddr>),
    NoSuchName,
    NoAnswer,
}

/// One request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Visit {
    pub url: String,
    pub addresses: Vec<SocketAddr>,
    pub cookie: String,
}

#[derive(Debug)]
pub enum Failure {
    Connection(String),
    NotTls,
    Tls(String),
    NotHttp(String),
    TimedOut,
}

#[derive(Debug, Default)]
pub struct Page {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// Its beginning.
    pub body: String,
    /// In DER, the server's own first. Empty without TLS.
    pub certificates: Vec<Vec<u8>>,
    /// Whether they lead to a CA of this machine.
    pub is_trusted: bool,
}

pub type Outcome = Result<Page, Failure>;

impl Page {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    pub fn is_redirect(&self) -> bool {
        Journey::is_redirect(self.status.as_u16(), &self.headers)
    }

    pub fn is_html(&self) -> bool {
        self.header("content-type").starts_with("text/html")
    }

    /// What its status means for a visitor. The user has asked for this page, so it should exist.
    pub fn standing(&self) -> Standing {
        Standing::of(self.status.as_u16(), true)
    }

    /// Whether a browser shows it, follows it, or asks for a password.
    pub fn is_good(&self) -> bool {
        self.standing() == Standing::Works
    }

    /// Whether it is an error that Isopod's proxy made, and not the application.
    pub fn is_from_proxy(&self) -> bool {
        self.header(PROXY_STATUS).starts_with("isopod")
    }

    pub fn proxy_cause(&self) -> Option<Cause> {
        Cause::from_reason(between(self.header(PROXY_STATUS), "details=\"", "\"")?)
    }
}

pub async fn lookup(host: &str) -> Lookup {
    // Browsers ask no resolver for these (RFC 6761).
    if host == "localhost" || host.ends_with(".localhost") {
        return Lookup::Found(vec![Ipv4Addr::LOCALHOST.into()]);
    }

    // The standard library passes on only the text of the error, as glibc or musl words it.
    let is_denial =
        |text: &str| ["not known", "No address", "not resolve"].iter().any(|words| text.contains(words));
    match timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await {
        Ok(Ok(found)) => Lookup::Found(found.map(|address| address.ip()).collect()),
        Ok(Err(error)) if is_denial(&error.to_string()) => Lookup::NoSuchName,
        _ => Lookup::NoAnswer,
    }
}

/// The address from which this machine sends to `address`; `None` if it has no route there. No packet is sent.
pub fn source(address: IpAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((address, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

pub async fn get(visit: &Visit) -> Outcome {
    let witness = Arc::new(Witness { verifier: ServerVerifier::insecure(), seen: OnceLock::new() });
    let mut tls = Trust::Anybody.tls_config().map_err(failure)?;
    tls.dangerous().set_certificate_verifier(witness.clone());
    let config = outbound::Config { tls: Some(Arc::new(tls)), reuse: Reuse::Never, ..Default::default() };
    let client = outbound::Client::new(config);

    let mut request = http::Request::get(visit.url.as_str())
        .header(USER_AGENT, "isopod-why")
        .header(ACCEPT, browser::ACCEPT)
        .extension(Addresses::Known(visit.addresses.clone()));
    if !visit.cookie.is_empty() {
        request = request.header(COOKIE, visit.cookie.as_bytes());
    }
    let request = request.body(Body::empty()).map_err(|error| Failure::Connection(error.to_string()))?;
    let response = timeout(RESPONSE_TIMEOUT, client.send(request)).await.map_err(|_| Failure::TimedOut)?;
    let (head, mut body) = response.map_err(failure)?.into_parts();

    let mut bytes: Vec<u8> = vec![];
    let reading = async {
        while bytes.len() < BODY_BYTES_MAX {
            let Some(Ok(frame)) = body.frame().await else { break };
            bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    };
    let _ = timeout(BODY_TIMEOUT, reading).await;

    let certificates = witness.seen.get().cloned().unwrap_or_default();
    Ok(Page {
        status: head.status,
        headers: head.headers,
        body: String::from_utf8_lossy(&bytes).into_owned(),
        is_trusted: is_trusted(&certificates),
        certificates,
    })
}

fn is_trusted(certificates: &[Vec<u8>]) -> bool {
    let Some((leaf, others)) = certificates.split_first() else { return false };
    let now = jiff::Timestamp::now().as_second();
    outbound::system_authorities().is_ok_and(|all| all.verify(leaf, others, Purpose::Server, now).is_ok())
}

fn failure(error: Error) -> Failure {
    match &error {
        Error::NotTls => Failure::NotTls,
        Error::Tls(_) | Error::HandshakeTimeout => Failure::Tls(error.to_string()),
        Error::Http(_) => Failure::NotHttp(error.to_string()),
        _ => Failure::Connection(error.to_string()),
    }
}

/// Keeps the server's certificates, which the checks judge afterwards.
#[derive(Debug)]
struct Witness {
    verifier: ServerVerifier,
    seen: OnceLock<Vec<Vec<u8>>>,
}

impl ServerCertVerifier for Witness {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.seen.get_or_init(|| {
            std::iter::once(leaf.to_vec()).chain(others.iter().map(|one| one.to_vec())).collect()
        });
        self.verifier.verify_server_cert(leaf, others, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
