//! Client certificates: common name → user, organizations → groups.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use apimachinery::clock::Clock;
use apimachinery::object::Encoded;
use apimachinery::user::UserInfo;
use parking_lot::Mutex;
use rustls::DistinguishedName;
use x509::{Authorities, Purpose, Subject};

use crate::metrics::{Families, Timer};

/// How many verified leaves are cached; the cache is cleared when it is full.
const CACHE_ENTRIES_MAX: usize = 4096;
/// The key in a user's `extra` that identifies the credential.
pub(super) const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
/// What precedes a certificate's fingerprint in the value of [`CREDENTIAL_ID`].
pub(super) const FINGERPRINT_PREFIX: &str = "X509SHA256=";

/// The subjects of the certificates in CA bundles.
pub fn subjects<'a>(bundles: impl Iterator<Item = &'a [u8]>) -> Vec<DistinguishedName> {
    // Invalid bundles are reported where they are used for verification.
    bundles.flat_map(Authorities::from_pem).flat_map(|authorities| authorities.subjects()).collect()
}

/// Verifies chains against one CA bundle.
pub struct Verifier(Authorities);

impl Verifier {
    pub fn new(ca_pem: &[u8]) -> anyhow::Result<Verifier> {
        Ok(Verifier(Authorities::from_pem(ca_pem)?))
    }

    /// Returns when the chain expires (Unix seconds).
    pub fn verify(&self, chain: &[Vec<u8>], clock: &Clock) -> Result<i64, x509::Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(x509::Error::NoCertificate)?;
        self.0.verify(leaf, intermediates, Purpose::Client, clock.now().as_second())
    }
}

struct CacheEntry {
    user: UserInfo,
    expires: i64,
    last_used: i64,
    /// The revision of a node's record that last accepted this certificate.
    accepted_by: Weak<Encoded>,
}

/// A client certificate that has authenticated a request. Times are in Unix seconds.
pub struct UsedCertificate {
    pub user: UserInfo,
    pub der: Vec<u8>,
    pub last_used: i64,
}

/// Authenticates client certificates signed by the client CA.
pub struct ClientCertificates {
    verifier: Verifier,
    clock: Clock,
    /// By the certificate itself: computing its fingerprint would take a fiftieth of a request.
    cache: Mutex<HashMap<Vec<u8>, CacheEntry>>,
    left: Arc<Timer>,
}

/// Upper bounds in seconds: from half an hour to a year.
const LEFT: &[f64] = &[
    0.0, 1800.0, 3600.0, 7200.0, 21600.0, 43200.0, 86400.0, 172800.0, 345600.0, 604800.0, 2592000.0,
    7776000.0, 15552000.0, 31104000.0,
];

impl ClientCertificates {
    pub fn new(ca_pem: &[u8], clock: Clock, families: &Families) -> anyhow::Result<ClientCertificates> {
        let left = families.histogram(
            "apiserver_client_certificate_expiration_seconds",
            "[ALPHA] Seconds until the client certificates of requests expire.",
            &[],
            LEFT,
        );
        let left = left.timer(&[]);
        Ok(ClientCertificates { verifier: Verifier::new(ca_pem)?, clock, cache: Mutex::default(), left })
    }

    /// The chain's user at the time of `clock`. Bypasses the cache and the metrics.
    pub fn user_at(&self, chain: &[Vec<u8>], clock: &Clock) -> Result<UserInfo, x509::Error> {
        let leaf = chain.first().ok_or(x509::Error::NoCertificate)?;
        self.verifier.verify(chain, clock)?;
        read(leaf, &fingerprint(leaf))
    }

    pub fn user(&self, chain: &[Vec<u8>]) -> Result<UserInfo, x509::Error> {
        let leaf = chain.first().ok_or(x509::Error::NoCertificate)?;
        let now = self.clock.now().as_second();
        if let Some(known) = self.cache.lock().get_mut(leaf)
            && now < known.expires
        {
            known.last_used = now;
            self.observe_expiry(known.expires - now);
            return Ok(known.user.clone());
        }
        let expires = self.verifier.verify(chain, &self.clock)?;
        let user = read(leaf, &fingerprint(leaf))?;
        self.observe_expiry(expires - now);
        let mut cache = self.cache.lock();
        if cache.len() >= CACHE_ENTRIES_MAX {
            cache.clear();
        }
        let entry = CacheEntry { user: user.clone(), expires, last_used: now, accepted_by: Weak::new() };
        cache.insert(leaf.clone(), entry);
        Ok(user)
    }

    /// Whether this very revision of a node's record has accepted the certificate before.
    pub(super) fn is_accepted_by(&self, leaf: &[u8], record: &Arc<Encoded>) -> bool {
        self.cache.lock().get(leaf).is_some_and(|entry| entry.accepted_by.as_ptr() == Arc::as_ptr(record))
    }

    pub(super) fn set_accepted_by(&self, leaf: &[u8], record: &Arc<Encoded>) {
        if let Some(entry) = self.cache.lock().get_mut(leaf) {
            entry.accepted_by = Arc::downgrade(record);
        }
    }

    /// The time by which certificates are judged.
    pub(super) fn now(&self) -> jiff::Timestamp {
        self.clock.now()
    }

    /// The cached certificates whose users are `wanted`.
    pub(super) fn used(&self, wanted: impl Fn(&UserInfo) -> bool) -> Vec<UsedCertificate> {
        let describe = |(der, entry): (&Vec<u8>, &CacheEntry)| UsedCertificate {
            user: entry.user.clone(),
            der: der.clone(),
            last_used: entry.last_used,
        };
        self.cache.lock().iter().filter(|(_, entry)| wanted(&entry.user)).map(describe).collect()
    }

    pub(super) fn forget_used(&self) {
        self.cache.lock().clear();
    }
}

impl ClientCertificates {
    fn observe_expiry(&self, seconds_left: i64) {
        self.left.took(std::time::Duration::from_secs(seconds_left.max(0).unsigned_abs()));
    }
}

pub(super) fn fingerprint(der: &[u8]) -> [u8; 32] {
    use sha2::Digest as _;
    sha2::Sha256::digest(der).into()
}

/// The user a certificate names.
fn read(leaf: &[u8], fingerprint: &[u8; 32]) -> Result<UserInfo, x509::Error> {
    let subject = Subject::of_certificate(leaf)?;
    let (name, uid) = (subject.common_name().to_owned(), subject.uid()?.to_owned());
    if name.is_empty() {
        return Err(x509::Error::Malformed("subject: it has no common name"));
    }
    let groups = subject.organizations().map(str::to_owned).collect();
    let extra = BTreeMap::from([(
        CREDENTIAL_ID.to_owned(),
        vec![format!("{FINGERPRINT_PREFIX}{}", hex::encode(fingerprint))],
    )]);
    Ok(UserInfo { name, uid, groups, extra })
}

/// A certificate's common name.
pub fn common_name(leaf: &[u8]) -> Option<String> {
    Some(Subject::of_certificate(leaf).ok()?.common_name().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use fixtures::{Certificate, Draft};

    fn leaf(ca: &Certificate) -> Vec<u8> {
        Draft::for_user("alice", "dev").signed_by(ca).der.to_vec()
    }

    #[test]
    fn reads_the_subject_of_trusted_certificates_only() {
        let ca = Certificate::ca("ca");
        let certificates =
            ClientCertificates::new(ca.pem.as_bytes(), Clock::system(), &Families::default()).unwrap();
        for _ in 0..2 {
            let user = certificates.user(&[leaf(&ca)]).unwrap();
            assert_eq!((user.name.as_str(), user.groups), ("alice", vec!["dev".to_owned()]));
        }
        let other = Certificate::ca("ca");
        assert!(certificates.user(&[leaf(&other)]).is_err());
        assert!(certificates.user(&[b"junk".to_vec()]).is_err());
        let names = subjects([ca.pem.as_bytes(), b"junk"].into_iter());
        assert_eq!(names.len(), 1);
        assert!(names[0].as_ref().windows(2).any(|w| w == b"ca"));
    }
}
