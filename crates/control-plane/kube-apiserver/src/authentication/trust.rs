//! The part of authentication that changes when keys are rotated: CAs, static tokens and revoked certificates.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use apimachinery::clock::Clock;
use apimachinery::user::{SYSTEM_MASTERS, UserInfo};
use arc_swap::ArcSwap;

use super::node_holder;
use super::request_header::RequestHeader;
use super::token_file::TokenFile;
use super::x509::{CREDENTIAL_ID, ClientCertificates, FINGERPRINT_PREFIX, UsedCertificate, fingerprint};
use crate::interfaces::Objects;

pub use x509::CREDENTIAL_GROUP;

/// The second is that of `admin.conf` in a cluster that was adopted from kubeadm.
const ADMIN_GROUPS: [&str; 2] = [SYSTEM_MASTERS, "kubeadm:cluster-admins"];

/// Which revocable certificates are valid. They are told apart by a group, because some kubelets pass on nothing but a
/// certificate's user and groups when they ask for authorization.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revocable {
    /// What follows [`CREDENTIAL_GROUP`] in valid certificates.
    pub valid: BTreeSet<String>,
    /// Administrators whose certificates without such a group are revoked.
    pub required_of: Vec<String>,
    /// The hexadecimal SHA-256 of single certificates that are revoked, whatever their groups are.
    pub revoked: BTreeSet<String>,
}

impl Revocable {
    fn refuses(&self, user: &UserInfo) -> bool {
        let credentials = user.extra.get(CREDENTIAL_ID).into_iter().flatten();
        let mut fingerprints = credentials.filter_map(|id| id.strip_prefix(FINGERPRINT_PREFIX));
        if fingerprints.any(|fingerprint| self.revoked.contains(fingerprint)) {
            return true;
        }

        let mut ids = user.groups.iter().filter_map(|group| group.strip_prefix(CREDENTIAL_GROUP)).peekable();
        match ids.peek() {
            None => self.required_of.contains(&user.name) && is_administrator(user),
            Some(_) => !ids.all(|id| self.valid.contains(id)),
        }
    }
}

fn is_administrator(user: &UserInfo) -> bool {
    ADMIN_GROUPS.iter().any(|group| user.in_group(group))
}

/// The administrators' certificates that a server has seen. It keeps them in memory, until its keys change.
#[derive(Clone)]
pub struct SeenAdministrators(pub(crate) Arc<ArcSwap<Trust>>);

impl SeenAdministrators {
    /// Those that are not revoked.
    pub fn list(&self) -> Vec<UsedCertificate> {
        let trust = self.0.load();
        let is_wanted = |user: &UserInfo| is_administrator(user) && !trust.is_revoked(user);
        trust.x509.as_ref().map(|x509| x509.used(is_wanted)).unwrap_or_default()
    }

    /// Leaves each certificate out of the list until it is used again.
    pub fn forget(&self) {
        if let Some(x509) = &self.0.load().x509 {
            x509.forget_used();
        }
    }
}

pub struct Trust {
    pub request_header: Option<RequestHeader>,
    pub x509: Option<ClientCertificates>,
    pub token_file: Option<TokenFile>,
    /// Tokens of the embedding program.
    pub own_tokens: HashMap<String, UserInfo>,
    pub revocable: Option<Revocable>,
}

impl Trust {
    pub fn token_user(&self, token: &str) -> Option<UserInfo> {
        self.own_tokens.get(token).cloned().or_else(|| self.token_file.as_ref()?.user(token))
    }

    /// Whether this is the identity of a revoked certificate.
    pub fn is_revoked(&self, user: &UserInfo) -> bool {
        self.revocable.as_ref().is_some_and(|revocable| revocable.refuses(user))
    }

    /// Whether the first certificate of a chain is revoked by its fingerprint. This also covers a front proxy's
    /// certificate, which has no user of its own.
    pub fn is_revoked_chain(&self, chain: &[Vec<u8>]) -> bool {
        let (Some(revocable), Some(leaf)) = (&self.revocable, chain.first()) else { return false };
        !revocable.revoked.is_empty() && revocable.revoked.contains(&hex::encode(fingerprint(leaf)))
    }

    /// Whether a client with this chain is a user or a front proxy.
    pub fn accepts(&self, chain: &[Vec<u8>]) -> bool {
        if self.is_revoked_chain(chain) {
            return false;
        }
        self.x509.as_ref().is_some_and(|x509| x509.user(chain).is_ok_and(|user| !self.is_revoked(&user)))
            || self.request_header.as_ref().is_some_and(|proxies| proxies.is_proxy(chain))
    }

    /// Like [`Trust::accepts`], with the chain's period of validity judged by `clock`, and without replaced nodes.
    pub fn accepts_at(&self, chain: &[Vec<u8>], clock: &Clock, objects: &dyn Objects) -> bool {
        if self.is_revoked_chain(chain) {
            return false;
        }
        let is_user = self.x509.as_ref().is_some_and(|x509| {
            x509.user_at(chain, clock).is_ok_and(|user| {
                !self.is_revoked(&user) && node_holder::refusal(objects, x509, &user, chain).is_none()
            })
        });
        is_user || self.request_header.as_ref().is_some_and(|proxies| proxies.is_proxy_at(chain, clock))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_certificate_is_revoked_by_its_fingerprint() {
        let revocable = Revocable { revoked: ["0a".to_owned()].into(), ..Revocable::default() };
        for (id, refused) in [("X509SHA256=0a", true), ("X509SHA256=0b", false), ("JTI=0a", false)] {
            let extra = [(CREDENTIAL_ID.to_owned(), vec![id.to_owned()])].into();
            let user = UserInfo { extra, ..UserInfo::new("admin", &[SYSTEM_MASTERS]) };
            assert_eq!(revocable.refuses(&user), refused, "{id}");
        }
    }

    #[test]
    fn only_listed_credentials_are_valid() {
        let revocable = Revocable {
            valid: ["new".to_owned()].into(),
            required_of: vec!["admin".to_owned()],
            ..Revocable::default()
        };
        let (new, old) = ("isopod:credential:new", "isopod:credential:old");
        for (name, groups, refused) in [
            ("admin", &[SYSTEM_MASTERS, new][..], false),
            ("admin", &[SYSTEM_MASTERS, old], true),
            ("admin", &[SYSTEM_MASTERS], true),
            ("admin", &["kubeadm:cluster-admins"], true),
            ("admin", &["dev"], false),
            ("other", &[SYSTEM_MASTERS], false),
            ("other", &[old], true),
            ("other", &[new, old], true),
        ] {
            assert_eq!(revocable.refuses(&UserInfo::new(name, groups)), refused, "{name} {groups:?}");
        }
    }
}
