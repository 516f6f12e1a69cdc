//! One write as it is kept: what is known of it, and the object before and after.
//!
//! A record is three parts, each after its length in four bytes: the head as JSON, the object, and the bytes in which the
//! earlier state differs.

use std::collections::BTreeSet;

use bytes::{Buf as _, Bytes};
use serde::{Deserialize, Serialize};

use crate::entry::{Action, name_hash};
use crate::stamp::Stamp;

/// The length of a name's hash in a list in JSON.
const HASH_DIGITS: usize = 11;

/// Milliseconds since 1970.
pub type Millis = i64;

pub fn now() -> Millis {
    jiff::Timestamp::now().as_millisecond()
}

pub fn timestamp(time: Millis) -> jiff::Timestamp {
    jiff::Timestamp::from_millisecond(time).unwrap_or_default()
}

/// The fields of [`Entry`](crate::Entry), and those that searches need.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Head {
    pub time: Millis,
    pub revision: u64,
    pub action: Action,
    pub group: String,
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub impersonator: String,
    pub client: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stamp: Option<Stamp>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subresource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub warning: bool,
    /// What was written: for an event, `events`.
    pub resource: String,
    /// The namespace whose roles apply, and its UID at the time.
    pub scope: (String, String),
    /// Kind and name of its controller, and of a pod's Deployment.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub owners: Vec<(String, String)>,
    /// The UID of the Event, which its repetitions share.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub event: String,
    /// Set for a gap that is the note of dropped records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dropped: Option<Dropped>,
}

/// The part of a note that other gaps lack. The time of the note's head is that of the last dropped record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Dropped {
    /// `Changed` stands for creations too, and `Deleted` for both steps of a deletion.
    pub action: Action,
    pub since: Millis,
    /// The hashes of the objects' names; `None` for any name.
    pub names: Option<BTreeSet<u32>>,
}

impl Head {
    /// The time of the write or, for a note of dropped records, that of the first.
    pub fn since(&self) -> Millis {
        self.dropped.as_ref().map_or(self.time, |dropped| dropped.since)
    }

    /// The group and resource that were written. For an event, `group` is that of the object that it is about.
    pub fn written(&self) -> (&str, &str) {
        (if self.action == Action::Event { "" } else { self.group.as_str() }, self.resource.as_str())
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Record {
    pub head: Head,
    /// The object's JSON after the write, or before its deletion. Empty unless the action is a change.
    pub object: Bytes,
    earlier: Bytes,
}

/// What blocks and files are indexed by.
pub enum Key<'a> {
    /// The records that a namespace's history shows. Those under the empty name, such as the nodes' conditions, concern
    /// every namespace.
    Namespace(&'a str),
    /// Of an object or its owner.
    Name(&'a str),
    Gap,
}

impl Key<'_> {
    pub fn hash(&self) -> u32 {
        match self {
            Key::Namespace(namespace) => !crc32fast::hash(namespace.as_bytes()),
            Key::Name(name) => name_hash(name),
            Key::Gap => 1,
        }
    }
}

impl Record {
    pub fn new(head: Head, object: Bytes) -> Record {
        Record { head, object, earlier: Bytes::new() }
    }

    /// Keeps of `before` the lengths of the beginning and the end that it shares with `after`, and what lies between.
    pub fn changed(head: Head, before: &[u8], after: Bytes) -> Record {
        let start = before.iter().zip(&after[..]).take_while(|(a, b)| a == b).count();
        let ends = before[start..].iter().rev().zip(after[start..].iter().rev());
        let end = ends.take_while(|(a, b)| a == b).count();
        let lengths = [start, end].map(|length| (length as u32).to_le_bytes());
        let earlier = [lengths.as_flattened(), &before[start..before.len() - end]].concat().into();
        Record { head, object: after, earlier }
    }

    /// The object's JSON before the write.
    pub fn before(&self) -> Option<Vec<u8>> {
        if self.head.action == Action::Deleted {
            return Some(self.object.to_vec());
        }
        let mut earlier = &self.earlier[..];
        let (start, end) = (earlier.try_get_u32_le().ok()? as usize, earlier.try_get_u32_le().ok()? as usize);
        let end = self.object.get(self.object.len().checked_sub(end)?..)?;
        Some([self.object.get(..start)?, earlier, end].concat())
    }

    /// About its size in a block, before compression.
    pub fn bytes(&self) -> usize {
        let names = self.head.dropped.as_ref().and_then(|dropped| dropped.names.as_ref());
        let names = names.map_or(0, |names| names.len() * HASH_DIGITS);
        size_of::<Head>() + self.head.message.len() + names + self.object.len() + self.earlier.len()
    }

    pub fn keys(&self) -> impl Iterator<Item = u32> {
        let head = &self.head;
        let own = if head.action == Action::Gap { Key::Gap } else { Key::Name(&head.name) };
        let owners = head.owners.iter().map(|(_, name)| Key::Name(name));
        let namespace = match head.action {
            _ if !head.namespace.is_empty() => Some(head.namespace.as_str()),
            Action::Condition | Action::Gap => Some(""),
            _ => (head.written() == ("", "namespaces")).then_some(head.name.as_str()),
        };
        [own].into_iter().chain(namespace.map(Key::Namespace)).chain(owners).map(|key| key.hash())
    }

    pub fn write(&self, out: &mut Vec<u8>) -> serde_json::Result<()> {
        for part in [&serde_json::to_vec(&self.head)?[..], &self.object[..], &self.earlier[..]] {
            out.extend_from_slice(&(part.len() as u32).to_le_bytes());
            out.extend_from_slice(part);
        }
        Ok(())
    }

    /// Takes the first record off `bytes`.
    pub fn read(bytes: &mut Bytes) -> Option<Record> {
        let mut part = || {
            let length = bytes.try_get_u32_le().ok()? as usize;
            (length <= bytes.len()).then(|| bytes.split_to(length))
        };
        let (head, object, earlier) = (part()?, part()?, part()?);
        Some(Record { head: serde_json::from_slice(&head).ok()?, object, earlier })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespaces_history_opens_no_block_for_other_objects_without_a_namespace() {
        for (action, resource, namespace, name, want) in [
            (Action::Changed, "configmaps", "shop", "a", true),
            (Action::Created, "namespaces", "", "shop", true),
            (Action::Condition, "nodes", "", "a", true),
            (Action::Created, "namespaces", "", "other", false),
            (Action::Changed, "persistentvolumes", "", "a", false),
        ] {
            let [resource, namespace, name] = [resource, namespace, name].map(String::from);
            let record =
                Record::new(Head { action, resource, namespace, name, ..Head::default() }, Bytes::new());

            let searched = ["shop", ""].map(|name| Key::Namespace(name).hash());
            assert_eq!(record.keys().any(|key| searched.contains(&key)), want, "{:?}", record.head);
        }
    }

    #[test]
    fn the_earlier_state_is_restored_also_where_beginning_and_end_overlap() {
        for (before, after) in [("abc", "axc"), ("aa", "aaa"), ("aaa", "aa"), ("", "a"), ("ab", "cd")] {
            let mut bytes = Vec::new();
            Record::changed(Head::default(), before.as_bytes(), after.into()).write(&mut bytes).unwrap();
            let record = Record::read(&mut bytes.into()).unwrap();
            assert_eq!((record.before().unwrap(), record.object), (before.into(), after.into()));
        }
    }
}
