//! Client certificates in a TLS server's handshake.

use rustls::DistinguishedName;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::handshake::refusal;
use crate::{Authorities, Purpose};

/// Asks clients for a certificate without requiring one, and checks that a client that presents one holds its key.
#[derive(Debug)]
pub struct ClientVerifier {
    authorities: Option<Authorities>,
    hints: Vec<DistinguishedName>,
}

impl ClientVerifier {
    /// Ends the handshake of a client whose certificate does not lead to these CAs.
    pub fn trusting(authorities: Authorities) -> ClientVerifier {
        ClientVerifier { hints: authorities.subjects(), authorities: Some(authorities) }
    }

    /// Lets any certificate pass, for a server that calls [`Authorities::verify`] later. `hints` name its CAs.
    pub fn deferring(hints: Vec<DistinguishedName>) -> ClientVerifier {
        ClientVerifier { authorities: None, hints }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        if let Some(authorities) = &self.authorities {
            authorities
                .verify(leaf, intermediates, Purpose::Client, now.as_secs() as i64)
                .map_err(refusal)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    crate::handshake_signatures!();
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use rustls::{
        CertificateError, ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig,
        ServerConnection,
    };
    use rustls_pki_types::PrivatePkcs8KeyDer;

    use super::*;
    use crate::testing::{Holder, Key, ca};

    /// Whether the server accepts a client that presents `certificate` and signs with `key`.
    fn handshake(
        verifier: ClientVerifier,
        version: &'static rustls::SupportedProtocolVersion,
        certificate: &[u8],
        key: Key,
    ) -> Result<(), rustls::Error> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let own = rcgen::generate_simple_self_signed(["server".to_owned()]).unwrap();
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[version])?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_single_cert(
                vec![own.cert.der().clone()],
                PrivatePkcs8KeyDer::from(own.signing_key.serialize_der()).into(),
            )?;
        let mut roots = RootCertStore::empty();
        roots.add(own.cert.der().clone())?;
        let presented = CertifiedKey::new(vec![certificate.to_vec().into()], Arc::new(key));
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])?
            .with_root_certificates(roots)
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(presented)));
        let mut from = Connection::from(ClientConnection::new(client.into(), "server".try_into().unwrap())?);
        let mut to = Connection::from(ServerConnection::new(server.into())?);
        while from.is_handshaking() || to.is_handshaking() {
            let mut flight = Vec::new();
            while from.wants_write() {
                from.write_tls(&mut flight).unwrap();
            }
            assert!(!flight.is_empty(), "the handshake is stuck");
            let mut rest = &flight[..];
            while !rest.is_empty() {
                to.read_tls(&mut rest).unwrap();
                to.process_new_packets()?;
            }
            std::mem::swap(&mut from, &mut to);
        }
        assert!(from.peer_certificates().is_some() && to.peer_certificates().is_some());
        Ok(())
    }

    #[test]
    fn clients_with_version_1_certificates_prove_their_keys_of_any_curve() {
        const LASTS: i64 = 100 * 365 * 86400;
        let [root, foreign] =
            ["root", "foreign"].map(|name| Holder::root(name, Key::p256(), &[ca(None)], LASTS));
        let trusting =
            || ClientVerifier::trusting(Authorities::new(vec![root.certificate.clone().into()]).unwrap());
        let deferring = || ClientVerifier::deferring(Vec::new());
        for version in rustls::ALL_VERSIONS {
            for (key, other) in [(Key::p256(), Key::p256()), (Key::p521(), Key::p521())] {
                let leaf = root.issue("jane", key, &[], LASTS);
                assert_eq!(handshake(trusting(), version, &leaf.certificate, leaf.key), Ok(()));
                let stolen = handshake(deferring(), version, &leaf.certificate, other);
                assert_eq!(stolen, Err(CertificateError::BadSignature.into()));
            }
            let leaf = foreign.issue("jane", Key::p256(), &[], LASTS);
            assert_eq!(handshake(deferring(), version, &leaf.certificate, leaf.key.clone()), Ok(()));
            let refused = handshake(trusting(), version, &leaf.certificate, leaf.key);
            assert_eq!(refused, Err(CertificateError::UnknownIssuer.into()));
        }
    }
}
