//! The cluster's keys and certificates, generated once in the data directory: ECDSA P-256 throughout, files 0600.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SanType,
};
use time::{Duration, OffsetDateTime};

const CA_DAYS: i64 = 3650;
const LEAF_DAYS: i64 = 365;
/// Certificates that expire within this many days are renewed, at startup and while the server runs.
const RENEW_DAYS: i64 = 120;
/// After CA rotation: the new CA cross-signed by the old one, for clients that trust only the old one.
const CROSS_SIGNED_CA: &str = "ca-vouched.crt";

/// A certificate and its key in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Pair {
    pub certificate: String,
    pub key: String,
}

/// The PKI directory and its contents.
pub struct Pki {
    directory: PathBuf,
    ca: Pair,
    front_proxy_ca: Pair,
}

/// The subject, SANs and usages of a leaf certificate.
#[derive(Clone, Debug, Default)]
pub struct Subject<'a> {
    pub common_name: &'a str,
    pub organizations: &'a [&'a str],
    pub dns_names: &'a [String],
    pub addresses: &'a [IpAddr],
    pub server: bool,
    /// For a server that also authenticates as a client to its peers.
    pub peer: bool,
}

impl Pki {
    /// Opens `directory`, generating the CAs and the service account key if they are missing.
    pub fn open(directory: &Path) -> Result<Pki> {
        make_directory(directory)?;
        let ca = authority(directory, "ca", "isopod-ca")?;
        let front_proxy_ca = authority(directory, "front-proxy-ca", "isopod-front-proxy-ca")?;
        let pki = Pki { directory: directory.to_owned(), ca, front_proxy_ca };
        pki.service_account_key()?;
        Ok(pki)
    }

    pub fn ca_certificate(&self) -> &str {
        &self.ca.certificate
    }

    pub fn front_proxy_ca_certificate(&self) -> &str {
        &self.front_proxy_ca.certificate
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// The key that signs service account tokens.
    pub fn service_account_key(&self) -> Result<String> {
        let path = self.path("sa.key");
        if let Ok(pem) = std::fs::read_to_string(&path) {
            return Ok(pem);
        }
        let key = KeyPair::generate().context("generate the service account key")?;
        write_private(&self.path("sa.pub"), &key.public_key_pem())?;
        write_private(&path, &key.serialize_pem())?;
        Ok(key.serialize_pem())
    }

    /// The certificate `name`, signed by the cluster CA. Reissued if it is missing, about to expire, or lacks a
    /// requested name.
    pub fn leaf(&self, name: &str, subject: &Subject<'_>) -> Result<Pair> {
        self.leaf_of(&self.ca, name, subject)
    }

    pub fn front_proxy_client(&self) -> Result<Pair> {
        let subject = Subject { common_name: "front-proxy-client", ..Subject::default() };
        self.leaf_of(&self.front_proxy_ca, "front-proxy-client", &subject)
    }

    /// Ensures the store's peer certificate. Peers have a separate CA: every node has a certificate from the cluster
    /// CA, and no node may read the store.
    pub fn store_peer(&self, name: &str, address: IpAddr) -> Result<()> {
        let ca = authority(&self.directory, "etcd-ca", "isopod-etcd-ca")?;
        let (names, addresses) = ([name.to_owned()], [address]);
        let subject = Subject {
            common_name: name,
            dns_names: &names,
            addresses: &addresses,
            server: true,
            peer: true,
            ..Subject::default()
        };
        self.leaf_of(&ca, "etcd-peer", &subject).map(drop)
    }

    fn leaf_of(&self, ca: &Pair, name: &str, subject: &Subject<'_>) -> Result<Pair> {
        let (certificate_path, key_path) =
            (self.path(&format!("{name}.crt")), self.path(&format!("{name}.key")));
        if let (Ok(certificate), Ok(key)) =
            (std::fs::read_to_string(&certificate_path), std::fs::read_to_string(&key_path))
            && is_reusable(&certificate, subject)
        {
            return Ok(Pair { certificate, key });
        }
        let mut pair = sign(ca, subject).with_context(|| format!("issue the certificate {name}"))?;
        if ca.key == self.ca.key {
            pair.certificate += &std::fs::read_to_string(self.path(CROSS_SIGNED_CA)).unwrap_or_default();
        }
        write_private(&key_path, &pair.key)?;
        write_private(&certificate_path, &pair.certificate)?;
        Ok(pair)
    }
}

/// The files that all servers of a cluster share.
const SHARED: [&str; 9] = [
    "ca.crt",
    "ca.key",
    CROSS_SIGNED_CA,
    "front-proxy-ca.crt",
    "front-proxy-ca.key",
    "etcd-ca.crt",
    "etcd-ca.key",
    "sa.key",
    "sa.pub",
];

/// The shared files of a directory, by their names.
pub fn shared(directory: &Path) -> BTreeMap<String, String> {
    let read = |name: &str| Some((name.to_owned(), std::fs::read_to_string(directory.join(name)).ok()?));
    SHARED.into_iter().filter_map(read).collect()
}

/// Takes over the shared files of another server.
pub fn adopt(directory: &Path, files: &BTreeMap<String, String>) -> Result<()> {
    make_directory(directory)?;
    // Write the CA last: its presence marks the set as complete.
    for name in SHARED.into_iter().rev() {
        if let Some(text) = files.get(name) {
            write_private(&directory.join(name), text)?;
        }
    }
    Ok(())
}

/// Rotates the CA in `directory`. Certificates from the old CA stay valid, and clients that trust only the old CA
/// accept certificates from the new one.
pub fn replace_authority(directory: &Path) -> Result<()> {
    let old = authority(directory, "ca", "isopod-ca")?;
    let issuer = Issuer::from_ca_cert_pem(&old.certificate, KeyPair::from_pem(&old.key)?)?;
    let key = KeyPair::generate()?;
    // Verifiers find issuers by their names.
    let name = format!("isopod-ca-{}", OffsetDateTime::now_utc().unix_timestamp());
    let mut params = authority_params(&name);
    let own = params.self_signed(&key)?;
    params.use_authority_key_identifier_extension = true;
    let cross_signed = params.signed_by(&key, &issuer)?;
    write_private(&directory.join(CROSS_SIGNED_CA), &cross_signed.pem())?;
    write_private(&directory.join("ca.key"), &key.serialize_pem())?;
    write_private(&directory.join("ca.crt"), &format!("{}{}", own.pem(), old.certificate))
}

/// Creates a key directory that only its owner can access.
pub fn make_directory(directory: &Path) -> Result<()> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700);
    builder.create(directory).with_context(|| format!("create {}", directory.display()))
}

fn sign(ca: &Pair, subject: &Subject<'_>) -> Result<Pair> {
    let issuer = Issuer::from_ca_cert_pem(&ca.certificate, KeyPair::from_pem(&ca.key)?)?;
    let mut params = leaf_params(subject)?;
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    let certificate = params.signed_by(&key, &issuer)?;
    Ok(Pair { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// A self-signed serving certificate.
pub fn self_signed(common_name: &str, dns_names: &[String], addresses: &[IpAddr]) -> Result<Pair> {
    let subject = Subject { common_name, dns_names, addresses, server: true, ..Subject::default() };
    let key = KeyPair::generate()?;
    let certificate = leaf_params(&subject)?.self_signed(&key)?;
    Ok(Pair { certificate: certificate.pem(), key: key.serialize_pem() })
}

fn leaf_params(subject: &Subject<'_>) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    let mut name = DistinguishedName::new();
    for organization in subject.organizations {
        name.push(DnType::OrganizationName, *organization);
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
    validity(&mut params, LEAF_DAYS);
    Ok(params)
}

fn authority(directory: &Path, file: &str, common_name: &str) -> Result<Pair> {
    let (certificate_path, key_path) =
        (directory.join(format!("{file}.crt")), directory.join(format!("{file}.key")));
    if let (Ok(certificate), Ok(key)) =
        (std::fs::read_to_string(&certificate_path), std::fs::read_to_string(&key_path))
    {
        return Ok(Pair { certificate, key });
    }
    let key = KeyPair::generate()?;
    let certificate = authority_params(common_name)
        .self_signed(&key)
        .with_context(|| format!("create the CA {common_name}"))?;
    let pair = Pair { certificate: certificate.pem(), key: key.serialize_pem() };
    write_private(&key_path, &pair.key)?;
    write_private(&certificate_path, &pair.certificate)?;
    Ok(pair)
}

fn authority_params(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages =
        vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    validity(&mut params, CA_DAYS);
    params
}

fn validity(params: &mut CertificateParams, days: i64) {
    let now = OffsetDateTime::now_utc();
    // Some slack for clocks that lag.
    params.not_before = now - Duration::hours(1);
    params.not_after = now + Duration::days(days);
}

/// Whether a certificate has enough validity left and covers all requested names.
fn is_reusable(certificate: &str, subject: &Subject<'_>) -> bool {
    lasts(certificate, subject, Duration::days(RENEW_DAYS))
}

fn lasts(certificate: &str, subject: &Subject<'_>, at_least: Duration) -> bool {
    use x509_parser::prelude::*;
    let Ok((_, pem)) = parse_x509_pem(certificate.as_bytes()) else { return false };
    let Ok(parsed) = pem.parse_x509() else { return false };
    let Ok(extension) = parsed.subject_alternative_name() else { return false };
    let names = extension.map(|e| e.value.general_names.clone()).unwrap_or_default();
    let soon = OffsetDateTime::now_utc() + at_least;
    let common_name = parsed.subject().iter_common_name().next().and_then(|n| n.as_str().ok());
    parsed.validity().not_after.timestamp() > soon.unix_timestamp()
        && common_name == Some(subject.common_name)
        && subject.dns_names.iter().all(|d| names.contains(&GeneralName::DNSName(d)))
        && subject.addresses.iter().all(|a| match a {
            IpAddr::V4(a) => names.contains(&GeneralName::IPAddress(&a.octets())),
            IpAddr::V6(a) => names.contains(&GeneralName::IPAddress(&a.octets())),
        })
}

/// A certificate request and its new key, for a signer of the cluster.
pub fn request(subject: &Subject<'_>) -> Result<(String, String)> {
    let key = KeyPair::generate()?;
    let request = leaf_params(subject)?.serialize_request(&key)?;
    Ok((request.pem()?, key.serialize_pem()))
}

/// Whether a certificate is for this subject, and valid now.
pub fn names(certificate: &str, subject: &Subject<'_>) -> bool {
    lasts(certificate, subject, Duration::ZERO)
}

/// A certificate's expiry time.
pub fn expires(certificate: &str) -> Option<jiff::Timestamp> {
    validity_of(certificate).map(|(_, end)| end)
}

/// The time until a certificate should be renewed; zero if it is due. Renewals are spread over 60-80% of the lifetime,
/// so nodes that joined together do not renew together.
pub fn renew_in(certificate: &str) -> Option<std::time::Duration> {
    let (begin, end) = validity_of(certificate)?;
    let spread = certificate.bytes().fold(0u32, |sum, b| sum.wrapping_mul(31).wrapping_add(b.into())) % 1000;
    let lifetime = (end.as_second() - begin.as_second()) as f64;
    let at = begin.as_second() as f64 + lifetime * (0.6 + 0.2 * f64::from(spread) / 1000.0);
    let left = at - jiff::Timestamp::now().as_second() as f64;
    Some(std::time::Duration::from_secs_f64(left.max(0.0)))
}

fn validity_of(certificate: &str) -> Option<(jiff::Timestamp, jiff::Timestamp)> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(certificate.as_bytes()).ok()?;
    let parsed = pem.parse_x509().ok()?;
    let at = |time: x509_parser::time::ASN1Time| jiff::Timestamp::from_second(time.timestamp()).ok();
    Some((at(parsed.validity().not_before)?, at(parsed.validity().not_after)?))
}

/// Writes a file that only its owner can read, atomically.
pub fn write_private(path: &Path, contents: &str) -> Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)
        .with_context(|| format!("write {}", temporary.display()))?;
    file.write_all(contents.as_bytes())?;
    drop(file);
    std::fs::rename(&temporary, path).with_context(|| format!("write {}", path.display()))
}

/// A kubeconfig for one user with an embedded client certificate.
pub fn kubeconfig(server: &str, ca: &str, user: &str, pair: &Pair) -> String {
    use base64::Engine;
    let encode = |s: &str| base64::engine::general_purpose::STANDARD.encode(s);
    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n- name: isopod\n  cluster:\n    server: {server}\n    \
         certificate-authority-data: {}\ncontexts:\n- name: isopod\n  context:\n    cluster: isopod\n    user: {user}\n\
         current-context: isopod\nusers:\n- name: {user}\n  user:\n    client-certificate-data: {}\n    \
         client-key-data: {}\n",
        encode(ca),
        encode(&pair.certificate),
        encode(&pair.key)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaf_certificates_are_reused_until_a_san_is_missing() {
        let directory = std::env::temp_dir().join(format!("isopod-pki-{}", std::process::id()));
        let pki = Pki::open(&directory).unwrap();
        let one = ["localhost".to_owned()];
        let subject =
            Subject { common_name: "kube-apiserver", dns_names: &one, server: true, ..Subject::default() };
        let first = pki.leaf("apiserver", &subject).unwrap();
        assert_eq!(pki.leaf("apiserver", &subject).unwrap().certificate, first.certificate);
        let addresses = ["10.96.0.1".parse().unwrap()];
        let wider = Subject { addresses: &addresses, ..subject };
        let second = pki.leaf("apiserver", &wider).unwrap();
        assert_ne!(second.certificate, first.certificate);
        assert_eq!(Pki::open(&directory).unwrap().ca_certificate(), pki.ca_certificate());
        std::fs::remove_dir_all(&directory).unwrap();
    }

    /// Whether a serving certificate verifies against `authorities`.
    fn verifies(authorities: &str, chain: &str) -> bool {
        use rustls::pki_types::pem::PemObject;
        use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
        let read = |pem: &str| -> Vec<CertificateDer<'static>> {
            CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().unwrap()
        };
        let mut roots = rustls::RootCertStore::empty();
        read(authorities).into_iter().for_each(|certificate| roots.add(certificate).unwrap());
        let provider = std::sync::Arc::new(rustls::crypto::ring::default_provider());
        let verifier = rustls::client::WebPkiServerVerifier::builder_with_provider(roots.into(), provider)
            .build()
            .unwrap();
        let (chain, name) = (read(chain), ServerName::try_from("localhost").unwrap());
        use rustls::client::danger::ServerCertVerifier;
        verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now()).is_ok()
    }

    #[test]
    fn certificates_verify_across_ca_rotation() {
        let directory = std::env::temp_dir().join(format!("isopod-authority-{}", std::process::id()));
        let names = ["localhost".to_owned()];
        let subject =
            Subject { common_name: "kube-apiserver", dns_names: &names, server: true, ..Subject::default() };
        let pki = Pki::open(&directory).unwrap();
        let (old, before) = (pki.ca_certificate().to_owned(), pki.leaf("before", &subject).unwrap());
        replace_authority(&directory).unwrap();
        let pki = Pki::open(&directory).unwrap();
        let (new, after) = (pki.ca_certificate().to_owned(), pki.leaf("after", &subject).unwrap());
        std::fs::remove_dir_all(&directory).unwrap();
        assert!(new.ends_with(&old) && new != old);
        for (authorities, chain) in [(&old, &before), (&old, &after), (&new, &before), (&new, &after)] {
            assert!(verifies(authorities, &chain.certificate));
        }
        let only_new = new.strip_suffix(&old).unwrap();
        assert!(verifies(only_new, &after.certificate) && !verifies(only_new, &before.certificate));
    }
}
