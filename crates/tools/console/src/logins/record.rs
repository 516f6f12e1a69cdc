//! What is stored of a login, and which secrets it accepts when. Pure.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{IDLE_MAX, LINK_LIFETIME, Login};

/// A use is written only if the stored one is this old, because an open page asks every few seconds.
const USE_WRITTEN_EVERY: SignedDuration = SignedDuration::from_mins(10);

/// The SHA-256 of a text, in hexadecimal. Secrets are random, so their hashes need no salt, and comparing hashes reveals
/// nothing by its time.
pub fn hash(text: &str) -> String {
    Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// One publication of the console. A login ends with it: once the console has left a host, whoever serves that host
/// next is sent the browsers' cookies.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Publication {
    pub host: String,
    /// The UID of the console's Ingress.
    pub uid: String,
    /// The generation of that Ingress. It changes with the host or the class, even if these are changed back.
    pub generation: i64,
}

/// A login in the store, as JSON.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    pub name: String,
    pub maker: String,
    /// The maker's certificate chain, each in base64 of DER.
    pub certificates: Vec<String>,
    /// When the first of those certificates expires.
    pub ends: Timestamp,
    pub namespace: String,
    pub may_restart: bool,
    pub publication: Publication,
    pub created: Timestamp,
    pub link_hash: String,
    /// `None` until the link is redeemed.
    pub session: Option<Session>,
}

/// The browser that has redeemed a link.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Session {
    pub cookie_hash: String,
    pub last_used: Timestamp,
}

impl Record {
    /// Whether the login is still in time, and belongs to the present publication. The API server judges its maker.
    pub fn is_current(&self, publication: &Publication, now: Timestamp) -> bool {
        let (since, limit) = match &self.session {
            Some(session) => (session.last_used, IDLE_MAX),
            None => (self.created, LINK_LIFETIME),
        };
        self.publication == *publication && now.duration_since(since) < limit && now < self.ends
    }

    pub fn accepts_link(&self, secret: &str) -> bool {
        self.session.is_none() && self.link_hash == hash(secret)
    }

    pub fn accepts_cookie(&self, cookie: &str) -> bool {
        self.session.as_ref().is_some_and(|session| session.cookie_hash == hash(cookie))
    }

    /// Whether a use at `now` must be written.
    pub fn is_use_due(&self, now: Timestamp) -> bool {
        self.session
            .as_ref()
            .is_some_and(|session| now.duration_since(session.last_used) >= USE_WRITTEN_EVERY)
    }

    /// The record after a use with this cookie.
    pub fn used(&self, cookie: &str, now: Timestamp) -> Record {
        Record { session: Some(Session { cookie_hash: hash(cookie), last_used: now }), ..self.clone() }
    }

    /// The maker's chain in DER. It is empty if the record is damaged, and then identifies nobody.
    pub fn chain(&self) -> Arc<[Vec<u8>]> {
        let decoded: Result<_, _> = self.certificates.iter().map(|text| STANDARD.decode(text)).collect();
        decoded.unwrap_or_default()
    }

    pub fn listed(&self) -> Login {
        Login {
            name: self.name.clone(),
            maker: self.maker.clone(),
            may_restart: self.may_restart,
            created: self.created,
            last_used: self.session.as_ref().map(|session| session.last_used),
            ends: self.ends,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A record in the first format. Its link had the secret `link`, and its cookie is `link.cookie`.
    const SAMPLE: &str = include_str!("../../tests/released/login.json");

    #[test]
    fn a_stored_login_still_accepts_its_cookie_and_not_its_used_link() {
        let record: Record = serde_json::from_str(SAMPLE).unwrap();
        let publication =
            Publication { host: "console.example.com".into(), uid: "7d0c".into(), generation: 1 };

        assert!(record.is_current(&publication, "2027-02-01T00:00:00Z".parse().unwrap()));
        assert!(record.accepts_cookie("link.cookie") && !record.accepts_cookie("link"));
        assert!(record.link_hash == hash("link") && !record.accepts_link("link"));
        assert_eq!(*record.chain(), [b"DER".to_vec()]);
        assert_eq!(serde_json::json!(record), serde_json::from_str::<serde_json::Value>(SAMPLE).unwrap());
    }
}
