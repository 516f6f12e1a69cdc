//! Server certificates in a TLS client's handshake.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::certificate::X509Certificate;

use crate::chain::parsed;
use crate::handshake::{self, refusal};
use crate::{Authorities, Error, Purpose};

type CurrentAuthorities = dyn Fn() -> Option<Arc<Authorities>> + Send + Sync;
type NameCheck = dyn Fn(&X509Certificate<'_>) -> bool + Send + Sync;

/// Verifies a server's chain, name and key. Unlike the TLS library's verifier, it trusts a CA only within the CA's
/// period of validity.
pub struct ServerVerifier {
    /// `None` accepts any certificate.
    authorities: Option<Box<CurrentAuthorities>>,
    /// `None` demands the name that the client connects to.
    name_check: Option<Box<NameCheck>>,
    checks_key: bool,
}

impl ServerVerifier {
    pub fn trusting(authorities: Authorities) -> ServerVerifier {
        let authorities = Arc::new(authorities);
        ServerVerifier::following(move || Some(authorities.clone()))
    }

    /// Asks for the CAs at each handshake, and refuses every server while there are none.
    pub fn following(
        current: impl Fn() -> Option<Arc<Authorities>> + Send + Sync + 'static,
    ) -> ServerVerifier {
        ServerVerifier { authorities: Some(Box::new(current)), name_check: None, checks_key: true }
    }

    /// Accepts any certificate whose key the server holds.
    pub fn insecure() -> ServerVerifier {
        ServerVerifier { authorities: None, name_check: None, checks_key: true }
    }

    /// Accepts any server, also one whose key is too weak to verify. For probes, which only ask whether it answers.
    pub fn unchecked() -> ServerVerifier {
        ServerVerifier { checks_key: false, ..ServerVerifier::insecure() }
    }

    /// Lets `check` decide whether a trusted certificate is for the right server.
    pub fn with_name_check(
        self,
        check: impl Fn(&X509Certificate<'_>) -> bool + Send + Sync + 'static,
    ) -> ServerVerifier {
        ServerVerifier { name_check: Some(Box::new(check)), ..self }
    }

    /// Makes this the verifier of `config`.
    pub fn install(self, config: &mut ClientConfig) {
        if self.authorities.is_some() {
            // A resumed session is not verified again, and would outlive its certificates.
            config.resumption = Resumption::disabled();
        }
        config.dangerous().set_certificate_verifier(Arc::new(self));
    }

    /// TLS settings with this verifier and no client certificate.
    pub fn into_config(self) -> Result<ClientConfig, rustls::Error> {
        let mut config =
            ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()?
                .with_root_certificates(RootCertStore::empty())
                .with_no_client_auth();
        self.install(&mut config);
        Ok(config)
    }

    fn verify_key(
        &self,
        message: &[u8],
        certificate: &[u8],
        signed: &DigitallySignedStruct,
        tls13: bool,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        match self.checks_key {
            true => handshake::verify(message, certificate, signed, tls13),
            false => Ok(HandshakeSignatureValid::assertion()),
        }
    }
}

impl std::fmt::Debug for ServerVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerVerifier").field("insecure", &self.authorities.is_none()).finish()
    }
}

/// The error for a certificate that is not valid at `time`. It names both times, because often a clock is wrong.
fn validity_error(certificate: &X509Certificate<'_>, time: UnixTime) -> Option<CertificateError> {
    let unix = |seconds: i64| UnixTime::since_unix_epoch(Duration::from_secs(seconds.max(0).unsigned_abs()));
    let not_before = unix(certificate.validity().not_before.timestamp());
    let not_after = unix(certificate.validity().not_after.timestamp());

    if time < not_before {
        return Some(CertificateError::NotValidYetContext { time, not_before });
    }
    (time > not_after).then_some(CertificateError::ExpiredContext { time, not_after })
}

/// The first [`validity_error`] among the presented certificates and the CAs that they name as issuers.
fn first_validity_error<'a>(
    presented: impl Iterator<Item = &'a [u8]>,
    authorities: &Authorities,
    now: UnixTime,
) -> Option<CertificateError> {
    let presented: Vec<_> = presented.flat_map(parsed).collect();
    presented.iter().find_map(|certificate| validity_error(certificate, now)).or_else(|| {
        authorities
            .certificates()
            .filter(|ca| presented.iter().any(|one| one.issuer().as_raw() == ca.subject().as_raw()))
            .find_map(|ca| validity_error(&ca, now))
    })
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(current) = &self.authorities else { return Ok(ServerCertVerified::assertion()) };
        let authorities = current().ok_or_else(|| refusal(Error::UnknownAuthority))?;

        if let Err(error) = authorities.verify(leaf, intermediates, Purpose::Server, now.as_secs() as i64) {
            let presented = std::iter::once(&leaf[..]).chain(intermediates.iter().map(|one| &one[..]));
            let cause = first_validity_error(presented, &authorities, now);
            return Err(cause.map_or_else(|| refusal(error), rustls::Error::from));
        }

        match &self.name_check {
            None => verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?,
            Some(check) if check(&parsed(leaf).map_err(refusal)?) => {}
            Some(_) => return Err(CertificateError::NotValidForName.into()),
        }
        Ok(ServerCertVerified::assertion())
    }

    crate::handshake_signatures!(ServerVerifier::verify_key);
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn a_ca_is_trusted_only_within_its_period_of_validity() {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2030, 1, 1);
        let ca = CertifiedIssuer::self_signed(
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
        .unwrap();
        let leaf = CertificateParams::new(["server.test".to_owned()]).unwrap();
        let leaf =
            leaf.signed_by(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), &ca).unwrap();
        let verifier = ServerVerifier::trusting(Authorities::new(vec![ca.der().clone()]).unwrap());

        for (year, name, want) in [
            (2025, "server.test", "accepted"),
            (2025, "other.test", "not valid for name"),
            (2019, "server.test", "not valid yet"),
            (2031, "server.test", "expired"),
        ] {
            let seconds = date_time_ymd(year, 1, 1).unix_timestamp().unsigned_abs();
            let now = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
            let verdict = verifier.verify_server_cert(leaf.der(), &[], &name.try_into().unwrap(), &[], now);
            let verdict = verdict.map_or_else(|error| error.to_string(), |_| "accepted".to_owned());
            assert!(verdict.contains(want), "{year} {name}: {verdict}");
        }
    }
}
