//! Verification of an external etcd's certificate.
//!
//! Small setups have one certificate from `openssl req -x509` that is server, client and authority. Go's TLS accepts it,
//! and the library's verifier does not.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::default_provider;
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509::{Authorities, Purpose};

/// Trusts servers whose certificates chain to one of these authorities.
#[derive(Debug)]
pub struct Servers {
    usual: Arc<WebPkiServerVerifier>,
    authorities: Authorities,
}

impl Servers {
    pub fn new(authorities: Vec<CertificateDer<'static>>) -> anyhow::Result<Servers> {
        let mut roots = RootCertStore::empty();
        for authority in &authorities {
            roots.add(authority.clone())?;
        }
        let provider = Arc::new(default_provider());
        let usual = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build()?;
        Ok(Servers { usual, authorities: Authorities::new(authorities)? })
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
        if self.authorities.verify(shown, between, Purpose::Server, now.as_secs() as i64).is_err() {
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
