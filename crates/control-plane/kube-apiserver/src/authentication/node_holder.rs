//! Refuses the certificates of a machine whose node name another machine has taken since.
//!
//! A record names the key with which the present machine joined, and the time. Certificates issued after that time count
//! as its renewals, because the earlier machine can no longer ask for any. A list of all valid keys would instead lock
//! out each node that has renewed since the snapshot from which a cluster is restored.
//!
//! The record also has the latest renewal, because only a node's newest certificate may be renewed after it has expired
//! ([`super::returning_node`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::status::Status;
use apimachinery::user::UserInfo;
pub use client::node_identity::REPLACED;
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use x509::Certificate;

use super::x509::ClientCertificates;
use crate::authorization::node::node_name;
use crate::interfaces::Objects;

/// The namespace of the ConfigMaps that hold the records.
pub const NAMESPACE: &str = "kube-system";

/// How long before the time of issue the certificates of Kubernetes' signers begin.
const BACKDATE: SignedDuration = SignedDuration::from_mins(5);
const NAME_MAX: usize = 253;
/// The entry with the time and the key of the latest renewal. It is empty until there is one.
const RENEWED: &str = "renewed";

/// The machine that holds a node's name.
pub struct Holder {
    joined: Timestamp,
    /// Fingerprints of the keys that are valid whatever date their certificates have.
    keys: BTreeSet<String>,
    /// When the latest renewal was requested, and the fingerprint of its key.
    renewed: Option<(Timestamp, String)>,
}

impl Holder {
    pub fn since(joined: Timestamp) -> Holder {
        Holder { joined, keys: BTreeSet::new(), renewed: None }
    }

    /// Adds a SubjectPublicKeyInfo.
    pub fn with_key(mut self, public_key: &[u8]) -> Holder {
        self.keys.insert(fingerprint(public_key));
        self
    }

    /// Notes the latest renewal, which was `requested` for this SubjectPublicKeyInfo.
    pub fn with_renewal(self, requested: Timestamp, public_key: &[u8]) -> Holder {
        Holder { renewed: Some((requested, fingerprint(public_key))), ..self }
    }

    /// Reads the data of a ConfigMap; `None` if that is no record.
    pub fn from_data(data: &BTreeMap<String, String>) -> Option<Holder> {
        let joined = data.get("joined")?.parse().ok()?;
        let keys = data.get("keys")?.split_whitespace().map(str::to_owned).collect();
        let renewed = match data.get(RENEWED).and_then(|text| text.split_once(' ')) {
            Some((time, key)) => Some((time.parse().ok()?, key.to_owned())),
            None => None,
        };
        Some(Holder { joined, keys, renewed })
    }

    pub fn to_data(&self) -> BTreeMap<String, String> {
        let keys: Vec<&str> = self.keys.iter().map(String::as_str).collect();
        let renewed = self.renewed.as_ref().map(|(time, key)| format!("{time:.0} {key}"));
        let entries = [
            ("joined", format!("{:.0}", self.joined)),
            ("keys", keys.join(" ")),
            (RENEWED, renewed.unwrap_or_default()),
        ];
        entries.map(|(name, text)| (name.to_owned(), text)).into()
    }

    pub fn owns(&self, certificate: &Certificate) -> bool {
        is_issued_since(certificate, self.joined) || self.keys.contains(&fingerprint(&certificate.public_key))
    }

    /// Whether the holder has got a later certificate, for another key.
    pub fn has_renewed(&self, certificate: &Certificate) -> bool {
        // A renewal from before the join is the previous machine's.
        let own = self.renewed.as_ref().filter(|(time, _)| *time >= self.joined);
        own.is_some_and(|(time, key)| {
            !is_issued_since(certificate, *time) && *key != fingerprint(&certificate.public_key)
        })
    }

    /// The record of a node, if there is one.
    pub(super) fn of(objects: &dyn Objects, node: &str) -> Option<Holder> {
        Holder::from_record(&*record_of(objects, node)?)
    }

    fn from_record(record: &Encoded) -> Option<Holder> {
        #[derive(Deserialize)]
        struct ConfigMap {
            data: BTreeMap<String, String>,
        }

        let record: ConfigMap = serde_json::from_slice(&record.body).ok()?;
        Holder::from_data(&record.data)
    }
}

fn record_of(objects: &dyn Objects, node: &str) -> Option<Arc<Encoded>> {
    objects.get("", "configmaps", NAMESPACE, &record_name(node))
}

fn is_issued_since(certificate: &Certificate, time: Timestamp) -> bool {
    time.duration_since(certificate.not_before) <= BACKDATE
}

/// The name of the ConfigMap with a node's record.
pub fn record_name(node: &str) -> String {
    let name = format!("isopod-node-{node}");
    if name.len() <= NAME_MAX { name } else { record_name(&fingerprint(node.as_bytes())) }
}

fn fingerprint(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// The answer to `user`, if its verified `chain` is that of a replaced machine or its node has a malformed record.
pub(super) fn refusal(
    objects: &dyn Objects,
    certificates: &ClientCertificates,
    user: &UserInfo,
    chain: &[Vec<u8>],
) -> Option<Status> {
    let node = node_name(user)?;
    let record = record_of(objects, node)?;
    let leaf = chain.first()?;

    // Every request of a node comes here, so record and certificate are parsed only when one of them is new.
    if certificates.is_accepted_by(leaf, &record) {
        return None;
    }

    let Some(holder) = Holder::from_record(&record) else { return Some(damaged(node)) };
    if Certificate::parse(leaf).is_ok_and(|certificate| holder.owns(&certificate)) {
        certificates.set_accepted_by(leaf, &record);
        return None;
    }

    Some(replaced(node, &holder))
}

/// The answer to a machine whose name `holder` has taken.
pub(super) fn replaced(node: &str, holder: &Holder) -> Status {
    let joined = holder.joined;
    let message = format!(
        "another machine joined as node {node} at {joined}, and replaced the holder of this certificate"
    );
    Status { reason: REPLACED.into(), message, ..Status::unauthorized() }
}

/// The answer to a node whose record is malformed. Its reason is not [`REPLACED`], because an agent stops retrying at
/// that one, and this agent must reconnect once the record is repaired.
fn damaged(node: &str) -> Status {
    let record = record_name(node);
    let message = format!(
        "the certificate of node {node} cannot be checked, because the ConfigMap {NAMESPACE}/{record} is malformed; \
         undo the change to it, or delete it"
    );
    Status { message, ..Status::unauthorized() }
}

#[cfg(test)]
mod tests {
    use apimachinery::clock::Clock;
    use fixtures::Draft;
    use serde_json::{Value, json};

    use super::*;
    use crate::metrics::Families;
    use crate::security::testing::FakeObjects;

    fn year(number: i32) -> Timestamp {
        format!("{number}-01-01T00:00:00Z").parse().unwrap()
    }

    /// A verifier, with the user and the chain of the node `shed`, whose certificate was issued in 2027.
    fn verified_node() -> (ClientCertificates, UserInfo, [Vec<u8>; 1]) {
        let ca = fixtures::Certificate::ca("ca");
        let draft = Draft::for_user("system:node:shed", "system:nodes").valid_from(2027).valid_until(2031);
        let chain = [draft.signed_by(&ca).der.to_vec()];

        let clock = Clock::from_fn(|| year(2030));
        let certificates = ClientCertificates::new(ca.pem.as_bytes(), clock, &Families::default()).unwrap();
        let user = certificates.user(&chain).unwrap();
        (certificates, user, chain)
    }

    fn put_record(objects: &FakeObjects, data: Value) -> Arc<Encoded> {
        let metadata = json!({"namespace": NAMESPACE, "name": record_name("shed")});
        objects.put("", "configmaps", json!({"metadata": metadata, "data": data}))
    }

    #[test]
    fn an_accepted_certificate_is_refused_as_soon_as_its_machine_is_replaced() {
        let (certificates, user, chain) = verified_node();
        let objects = FakeObjects::default();

        for (joined, is_refused) in [(2026, false), (2028, true), (2026, false)] {
            let record = put_record(&objects, json!(Holder::since(year(joined)).to_data()));

            for _ in 0..2 {
                assert_eq!(refusal(&objects, &certificates, &user, &chain).is_some(), is_refused);
                assert_eq!(certificates.is_accepted_by(&chain[0], &record), !is_refused);
            }
        }
    }

    #[test]
    fn a_malformed_record_refuses_the_node_until_it_is_repaired() {
        let (certificates, user, chain) = verified_node();
        let objects = FakeObjects::default();
        let joined = year(2026).to_string();

        for data in [
            Value::Null,
            json!({"keys": ""}),
            json!({"joined": "yesterday", "keys": ""}),
            json!({"joined": joined, "keys": "", "renewed": "yesterday 0a"}),
        ] {
            put_record(&objects, data.clone());
            let answer = refusal(&objects, &certificates, &user, &chain).unwrap_or_else(|| panic!("{data}"));
            assert!(answer.message.contains("kube-system/isopod-node-shed is malformed"), "{data}");
            assert_ne!(answer.reason, REPLACED);

            // A stored record may have no entry for renewals.
            put_record(&objects, json!({"joined": joined, "keys": ""}));
            assert!(refusal(&objects, &certificates, &user, &chain).is_none());
        }
    }
}
