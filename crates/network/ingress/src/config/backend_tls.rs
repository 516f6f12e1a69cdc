//! TLS to endpoints.

use std::borrow::Borrow;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use rustls::ClientConfig;
use rustls::sign::SingleCertAndKey;
use rustls_pki_types::ServerName;
use sha2::{Digest, Sha256};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use x509::{Authorities, ServerVerifier};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::X509Certificate;

use crate::config::certificates::{Certificate, names};

/// The machine's CAs, read when a route first needs them.
static SYSTEM: LazyLock<Option<Arc<Authorities>>> =
    LazyLock::new(|| client::system_authorities().ok().map(Arc::new));

/// Whom an endpoint's certificate has to be from.
#[derive(Debug)]
pub enum Trust {
    Anybody,
    System,
    /// CAs in PEM.
    Bundle(Vec<u8>),
}

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("no CA certificate can be read")]
    NoAuthority,
    #[error("{0} is no host name")]
    Name(String),
    #[error(transparent)]
    Library(#[from] rustls::Error),
}

#[derive(Clone, Debug)]
pub struct BackendTls {
    config: Arc<ClientConfig>,
    name: Option<ServerName<'static>>,
    /// The ALPN protocol without which an endpoint gets no request.
    pub required_protocol: Option<&'static str>,
    /// Equal for equal settings, and only for those: connections are shared by it.
    pub id: [u8; 32],
}

impl BackendTls {
    /// `name` is sent in the handshake. The certificate has to be for one of `accepted`, host names and URIs, or else for `name`.
    pub fn new(
        trust: Trust,
        name: Option<&str>,
        accepted: &[String],
        own: Option<&Certificate>,
    ) -> Result<BackendTls, TlsError> {
        let id =
            Sha256::digest(format!("{:?}", (&trust, name, accepted, own.map(|own| &own.key.cert)))).into();
        let authorities = match trust {
            Trust::Anybody => None,
            Trust::System => Some(SYSTEM.clone().ok_or(TlsError::NoAuthority)?),
            Trust::Bundle(pem) => {
                Some(Arc::new(Authorities::from_pem(&pem).map_err(|_| TlsError::NoAuthority)?))
            }
        };
        let accepted: Vec<String> = if accepted.is_empty() {
            name.map(str::to_owned).into_iter().collect()
        } else {
            accepted.to_vec()
        };

        let verifier = match authorities {
            None => ServerVerifier::insecure(),
            Some(authorities) => ServerVerifier::following(move || Some(authorities.clone()))
                .with_name_check(move |leaf| accepted.iter().any(|wanted| is_for(leaf, wanted))),
        };
        let mut config = verifier.into_config()?;
        if let Some(own) = own {
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(own.key.clone()));
        }
        config.resumption = rustls::client::Resumption::disabled();

        let name =
            name.map(|name| ServerName::try_from(name.to_owned()).map_err(|_| TlsError::Name(name.into())));
        Ok(BackendTls { config: Arc::new(config), name: name.transpose()?, required_protocol: None, id })
    }

    /// Offers only this ALPN protocol, and fails the handshake unless the endpoint chooses it.
    pub fn requiring(self, protocol: &'static str) -> BackendTls {
        let id = Sha256::new().chain_update(protocol).chain_update(self.id).finalize().into();
        BackendTls { required_protocol: Some(protocol), id, ..self }
    }

    /// Sends `name` in the handshake, unless there is one already.
    pub fn or_named(&self, name: &str) -> BackendTls {
        let id = Sha256::new().chain_update(self.id).chain_update(name).finalize().into();
        let name = self.name.clone().or_else(|| ServerName::try_from(name.to_owned()).ok());
        BackendTls { name, id, ..self.clone() }
    }

    /// `protocol` is offered by ALPN, unless another one is required.
    pub async fn connect<S: AsyncRead + AsyncWrite + Borrow<TcpStream> + Unpin>(
        &self,
        stream: S,
        protocol: Option<&[u8]>,
    ) -> io::Result<TlsStream<S>> {
        let required = self.required_protocol.map(str::as_bytes);
        let mut config = ClientConfig::clone(&self.config);
        config.alpn_protocols = required.or(protocol).map(<[u8]>::to_vec).into_iter().collect();
        let name = self.name.clone().unwrap_or(stream.borrow().peer_addr()?.ip().into());
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;

        if required.is_some() && stream.get_ref().1.alpn_protocol() != required {
            return Err(io::Error::new(io::ErrorKind::InvalidData, rustls::Error::NoApplicationProtocol));
        }
        Ok(stream)
    }
}

fn is_for(certificate: &X509Certificate<'_>, wanted: &str) -> bool {
    let alternatives = certificate.subject_alternative_name().ok().flatten();
    let is_other = alternatives.iter().flat_map(|all| &all.value.general_names).any(|name| match name {
        GeneralName::URI(uri) => *uri == wanted,
        GeneralName::IPAddress(bytes) => match wanted.parse() {
            Ok(IpAddr::V4(address)) => address.octets() == **bytes,
            Ok(IpAddr::V6(address)) => address.octets() == **bytes,
            Err(_) => false,
        },
        _ => false,
    });
    let host = wanted.to_ascii_lowercase();
    let wildcard = host.split_once('.').map(|(_, parent)| format!("*.{parent}"));
    let is_host = !host.contains(':') && host.parse::<IpAddr>().is_err();
    is_other || is_host && names(certificate).into_iter().any(|name| name == host || Some(name) == wildcard)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn only_trusted_server_certificates_are_accepted() {
        tls_cases::check(async |server| {
            let trust = Trust::Bundle(server.bundle.clone().into_bytes());
            let tls = BackendTls::new(trust, Some(tls_cases::SERVICE_NAME), &[], None).unwrap();
            let mut stream = tls.connect(TcpStream::connect(server.address).await?, None).await?;
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
            stream.read_u8().await
        })
        .await;
    }
}
