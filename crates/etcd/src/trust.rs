//! Verification of CA certificates that a client or server presents as its leaf certificate.
//!
//! `openssl req -x509` creates such certificates, and Go's TLS accepts them, so small setups have one certificate that
//! is server, client and authority. The library refuses them before it checks their issuer, so the whole chain is
//! checked here.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::default_provider;
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;
use x509_parser::time::ASN1Time;

/// The maximum number of intermediate certificates.
const DEPTH_MAX: usize = 8;
/// The maximum number of signature checks per peer.
const SIGNATURES_MAX: usize = 32;

/// The purpose that a certificate is presented for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    Client,
    Server,
}

/// The parts of a certificate.
pub fn parsed(certificate: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(certificate).ok().map(|(_, parsed)| parsed)
}

/// Whether a certificate is a CA certificate and chains to a trusted CA.
pub fn is_trusted_authority(
    shown: &CertificateDer<'_>,
    between: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'static>],
    now: UnixTime,
    for_use: Use,
) -> bool {
    let Ok(now) = ASN1Time::from_timestamp(now.as_secs() as i64) else { return false };
    let trusted: Vec<_> = authorities.iter().filter_map(|c| parsed(c)).collect();
    let between: Vec<_> = between.iter().filter_map(|c| parsed(c)).collect();
    let Some(shown) = parsed(shown).filter(|shown| shown.is_ca()) else { return false };
    let mut search = ChainSearch { between, trusted, now, for_use, signatures: 0 };
    search.leads_from(&shown, 0)
}

/// The state of a search for a chain to a trusted CA.
struct ChainSearch<'a> {
    between: Vec<X509Certificate<'a>>,
    trusted: Vec<X509Certificate<'a>>,
    now: ASN1Time,
    for_use: Use,
    signatures: usize,
}

impl ChainSearch<'_> {
    fn leads_from(&mut self, certificate: &X509Certificate<'_>, depth: usize) -> bool {
        if depth > DEPTH_MAX || !certificate.validity().is_valid_at(self.now) || !self.serves(certificate) {
            return false;
        }
        if self.trusted.iter().any(|one| one.as_raw() == certificate.as_raw()) {
            return true;
        }
        for i in 0..self.trusted.len() {
            let issuer = self.trusted[i].clone();
            if issuer.validity().is_valid_at(self.now) && self.is_signed(certificate, &issuer) {
                return true;
            }
        }
        for i in 0..self.between.len() {
            let issuer = self.between[i].clone();
            if self.is_signed(certificate, &issuer) && self.leads_from(&issuer, depth + 1) {
                return true;
            }
        }
        false
    }

    fn is_signed(&mut self, certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
        // Only the library checks name constraints; setups that use them need ordinary leaf certificates.
        let may = issuer.is_ca()
            && issuer.subject() == certificate.issuer()
            && matches!(issuer.name_constraints(), Ok(None))
            && issuer.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()));
        if !may || self.signatures == SIGNATURES_MAX {
            return false;
        }
        self.signatures += 1;
        certificate.verify_signature(Some(issuer.public_key())).is_ok()
    }

    fn serves(&self, certificate: &X509Certificate<'_>) -> bool {
        certificate.extended_key_usage().is_ok_and(|usage| {
            usage.is_none_or(|usage| {
                usage.value.any
                    || match self.for_use {
                        Use::Client => usage.value.client_auth,
                        Use::Server => usage.value.server_auth,
                    }
            })
        })
    }
}

/// Trusts servers whose certificates chain to one of these authorities.
#[derive(Debug)]
pub struct Servers {
    usual: Arc<WebPkiServerVerifier>,
    authorities: Vec<CertificateDer<'static>>,
}

impl Servers {
    pub fn new(authorities: Vec<CertificateDer<'static>>) -> anyhow::Result<Servers> {
        let mut roots = RootCertStore::empty();
        for authority in &authorities {
            roots.add(authority.clone())?;
        }
        let provider = Arc::new(default_provider());
        let usual = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build()?;
        Ok(Servers { usual, authorities })
    }
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Err(error) = self.usual.verify_server_cert(shown, between, name, ocsp, now) else {
            return Ok(ServerCertVerified::assertion());
        };
        if !is_trusted_authority(shown, between, &self.authorities, now, Use::Server) {
            return Err(error);
        }
        rustls::client::verify_server_name(&ParsedCertificate::try_from(shown)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls12_signature(message, shown, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls13_signature(message, shown, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.usual.supported_verify_schemes()
    }
}
