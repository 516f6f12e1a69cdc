//! Certificates that are replaced while the server runs: connections that begin afterwards use the new one.

use std::sync::Arc;

use anyhow::Context;
use parking_lot::RwLock;
use private_key::tls::Pem;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// A certificate that the server presents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certificate {
    /// The serving certificate.
    Serving,
    /// The client certificate for kubelets.
    KubeletClient,
    /// The front-proxy client certificate for extension servers.
    ProxyClient,
}

/// A certificate chain with its key.
#[derive(Debug)]
pub struct Renewable(RwLock<Arc<CertifiedKey>>);

impl Renewable {
    /// `chain` and `key` are PEM.
    pub fn new(chain: &[u8], key: &[u8]) -> anyhow::Result<Arc<Renewable>> {
        Ok(Arc::new(Renewable(RwLock::new(read(chain, key)?))))
    }

    pub fn current(&self) -> Arc<CertifiedKey> {
        self.0.read().clone()
    }

    pub fn renew(&self, chain: &[u8], key: &[u8]) -> anyhow::Result<()> {
        *self.0.write() = read(chain, key)?;
        Ok(())
    }
}

fn read(chain: &[u8], key: &[u8]) -> anyhow::Result<Arc<CertifiedKey>> {
    Ok(private_key::tls::load(&Pem::new("the certificate", chain), &Pem::new("the key", key))?)
}

/// A certificate served for its SNI names.
#[derive(Clone, Debug)]
pub struct NamedCertificate {
    /// In lower case; `*.` stands for one label.
    names: Vec<String>,
    certificate: Arc<CertifiedKey>,
}

impl NamedCertificate {
    /// If `names` is `None`, the certificate's own names are used.
    pub fn new(chain: &[u8], key: &[u8], names: Option<Vec<String>>) -> anyhow::Result<NamedCertificate> {
        let certificate = read(chain, key)?;
        let names = match names {
            Some(names) => names,
            None => names_of(certificate.end_entity_cert()?)?,
        };
        Ok(NamedCertificate { names, certificate })
    }

    fn is_for(&self, name: &str) -> bool {
        let any = name.split_once('.').map(|(_, domain)| format!("*.{domain}"));
        self.names.iter().any(|own| *own == name || Some(own) == any.as_ref())
    }
}

fn names_of(certificate: &CertificateDer<'_>) -> anyhow::Result<Vec<String>> {
    let (_, parsed) = X509Certificate::from_der(certificate).context("the certificate")?;
    let names = parsed.subject_alternative_name()?.map(|e| e.value.general_names.clone()).unwrap_or_default();
    let names = names.into_iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_lowercase()),
        _ => None,
    });
    Ok(names.collect())
}

/// Chooses a certificate by SNI.
#[derive(Debug)]
pub struct ByName {
    pub named: Vec<NamedCertificate>,
    pub others: Arc<Renewable>,
}

impl ResolvesServerCert for ByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name().map(str::to_lowercase);
        let named = name.and_then(|name| self.named.iter().find(|certificate| certificate.is_for(&name)));
        named
            .map(|named| named.certificate.clone())
            .or_else(|| ResolvesServerCert::resolve(&*self.others, hello))
    }
}

impl ResolvesServerCert for Renewable {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_for_its_own_names_unless_others_are_given() {
        let fixtures::Certificate { pem: chain, key_pem: key, .. } =
            fixtures::Certificate::for_hosts(&["a.example", "*.b.example"]);
        let own = NamedCertificate::new(chain.as_bytes(), key.as_bytes(), None).unwrap();
        let given =
            NamedCertificate::new(chain.as_bytes(), key.as_bytes(), Some(vec!["c.example".to_owned()]));
        let given = given.unwrap();
        for (name, by_own, by_given) in [
            ("a.example", true, false),
            ("x.b.example", true, false),
            ("b.example", false, false),
            ("x.y.b.example", false, false),
            ("c.example", false, true),
        ] {
            assert_eq!((own.is_for(name), given.is_for(name)), (by_own, by_given), "{name}");
        }
    }
}
