//! Applies the requests of etcd's log to the keys of its database.

use std::collections::BTreeMap;

use anyhow::Result;
use bytes::Bytes;
use etcd::api::compare::TargetUnion;
use etcd::api::request_op::Request;
use etcd::api::{Compare, DeleteRangeRequest, LeaseRevokeRequest, PutRequest, TxnRequest};
use prost::Message;
use storage::{KeyValue, Revision};

use super::Contents;

// The values of `Compare::result`. The fourth is "not equal".
const EQUAL: i32 = 0;
const GREATER: i32 = 1;
const LESS: i32 = 2;

/// Members also log requests of etcd's v2 API, which have another layout and no header.
#[derive(Message)]
struct Envelope {
    #[prost(bytes = "bytes", optional, tag = "100")]
    header: Option<Bytes>,
}

/// The logged requests that change keys. At most one is set.
#[derive(Message)]
struct Logged {
    #[prost(message, optional, tag = "4")]
    put: Option<PutRequest>,
    #[prost(message, optional, tag = "5")]
    delete: Option<DeleteRangeRequest>,
    #[prost(message, optional, tag = "6")]
    transaction: Option<TxnRequest>,
    #[prost(message, optional, tag = "9")]
    revoke: Option<LeaseRevokeRequest>,
}

pub struct Keyspace {
    pub revision: Revision,
    pub present: BTreeMap<Bytes, KeyValue>,
}

impl Keyspace {
    pub fn into_contents(self) -> Contents {
        Contents { revision: self.revision, records: self.present.into_values().collect() }
    }

    /// Counts revisions as etcd does, because later transactions compare them.
    pub fn apply(&mut self, encoded: Bytes) -> Result<()> {
        if Envelope::decode(encoded.clone())?.header.is_none() {
            return Ok(());
        }
        let Logged { put, delete, transaction, revoke } = Logged::decode(encoded)?;
        let request =
            put.map(Request::Put).or(delete.map(Request::DeleteRange)).or(transaction.map(Request::Txn));

        let mut has_changed = false;
        if let Some(lease) = revoke.filter(|lease| lease.id != 0) {
            has_changed = self.delete(|record| record.lease == lease.id);
        }
        for operation in self.operations(request) {
            match operation {
                Request::Put(put) => {
                    self.put(put);
                    has_changed = true;
                }
                Request::DeleteRange(delete) => {
                    let range = etcd::key_range(delete.key, delete.range_end);
                    has_changed |= self.delete(|record| range.contains(&record.key));
                }
                Request::Range(_) | Request::Txn(_) => {}
            }
        }

        self.revision += Revision::from(has_changed);
        Ok(())
    }

    /// Replaces each transaction with the branch that its comparisons choose.
    fn operations(&self, request: Option<Request>) -> Vec<Request> {
        let Some(Request::Txn(transaction)) = request else { return Vec::from_iter(request) };
        let succeeds = transaction.compare.iter().all(|compare| self.holds(compare));
        let branch = if succeeds { transaction.success } else { transaction.failure };
        branch.into_iter().flat_map(|operation| self.operations(operation.request)).collect()
    }

    /// Kubernetes compares only single keys, so `range_end` is not read.
    fn holds(&self, compare: &Compare) -> bool {
        let record = self.present.get(&compare.key);
        let number = |field: fn(&KeyValue) -> i64| record.map_or(0, field);
        let order = match (&compare.target_union, record) {
            (Some(TargetUnion::Version(wanted)), _) => number(|record| record.version).cmp(wanted),
            (Some(TargetUnion::CreateRevision(wanted)), _) => {
                number(|record| record.create_revision).cmp(wanted)
            }
            (Some(TargetUnion::ModRevision(wanted)), _) => number(|record| record.mod_revision).cmp(wanted),
            (Some(TargetUnion::Lease(wanted)), _) => number(|record| record.lease).cmp(wanted),
            (Some(TargetUnion::Value(wanted)), Some(record)) => record.value.cmp(wanted),
            _ => return false,
        };

        match compare.result {
            EQUAL => order.is_eq(),
            GREATER => order.is_gt(),
            LESS => order.is_lt(),
            _ => order.is_ne(),
        }
    }

    fn put(&mut self, put: PutRequest) {
        let revision = self.revision + 1;
        let old = self.present.get(&put.key);
        let record = KeyValue {
            key: put.key.clone(),
            value: old.filter(|_| put.ignore_value).map_or(put.value, |old| old.value.clone()),
            lease: old.filter(|_| put.ignore_lease).map_or(put.lease, |old| old.lease),
            create_revision: old.map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.map_or(1, |old| old.version + 1),
        };
        self.present.insert(put.key, record);
    }

    /// Returns whether any key was deleted.
    fn delete(&mut self, is_selected: impl Fn(&KeyValue) -> bool) -> bool {
        let before = self.present.len();
        self.present.retain(|_, record| !is_selected(record));
        self.present.len() < before
    }
}
