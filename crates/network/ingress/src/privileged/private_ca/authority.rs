//! The private CA's key and certificate, their stored form, and the certificates that it signs. No I/O.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};
use time::OffsetDateTime;
use x509_parser::extensions::GeneralName;

use crate::config::certificates::Certificate;
use crate::privileged::issuing::wanted::hash;

/// The name of the CA's Secret in `kube-system`.
pub const SECRET: &str = "isopod-private-ca";
/// The confined proxy is shown no Secret of this type.
pub const SECRET_TYPE: &str = "isopod.local/private-ca";

const DAY: i64 = 24 * 60 * 60;
const CA_LIFETIME: i64 = 3650 * DAY;
pub const SITE_LIFETIME: i64 = 90 * DAY;
/// For clients whose clocks are behind.
const BACKDATING: i64 = 60 * 60;

/// All times are in seconds since 1970.
pub struct Authority {
    key: KeyPair,
    /// In PEM.
    pub certificate: String,
    /// What the certificate is limited to.
    pub domains: BTreeSet<String>,
    expires: i64,
}

fn parameters(hosts: &[String], subject: &str, now: i64, lifetime: i64) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject);
    // The default follows from the key, which the CA keeps for its next certificate.
    params.serial_number = Some(rand::random::<[u8; 16]>().to_vec().into());
    params.not_before = OffsetDateTime::from_unix_timestamp(now - BACKDATING)?;
    params.not_after = OffsetDateTime::from_unix_timestamp(now + lifetime)?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    Ok(params)
}

fn name_of(key: &KeyPair) -> String {
    format!("Isopod private CA {}", &hash(key.public_key_raw())[..16])
}

impl Authority {
    /// A CA for `domains`. It keeps the key and name of an `earlier` one, so that clients which trust that one go on
    /// accepting the hosts within its domains.
    pub fn new(earlier: Option<Authority>, domains: &BTreeSet<String>, now: i64) -> Result<Authority> {
        ensure!(!domains.is_empty(), "a CA without domains would not be limited");
        let key = earlier.map_or_else(KeyPair::generate, |earlier| Ok(earlier.key))?;

        let mut params = parameters(&[], &name_of(&key), now, CA_LIFETIME)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        // A kind of name that the constraints do not mention is not limited.
        let all_addresses = [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])];
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: domains.iter().cloned().map(GeneralSubtree::DnsName).collect(),
            excluded_subtrees: all_addresses.map(GeneralSubtree::IpAddress).into(),
        });

        let certificate = params.self_signed(&key)?.pem();
        Ok(Authority { key, certificate, domains: domains.clone(), expires: now + CA_LIFETIME })
    }

    pub fn read(secret: &Secret) -> Result<Authority> {
        Authority::parse(secret).with_context(|| {
            format!("the Secret kube-system/{SECRET} is unusable; restore it, or delete it to get a new CA")
        })
    }

    fn parse(secret: &Secret) -> Result<Authority> {
        ensure!(secret.type_.as_deref() == Some(SECRET_TYPE), "its type is not {SECRET_TYPE}");
        let entry = |name: &str| -> Result<String> {
            let bytes = secret.data.as_ref().and_then(|data| data.get(name));
            Ok(String::from_utf8(bytes.with_context(|| format!("it has no {name}"))?.0.clone())?)
        };
        let certificate = entry("tls.crt")?;
        let key = entry("tls.key")?;
        let pair = Certificate::of_pem(certificate.as_bytes(), key.as_bytes())?;

        let (_, parsed) = x509_parser::parse_x509_certificate(pair.key.end_entity_cert()?)?;
        let constraints = parsed.name_constraints()?.context("its certificate has no name constraints")?;
        let permitted = constraints.value.permitted_subtrees.iter().flatten();
        let domains = permitted.filter_map(|subtree| match subtree.base {
            GeneralName::DNSName(name) => Some(name.to_owned()),
            _ => None,
        });
        Ok(Authority {
            key: private_key::parse(&key)?,
            certificate,
            domains: domains.collect(),
            expires: parsed.validity().not_after.timestamp(),
        })
    }

    pub fn write(&self, secret: &mut Secret) {
        secret.metadata.name = Some(SECRET.to_owned());
        secret.type_ = Some(SECRET_TYPE.to_owned());

        let data = secret.data.get_or_insert_default();
        data.insert("tls.crt".to_owned(), ByteString(self.certificate.clone().into()));
        data.insert("tls.key".to_owned(), ByteString(self.key.serialize_pem().into()));
    }

    /// Differs for each key.
    pub fn name(&self) -> String {
        name_of(&self.key)
    }

    /// Whether the certificate is for exactly these domains, and outlasts one that is signed now.
    pub fn is_current(&self, domains: &BTreeSet<String>, now: i64) -> bool {
        self.domains == *domains && now + SITE_LIFETIME < self.expires
    }

    /// A certificate for `hosts` and its new key, both in PEM.
    pub fn sign(&self, hosts: &[String], now: i64) -> Result<(String, String)> {
        let mut params = parameters(hosts, "Isopod site", now, SITE_LIFETIME)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;

        let key = KeyPair::generate()?;
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, &self.key)?;
        Ok((params.signed_by(&key, &issuer)?.pem(), key.serialize_pem()))
    }
}
