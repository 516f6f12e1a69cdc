//! The private CA's key and certificate, their stored form, and the certificates that it signs. No I/O.
//!
//! One key has up to two certificates with the same name, and a client that trusts either accepts a site within that
//! certificate's domains. The narrow one has exactly the administrator's list. Nodes trust it for registries. The wide
//! one adds the reserved domains, and is for devices.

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

use crate::config::certificates::{Certificate, hash};
use crate::config::private_names::{CA_SECRET, PrivateNames, RESERVED_DOMAINS, is_in_domain};

/// What the name of each CA begins with.
pub const NAME_PREFIX: &str = "Isopod private CA ";
/// The confined proxy is shown no Secret of this type.
pub const SECRET_TYPE: &str = "isopod.local/private-ca";
/// The entry of the Secret with the certificate that includes the reserved domains.
const WIDE_ENTRY: &str = "devices.crt";

const DAY: i64 = 24 * 60 * 60;
const CA_LIFETIME: i64 = 3650 * DAY;
pub const SITE_LIFETIME: i64 = 90 * DAY;
/// For clients whose clocks are behind.
const BACKDATING: i64 = 60 * 60;

/// A self-signed certificate of the CA. All times are in seconds since 1970.
#[derive(Clone)]
pub struct Root {
    pub pem: String,
    /// What it is limited to.
    pub domains: BTreeSet<String>,
    expires: i64,
}

/// The CA's key and certificates.
pub struct Authority {
    key: KeyPair,
    /// While no domains are listed, it stays as it is.
    pub narrow: Root,
    /// The certificate that also covers the reserved domains. For a CA that was stored with only the narrow one, this
    /// is `None` until the administrator widens the CA.
    wide: Option<Root>,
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
    format!("{NAME_PREFIX}{}", &hash(key.public_key_raw())[..16])
}

/// The reserved domains, and the listed ones outside them. So listing a reserved name does not change the result.
fn with_reserved(listed: &BTreeSet<String>) -> BTreeSet<String> {
    let is_public = |name: &&String| !RESERVED_DOMAINS.iter().any(|domain| is_in_domain(name, domain));
    listed.iter().filter(is_public).cloned().chain(RESERVED_DOMAINS.map(str::to_owned)).collect()
}

impl Root {
    fn new(key: &KeyPair, domains: BTreeSet<String>, now: i64) -> Result<Root> {
        ensure!(!domains.is_empty(), "a CA without domains would not be limited");

        let mut params = parameters(&[], &name_of(key), now, CA_LIFETIME)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        // A kind of name that the constraints do not mention is not limited.
        let all_addresses = [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])];
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: domains.iter().cloned().map(GeneralSubtree::DnsName).collect(),
            excluded_subtrees: all_addresses.map(GeneralSubtree::IpAddress).into(),
        });

        Ok(Root { pem: params.self_signed(key)?.pem(), domains, expires: now + CA_LIFETIME })
    }

    fn parse(pem: String, key: &str) -> Result<Root> {
        let pair = Certificate::of_pem(pem.as_bytes(), key.as_bytes())?;
        let (_, parsed) = x509_parser::parse_x509_certificate(pair.key.end_entity_cert()?)?;
        let constraints = parsed.name_constraints()?.context("its certificate has no name constraints")?;

        let permitted = constraints.value.permitted_subtrees.iter().flatten();
        let domains = permitted.filter_map(|subtree| match subtree.base {
            GeneralName::DNSName(name) => Some(name.to_owned()),
            _ => None,
        });
        Ok(Root { pem, domains: domains.collect(), expires: pair.expires })
    }
}

impl Authority {
    /// A CA with a new key, which devices trust for the reserved domains and the `listed` ones.
    pub fn new(listed: &BTreeSet<String>, now: i64) -> Result<Authority> {
        let key = KeyPair::generate()?;
        let wide = Root::new(&key, with_reserved(listed), now)?;
        let narrow = if listed.is_empty() { wide.clone() } else { Root::new(&key, listed.clone(), now)? };
        Ok(Authority { key, narrow, wide: Some(wide) })
    }

    /// Replaces the certificates that have other domains than `names` need, or that would expire before a site's.
    /// Returns whether there were any. The key stays, so devices go on trusting the sites that they have trusted.
    pub fn update(&mut self, names: &PrivateNames, now: i64) -> Result<bool> {
        // Both are renewed together, so that one notice of the expiry is enough.
        let is_old = self.wide.iter().chain([&self.narrow]).any(|root| root.expires <= now + SITE_LIFETIME);
        let mut has_changed = false;

        let domains = if names.listed.is_empty() { &self.narrow.domains } else { &names.listed };
        if is_old || *domains != self.narrow.domains {
            self.narrow = Root::new(&self.key, domains.clone(), now)?;
            has_changed = true;
        }

        let domains = with_reserved(&names.listed);
        if self.wide.as_ref().map_or(names.reserved, |wide| is_old || wide.domains != domains) {
            self.wide = Some(Root::new(&self.key, domains, now)?);
            has_changed = true;
        }
        Ok(has_changed)
    }

    pub fn read(secret: &Secret) -> Result<Authority> {
        Authority::parse(secret).with_context(|| {
            format!(
                "the Secret kube-system/{CA_SECRET} is unusable; restore it, or delete it to get a new CA"
            )
        })
    }

    fn parse(secret: &Secret) -> Result<Authority> {
        ensure!(secret.type_.as_deref() == Some(SECRET_TYPE), "its type is not {SECRET_TYPE}");
        let entry = |name: &str| {
            let bytes = secret.data.as_ref()?.get(name)?;
            Some(String::from_utf8_lossy(&bytes.0).into_owned())
        };

        let key = entry("tls.key").context("it has no tls.key")?;
        let narrow = Root::parse(entry("tls.crt").context("it has no tls.crt")?, &key)?;
        let wide = entry(WIDE_ENTRY).map(|pem| Root::parse(pem, &key)).transpose().context(WIDE_ENTRY)?;
        Ok(Authority { key: private_key::parse(&key)?, narrow, wide })
    }

    pub fn write(&self, secret: &mut Secret) {
        secret.metadata.name = Some(CA_SECRET.to_owned());
        secret.type_ = Some(SECRET_TYPE.to_owned());

        let data = secret.data.get_or_insert_default();
        data.insert("tls.crt".to_owned(), ByteString(self.narrow.pem.clone().into()));
        data.insert("tls.key".to_owned(), ByteString(self.key.serialize_pem().into()));
        data.extend(self.wide.clone().map(|wide| (WIDE_ENTRY.to_owned(), ByteString(wide.pem.into()))));
    }

    /// Differs for each key.
    pub fn name(&self) -> String {
        name_of(&self.key)
    }

    /// The certificate that devices import.
    pub fn for_devices(&self) -> &Root {
        self.wide.as_ref().unwrap_or(&self.narrow)
    }

    /// A certificate for `hosts` and its new key, both in PEM.
    pub fn sign(&self, hosts: &[String], now: i64) -> Result<(String, String)> {
        let mut params = parameters(hosts, "Isopod site", now, SITE_LIFETIME)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;

        let key = KeyPair::generate()?;
        let issuer = Issuer::from_ca_cert_pem(&self.narrow.pem, &self.key)?;
        Ok((params.signed_by(&key, &issuer)?.pem(), key.serialize_pem()))
    }
}
