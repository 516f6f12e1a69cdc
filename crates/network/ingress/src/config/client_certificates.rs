//! Authenticates clients by their certificates. The handshake only collects them: the rule decides, with each request,
//! so that neither another name in the handshake nor an open connection gets around it.

use std::collections::{BTreeSet, HashSet};
use std::fmt::Write;
use std::sync::{Arc, Weak};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::DistinguishedName;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use x509::{Authorities, Purpose};
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate, X509Name};

use crate::config::pattern::Pattern;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-');
/// Clients end a handshake whose messages are too long, whichever path they were going to ask for.
const HINTS_BYTES_MAX: usize = 16 << 10;

/// The CAs that a handshake names, for the client to choose its certificate by.
pub type Hints = Arc<[DistinguishedName]>;

/// Issuers' names and serial numbers.
pub type Revoked = HashSet<(Vec<u8>, Vec<u8>)>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Demand {
    Required,
    /// A client may have none, but no wrong one.
    Optional,
    /// The backend decides.
    Unverified,
}

#[derive(Debug)]
pub struct ClientCheck {
    pub authorities: Authorities,
    pub revoked: Revoked,
    pub demand: Demand,
    /// The most intermediate certificates that a client may add.
    pub depth: usize,
    pub subject: Option<Pattern>,
    pub error_page: Option<String>,
    /// Whether the backend gets the whole certificate.
    pub pass_on: bool,
}

/// A client's answer to the request for a certificate.
#[derive(Debug)]
pub struct Presented {
    /// The host that the handshake was for; empty if it named none.
    pub host: String,
    chain: Vec<CertificateDer<'static>>,
    /// The last check that the chain passed, and until when that holds.
    passed: Mutex<(Weak<ClientCheck>, i64)>,
}

impl Presented {
    pub fn new(host: String, chain: Vec<CertificateDer<'static>>) -> Presented {
        Presented { host, chain, passed: Mutex::default() }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Rejection {
    #[error("a client certificate is required")]
    Missing,
    #[error(transparent)]
    Invalid(#[from] x509::Error),
    #[error("the certificate is revoked")]
    Revoked,
    #[error("the certificate's subject is not allowed")]
    Subject,
}

/// Those of all checks of a host; `None` if it has none. Too many are left out altogether, which invites any certificate.
pub fn hints<'a>(checks: impl Iterator<Item = &'a Arc<ClientCheck>>) -> Option<Hints> {
    let mut checks = checks.peekable();
    checks.peek()?;
    let subjects = checks.flat_map(|check| check.authorities.subjects());
    let mut names: BTreeSet<Vec<u8>> = subjects.map(|name| name.as_ref().to_vec()).collect();
    if names.iter().map(Vec::len).sum::<usize>() > HINTS_BYTES_MAX {
        names.clear();
    }
    Some(names.into_iter().map(DistinguishedName::from).collect())
}

/// Reads revocation lists. They come with the CAs, so their signatures need no check.
pub fn revoked(pem: &[u8]) -> Option<Revoked> {
    let lists: Vec<_> = CertificateRevocationListDer::pem_slice_iter(pem).collect::<Result<_, _>>().ok()?;
    let mut out = Revoked::new();
    for list in &lists {
        let (_, list) = CertificateRevocationList::from_der(list).ok()?;
        let serials = list.iter_revoked_certificates().map(|one| one.serial().to_bytes_be());
        out.extend(serials.map(|serial| (list.issuer().as_raw().to_vec(), serial)));
    }
    (!lists.is_empty()).then_some(out)
}

impl ClientCheck {
    /// Returns the headers that tell the backend about the client.
    pub fn check(self: &Arc<ClientCheck>, presented: Option<&Presented>) -> Result<HeaderMap, Rejection> {
        let mut headers = HeaderMap::new();
        let mut set = |name: &'static str, value: &str| {
            HeaderValue::from_bytes(value.as_bytes()).ok().and_then(|value| headers.insert(name, value));
        };
        let Some((presented, der)) = presented.and_then(|p| Some((p, p.chain.first()?))) else {
            set("ssl-client-verify", "NONE");
            return match (self.demand, &self.subject) {
                (Demand::Required, _) => Err(Rejection::Missing),
                (_, Some(_)) => Err(Rejection::Subject),
                _ => Ok(headers),
            };
        };
        let (_, leaf) = X509Certificate::from_der(der).map_err(|_| x509::Error::Malformed("certificate"))?;
        match self.verify(presented) {
            Ok(()) => set("ssl-client-verify", "SUCCESS"),
            Err(why @ Rejection::Invalid(x509::Error::UnknownAuthority))
                if self.demand == Demand::Unverified =>
            {
                set("ssl-client-verify", &format!("FAILED:{why}"))
            }
            Err(why) => return Err(why),
        }
        let subject = distinguished(leaf.subject());
        if self.subject.as_ref().is_some_and(|wanted| !wanted.matches(&subject)) {
            return Err(Rejection::Subject);
        }
        set("ssl-client-subject-dn", &subject);
        set("ssl-client-issuer-dn", &distinguished(leaf.issuer()));
        if self.pass_on {
            let lines: String = der.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
            let pem = format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n");
            set("ssl-client-cert", &utf8_percent_encode(&pem, ESCAPED).to_string());
        }
        Ok(headers)
    }

    fn verify(self: &Arc<ClientCheck>, presented: &Presented) -> Result<(), Rejection> {
        let now = UnixTime::now().as_secs() as i64;
        let mut passed = presented.passed.lock();
        if passed.0.as_ptr() == Arc::as_ptr(self) && now <= passed.1 {
            return Ok(());
        }
        let chain = &presented.chain[..presented.chain.len().min(self.depth.saturating_add(1))];
        let until = self.authorities.verify(&chain[0], &chain[1..], Purpose::Client, now)?;
        let mut parsed = chain.iter().filter_map(|der| X509Certificate::from_der(der).ok());
        if parsed.any(|(_, c)| self.revoked.contains(&(c.issuer().as_raw().to_vec(), c.serial.to_bytes_be())))
        {
            return Err(Rejection::Revoked);
        }
        *passed = (Arc::downgrade(self), until);
        Ok(())
    }
}

/// A name as in RFC 2253, such as `CN=ann,O=Shop`. `=` is escaped too, so that no value can pass for an attribute.
fn distinguished(name: &X509Name<'_>) -> String {
    let mut parts: Vec<String> = vec![];
    for set in name.iter_rdn() {
        let attributes = set.iter().map(|attribute| {
            let mut out = match oid2abbrev(attribute.attr_type(), oid_registry()) {
                Ok("Email") => "emailAddress=".to_owned(),
                Ok(short) => format!("{short}="),
                Err(_) => format!("{}=", attribute.attr_type().to_id_string()),
            };
            for byte in attribute.as_slice() {
                let _ = match byte {
                    b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' => write!(out, "\\{}", char::from(*byte)),
                    b' '..=b'~' if *byte != b'=' => write!(out, "{}", char::from(*byte)),
                    _ => write!(out, "\\{byte:02X}"),
                };
            }
            out
        });
        parts.insert(0, attributes.collect::<Vec<_>>().join("+"));
    }
    parts.join(",")
}
