//! A certificate authority: its certificate and key, and certificate signing.

use std::time::Duration;

use anyhow::{Context as _, bail};
use jiff::Timestamp;
use rcgen::{KeyPair, SigningKey as _};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509::der::{self, extension, oid, positive, sequence, tlv};
use x509::{KeyKind, Request};
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Certificates are backdated by this much to tolerate clock skew; short-lived ones still get their full duration.
const BACKDATE: Duration = Duration::from_secs(5 * 60);
const SHORT: Duration = Duration::from_secs(8 * 3600);
const DURATION_MIN: Duration = Duration::from_secs(10 * 60);

pub struct Authority {
    subject: Vec<u8>,
    key_id: Vec<u8>,
    not_after: Timestamp,
    key: KeyPair,
    algorithm: Vec<u8>,
}

impl Authority {
    pub fn new(certificate_pem: &[u8], key_pem: &[u8]) -> anyhow::Result<Authority> {
        let der =
            CertificateDer::from_pem_slice(certificate_pem).context("the signing certificate is not PEM")?;
        let (_, certificate) = X509Certificate::from_der(&der).context("the signing certificate")?;
        let key_id = certificate.extensions().iter().find_map(|e| match e.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        });
        let key = private_key::parse(key_pem).context("the signing key")?;
        let algorithm = algorithm(&key)?;
        Ok(Authority {
            subject: certificate.subject().as_raw().to_vec(),
            key_id: key_id.unwrap_or_default(),
            not_after: Timestamp::from_second(certificate.validity().not_after.timestamp())?,
            key,
            algorithm,
        })
    }

    /// Issues a PEM certificate for a request and its usages, valid for the requested duration but at most `most`.
    pub fn sign(
        &self,
        request: &Request,
        usages: &[String],
        requested: Option<Duration>,
        most: Duration,
        now: Timestamp,
    ) -> anyhow::Result<Vec<u8>> {
        let lasting = requested
            .map_or(most, |requested| if requested > most { most } else { requested.max(DURATION_MIN) });
        let not_before = now - BACKDATE;
        // Short-lived certificates last as long as requested; for the others the duration includes the backdating.
        let not_after = if lasting < SHORT { now + lasting } else { not_before + lasting };
        let not_after = not_after.min(self.not_after);
        if not_after <= now {
            bail!("the signer has expired: NotAfter={}", self.not_after);
        }
        let mut serial = [0u8; 16];
        rand::fill(&mut serial);
        serial[0] &= 0x7f;
        let extensions: Vec<u8> = self.extensions(request, usages)?.concat();
        let tbs = sequence(&[
            &tlv(0xa0, &tlv(der::INTEGER, &[2])),
            &positive(&serial),
            &self.algorithm,
            &self.subject,
            &sequence(&[&der::time(not_before), &der::time(not_after)]),
            &request.subject.issued(),
            &request.public_key,
            &tlv(0xa3, &tlv(der::SEQUENCE, &extensions)),
        ]);
        let signature = self.key.sign(&tbs).context("signing")?;
        let signature = [&[0u8][..], &signature].concat();
        let certificate = sequence(&[&tbs, &self.algorithm, &tlv(der::BIT_STRING, &signature)]);
        Ok(pem(&certificate))
    }

    fn extensions(&self, request: &Request, usages: &[String]) -> anyhow::Result<Vec<Vec<u8>>> {
        let mut bits = 0u16;
        let mut extended: Vec<u8> = Vec::new();
        for usage in usages {
            match (key_usage(usage), extended_usage(usage)) {
                (Some(bit), _) => bits |= 1 << bit,
                (_, Some(id)) => extended.extend(oid(id)),
                _ => bail!("unrecognized usage values: [{usage:?}]"),
            }
        }
        let mut out = Vec::new();
        if bits != 0 {
            // The first usage is the highest bit of the first byte.
            let mut bytes = [(bits as u8).reverse_bits(), ((bits >> 8) as u8).reverse_bits()].to_vec();
            if bytes[1] == 0 {
                bytes.pop();
            }
            let unused = bytes.last().map_or(0, |b| b.trailing_zeros() as u8);
            bytes.insert(0, unused);
            out.push(extension(&[2, 5, 29, 15], true, &tlv(der::BIT_STRING, &bytes)));
        }
        if !extended.is_empty() {
            out.push(extension(&[2, 5, 29, 37], false, &tlv(der::SEQUENCE, &extended)));
        }
        out.push(extension(&[2, 5, 29, 19], true, &sequence(&[])));
        if !self.key_id.is_empty() {
            out.push(extension(&[2, 5, 29, 35], false, &sequence(&[&tlv(0x80, &self.key_id)])));
        }
        if let Some(names) = request.names.issued() {
            // RFC 5280: critical if they are all that names the holder.
            out.push(extension(&[2, 5, 29, 17], request.subject.issued() == sequence(&[]), &names));
        }
        Ok(out)
    }
}

fn pem(der: &[u8]) -> Vec<u8> {
    use base64::Engine;
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    let mut out = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in text.as_bytes().chunks(64) {
        out.push_str(&String::from_utf8_lossy(line));
        out.push('\n');
    }
    out.push_str("-----END CERTIFICATE-----\n");
    out.into_bytes()
}

/// The AlgorithmIdentifier of the signatures a key makes.
fn algorithm(key: &KeyPair) -> anyhow::Result<Vec<u8>> {
    let with_null = |id: &[u64]| sequence(&[&oid(id), &[0x05, 0x00]]);
    let plain = |id: &[u64]| sequence(&[&oid(id)]);
    Ok(match KeyKind::of(key)? {
        KeyKind::P256 => plain(&[1, 2, 840, 10045, 4, 3, 2]),
        KeyKind::P384 => plain(&[1, 2, 840, 10045, 4, 3, 3]),
        KeyKind::P521 => plain(&[1, 2, 840, 10045, 4, 3, 4]),
        KeyKind::Ed25519 => plain(&[1, 3, 101, 112]),
        KeyKind::Rsa { .. } => with_null(&[1, 2, 840, 113549, 1, 1, 11]),
    })
}

fn key_usage(usage: &str) -> Option<u32> {
    Some(match usage {
        "signing" | "digital signature" => 0,
        "content commitment" => 1,
        "key encipherment" => 2,
        "data encipherment" => 3,
        "key agreement" => 4,
        "cert sign" => 5,
        "crl sign" => 6,
        "encipher only" => 7,
        "decipher only" => 8,
        _ => return None,
    })
}

fn extended_usage(usage: &str) -> Option<&'static [u64]> {
    Some(match usage {
        "any" => &[2, 5, 29, 37, 0],
        "server auth" => &[1, 3, 6, 1, 5, 5, 7, 3, 1],
        "client auth" => &[1, 3, 6, 1, 5, 5, 7, 3, 2],
        "code signing" => &[1, 3, 6, 1, 5, 5, 7, 3, 3],
        "email protection" | "s/mime" => &[1, 3, 6, 1, 5, 5, 7, 3, 4],
        "ipsec end system" => &[1, 3, 6, 1, 5, 5, 7, 3, 5],
        "ipsec tunnel" => &[1, 3, 6, 1, 5, 5, 7, 3, 6],
        "ipsec user" => &[1, 3, 6, 1, 5, 5, 7, 3, 7],
        "timestamping" => &[1, 3, 6, 1, 5, 5, 7, 3, 8],
        "ocsp signing" => &[1, 3, 6, 1, 5, 5, 7, 3, 9],
        "microsoft sgc" => &[1, 3, 6, 1, 4, 1, 311, 10, 3, 3],
        "netscape sgc" => &[2, 16, 840, 1, 113730, 4, 1],
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::request::fits;
    use crate::certificates::{CLIENT_KUBELET, KUBELET_SERVING};
    use rcgen::{CertificateParams, DnType, SanType};

    fn request(common_name: &str, organizations: &[&str], names: Vec<SanType>) -> Request {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, common_name);
        for organization in organizations {
            params.distinguished_name.push(DnType::OrganizationName, *organization);
        }
        params.subject_alt_names = names;
        // No certificate gets these.
        params.distinguished_name.push(DnType::CustomDnType(vec![1, 3, 6, 1, 4, 1, 57683, 2]), "uid");
        params.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
        Request::parse(params.serialize_request(&key).unwrap().pem().unwrap().as_bytes()).unwrap()
    }

    fn usages(list: &[&str]) -> Vec<String> {
        list.iter().map(|u| (*u).to_owned()).collect()
    }

    #[test]
    fn issued_certificates_match_the_request() {
        let ca = fixtures::Certificate::ca("ca");
        let authority = Authority::new(ca.pem.as_bytes(), ca.key_pem.as_bytes()).unwrap();
        let name = SanType::DnsName("n.example.com".try_into().unwrap());
        let request = request("system:node:n", &["system:nodes"], vec![name]);
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let day = Duration::from_secs(24 * 3600);
        let usages = usages(&["digital signature", "key encipherment", "server auth"]);
        let pem = authority.sign(&request, &usages, Some(day * 400), day * 365, now).unwrap();
        let (_, block) = x509_parser::pem::parse_x509_pem(&pem).unwrap();
        let certificate = block.parse_x509().unwrap();
        assert_eq!(certificate.subject().to_string(), "O=system:nodes, CN=system:node:n");
        assert_eq!(certificate.issuer(), ca_subject(&ca.pem).subject());
        assert_eq!(certificate.validity().not_before.timestamp(), now.as_second() - 300);
        assert_eq!(certificate.validity().not_after.timestamp(), now.as_second() - 300 + 365 * 24 * 3600);
        let usage = certificate.key_usage().unwrap().unwrap().value;
        assert!(usage.digital_signature() && usage.key_encipherment() && !usage.key_cert_sign());
        let extended = certificate.extended_key_usage().unwrap().unwrap().value;
        assert!(extended.server_auth && !extended.client_auth);
        assert!(!certificate.is_ca());
        assert_eq!(certificate.subject_alternative_name().unwrap().unwrap().value.general_names.len(), 1);
        assert!(x509::is_signed_by(&certificate, &ca_subject(&ca.pem)));
        // A short-lived certificate gets the requested duration.
        let pem = authority.sign(&request, &usages, Some(Duration::from_secs(60)), day, now).unwrap();
        let (_, block) = x509_parser::pem::parse_x509_pem(&pem).unwrap();
        assert_eq!(block.parse_x509().unwrap().validity().not_after.timestamp(), now.as_second() + 600);
    }

    #[test]
    fn a_ca_may_have_any_kind_of_key() {
        let request = request("jane", &[], Vec::new());
        let day = Duration::from_secs(24 * 3600);

        for kind in
            [KeyKind::Rsa { bits: 2048 }, KeyKind::P256, KeyKind::P384, KeyKind::P521, KeyKind::Ed25519]
        {
            let key = kind.generate().unwrap();
            let ca = CertificateParams::default().self_signed(&key).unwrap().pem();
            let authority = Authority::new(ca.as_bytes(), key.serialize_pem().as_bytes()).unwrap();

            let pem =
                authority.sign(&request, &usages(&["client auth"]), None, day, Timestamp::now()).unwrap();

            let (_, block) = x509_parser::pem::parse_x509_pem(&pem).unwrap();
            assert!(x509::is_signed_by(&block.parse_x509().unwrap(), &ca_subject(&ca)), "{kind:?}");
        }
    }

    fn ca_subject(pem: &str) -> X509Certificate<'static> {
        let (_, block) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap();
        let block: &'static x509_parser::pem::Pem = Box::leak(Box::new(block));
        block.parse_x509().unwrap()
    }

    #[test]
    fn signers_accept_only_matching_requests() {
        let name = || vec![SanType::DnsName("n.example.com".try_into().unwrap())];
        let client = ["digital signature", "client auth"];
        let server = ["digital signature", "key encipherment", "server auth"];
        for (signer, common_name, organization, names, list, want) in [
            (CLIENT_KUBELET, "system:node:n", "system:nodes", vec![], &client[..], ""),
            (
                CLIENT_KUBELET,
                "n",
                "system:nodes",
                vec![],
                &client,
                "subject common name does not begin with system:node:",
            ),
            (
                CLIENT_KUBELET,
                "system:node:n",
                "other",
                vec![],
                &client,
                "subject organization is not system:nodes",
            ),
            (
                CLIENT_KUBELET,
                "system:node:n",
                "system:nodes",
                name(),
                &client,
                "DNS subjectAltNames are not allowed",
            ),
            (
                CLIENT_KUBELET,
                "system:node:n",
                "system:nodes",
                vec![],
                &server,
                "usages did not match [client auth digital signature key encipherment]",
            ),
            (KUBELET_SERVING, "system:node:n", "system:nodes", name(), &server, ""),
            (
                KUBELET_SERVING,
                "system:node:n",
                "system:nodes",
                vec![],
                &server,
                "DNS or IP subjectAltName is required",
            ),
            (super::super::CLIENT, "x", "y", vec![], &client, ""),
            (
                super::super::CLIENT,
                "x",
                "y",
                vec![],
                &server,
                "invalid usage for client certificate: server auth",
            ),
            (super::super::LEGACY, "x", "y", name(), &server, ""),
        ] {
            let got = fits(&request(common_name, &[organization], names), signer, &usages(list)).unwrap();
            assert_eq!(
                got.err().map(|e| e.to_string()).unwrap_or_default(),
                want,
                "{signer} {common_name} {organization}"
            );
        }
        assert!(fits(&request("x", &["y"], vec![]), "example.com/other", &[]).is_none());
    }
}
