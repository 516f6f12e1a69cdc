//! The interface between the API server and its key-value store: the trait [`Store`], with its requests and responses.
//! The crate `etcd` implements the trait twice: as an embedded engine that is called directly, and as a v3 gRPC client
//! for any etcd. No I/O happens here.
//!
//! The model is etcd's: a single, ever-growing revision orders all writes; each key carries the revision that
//! created it and the one that last changed it; a watch resumes from any revision that is not compacted.

#![forbid(unsafe_code)]

use std::pin::Pin;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

/// Position in the store's total order of writes. The first write has revision 2, as in etcd.
pub type Revision = i64;

/// The ID of a lease; 0 means no lease.
pub type LeaseId = i64;

/// A key and its value at one revision. The store, caches and responses share `value`, and never copy it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyValue {
    pub key: Bytes,
    pub value: Bytes,
    pub create_revision: Revision,
    pub mod_revision: Revision,
    /// Number of puts since the key was created.
    pub version: i64,
    pub lease: LeaseId,
}

/// A half-open interval of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    pub start: Bytes,
    /// The end of the range, exclusive. `None` means "to the end of the key space".
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// The range that contains only `key`.
    pub fn key(key: impl Into<Bytes>) -> KeyRange {
        let start = key.into();
        let mut end = Vec::with_capacity(start.len() + 1);
        end.extend_from_slice(&start);
        end.push(0);
        KeyRange { start, end: Some(end.into()) }
    }

    /// The range of all keys that begin with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> KeyRange {
        let start = prefix.into();
        let mut end = start.to_vec();
        while let Some(last) = end.pop() {
            if last < 0xff {
                end.push(last + 1);
                return KeyRange { start, end: Some(end.into()) };
            }
        }
        KeyRange { start, end: None }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && self.end.as_ref().is_none_or(|end| key < &end[..])
    }
}

/// A read of a key range.
#[derive(Clone, Debug)]
pub struct RangeRequest {
    pub range: KeyRange,
    /// The maximum number of keys to return; 0 means no limit.
    pub limit: usize,
    /// Read the state as of this revision; `None` reads the present state (linearizable).
    pub revision: Option<Revision>,
    pub keys_only: bool,
    pub count_only: bool,
}

impl RangeRequest {
    pub fn new(range: KeyRange) -> RangeRequest {
        RangeRequest { range, limit: 0, revision: None, keys_only: false, count_only: false }
    }
}

/// The result of a range read, with the key-values in key order.
#[derive(Clone, Debug, Default)]
pub struct RangeResponse {
    pub kvs: Vec<Arc<KeyValue>>,
    /// Whether `limit` truncated the result.
    pub more: bool,
    /// The number of keys in the range, including the keys that the request's `limit` has cut off.
    pub count: usize,
    /// The store's revision when the read was served.
    pub revision: Revision,
}

/// The precondition of a write: the state that the key must be in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    Anything,
    Absent,
    /// The key exists with this mod revision.
    ModRevision(Revision),
}

/// The operation of a write.
#[derive(Clone, Debug)]
pub enum Change {
    Put { value: Bytes, lease: LeaseId },
    Delete,
}

/// A conditional write of one key: `change` is applied only if `expect` holds.
#[derive(Clone, Debug)]
pub struct WriteRequest {
    pub key: Bytes,
    pub expect: Expect,
    pub change: Change,
}

/// The outcome of a write. `Written` is returned only once the write is durable.
#[derive(Clone, Debug)]
pub enum WriteOutcome {
    Written {
        revision: Revision,
    },
    /// The precondition did not hold, or a delete found no key, so nothing was changed. `current` is the key's present
    /// value, or `None` if the key does not exist.
    Unmet {
        current: Option<Arc<KeyValue>>,
        revision: Revision,
    },
}

/// A change of one key. A watch delivers events in revision order.
#[derive(Clone, Debug)]
pub enum Event {
    Put {
        kv: Arc<KeyValue>,
        /// The previous key-value, if it was requested and is still available.
        previous: Option<Arc<KeyValue>>,
    },
    Delete {
        key: Bytes,
        revision: Revision,
        /// The deleted key-value, if it was requested and is still available.
        previous: Option<Arc<KeyValue>>,
    },
}

impl Event {
    pub fn revision(&self) -> Revision {
        match self {
            Event::Put { kv, .. } => kv.mod_revision,
            Event::Delete { revision, .. } => *revision,
        }
    }

    pub fn key(&self) -> &Bytes {
        match self {
            Event::Put { kv, .. } => &kv.key,
            Event::Delete { key, .. } => key,
        }
    }
}

/// Events of one or more whole revisions. An empty batch means that everything up to `revision` has been sent.
#[derive(Clone, Debug)]
pub struct EventBatch {
    pub events: Vec<Event>,
    pub revision: Revision,
}

/// The stream of a watch's events. It ends after its first error, or when the store stops.
pub type WatchStream = Pin<Box<dyn futures::Stream<Item = Result<EventBatch, Error>> + Send>>;

/// Store errors; the variant determines how the caller can recover.
#[derive(Debug, thiserror::Error, Clone, PartialEq, Eq)]
pub enum Error {
    /// The requested revision has been compacted away. The caller must read or watch again from the present state.
    #[error("required revision has been compacted (compacted at {compacted})")]
    Compacted { compacted: Revision },
    #[error("required revision {requested} is a future revision (current {current})")]
    FutureRevision { requested: Revision, current: Revision },
    /// The watcher was too slow and was cut off. The caller must list again.
    #[error("the watcher fell too far behind and was cut off")]
    TooSlow,
    #[error("requested lease not found")]
    LeaseNotFound,
    #[error("lease already exists")]
    LeaseExists,
    #[error("too large lease TTL")]
    LeaseTtlTooLarge,
    /// A put asked to keep the key's current value or lease, but the key does not exist.
    #[error("key not found")]
    KeyNotFound,
    /// The store has exceeded its space quota. Delete or compact something, or raise the quota.
    #[error("database space exceeded")]
    NoSpace,
    /// The store could not complete the request. A write may or may not have taken place, so read before trying again.
    #[error("the store is unavailable: {0}")]
    Unavailable(String),
    /// The store's files are damaged. Replace the member, or restore from a snapshot.
    #[error("the store's data is corrupt: {0}")]
    Corrupt(String),
}

/// A key-value store with revisions, watches and leases. It is cheap to call from many tasks, because implementations
/// batch concurrent writes.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error>;

    /// Changes one key if the request's precondition holds. Returns when the change is durable.
    async fn write(&self, request: WriteRequest) -> Result<WriteOutcome, Error>;

    /// Streams every change in `range` with a revision of at least `from`, without previous values.
    async fn watch(&self, range: KeyRange, from: Revision) -> Result<WatchStream, Error>;

    /// The revision of the newest write.
    async fn revision(&self) -> Result<Revision, Error>;

    /// Discards history below `revision`: older reads and watches fail with [`Error::Compacted`].
    async fn compact(&self, revision: Revision) -> Result<(), Error>;

    /// Grants a lease of `ttl_seconds`; keys put with it are deleted when it expires.
    async fn lease_grant(&self, ttl_seconds: i64) -> Result<LeaseId, Error>;
    async fn lease_keep_alive(&self, lease: LeaseId) -> Result<(), Error>;
    async fn lease_revoke(&self, lease: LeaseId) -> Result<(), Error>;

    /// The store's size on disk in bytes, for metrics and quotas.
    async fn size_bytes(&self) -> Result<u64, Error>;

    /// Fails if the store should not be given work, although it may still answer reads: for example, if its disk is
    /// full or its files are damaged.
    async fn check_health(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Whether a key's stored encoding is outdated, so that rewriting the same value is useful. That is the case if the
    /// value may not be encrypted as the current encryption configuration demands.
    fn is_stale(&self, _key: &[u8]) -> bool {
        false
    }
}
