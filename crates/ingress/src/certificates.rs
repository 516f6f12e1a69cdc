//! TLS certificates, selected by SNI.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use k8s_openapi::api::core::v1::Secret;
use rustls::crypto::ring;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

#[derive(Debug)]
pub struct Certificate {
    key: Arc<CertifiedKey>,
    /// The host names it is for.
    names: Vec<String>,
}

impl Certificate {
    pub fn of_secret(secret: &Secret) -> Result<Certificate, String> {
        let data = secret.data.as_ref();
        let read =
            |name: &str| data.and_then(|d| d.get(name)).map(|b| b.0.as_slice()).ok_or(format!("no {name}"));
        Certificate::of_pem(read("tls.crt")?, read("tls.key")?)
    }

    pub fn of_pem(certificate: &[u8], key: &[u8]) -> Result<Certificate, String> {
        let chain: Result<Vec<CertificateDer<'static>>, _> =
            CertificateDer::pem_slice_iter(certificate).collect();
        let chain = chain.map_err(|e| format!("tls.crt: {e}"))?;
        let Some(first) = chain.first() else { return Err("tls.crt has no certificate".into()) };
        let names = names(first);
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|e| format!("tls.key: {e}"))?;
        let key = CertifiedKey::from_der(chain, key, &ring::default_provider()).map_err(|e| e.to_string())?;
        Ok(Certificate { key: Arc::new(key), names })
    }
}

fn names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return vec![] };
    let Ok(Some(alternatives)) = parsed.subject_alternative_name() else { return vec![] };
    let names = alternatives.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    names.collect()
}

/// By host; wildcards under their whole name.
#[derive(Debug, Default)]
pub struct Certificates(HashMap<String, Arc<CertifiedKey>>);

impl Certificates {
    /// Adds a certificate for `hosts`, or else for its own names. The first certificate for a host wins.
    pub fn add(&mut self, hosts: &[String], certificate: &Certificate) {
        let hosts = if hosts.is_empty() { &certificate.names } else { hosts };
        for host in hosts {
            self.0.entry(host.to_ascii_lowercase()).or_insert_with(|| certificate.key.clone());
        }
    }

    /// Merges `others`, for the hosts that have no certificate yet.
    pub fn extend(&mut self, others: Certificates) {
        for (host, key) in others.0 {
            self.0.entry(host).or_insert(key);
        }
    }

    fn find(&self, name: &str) -> Option<&Arc<CertifiedKey>> {
        let name = name.to_ascii_lowercase();
        self.0.get(&name).or_else(|| self.0.get(&format!("*.{}", name.split_once('.')?.1)))
    }
}

/// Selects the certificate for TLS handshakes. Certificates can be replaced without closing connections.
#[derive(Debug)]
pub struct Resolver {
    pub certificates: ArcSwap<Certificates>,
    /// A self-signed certificate for names that have none.
    fallback: Arc<CertifiedKey>,
}

impl Resolver {
    pub fn new() -> anyhow::Result<Resolver> {
        let own = rcgen::generate_simple_self_signed(vec!["ingress.local".to_owned()])?;
        let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).map_err(anyhow::Error::msg)?;
        let fallback = CertifiedKey::from_der(vec![own.cert.der().clone()], key, &ring::default_provider())?;
        Ok(Resolver { certificates: ArcSwap::default(), fallback: Arc::new(fallback) })
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let certificates = self.certificates.load();
        let found = hello.server_name().and_then(|name| certificates.find(name));
        Some(found.unwrap_or(&self.fallback).clone())
    }
}
