//! Orders the servers' copies of a manifest, so that an unchanged copy does not undo a later edit on another server.
//!
//! An edit gets a higher number than any that a server has published for the object. Clocks play no part.

use std::collections::HashMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use membership::claims::{Claims, Error, Subject};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// One content of an object's manifest.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Edition {
    number: u64,
    digest: String,
}

impl Edition {
    /// The edition of an object's `documents` that yields to every edit.
    pub fn oldest<'a>(documents: impl Iterator<Item = &'a Value>) -> Edition {
        let text: String = documents.map(Value::to_string).collect();
        let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
        Edition { number: 0, digest: BASE64_STANDARD.encode(&digest.as_ref()[..12]) }
    }

    /// What the other servers read. Claims are not encrypted, and a digest would help to guess a secret.
    pub fn claim(&self, object: &str, is_secret: bool) -> String {
        format!("edition {} {} {object}", self.number, if is_secret { "-" } else { &self.digest })
    }

    fn parse(claim: &str) -> Option<(&str, Edition)> {
        let (number, rest) = claim.strip_prefix("edition ")?.split_once(' ')?;
        let (digest, object) = rest.split_once(' ')?;
        Some((object, Edition { number: number.parse().ok()?, digest: digest.to_owned() }))
    }
}

pub enum Decision<'a> {
    Apply(Edition),
    /// The named server has applied a later edit.
    YieldTo(&'a str),
}

/// For each object, the latest edition among the other servers, with that server's name.
pub struct OtherEditions(HashMap<String, (String, Edition)>);

impl OtherEditions {
    pub async fn read(claims: &Claims) -> Result<OtherEditions, Error> {
        let mut latest: HashMap<String, (String, Edition)> = HashMap::new();
        for (server, claimed) in claims.of_others(Subject::Objects).await? {
            for (object, edition) in claimed.iter().flatten().filter_map(|claim| Edition::parse(claim)) {
                if latest.get(object).is_none_or(|(_, known)| known.number < edition.number) {
                    latest.insert(object.to_owned(), (server.clone(), edition));
                }
            }
        }
        Ok(OtherEditions(latest))
    }

    /// `applied` is what this server applied last, and `found` is what its files hold now.
    pub fn decide(&self, object: &str, applied: Option<&Edition>, found: Edition) -> Decision<'_> {
        let other = self.0.get(object);
        let Some(unchanged) = applied.filter(|applied| applied.digest == found.digest) else {
            let known = applied.into_iter().chain(other.map(|(_, edition)| edition));
            let highest = known.map(|edition| edition.number).max().unwrap_or(0);
            return Decision::Apply(Edition { number: highest + 1, ..found });
        };

        match other {
            Some((server, other)) if other.number > unchanged.number && other.digest != unchanged.digest => {
                Decision::YieldTo(server)
            }
            _ => Decision::Apply(unchanged.clone()),
        }
    }
}
