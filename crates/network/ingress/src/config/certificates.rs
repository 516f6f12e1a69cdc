//! TLS certificates, selected by SNI.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arc_swap::ArcSwap;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use private_key::tls::Pem;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::PrivateKeyDer;
use sha2::{Digest, Sha256};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::config::claims::Claims;
use crate::config::cluster_certificates::ClusterCertificate;
use crate::config::console;
use crate::config::settings::Settings;

/// On a Secret: the hash of `tls.crt` as Isopod issued it. With another certificate the Secret is its user's.
pub const ISSUED: &str = "ingress.isopod.local/acme-certificate";

#[derive(Debug)]
pub struct Certificate {
    pub key: Arc<CertifiedKey>,
    /// The host names it is for.
    pub names: Arc<[String]>,
    /// In seconds since 1970.
    pub expires: i64,
    /// Whether Isopod obtained it, and not a user.
    pub is_automatic: bool,
}

/// Why a Secret gives no certificate.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("it does not exist, or is not of type kubernetes.io/tls")]
    NoSecret,
    #[error("no {0}")]
    NoEntry(&'static str),
    #[error("tls.crt: {0}")]
    Malformed(x509_parser::nom::Err<x509_parser::error::X509Error>),
    #[error(transparent)]
    Unusable(#[from] private_key::tls::Error),
}

impl Certificate {
    pub fn of_secret(secret: &Secret) -> Result<Certificate, CertificateError> {
        let data = secret.data.as_ref();
        let read = |name: &'static str| {
            data.and_then(|d| d.get(name)).map(|b| b.0.as_slice()).ok_or(CertificateError::NoEntry(name))
        };
        let chain = read("tls.crt")?;
        let certificate = Certificate::of_pem(chain, read("tls.key")?)?;

        let issued = secret.metadata.annotations.as_ref().and_then(|all| all.get(ISSUED));
        Ok(Certificate { is_automatic: issued.is_some_and(|issued| *issued == hash(chain)), ..certificate })
    }

    pub fn of_pem(certificate: &[u8], key: &[u8]) -> Result<Certificate, CertificateError> {
        let key = private_key::tls::load(&Pem::new("tls.crt", certificate), &Pem::new("tls.key", key))?;
        let (_, parsed) = X509Certificate::from_der(&key.cert[0]).map_err(CertificateError::Malformed)?;

        let names = names(&parsed).into();
        let expires = parsed.validity().not_after.timestamp();
        Ok(Certificate { key, names, expires, is_automatic: false })
    }
}

/// SHA-256, in hexadecimal.
pub fn hash(certificate: &[u8]) -> String {
    hex::encode(Sha256::digest(certificate))
}

/// Whether a certificate with these names is for a host or wildcard.
pub fn has_name(names: &[String], host: &str) -> bool {
    let parent = host.split_once('.').map(|(_, parent)| parent);
    names.iter().any(|name| name == host || parent.is_some() && name.strip_prefix("*.") == parent)
}

/// The host names that a certificate is for, in lower case.
pub fn names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(alternatives)) = certificate.subject_alternative_name() else {
        let common = certificate.subject().iter_common_name().filter_map(|name| name.as_str().ok());
        return common.map(str::to_ascii_lowercase).collect();
    };
    let names = alternatives.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    names.collect()
}

/// A certificate that a namespace provides for a host or wildcard.
#[derive(Debug)]
struct Offer {
    namespace: String,
    key: Arc<CertifiedKey>,
    /// The certificate's own, which may lack the host.
    names: Arc<[String]>,
    expires: i64,
    is_automatic: bool,
}

/// The certificate for a host.
#[derive(Clone, Copy, Debug)]
pub enum Choice<'a> {
    OfNamespace(&'a Arc<CertifiedKey>),
    OfCluster(&'a ClusterCertificate),
}

/// The certificates of all namespaces, and whose is used for which host.
#[derive(Debug, Default)]
pub struct Certificates {
    /// By host; wildcards under their whole name.
    offers: HashMap<String, Vec<Offer>>,
    claims: Claims,
    settings: Settings,
    /// For each namespace, those whose Gateways it attaches routes to.
    trusted: HashMap<String, HashSet<String>>,
}

impl Certificates {
    pub fn new(claims: Claims, settings: Settings) -> Certificates {
        Certificates { claims, settings, ..Certificates::default() }
    }

    /// Whether a host is denied a shared certificate, since `acme-hosts` assigns it to another namespace than its
    /// owner. `name` is in lower case.
    pub fn is_withheld(&self, name: &str) -> bool {
        let cluster = &self.settings.cluster_certificates;
        let assignee = self.settings.acme_hosts.get(name);
        assignee.is_some_and(|assignee| self.claims.owner(name) != Some(assignee.as_str()))
            && (cluster.find(name).is_some() || cluster.is_server_name(name))
    }

    /// Why a server's name is left without a certificate although there is one for it. `name` is in lower case.
    pub fn refusal(&self, name: &str) -> Option<String> {
        let cluster = &self.settings.cluster_certificates;
        if !cluster.is_reserved_for_server(name) || self.find(name).is_some() {
            return None;
        }

        cluster.refusal(name).or_else(|| {
            let (_, offer) = self.offers_for(name).find(|(_, offer)| self.lends_server_name(name, offer))?;
            let why = cluster.why_reserved(name);
            Some(format!("{name} does not get the certificate of namespace {}: {why}", offer.namespace))
        })
    }

    /// The default certificate, for a handshake with this name or without one.
    pub fn default_for(&self, name: Option<&str>) -> Option<&Arc<CertifiedKey>> {
        let cluster = &self.settings.cluster_certificates;
        let name = name.map(|name| name.trim_end_matches('.').to_ascii_lowercase());
        let is_withheld =
            name.is_some_and(|name| self.is_withheld(&name) || cluster.is_reserved_for_server(&name));
        cluster.default_certificate().filter(|_| !is_withheld)?.key.as_ref()
    }

    /// Adds a certificate for `hosts`, or else for its own names. A namespace's first certificate for a host wins.
    pub fn add(&mut self, hosts: &[String], certificate: &Certificate, namespace: &str) {
        let hosts = if hosts.is_empty() { &certificate.names[..] } else { hosts };
        for host in hosts {
            let offers = self.offers.entry(host.to_ascii_lowercase()).or_default();
            if offers.iter().all(|offer| offer.namespace != namespace) {
                offers.push(Offer {
                    namespace: namespace.to_owned(),
                    key: certificate.key.clone(),
                    names: certificate.names.clone(),
                    expires: certificate.expires,
                    is_automatic: certificate.is_automatic,
                });
            }
        }
    }

    /// Lets the exclusive hosts of `namespace` be served with certificates of `provider` where it has none.
    pub fn trust(&mut self, namespace: &str, provider: &str) {
        self.trusted.entry(namespace.to_owned()).or_default().insert(provider.to_owned());
    }

    /// Adds the certificates of Gateways, after those that are there.
    pub fn extend(&mut self, others: Certificates) {
        for (host, offers) in others.offers {
            self.offers.entry(host).or_default().extend(offers);
        }
        self.trusted.extend(others.trusted);
    }

    /// The key and chain of what [`Certificates::choose`] gives now.
    pub fn find(&self, name: &str) -> Option<&Arc<CertifiedKey>> {
        match self.choose(name, Timestamp::now().as_second())? {
            Choice::OfNamespace(key) => Some(key),
            Choice::OfCluster(certificate) => certificate.key.as_ref(),
        }
    }

    /// The certificate that the host's owner provides, unless it is unfit and the cluster has one with the name. The
    /// cluster's goes before those of other namespaces. In a wildcard domain, it also replaces what Isopod has obtained
    /// for the single host, which may no longer be renewed.
    pub fn choose(&self, name: &str, now: i64) -> Option<Choice<'_>> {
        let name = name.to_ascii_lowercase();
        let offer = self.best_offer(&name);
        let shared = self.settings.cluster_certificates.find(&name).filter(|_| !self.is_withheld(&name));
        let Some(shared) = shared else {
            return offer.map(|offer| Choice::OfNamespace(&offer.key));
        };

        let is_preferred = |offer: &&Offer| {
            let is_owners = self.claims.owner(&name).is_none_or(|owner| self.is_trusted(owner, offer));
            let is_fit = has_name(&offer.names, &name) && now < offer.expires;
            let is_replaced =
                offer.is_automatic && shared.is_labelled && self.settings.wildcard_domain_of(&name).is_some();
            is_fit && (shared.expires <= now || is_owners && !is_replaced)
        };
        Some(
            offer
                .filter(is_preferred)
                .map_or(Choice::OfCluster(shared), |offer| Choice::OfNamespace(&offer.key)),
        )
    }

    fn is_trusted(&self, owner: &str, offer: &Offer) -> bool {
        offer.namespace == owner || self.trusted.get(owner).is_some_and(|all| all.contains(&offer.namespace))
    }

    /// Whether a namespace's certificate could give another namespace a trusted site at a server's name, without the
    /// administrator's consent. `name` is in lower case.
    fn lends_server_name(&self, name: &str, offer: &Offer) -> bool {
        let cluster = &self.settings.cluster_certificates;
        let is_guarded =
            cluster.is_server_name(name) && (cluster.is_reserved_for_server(name) || self.is_withheld(name));
        if !is_guarded || !has_name(&offer.names, name) {
            return false;
        }

        // Without a claim, any namespace's rule for all hosts gets the requests.
        let mut serving = self.claims.claimants(name);
        if self.settings.exclusive_hosts {
            serving.truncate(1);
        }
        // The hosts of routes are claimed in the name of their Gateway's namespace.
        let has_foreign_routes = self.trusted.iter().any(|(namespace, providers)| {
            *namespace != offer.namespace && providers.contains(&offer.namespace)
        });
        serving.is_empty()
            || serving.iter().any(|namespace| *namespace != offer.namespace)
            || has_foreign_routes
    }

    /// The offers for a host and for its wildcard, each with the name that it is offered for.
    fn offers_for(&self, name: &str) -> impl Iterator<Item = (&String, &Offer)> {
        let wildcard = name.split_once('.').map(|(_, parent)| format!("*.{parent}"));
        let lists = [Some(name), wildcard.as_deref()].map(|host| self.offers.get_key_value(host?));
        lists.into_iter().flatten().flat_map(|(host, offers)| offers.iter().map(move |offer| (host, offer)))
    }

    /// The offer of the host's owner. If that has none and hosts are shared, a wildcard, then that of the next
    /// namespace to claim the host, or else of any. `name` is in lower case.
    fn best_offer(&self, name: &str) -> Option<&Offer> {
        let claimants = self.claims.claimants(name);
        let exclusive_owner = claimants.first().copied().filter(|_| self.settings.exclusive_hosts);

        let is_usable = |offer: &Offer| {
            exclusive_owner.is_none_or(|owner| self.is_trusted(owner, offer))
                && !self.lends_server_name(name, offer)
                && (offer.namespace == console::NAMESPACE || !self.claims.is_consoles(name))
        };
        let precedence = |host: &str, offer: &Offer| {
            let place = claimants.iter().position(|namespace| *namespace == offer.namespace);
            // A wildcard for everybody goes before a stranger's certificate for this very host.
            let is_strangers = self.claims.other_owner(host, &[&offer.namespace]).is_some();
            (place != Some(0), place != Some(0) && is_strangers, place.unwrap_or(usize::MAX))
        };

        let usable = self.offers_for(name).filter(|(_, offer)| is_usable(offer));
        let best = usable.min_by_key(|(host, offer)| precedence(host, offer));
        best.map(|(_, offer)| offer)
    }
}

/// Selects the certificate for TLS handshakes. Certificates can be replaced without closing connections.
#[derive(Debug)]
pub struct Resolver {
    pub certificates: ArcSwap<Certificates>,
    /// A self-signed certificate for names that have none, unless there is a default certificate.
    fallback: Arc<CertifiedKey>,
}

impl Resolver {
    pub fn new() -> anyhow::Result<Resolver> {
        let own = private_key::self_signed(vec!["ingress.local".to_owned()])?;
        let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).map_err(anyhow::Error::msg)?;
        let fallback = CertifiedKey::from_der(
            vec![own.cert.der().clone()],
            key,
            &rustls::crypto::aws_lc_rs::default_provider(),
        )?;
        Ok(Resolver { certificates: ArcSwap::default(), fallback: Arc::new(fallback) })
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let certificates = self.certificates.load();
        let found = hello.server_name().and_then(|name| certificates.find(name));
        let found = found.or_else(|| certificates.default_for(hello.server_name()));
        Some(found.unwrap_or(&self.fallback).clone())
    }
}
