//! Serving certificates that may change on disk, and clients' certificates.

mod clients;
pub(crate) mod dial;
mod peer_trust;

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use parking_lot::Mutex;
use private_key::tls::Pem;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::crypto::CryptoProvider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use transport::reload::Reloaded;
use transport::tls::Unusable;

use self::clients::Clients;
use self::peer_trust::PeerTrust;
use crate::access::Access;

/// Where the certificates are.
#[derive(Clone, Debug, Default)]
pub struct Tls {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The CAs for client certificates, which are then required.
    pub client_ca: Option<PathBuf>,
}

/// The minimum interval between checks of the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The flags of a certificate and of its key, for errors.
type FlagNames = [&'static str; 2];
const CLIENT_FLAGS: FlagNames = ["--cert-file", "--key-file"];
const PEER_FLAGS: FlagNames = ["--peer-cert-file", "--peer-key-file"];

/// The server's TLS configuration, with client certificate verification if required.
pub fn config(tls: &Tls, access: &Access) -> Result<rustls::ServerConfig> {
    let reloaded = KeyPair::new(CLIENT_FLAGS, &tls.certificate, &tls.key)?;
    let versions = versions(&access.versions)?;
    ensure!(
        access.cipher_suites.is_empty() || versions.contains(&&rustls::version::TLS12),
        "--cipher-suites applies to TLS 1.2, which --tls-min-version rules out"
    );
    let provider = Arc::new(provider(&access.cipher_suites)?);
    let builder = rustls::ServerConfig::builder_with_provider(provider).with_protocol_versions(&versions)?;
    let builder = match &tls.client_ca {
        Some(path) => {
            let clients = Clients::new(path, access.revoked.as_deref())?;
            builder.with_client_cert_verifier(Arc::new(clients))
        }
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(Arc::new(reloaded));
    if tls.client_ca.is_some() {
        // A resumed session is not verified again, and would outlive its certificate's revocation or expiry.
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    }
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// The TLS versions from `min` to `max`, by etcd's names; an empty name means unbounded.
fn versions((min, max): &(String, String)) -> Result<Vec<&'static rustls::SupportedProtocolVersion>> {
    let all = [("TLS1.2", &rustls::version::TLS12), ("TLS1.3", &rustls::version::TLS13)];
    let within =
        |name: &str| (min.is_empty() || min.as_str() <= name) && (max.is_empty() || name <= max.as_str());
    let versions: Vec<_> = all.iter().filter(|(name, _)| within(name)).map(|(_, version)| *version).collect();
    ensure!(!versions.is_empty(), "--tls-min-version {min} is above --tls-max-version {max}");
    Ok(versions)
}

fn provider(names: &[String]) -> Result<CryptoProvider> {
    transport::tls::provider(names).map_err(|error| match error {
        Unusable::Unknown(name) => anyhow!("--cipher-suites: unexpected TLS cipher suite {name:?}"),
        Unusable::NoneLeft(known) => {
            anyhow!("--cipher-suites lists no suite that is supported for TLS 1.2: {}", known.join(", "))
        }
    })
}

/// The configuration for answering other members.
pub fn peer_config(tls: &Tls) -> Result<rustls::ServerConfig> {
    let builder =
        rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?;
    let builder = match &tls.client_ca {
        Some(path) => builder.with_client_cert_verifier(PeerTrust::open(path)?),
        None => builder.with_no_client_auth(),
    };
    let mut config =
        builder.with_cert_resolver(Arc::new(KeyPair::new(PEER_FLAGS, &tls.certificate, &tls.key)?));
    // A resumed session is not verified again, and would outlive its CA.
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    Ok(config)
}

/// The configuration for calling other members, whose certificates `ca` must have signed; without `ca`, any certificate
/// is accepted.
pub fn client_config(certificate: &Path, key: &Path, ca: Option<&Path>) -> Result<rustls::ClientConfig> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?;
    let builder = match ca {
        Some(path) => builder.dangerous().with_custom_certificate_verifier(PeerTrust::open(path)?),
        None => {
            builder.dangerous().with_custom_certificate_verifier(Arc::new(x509::ServerVerifier::insecure()))
        }
    };
    let mut config = builder.with_client_cert_resolver(Arc::new(KeyPair::new(PEER_FLAGS, certificate, key)?));
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}

/// The common name of a certificate.
pub fn common_name(certificate: &[u8]) -> Option<Arc<str>> {
    let subject = x509::Subject::of_certificate(certificate).ok()?;
    Some(subject.common_name()).filter(|name| !name.is_empty()).map(Arc::from)
}

/// A certificate that is read again when its files change.
#[derive(Debug)]
struct KeyPair {
    flags: FlagNames,
    certificate: PathBuf,
    key: PathBuf,
    loaded: Mutex<Reloaded<Arc<CertifiedKey>>>,
}

impl KeyPair {
    fn new(flags: FlagNames, certificate: &Path, key: &Path) -> Result<KeyPair> {
        let files = vec![certificate.to_owned(), key.to_owned()];
        let loaded = Mutex::new(Reloaded::new(files, RELOAD_INTERVAL, || load(flags, certificate, key))?);
        Ok(KeyPair { flags, certificate: certificate.to_owned(), key: key.to_owned(), loaded })
    }

    fn newest(&self) -> Arc<CertifiedKey> {
        self.loaded.lock().newest(|| load(self.flags, &self.certificate, &self.key)).clone()
    }
}

fn load(
    [certificate_flag, key_flag]: FlagNames,
    certificate: &Path,
    key: &Path,
) -> Result<Arc<CertifiedKey>> {
    Ok(private_key::tls::load(&Pem::read(certificate_flag, certificate)?, &Pem::read(key_flag, key)?)?)
}

impl ResolvesServerCert for KeyPair {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.newest())
    }
}

impl ResolvesClientCert for KeyPair {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.newest())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The certificate in the data directory, generated if missing.
pub(crate) fn self_signed(data_dir: &Path, whose: &str, urls: &[String]) -> Result<(PathBuf, PathBuf)> {
    let directory = data_dir.join("fixtures").join(whose);
    let (certificate, key) = (directory.join("cert.pem"), directory.join("key.pem"));
    if !certificate.exists() || !key.exists() {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let mut names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
        names.extend(urls.iter().filter_map(|url| host_of(url)));
        let pair = private_key::self_signed(names)?;
        atomic_file::write(&key, pair.signing_key.serialize_pem(), 0o600)?;
        atomic_file::write(&certificate, pair.cert.pem(), 0o644)?;
    }
    Ok((certificate, key))
}

fn host_of(url: &str) -> Option<String> {
    let (_, rest) = url.split_once("://")?;
    let host = rest.rsplit_once(':').map_or(rest, |(host, _)| host);
    Some(host.trim_matches(['[', ']']).to_owned())
}

/// The TLS configurations of inbound and outbound peer connections.
pub(crate) fn peer_configs(tls: &Tls, any: bool) -> Result<(rustls::ServerConfig, rustls::ClientConfig)> {
    Ok((
        peer_config(tls)?,
        client_config(&tls.certificate, &tls.key, tls.client_ca.as_deref().filter(|_| !any))?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_have_bounds() {
        for (min, max, count) in
            [("", "", 2), ("TLS1.2", "", 2), ("TLS1.3", "", 1), ("", "TLS1.2", 1), ("TLS1.3", "TLS1.2", 0)]
        {
            let found = versions(&(min.to_owned(), max.to_owned())).map_or(0, |versions| versions.len());
            assert_eq!(found, count, "{min} {max}");
        }
    }

    #[tokio::test]
    async fn clients_with_certificates_are_verified_at_every_connection() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let directory = tempfile::tempdir().unwrap();
        let (certificate, key) = (directory.path().join("crt"), directory.path().join("key"));
        fixtures::Certificate::for_hosts(&["a"]).write(&certificate, &key);
        let mut client = client_config(&certificate, &key, None).unwrap();
        client.resumption = rustls::client::Resumption::default();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(client));
        let tls = Tls { client_ca: Some(certificate.clone()), certificate, key };
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config(&tls, &Access::default()).unwrap()));
        for _ in 0..2 {
            let (near, far) = tokio::io::duplex(1 << 16);
            let name = rustls_pki_types::ServerName::try_from("a").unwrap();
            let (mut near, mut far) =
                tokio::try_join!(connector.connect(name, near), acceptor.accept(far)).unwrap();
            // Tickets arrive with the first data.
            far.write_u8(1).await.unwrap();
            far.flush().await.unwrap();
            near.read_u8().await.unwrap();
            assert_eq!(far.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Full));
        }
    }
}
