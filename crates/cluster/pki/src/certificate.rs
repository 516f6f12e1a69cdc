//! Makes and reads certificates.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, SanType,
};
use time::{Duration, OffsetDateTime};
use x509_parser::prelude::{GeneralName, X509Certificate, parse_x509_pem};

const LEAF_DAYS: i64 = 365;
/// Certificates that expire within this time are renewed, at startup and while the server runs.
const RENEW_BEFORE: Duration = Duration::days(120);
/// The start of 2026. A clock before that is wrong, as on a board without a battery.
const EARLIEST: Duration = Duration::seconds(1_767_225_600);

/// A certificate and its key in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Pair {
    pub certificate: String,
    pub key: String,
}

impl Pair {
    /// Whether the key is that of the first certificate.
    pub fn matches(&self) -> bool {
        let own = private_key::parse(&self.key).ok().map(|key| key.public_key_raw().to_vec());
        own.is_some() && own == public_key(&self.certificate)
    }
}

/// The subject, SANs and usages of a leaf certificate.
#[derive(Clone, Debug, Default)]
pub struct Subject<'a> {
    pub common_name: &'a str,
    /// At most two.
    pub organizations: &'a [&'a str],
    pub dns_names: &'a [String],
    pub addresses: &'a [IpAddr],
    pub server: bool,
    /// For a server that also authenticates as a client to its peers.
    pub peer: bool,
}

#[cfg(test)]
thread_local! {
    /// By how much the clock of a test is wrong.
    pub(super) static SKEW: std::cell::Cell<Duration> = const { std::cell::Cell::new(Duration::ZERO) };
}

pub(super) fn now() -> OffsetDateTime {
    let now = OffsetDateTime::now_utc();
    #[cfg(test)]
    let now = now + SKEW.get();
    now
}

/// Whether a clock that shows this time may be right.
pub fn is_plausible(time: jiff::Timestamp) -> bool {
    time.as_second() >= EARLIEST.whole_seconds()
}

/// The end of a lifetime that begins now, or at the earliest time that it can be.
pub(super) fn in_days(days: i64) -> OffsetDateTime {
    now().max(OffsetDateTime::UNIX_EPOCH + EARLIEST) + Duration::days(days)
}

pub(super) fn leaf_params(subject: &Subject<'_>) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    let mut name = DistinguishedName::new();
    // rcgen keeps one value of each type, so the second organization goes by its number.
    let types = [DnType::OrganizationName, DnType::CustomDnType(vec![2, 5, 4, 10])];
    ensure!(subject.organizations.len() <= types.len(), "a certificate has at most two organizations");
    for (kind, organization) in types.into_iter().zip(subject.organizations) {
        name.push(kind, *organization);
    }

    name.push(DnType::CommonName, subject.common_name);
    params.distinguished_name = name;
    for dns in subject.dns_names {
        params.subject_alt_names.push(SanType::DnsName(dns.as_str().try_into()?));
    }

    for address in subject.addresses {
        params.subject_alt_names.push(SanType::IpAddress(*address));
    }

    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    if subject.server {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }

    if !subject.server || subject.peer {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    }

    // Some slack for clocks that lag.
    params.not_before = (now() - Duration::hours(1)).max(OffsetDateTime::UNIX_EPOCH);
    params.not_after = in_days(LEAF_DAYS);
    Ok(params)
}

/// A self-signed serving certificate.
pub fn self_signed(common_name: &str, dns_names: &[String], addresses: &[IpAddr]) -> Result<Pair> {
    let subject = Subject { common_name, dns_names, addresses, server: true, ..Subject::default() };
    let key = KeyPair::generate()?;
    let certificate = leaf_params(&subject)?.self_signed(&key)?;
    Ok(Pair { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// A certificate request and its new key, for a signer of the cluster.
pub fn request(subject: &Subject<'_>) -> Result<(String, String)> {
    let key = KeyPair::generate()?.serialize_pem();
    Ok((request_with(subject, &key)?, key))
}

/// A certificate request for an existing key.
pub fn request_with(subject: &Subject<'_>, key: &str) -> Result<String> {
    Ok(leaf_params(subject)?.serialize_request(&private_key::parse(key)?)?.pem()?)
}

/// The PEM blocks of a bundle, each with its line end.
pub fn blocks(bundle: &str) -> Vec<String> {
    let mut blocks = Vec::new();
    let mut block = String::new();
    for line in bundle.lines().map(str::trim) {
        if line.starts_with("-----BEGIN ") {
            block.clear();
        }
        block.extend([line, "\n"]);
        if line.starts_with("-----END ") {
            blocks.push(std::mem::take(&mut block));
        }
    }
    blocks
}

/// Looks at the first certificate of a PEM text.
fn inspect<T>(pem: &str, look: impl FnOnce(&X509Certificate<'_>) -> Option<T>) -> Option<T> {
    let (_, pem) = parse_x509_pem(pem.as_bytes()).ok()?;
    look(&pem.parse_x509().ok()?)
}

/// The host names in a certificate, in their order; none if it cannot be parsed.
pub fn dns_names(certificate: &str) -> Vec<String> {
    let names = inspect(certificate, |parsed| {
        let extension = parsed.subject_alternative_name().ok()??;
        let names = extension.value.general_names.iter().filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        });
        Some(names.collect())
    });
    names.unwrap_or_default()
}

pub fn public_key(certificate: &str) -> Option<Vec<u8>> {
    inspect(certificate, |parsed| Some(parsed.public_key().subject_public_key.data.to_vec()))
}

/// The hexadecimal SHA-256 of the first certificate.
pub fn fingerprint(certificate: &str) -> Option<String> {
    let (_, pem) = parse_x509_pem(certificate.as_bytes()).ok()?;
    Some(crate::fingerprint(&pem.contents))
}

/// Identifies the key of the first certificate. A CA keeps it when its certificate is renewed.
pub fn key_id(bundle: &str) -> String {
    crate::fingerprint(&public_key(bundle).unwrap_or_default())
}

pub fn common_name(certificate: &str) -> Option<String> {
    inspect(certificate, |parsed| Some(parsed.subject().iter_common_name().next()?.as_str().ok()?.to_owned()))
}

pub(super) fn organizations(certificate: &str) -> Option<Vec<String>> {
    inspect(certificate, |parsed| {
        parsed.subject().iter_organization().map(|name| name.as_str().ok().map(str::to_owned)).collect()
    })
}

/// Whether the first certificate of `authority` signed the first of `certificate`.
pub fn is_signed_by(certificate: &str, authority: &str) -> bool {
    inspect(certificate, |parsed| inspect(authority, |ca| Some(x509::is_signed_by(parsed, ca)))) == Some(true)
}

/// Whether a certificate is valid now and not due for renewal.
pub(super) fn is_fresh(certificate: &str) -> bool {
    validity(certificate).is_some_and(|(begin, end)| {
        begin.as_second() <= now().unix_timestamp()
            && end.as_second() > (now() + RENEW_BEFORE).unix_timestamp()
    })
}

/// Whether a certificate is for this subject, and has not expired.
pub fn names(certificate: &str, subject: &Subject<'_>) -> bool {
    let covers = |parsed: &X509Certificate<'_>| {
        let extension = parsed.subject_alternative_name().ok()?;
        let names = extension.map(|e| e.value.general_names.clone()).unwrap_or_default();
        Some(
            parsed.validity().not_after.timestamp() > now().unix_timestamp()
                && subject.dns_names.iter().all(|d| names.contains(&GeneralName::DNSName(d)))
                && subject.addresses.iter().all(|a| match a {
                    IpAddr::V4(a) => names.contains(&GeneralName::IPAddress(&a.octets())),
                    IpAddr::V6(a) => names.contains(&GeneralName::IPAddress(&a.octets())),
                }),
        )
    };

    common_name(certificate).as_deref() == Some(subject.common_name)
        && inspect(certificate, covers) == Some(true)
}

/// A certificate's expiry time.
pub fn expires(certificate: &str) -> Option<jiff::Timestamp> {
    validity(certificate).map(|(_, end)| end)
}

/// The time until a certificate should be renewed; zero if it is due. Renewals are spread over 60-80% of the lifetime,
/// so nodes that joined together do not renew together.
pub fn renew_in(certificate: &str) -> Option<std::time::Duration> {
    let (begin, end) = validity(certificate)?;
    let spread = certificate.bytes().fold(0u32, |sum, b| sum.wrapping_mul(31).wrapping_add(b.into())) % 1000;
    let lifetime = (end.as_second() - begin.as_second()) as f64;
    let at = begin.as_second() as f64 + lifetime * (0.6 + 0.2 * f64::from(spread) / 1000.0);
    let left = at - jiff::Timestamp::now().as_second() as f64;
    Some(std::time::Duration::from_secs_f64(left.max(0.0)))
}

/// From when and until when a certificate is valid.
pub fn validity(certificate: &str) -> Option<(jiff::Timestamp, jiff::Timestamp)> {
    let at = |time: x509_parser::time::ASN1Time| jiff::Timestamp::from_second(time.timestamp()).ok();
    inspect(certificate, |parsed| Some((at(parsed.validity().not_before)?, at(parsed.validity().not_after)?)))
}
