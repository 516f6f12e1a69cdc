//! The cluster's certificate authorities: how they are created, renewed and succeeded.
//!
//! An authority's `.crt` file is a bundle of all CAs that are trusted; the first belongs to the `.key` file and signs.

use anyhow::{Context, Result, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use time::OffsetDateTime;
use x509::KeyKind;

use super::certificate::{self, Pair, blocks, is_signed_by, public_key};
use super::files::{CLIENT_CA, Changes, Locked};
use super::random_text;

const CA_DAYS: i64 = 3650;
/// The cluster CA that servers already trust, and that does not sign yet.
pub(super) const NEXT: &str = "ca-next.crt";
/// Each cluster CA signed by its predecessor, newest first, for clients that trust only an older one.
pub const VOUCHED: &str = "ca-vouched.crt";
/// The signing CA signed by each predecessor that is further back than verifiers follow [`VOUCHED`].
pub(super) const SHORTCUTS: &str = "ca-shortcuts.crt";
/// The keys of earlier cluster CAs that are still trusted, newest first, with which [`SHORTCUTS`] are signed.
pub(super) const PREVIOUS_KEYS: &str = "ca-previous.key";
/// rustls follows chains of at most six intermediate certificates.
const LINKS_FOLLOWED: usize = 6;
/// How many predecessors vouch for a CA at most.
const VOUCHERS_MAX: usize = 32;
/// The most PEM text that they add to a server's chain, at two certificates each. rustls reads 64 KB of a chain.
const VOUCHED_BYTES_MAX: usize = 56_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authority {
    Cluster,
    FrontProxy,
    /// Of the store's members. It is separate because every node has a certificate from the cluster CA, and no node may
    /// read the store.
    Store,
}

impl Authority {
    fn stem(self) -> &'static str {
        match self {
            Authority::Cluster => "ca",
            Authority::FrontProxy => "front-proxy-ca",
            Authority::Store => "etcd-ca",
        }
    }

    pub fn certificate_file(self) -> String {
        format!("{}.crt", self.stem())
    }

    pub(super) fn key_file(self) -> String {
        format!("{}.key", self.stem())
    }

    fn changes(self, pair: &Pair) -> Changes {
        [(self.certificate_file(), Some(pair.certificate.clone())), (self.key_file(), Some(pair.key.clone()))]
            .into()
    }

    /// Whether either of its files is there.
    pub fn exists(self, directory: &Locked) -> Result<bool> {
        Ok(directory.read(&self.certificate_file())?.or(directory.read(&self.key_file())?).is_some())
    }

    /// The files of a new authority.
    pub(super) fn create(self) -> Result<Changes> {
        Ok(self.changes(&self_signed(&format!("isopod-{}", self.stem()), &KeyPair::generate()?)?))
    }

    /// Reads the bundle and the key. A certificate that is not valid by this machine's clock, or expires soon, gets a
    /// successor with the same name and key, so that everything it signed stays valid.
    pub(super) fn load(self, directory: &Locked) -> Result<Pair> {
        let file = self.certificate_file();
        let key = directory.require(&self.key_file())?;
        private_key::parse(&key).with_context(|| {
            format!(
                "cannot use {}. If it is damaged, copy it back from another server or from a snapshot",
                directory.path(&self.key_file()).display()
            )
        })?;

        let mut pair = Pair { certificate: directory.require(&file)?, key };
        ensure!(
            pair.matches(),
            "{} is not the key of {}, or one of them is damaged. Copy both back from another server or from a snapshot",
            directory.path(&self.key_file()).display(),
            directory.path(&file).display()
        );

        let is_own =
            |name: &String| name.starts_with("isopod-") && is_signed_by(&pair.certificate, &pair.certificate);
        if !certificate::is_fresh(&pair.certificate)
            && let Some(name) = certificate::common_name(&pair.certificate).filter(is_own)
        {
            let renewed = params(&name).self_signed(&private_key::parse(&pair.key)?)?;
            pair.certificate.insert_str(0, &renewed.pem());
            directory.commit(&self.changes(&pair))?;
            tracing::info!(file, "renewed the certificate of a CA, which keeps its key");
        }
        Ok(pair)
    }

    /// The kind of the key that signs.
    pub fn key_kind(self, directory: &Locked) -> Result<KeyKind> {
        Ok(KeyKind::of(&private_key::parse(self.load(directory)?.key)?)?)
    }

    /// A new CA to follow this one, whose key is of the kind `present`. It takes seconds for RSA.
    ///
    /// The new key is of the same kind, because clients may know no other, except that P-256 gives way to the default
    /// curve. Verifiers find issuers by their names, so the new CA has a name of its own.
    pub fn successor(self, present: KeyKind) -> Result<Pair> {
        let key = match present {
            KeyKind::P256 => KeyPair::generate()?,
            other => other.generate()?,
        };
        self_signed(&format!("isopod-{}-{}", self.stem(), random_text(8)), &key)
    }

    /// The first step of a rotation: `next` is trusted.
    pub fn trust(self, directory: &Locked, next: &Pair) -> Result<Changes> {
        let change = match self {
            // Not in the bundle, which tokens pin: a rotation that is interrupted here leaves nothing in it.
            Authority::Cluster => (NEXT.to_owned(), next.certificate.clone()),
            _ => (
                self.certificate_file(),
                blocks(&self.load(directory)?.certificate).concat() + &next.certificate,
            ),
        };
        Ok([(change.0, Some(change.1))].into())
    }

    /// The second step: `next` signs. Its predecessors stay trusted.
    pub fn promote(self, directory: &Locked, next: &Pair) -> Result<Changes> {
        let old = self.load(directory)?;
        let mut bundle = blocks(&old.certificate);
        bundle.retain(|certificate| *certificate != next.certificate);
        let certificate = next.certificate.clone() + &bundle.concat();
        let mut changes = self.changes(&Pair { certificate, key: next.key.clone() });
        if self == Authority::Cluster {
            changes.extend(vouch(directory, &old, next)?);
        }
        Ok(changes)
    }

    /// The third step: only the CA that signs is trusted. `None` if that is so already.
    pub fn drop_others(self, directory: &Locked) -> Result<Option<Changes>> {
        let pair = self.load(directory)?;
        let (own, others): (Vec<String>, Vec<String>) = blocks(&pair.certificate)
            .into_iter()
            .partition(|block| public_key(block) == public_key(&pair.certificate));
        let mut changes = self.changes(&Pair { certificate: own.concat(), ..pair });
        let mut has_others = !others.is_empty();
        if self == Authority::Cluster {
            has_others |= directory.read(CLIENT_CA)?.is_some();
            // What the old CAs vouched for stays: running pods may know no other CA.
            changes.extend([NEXT, PREVIOUS_KEYS, CLIENT_CA].map(|name| (name.to_owned(), None)));
        }
        Ok(has_others.then_some(changes))
    }
}

/// The files by which clients that trust only an earlier cluster CA accept certificates from `next`.
fn vouch(directory: &Locked, old: &Pair, next: &Pair) -> Result<Changes> {
    let trusted = blocks(&old.certificate);
    let mut links = blocks(&directory.read(VOUCHED)?.unwrap_or_default());
    links.retain(|link| trusted.iter().any(|ca| is_signed_by(link, ca)));
    links.insert(0, cross_sign(next, old)?);
    let vouchers = VOUCHERS_MAX.min(VOUCHED_BYTES_MAX / (2 * links[0].len()));
    links.truncate(vouchers);

    let keys =
        private_key::parse(&old.key)?.serialize_pem() + &directory.read(PREVIOUS_KEYS)?.unwrap_or_default();
    let keys = blocks(&keys).into_iter().take(vouchers).collect::<String>();
    let mut shortcuts = String::new();
    for key in blocks(&keys).into_iter().skip(LINKS_FOLLOWED) {
        let mut pairs = trusted.iter().map(|ca| Pair { certificate: ca.clone(), key: key.clone() });
        if let Some(earlier) = pairs.find(Pair::matches) {
            shortcuts += &cross_sign(next, &earlier)?;
        }
    }

    let files = [
        (NEXT, None),
        (VOUCHED, Some(links.concat())),
        (SHORTCUTS, (!shortcuts.is_empty()).then_some(shortcuts)),
        (PREVIOUS_KEYS, Some(keys)),
    ];
    Ok(files.map(|(name, text)| (name.to_owned(), text)).into())
}

fn cross_sign(new: &Pair, by: &Pair) -> Result<String> {
    let mut params = params(&certificate::common_name(&new.certificate).context("the new CA has no name")?);
    params.use_authority_key_identifier_extension = true;
    Ok(params.signed_by(&private_key::parse(&new.key)?, &issuer(by)?)?.pem())
}

pub(super) fn issuer(ca: &Pair) -> Result<Issuer<'static, KeyPair>> {
    Ok(Issuer::from_ca_cert_pem(&ca.certificate, private_key::parse(&ca.key)?)?)
}

fn self_signed(common_name: &str, key: &KeyPair) -> Result<Pair> {
    let certificate =
        params(common_name).self_signed(key).with_context(|| format!("create the CA {common_name}"))?;
    Ok(Pair { certificate: certificate.pem(), key: key.serialize_pem() })
}

pub(super) fn params(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages =
        vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // By default it is derived from the key, which several certificates of a CA share.
    params.serial_number = Some(rand::random::<u64>().into());
    // A clock that is ahead must not make a CA that nobody accepts yet.
    params.not_before = OffsetDateTime::UNIX_EPOCH;
    params.not_after = certificate::in_days(CA_DAYS);
    params
}
