//! The records of a cluster's members, which are stored in the meta bucket as in etcd's `members` bucket. The set of
//! voters is derived from them.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::eraftpb::ConfState;
use serde_json::{Value, json};

const MEMBERS: &str = "members/";
const REMOVED: &str = "members_removed/";

/// A member's identity and URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub id: u64,
    /// Empty until the member has started.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    pub learner: bool,
}

pub type Changes = Vec<(Bytes, Option<Bytes>)>;

fn key(id: u64) -> Bytes {
    format!("{MEMBERS}{id:x}").into()
}

impl Record {
    pub fn parse(value: &[u8]) -> Option<Record> {
        Record::from_json(&serde_json::from_slice(value).ok()?)
    }

    pub fn from_json(record: &Value) -> Option<Record> {
        let list = |name: &str| {
            let urls = record[name].as_array().into_iter().flatten();
            urls.filter_map(|url| url.as_str().map(str::to_owned)).collect()
        };
        Some(Record {
            id: record["id"].as_u64()?,
            name: record["name"].as_str().unwrap_or_default().to_owned(),
            peer_urls: list("peerURLs"),
            client_urls: list("clientURLs"),
            learner: record["isLearner"].as_bool().unwrap_or_default(),
        })
    }

    pub fn to_json(&self) -> Value {
        let mut record = json!({
            "id": self.id, "peerURLs": self.peer_urls, "name": self.name, "clientURLs": self.client_urls,
        });
        if self.learner {
            record["isLearner"] = true.into();
        }
        record
    }

    /// The meta bucket change that writes the record.
    pub fn change(&self) -> (Bytes, Option<Bytes>) {
        (key(self.id), Some(self.to_json().to_string().into()))
    }

    pub fn started(&self) -> bool {
        !self.name.is_empty()
    }
}

/// The meta bucket changes that remove a member permanently.
pub fn removal(id: u64) -> Changes {
    vec![(key(id), None), (format!("{REMOVED}{id:x}").into(), Some("removed".into()))]
}

/// The meta bucket changes that write a member's record and undo its removal.
pub(crate) fn readmission(record: &Record) -> Changes {
    vec![record.change(), (format!("{REMOVED}{:x}", record.id).into(), None)]
}

/// Whether `present` holds for more than half of the voters among `records`.
pub fn is_majority(records: &[Record], present: impl Fn(u64) -> bool) -> bool {
    let voters = || records.iter().filter(|record| !record.learner);
    voters().filter(|record| present(record.id)).count() > voters().count() / 2
}

pub fn was_removed(meta: &BTreeMap<Bytes, Bytes>, id: u64) -> bool {
    meta.contains_key(format!("{REMOVED}{id:x}").as_bytes())
}

/// All members, by id.
pub fn all(meta: &BTreeMap<Bytes, Bytes>) -> Vec<Record> {
    let from =
        meta.range::<[u8], _>((std::ops::Bound::Included(MEMBERS.as_bytes()), std::ops::Bound::Unbounded));
    let mut records: Vec<Record> = from
        .take_while(|(key, _)| key.starts_with(MEMBERS.as_bytes()))
        .filter_map(|(_, value)| Record::parse(value))
        .collect();
    records.sort_unstable_by_key(|record| record.id);
    records
}

pub fn configuration(meta: &BTreeMap<Bytes, Bytes>) -> ConfState {
    let (learners, voters): (Vec<Record>, Vec<Record>) = all(meta).into_iter().partition(|r| r.learner);
    let ids = |records: Vec<Record>| records.into_iter().map(|r| r.id).collect();
    ConfState { voters: ids(voters), learners: ids(learners), ..ConfState::default() }
}
