//! Which server certificates a client accepts.

use rustls::ClientConfig;
use x509::{Authorities, ServerVerifier};

use crate::Error;

/// Who must have signed a server's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Trust {
    /// Any certificate is accepted whose key the server holds.
    Anybody,
    /// The CAs of this machine.
    System,
    /// CAs in PEM. A bundle without a certificate trusts no server.
    Bundle(Vec<u8>),
}

impl Trust {
    /// TLS settings without a client certificate.
    pub fn tls_config(&self) -> Result<ClientConfig, Error> {
        let verifier = match self {
            Trust::Anybody => ServerVerifier::insecure(),
            Trust::System => ServerVerifier::trusting(
                system_authorities()
                    .map_err(|error| Error::Invalid(format!("read the system's CAs: {error}")))?,
            ),
            Trust::Bundle(pem) => match Authorities::from_pem(pem) {
                Err(x509::Error::NoCertificate) => ServerVerifier::following(|| None),
                authorities => ServerVerifier::trusting(authorities.map_err(Error::invalid)?),
            },
        };
        verifier.into_config().map_err(Error::invalid)
    }
}

/// The CAs that this machine trusts, except for those that cannot be parsed.
pub fn system_authorities() -> Result<Authorities, x509::Error> {
    let mut certificates = rustls_native_certs::load_native_certs().certs;
    certificates.retain(|one| Authorities::new(vec![one.clone()]).is_ok());
    Authorities::new(certificates)
}
