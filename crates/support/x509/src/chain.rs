//! Whether a certificate leads to a trusted CA, by Go's rules.
//!
//! The TLS library's verifier refuses what `openssl x509 -req` (version 1) and `openssl req -x509` (a CA as its own
//! client) make, and accepts a CA that has expired or may not sign. It is asked only about name constraints.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{DistinguishedName, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::FromDer;
use x509_parser::x509::X509Version;

use crate::Error;
use crate::signature::{self, Algorithm, Strength};

/// The most intermediate certificates in a chain.
const INTERMEDIATES_MAX: usize = 8;
/// The most signatures checked for one peer, who chooses the certificates to search.
const SIGNATURES_MAX: usize = 32;

/// What a certificate is presented for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Client,
    Server,
}

/// Trusted CAs.
#[derive(Clone, Debug)]
pub struct Authorities(Vec<CertificateDer<'static>>);

pub(crate) fn parsed(certificate: &[u8]) -> Result<X509Certificate<'_>, Error> {
    match X509Certificate::from_der(certificate) {
        Ok(([], parsed)) => Ok(parsed),
        _ => Err(Error::Malformed("certificate")),
    }
}

impl Authorities {
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Result<Authorities, Error> {
        certificates.first().ok_or(Error::NoCertificate)?;
        certificates.iter().try_for_each(|certificate| parsed(certificate).map(drop))?;
        Ok(Authorities(certificates))
    }

    pub fn from_pem(bundle: &[u8]) -> Result<Authorities, Error> {
        let certificates = CertificateDer::pem_slice_iter(bundle).collect::<Result<_, _>>();
        Authorities::new(certificates.map_err(|_| Error::Malformed("PEM"))?)
    }

    pub(crate) fn certificates(&self) -> impl Iterator<Item = X509Certificate<'_>> {
        self.0.iter().filter_map(|certificate| parsed(certificate).ok())
    }

    /// Their names, by which a TLS client chooses among its certificates.
    pub fn subjects(&self) -> Vec<DistinguishedName> {
        self.certificates().map(|certificate| certificate.subject().as_raw().to_vec().into()).collect()
    }

    /// Verifies a certificate at the Unix time `now`, and returns when the first certificate of its chain expires. A
    /// server's name is not checked.
    pub fn verify(
        &self,
        leaf: &[u8],
        intermediates: &[impl AsRef<[u8]>],
        purpose: Purpose,
        now: i64,
    ) -> Result<i64, Error> {
        let leaf = parsed(leaf)?;
        check(&leaf, purpose, now)?;
        let usable = |certificate| parsed(certificate).ok().filter(|c| check(c, purpose, now).is_ok());
        let trusted: Vec<_> = self.0.iter().map(|c| c.as_ref()).filter_map(usable).collect();
        let between: Vec<_> = intermediates.iter().map(|c| c.as_ref()).filter_map(usable).collect();
        let mut search = Search { trusted: &trusted, between: &between, chain: vec![&leaf], signatures: 0 };
        if !trusted.iter().any(|one| one.as_raw() == leaf.as_raw()) && !search.completes() {
            return Err(Error::UnknownAuthority);
        }
        let chain = search.chain;
        if chain[1..].iter().any(|issuer| !matches!(issuer.name_constraints(), Ok(None))) {
            obeys_constraints(&chain, purpose, now).ok_or(Error::NameConstraint)?;
        }
        if !has_required_policy(&chain[..chain.len() - 1]) {
            return Err(Error::Policy);
        }
        Ok(chain.iter().map(|c| c.validity().not_after.timestamp()).min().unwrap_or(now))
    }
}

/// What holds for every certificate of a chain by itself.
fn check(certificate: &X509Certificate<'_>, purpose: Purpose, now: i64) -> Result<(), Error> {
    let validity = certificate.validity();
    if now < validity.not_before.timestamp() || now > validity.not_after.timestamp() {
        return Err(Error::Expired);
    }
    if certificate.raw_serial().first().is_none_or(|first| first & 0x80 != 0) {
        return Err(Error::Malformed("serial number"));
    }
    let mut seen = HashSet::new();
    for extension in certificate.extensions() {
        if certificate.version() != X509Version::V3 || !seen.insert(extension.oid.as_bytes()) {
            return Err(Error::Malformed("extensions"));
        }
        // Below 2.5.29: key usage, alternative names, basic, name and policy constraints, revocation lists, policies, purposes.
        let known = matches!(extension.oid.as_bytes(), [0x55, 29, 15 | 17 | 19 | 30 | 31 | 32 | 36 | 37]);
        match extension.parsed_extension() {
            ParsedExtension::ParseError { .. } if known => return Err(Error::Malformed("extensions")),
            ParsedExtension::ExtendedKeyUsage(usage) => {
                let serves = match purpose {
                    Purpose::Client => usage.client_auth,
                    Purpose::Server => usage.server_auth,
                };
                if !serves && !usage.any {
                    return Err(Error::WrongUsage);
                }
            }
            _ if extension.critical && !known => return Err(Error::CriticalExtension),
            _ => {}
        }
    }
    Ok(())
}

/// Whether all certificates below the trusted one, leaf first, share a policy, if one of them requires that. Mappings of
/// policies and limits on "any policy" are not evaluated, so a chain that has them shares none.
fn has_required_policy(chain: &[&X509Certificate<'_>]) -> bool {
    const ANY: &[u8] = &[0x55, 29, 32, 0];
    let mut required = false;
    // `None` while all policies are possible.
    let mut shared: Option<Vec<&[u8]>> = None;
    for (below, certificate) in chain.iter().enumerate() {
        let mut own: Vec<&[u8]> = Vec::new();
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::CertificatePolicies(all) => {
                    own.extend(all.iter().map(|p| p.policy_id.as_bytes()))
                }
                ParsedExtension::PolicyConstraints(constraints) => {
                    required |=
                        constraints.require_explicit_policy.is_some_and(|after| after as usize <= below);
                }
                ParsedExtension::PolicyMappings(_) | ParsedExtension::InhibitAnyPolicy(_) => {
                    shared = Some(Vec::new())
                }
                _ => {}
            }
        }
        if !own.contains(&ANY) {
            own.retain(|policy| shared.as_ref().is_none_or(|shared| shared.contains(policy)));
            shared = Some(own);
        }
    }
    !required || shared.is_none_or(|shared| !shared.is_empty())
}

struct Search<'s, 'a> {
    trusted: &'s [X509Certificate<'a>],
    between: &'s [X509Certificate<'a>],
    /// From the leaf upwards.
    chain: Vec<&'s X509Certificate<'a>>,
    signatures: usize,
}

impl Search<'_, '_> {
    /// Extends the chain to a trusted CA, if that is possible.
    fn completes(&mut self) -> bool {
        let (trusted, between) = (self.trusted, self.between);
        for issuer in trusted {
            // A certificate of version 1 cannot say that it is a CA; trusting it does.
            if (issuer.is_ca() || issuer.version() == X509Version::V1) && self.signed_last(issuer) {
                self.chain.push(issuer);
                return true;
            }
        }
        for issuer in between {
            let fresh = !self.chain.iter().any(|known| known.as_raw() == issuer.as_raw());
            if self.chain.len() <= INTERMEDIATES_MAX && fresh && issuer.is_ca() && self.signed_last(issuer) {
                self.chain.push(issuer);
                if self.completes() {
                    return true;
                }
                self.chain.pop();
            }
        }
        false
    }

    /// Whether `issuer` signed the chain's last certificate, and was allowed to.
    fn signed_last(&mut self, issuer: &X509Certificate<'_>) -> bool {
        let below = self.chain.len() - 1;
        let last = self.chain[below];
        let longest = issuer.basic_constraints().ok().flatten().and_then(|c| c.value.path_len_constraint);
        let may = issuer.subject().as_raw() == last.issuer().as_raw()
            && longest.is_none_or(|longest| below <= longest as usize)
            && issuer.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
            && last.signature_algorithm == last.tbs_certificate.signature;
        if !may || self.signatures == SIGNATURES_MAX {
            return false;
        }
        self.signatures += 1;
        let (signed, signature) = (last.tbs_certificate.as_ref(), &last.signature_value.data);
        Algorithm::named(&last.signature_algorithm)
            .and_then(|algorithm| {
                signature::verify(issuer.public_key(), algorithm, Strength::Current, signed, signature)
            })
            .is_ok()
    }
}

/// Has the TLS library verify a chain in which an issuer has name constraints.
fn obeys_constraints(chain: &[&X509Certificate<'_>], purpose: Purpose, now: i64) -> Option<()> {
    let chain: Vec<CertificateDer<'_>> = chain.iter().map(|c| c.as_raw().into()).collect();
    let [leaf, between @ .., root] = &chain[..] else { return None };
    let mut roots = RootCertStore::empty();
    roots.add(root.clone()).ok()?;
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now.try_into().ok()?));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    match purpose {
        Purpose::Client => {
            let verifier =
                WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build().ok()?;
            verifier.verify_client_cert(leaf, between, now).ok().map(drop)
        }
        Purpose::Server => {
            let (leaf, all) =
                (ParsedCertificate::try_from(leaf).ok()?, provider.signature_verification_algorithms.all);
            verify_server_cert_signed_by_trust_anchor(&leaf, &roots, between, now, all).ok()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::der::{self, extension, oid, sequence, tlv};
    use crate::testing::{Holder, Key, NOW, ca};

    fn verify(root: &Holder, chain: &[&Holder]) -> Result<i64, Error> {
        let between: Vec<&[u8]> = chain[1..].iter().map(|holder| &holder.certificate[..]).collect();
        let authorities = Authorities::new(vec![root.certificate.clone().into()]).unwrap();
        authorities.verify(&chain[0].certificate, &between, Purpose::Client, NOW)
    }

    fn purposes(id: &[u64]) -> Vec<u8> {
        extension(&[2, 5, 29, 37], false, &sequence(&[&oid(id)]))
    }

    const CLIENT: &[u64] = &[1, 3, 6, 1, 5, 5, 7, 3, 2];
    const SERVER: &[u64] = &[1, 3, 6, 1, 5, 5, 7, 3, 1];

    #[test]
    fn leaves_are_judged_as_go_judges_them() {
        let root = Holder::root("root", Key::p256(), &[ca(None)], 100);
        let unknown = |critical| extension(&[1, 2, 3], critical, &sequence(&[]));
        for (what, extensions, lasts, want) in [
            ("version 1", vec![], 10, Ok(NOW + 10)),
            ("outlives its CA", vec![purposes(CLIENT)], 1000, Ok(NOW + 100)),
            ("any purpose", vec![purposes(&[2, 5, 29, 37, 0])], 10, Ok(NOW + 10)),
            ("a CA", vec![ca(None), unknown(false)], 10, Ok(NOW + 10)),
            ("expired", vec![], -1, Err(Error::Expired)),
            ("a server's", vec![purposes(SERVER)], 10, Err(Error::WrongUsage)),
            ("not understood", vec![unknown(true)], 10, Err(Error::CriticalExtension)),
            ("twice", vec![purposes(CLIENT), purposes(CLIENT)], 10, Err(Error::Malformed("extensions"))),
        ] {
            assert_eq!(
                verify(&root, &[&root.issue("leaf", Key::p256(), &extensions, lasts)]),
                want,
                "{what}"
            );
        }
        assert_eq!(verify(&root, &[&root]), Ok(NOW + 100));
        let namesake = Holder::root("root", Key::p256(), &[ca(None)], 100);
        let forged = namesake.issue("leaf", Key::p256(), &[], 10);
        assert_eq!(verify(&root, &[&forged, &namesake]), Err(Error::UnknownAuthority));
    }

    #[test]
    fn only_valid_cas_issue() {
        let signs_no_certificates = extension(&[2, 5, 29, 15], true, &tlv(der::BIT_STRING, &[7, 0x80]));
        let no_ca = extension(&[2, 5, 29, 19], true, &sequence(&[]));
        let top = Holder::root("top", Key::p256(), &[ca(None)], 100);
        for (what, extensions, lasts, as_root, as_intermediate) in [
            ("a CA", vec![ca(Some(0))], 10, true, true),
            ("version 1", vec![], 10, true, false),
            ("expired", vec![ca(None)], -1, false, false),
            ("no CA", vec![no_ca], 10, false, false),
            ("a client", vec![purposes(CLIENT)], 10, false, false),
            ("for servers", vec![ca(None), purposes(SERVER)], 10, false, false),
            ("for signatures", vec![ca(None), signs_no_certificates], 10, false, false),
        ] {
            let issuer = top.issue("issuer", Key::p256(), &extensions, lasts);
            let leaf = issuer.issue("leaf", Key::p256(), &[], 10);
            let got = (verify(&issuer, &[&leaf]).is_ok(), verify(&top, &[&leaf, &issuer]).is_ok());
            assert_eq!(got, (as_root, as_intermediate), "{what}");
        }
    }

    #[test]
    fn constraints_of_issuers_hold() {
        let root = Holder::root("root", Key::p256(), &[ca(Some(0))], 100);
        let middle = root.issue("middle", Key::p256(), &[ca(None)], 100);
        let leaf = middle.issue("leaf", Key::p256(), &[], 10);
        assert_eq!(verify(&root, &[&leaf, &middle]), Err(Error::UnknownAuthority));

        let dns = |name: &str| sequence(&[&tlv(0x82, name.as_bytes())]);
        let within = extension(&[2, 5, 29, 30], true, &sequence(&[&tlv(0xa0, &dns("example.com"))]));
        let root = Holder::root("root", Key::p256(), &[ca(None), within], 100);
        for (name, want) in [("a.example.com", Ok(NOW + 10)), ("example.org", Err(Error::NameConstraint))] {
            let leaf = root.issue("leaf", Key::p256(), &[extension(&[2, 5, 29, 17], false, &dns(name))], 10);
            assert_eq!(verify(&root, &[&leaf]), want, "{name}");
        }
    }

    #[test]
    fn a_ca_may_have_a_p521_key() {
        let [root, namesake] = [(); 2].map(|()| Holder::root("root", Key::p521(), &[ca(None)], 100));
        let leaf = root.issue("leaf", Key::p256(), &[], 10);
        assert_eq!(verify(&root, &[&leaf]), Ok(NOW + 10));
        assert_eq!(verify(&namesake, &[&leaf]), Err(Error::UnknownAuthority));
    }

    #[test]
    fn a_policy_that_an_issuer_requires_must_hold_for_the_whole_chain() {
        let policy = |id: &[u64]| extension(&[2, 5, 29, 32], false, &sequence(&[&sequence(&[&oid(id)])]));
        let (a, b, any) = (policy(&[1, 2, 3]), policy(&[1, 2, 4]), policy(&[2, 5, 29, 32, 0]));
        let root = Holder::root("root", Key::p256(), &[ca(None)], 100);
        for (after, of_issuer, of_leaf, holds) in [
            (0, &a, Some(&a), true),
            (0, &any, Some(&b), true),
            (0, &a, Some(&b), false),
            (1, &a, None, false),
            (2, &a, None, true),
        ] {
            for critical in [false, true] {
                let requires = extension(&[2, 5, 29, 36], critical, &sequence(&[&tlv(0x80, &[after])]));
                let middle = root.issue("middle", Key::p256(), &[ca(None), requires, of_issuer.clone()], 100);
                let leaf = middle.issue("leaf", Key::p256(), &Vec::from_iter(of_leaf.cloned()), 10);
                assert_eq!(verify(&root, &[&leaf, &middle]).err(), (!holds).then_some(Error::Policy));
            }
        }
    }

    #[test]
    fn a_negative_serial_number_is_refused() {
        let root = Holder::root("root", Key::p256(), &[ca(None)], 100);
        let mut leaf = root.issue("leaf", Key::p256(), &[], 10);
        let mut content = parsed(&leaf.certificate).unwrap().tbs_certificate.as_ref().to_vec();
        let serial = content.windows(3).position(|bytes| bytes == [2, 1, 1]).unwrap();
        content[serial + 2] = 0xff;
        leaf.certificate = root.key.signed(&content);
        assert_eq!(verify(&root, &[&leaf]), Err(Error::Malformed("serial number")));
    }
}
