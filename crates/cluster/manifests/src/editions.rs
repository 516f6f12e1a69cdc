//! Orders the servers' copies of a manifest, so that an unchanged copy does not undo a later edit on another server.
//!
//! An edit gets a higher number than any that a server has published for the object. Clocks play no part.

use std::collections::HashMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use membership::claims::{Claims, Error, Subject};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use storage::{Change, Expect, KeyRange, RangeRequest, WriteRequest};

/// The prefix of the store's keys for each object's latest edition.
const PREFIX: &str = "/registry/isopod-manifests/";
/// The text that is published instead of the digest of a Secret.
const HIDDEN: &str = "-";
/// How many digests of earlier editions the store keeps for each object.
const EARLIER_MAX: usize = 32;

/// One version of an object's manifest: the digest of its content, and a number that grows with each edit.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Edition {
    number: u64,
    digest: String,
}

impl Edition {
    /// The edition with the digest of an object's `documents` and the number 0, so that every edit outranks it.
    pub fn oldest<'a>(documents: impl Iterator<Item = &'a Value>) -> Edition {
        let text: String = documents.map(Value::to_string).collect();
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, text.as_bytes());
        Edition { number: 0, digest: BASE64_STANDARD.encode(&digest.as_ref()[..12]) }
    }

    /// Formats this edition as a claim, the text that the other servers read from the store: `edition NUMBER DIGEST
    /// OBJECT`.
    pub fn claim(&self, object: &str, is_secret: bool) -> String {
        format!("edition {} {} {object}", self.number, self.public_digest(is_secret))
    }

    /// The digest to publish, which is [`HIDDEN`] for a Secret. Editions are not encrypted in the store, and a digest
    /// would help to guess the Secret.
    fn public_digest(&self, is_secret: bool) -> &str {
        if is_secret { HIDDEN } else { &self.digest }
    }

    /// Parses the text of [`Edition::claim`] into the object's key and its edition. `None` for any other claim.
    fn parse(claim: &str) -> Option<(&str, Edition)> {
        let (number, rest) = claim.strip_prefix("edition ")?.split_once(' ')?;
        let (digest, object) = rest.split_once(' ')?;
        Some((object, Edition { number: number.parse().ok()?, digest: digest.to_owned() }))
    }
}

/// Whether this server applies its copy of an object.
pub enum Decision<'a> {
    /// The copy is to be applied, as this edition.
    Apply(Edition),
    /// The copy is not applied, because the named server has applied a later edit.
    YieldTo(&'a str),
}

/// An object's latest edition. It stays in the store when its server is removed or replaced.
#[derive(Clone, Serialize, Deserialize)]
struct Latest {
    server: String,
    #[serde(flatten)]
    edition: Edition,
    /// The digests of the object's earlier editions, oldest first.
    earlier: Vec<String>,
}

impl Latest {
    /// Whether this latest edition may be a later edit than `copy`. A Secret's digests are hidden, so once a Secret has
    /// been edited, any copy of it may be outdated.
    fn may_follow(&self, copy: &Edition) -> bool {
        self.earlier.contains(&copy.digest) || self.edition.digest == HIDDEN && self.edition.number > 1
    }
}

/// The latest edition of each object, by the object's key.
pub struct Editions(HashMap<String, Latest>);

impl Editions {
    pub async fn read(claims: &Claims) -> Result<Editions, Error> {
        let stored = claims.store.range(RangeRequest::new(KeyRange::prefix(PREFIX))).await?;
        let parsed = stored.kvs.iter().filter_map(|entry| {
            let object = std::str::from_utf8(&entry.key).ok()?.strip_prefix(PREFIX)?;
            Some((object.to_owned(), serde_json::from_slice(&entry.value).ok()?))
        });
        let mut latest: HashMap<String, Latest> = parsed.collect();

        // A server's editions may be stored only among its claims.
        for (server, claimed) in claims.of_others(Subject::Objects).await? {
            for (object, edition) in claimed.iter().flatten().filter_map(|claim| Edition::parse(claim)) {
                if latest.get(object).is_none_or(|known| known.edition.number < edition.number) {
                    latest.insert(
                        object.to_owned(),
                        Latest { server: server.clone(), edition, earlier: Vec::new() },
                    );
                }
            }
        }
        Ok(Editions(latest))
    }

    /// Decides whether this server applies its copy of the object with the key `object`. `applied` is the edition that
    /// this server applied last, if any, and `found` is the edition in its files now.
    pub fn decide(&self, object: &str, applied: Option<&Edition>, found: Edition) -> Decision<'_> {
        let latest = self.0.get(object);
        let Some(unchanged) = applied.filter(|applied| applied.digest == found.digest) else {
            // A new server was given a copy from before the latest edit.
            if let Some(latest) = latest.filter(|latest| applied.is_none() && latest.may_follow(&found)) {
                return Decision::YieldTo(&latest.server);
            }

            let known = applied.into_iter().chain(latest.map(|latest| &latest.edition));
            let highest = known.map(|edition| edition.number).max().unwrap_or(0);
            return Decision::Apply(Edition { number: highest + 1, ..found });
        };

        match latest {
            Some(Latest { server, edition, .. })
                if edition.number > unchanged.number && edition.digest != unchanged.digest =>
            {
                Decision::YieldTo(server)
            }
            _ => Decision::Apply(unchanged.clone()),
        }
    }

    /// Records an edition that this server has applied, if it is the latest.
    pub async fn record(
        &self,
        claims: &Claims,
        object: &str,
        edition: &Edition,
        is_secret: bool,
    ) -> Result<(), Error> {
        let before = self.0.get(object);
        if before.is_some_and(|before| before.edition.number >= edition.number) {
            return Ok(());
        }

        let edition = Edition { number: edition.number, digest: edition.public_digest(is_secret).to_owned() };
        let digests =
            before.into_iter().flat_map(|before| before.earlier.iter().chain([&before.edition.digest]));
        let mut earlier: Vec<String> = digests.filter(|digest| **digest != edition.digest).cloned().collect();
        earlier.drain(..earlier.len().saturating_sub(EARLIER_MAX));

        let value = json!(Latest { server: claims.name.clone(), edition, earlier }).to_string().into();
        write(claims, object, Change::Put { value, lease: 0 }).await
    }

    /// Deletes the stored edition of an object that is in no server's manifests any more.
    pub async fn forget(claims: &Claims, object: &str) -> Result<(), Error> {
        write(claims, object, Change::Delete).await
    }
}

async fn write(claims: &Claims, object: &str, change: Change) -> Result<(), Error> {
    let key = format!("{PREFIX}{object}").into();
    claims.store.write(WriteRequest { key, expect: Expect::Anything, change }).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_servers_copy_of_an_edited_secret_applies_only_once_it_changes() {
        let stored = r#"{"server":"a","number":2,"digest":"-","earlier":[]}"#;
        let editions = Editions([("s".to_owned(), serde_json::from_str(stored).unwrap())].into());
        let edition = |digest: &str| Edition { number: 0, digest: digest.into() };

        for (seen, found, is_applied) in [(None, "x", false), (Some("x"), "x", false), (Some("x"), "y", true)]
        {
            let decision = editions.decide("s", seen.map(edition).as_ref(), edition(found));
            assert_eq!(matches!(decision, Decision::Apply(_)), is_applied, "{seen:?} {found}");
        }
    }

    #[test]
    fn a_stored_edition_outranks_old_copies_on_returning_and_new_servers() {
        let stored = r#"{"server":"removed","number":2,"digest":"new","earlier":["old"]}"#;
        let editions = Editions([("a".to_owned(), serde_json::from_str(stored).unwrap())].into());
        let edition = |digest: &str| Edition { number: 1, digest: digest.into() };

        for (applied, found, is_applied) in [
            (Some("old"), "old", false),
            (None, "old", false),
            (None, "newer", true),
            (Some("new"), "old", true),
        ] {
            let decision = editions.decide("a", applied.map(edition).as_ref(), edition(found));
            assert_eq!(matches!(decision, Decision::Apply(_)), is_applied, "{applied:?} {found}");
        }
    }
}
