//! Server TLS that reloads its files, so that certificates can be rotated without a restart.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use private_key::tls::Pem;
use rustls::sign::SingleCertAndKey;
use tokio_rustls::TlsAcceptor;
use transport::reload::Reloaded;
use transport::tls::Version;

#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Certificate and key; without them the server generates a self-signed certificate.
    pub pair: Option<(PathBuf, PathBuf)>,
    /// The key pair does not exist until it has been issued. Until then the server uses a self-signed certificate.
    pub pair_is_requested: bool,
    /// Subject alternative names of the generated certificate.
    pub names: Vec<String>,
    /// The CAs for client certificates.
    pub client_ca: Option<PathBuf>,
    pub min_version: Version,
    /// TLS 1.2 cipher suites by their Go names; empty for all secure ones.
    pub cipher_suites: Vec<String>,
}

pub struct Tls {
    settings: Settings,
    config: Reloaded<Arc<rustls::ServerConfig>>,
}

impl Tls {
    pub fn new(settings: Settings) -> Result<Tls> {
        let pair = settings.pair.iter().flat_map(|(certificate, key)| [certificate, key]);
        let files = pair.chain(&settings.client_ca).cloned().collect();
        let config = Reloaded::new(files, Duration::ZERO, || settings.config())?;
        Ok(Tls { settings, config })
    }

    /// The acceptor for the next connection.
    pub fn acceptor(&mut self) -> TlsAcceptor {
        self.config.newest(|| self.settings.config()).clone().into()
    }
}

impl Settings {
    fn config(&self) -> Result<Arc<rustls::ServerConfig>> {
        let pair =
            self.pair.as_ref().filter(|(certificate, _)| !self.pair_is_requested || certificate.exists());
        let (certificate, key) = match pair {
            Some((certificate, key)) => {
                (Pem::read("--tls-cert-file", certificate)?, Pem::read("--tls-private-key-file", key)?)
            }
            None => {
                let names = self.names.clone();
                let made = private_key::self_signed(names).context("making a certificate")?;
                let key = Pem::new("a new key", made.signing_key.serialize_pem());
                (Pem::new("a new certificate", made.cert.pem()), key)
            }
        };
        let identity = SingleCertAndKey::from(private_key::tls::load(&certificate, &key)?);

        let provider = Arc::new(transport::tls::provider(&self.cipher_suites).context("cipher suites")?);
        let builder = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(self.min_version.and_later())?;
        let builder = match &self.client_ca {
            Some(path) => {
                let reading = || format!("reading {}", path.display());
                let bundle = std::fs::read(path).with_context(reading)?;
                let authorities = x509::Authorities::from_pem(&bundle).with_context(reading)?;
                builder.with_client_cert_verifier(Arc::new(x509::ClientVerifier::trusting(authorities)))
            }
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(identity));
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_requested_certificate_may_be_missing_at_startup() {
        let missing = || Some(("/does/not/exist".into(), "/does/not/exist".into()));
        let requested = Settings { pair: missing(), pair_is_requested: true, ..Settings::default() };
        assert!(Tls::new(requested).is_ok());
        assert!(Tls::new(Settings { pair: missing(), ..Settings::default() }).is_err());
    }

    #[test]
    fn renewed_certificates_are_used() {
        let directory = tempfile::tempdir().unwrap();
        let (certificate, key) = (directory.path().join("crt"), directory.path().join("key"));
        let write = |seconds: u64| {
            fixtures::Certificate::for_hosts(&["a"]).write(&certificate, &key);
            let time = std::time::UNIX_EPOCH + Duration::from_secs(seconds);
            std::fs::File::open(&certificate).unwrap().set_modified(time).unwrap();
        };
        write(1);
        let settings = Settings { pair: Some((certificate.clone(), key.clone())), ..Settings::default() };
        let mut tls = Tls::new(settings).unwrap();
        let config = |acceptor: TlsAcceptor| Arc::as_ptr(acceptor.config());
        let first = config(tls.acceptor());
        assert_eq!(config(tls.acceptor()), first);
        write(2);
        assert_ne!(config(tls.acceptor()), first);
    }
}
