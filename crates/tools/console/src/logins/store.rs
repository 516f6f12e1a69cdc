//! The records of logins in the cluster's store, and a copy of them in memory.
//!
//! The copy only serves to reject secrets without asking the store. It may lag, so it never admits anybody.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use storage::{
    Change, Error, Event, Expect, KeyRange, KeyValue, RangeRequest, Revision, Store, WriteOutcome,
    WriteRequest,
};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::record::{Record, hash};

/// How long a request waits for the copy to be loaded, or to have a new login.
const COPY_WAIT_MAX: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A record with its place in the store.
#[derive(Clone)]
pub struct Stored {
    pub key: Bytes,
    pub revision: Revision,
    pub record: Record,
}

impl Stored {
    /// `None` for a record that cannot be read, which so admits nobody.
    fn decode(found: &KeyValue) -> Option<Stored> {
        let record = serde_json::from_slice(&found.value).ok()?;
        Some(Stored { key: found.key.clone(), revision: found.mod_revision, record })
    }
}

/// All records at one revision, by the hashes of their links. The revision is 0 until they are loaded.
#[derive(Default)]
struct Mirror {
    revision: Revision,
    by_link: HashMap<String, Stored>,
}

impl Mirror {
    fn insert(&mut self, found: &KeyValue) {
        self.by_link.extend(Stored::decode(found).map(|stored| (stored.record.link_hash.clone(), stored)));
    }

    fn apply(&mut self, event: &Event) {
        self.by_link.retain(|_, stored| stored.key != event.key());
        if let Event::Put { kv, .. } = event {
            self.insert(kv);
        }
        self.revision = event.revision();
    }
}

/// The logins of a cluster.
pub struct Logins {
    store: Arc<dyn Store>,
    prefix: &'static str,
    /// The copy and the task that keeps it current. Both begin when the first secret is presented.
    mirror: OnceLock<(watch::Receiver<Mirror>, AbortOnDropHandle<()>)>,
}

impl Logins {
    pub fn new(store: Arc<dyn Store>, prefix: &'static str) -> Logins {
        Logins { store, prefix, mirror: OnceLock::new() }
    }

    /// The key of a login. It is a hash, because a user's name can have any character.
    pub fn key(&self, maker: &str, name: &str) -> Bytes {
        format!("{}{}", self.prefix, hash(&serde_json::json!([maker, name]).to_string())).into()
    }

    /// The record that a link was made for, as the copy has it.
    pub async fn remembered(&self, link_secret: &str) -> Result<Option<Stored>, Error> {
        let (mirror, _) = self.mirror.get_or_init(|| {
            let (sender, receiver) = watch::channel(Mirror::default());
            let following = keep_following(self.store.clone(), self.prefix, sender);
            (receiver, AbortOnDropHandle::new(erased::spawn(following)))
        });

        let mut mirror = mirror.clone();
        match tokio::time::timeout(COPY_WAIT_MAX, mirror.wait_for(|mirror| mirror.revision > 0)).await {
            Ok(Ok(mirror)) => Ok(mirror.by_link.get(&hash(link_secret)).cloned()),
            _ => Err(Error::Unavailable("the logins are not loaded yet".into())),
        }
    }

    /// Reads one record, as all servers have agreed on it.
    pub async fn read(&self, key: &Bytes) -> Result<Option<Stored>, Error> {
        let found = self.store.range(RangeRequest::new(KeyRange::key(key.clone()))).await?;
        Ok(found.kvs.first().and_then(|found| Stored::decode(found)))
    }

    /// Reads all records, as all servers have agreed on them.
    pub async fn read_all(&self) -> Result<Vec<Stored>, Error> {
        let found = self.store.range(RangeRequest::new(KeyRange::prefix(self.prefix))).await?;
        Ok(found.kvs.iter().filter_map(|found| Stored::decode(found)).collect())
    }

    /// Writes a record if its key is as expected, and returns whether it was.
    pub async fn put(&self, key: &Bytes, expect: Expect, record: &Record) -> Result<bool, Error> {
        let change = Change::Put { value: serde_json::json!(record).to_string().into(), lease: 0 };
        let outcome = self.store.write(WriteRequest { key: key.clone(), expect, change }).await?;
        let WriteOutcome::Written { revision } = outcome else { return Ok(false) };

        // A new link must work at once.
        if let Some((mirror, _)) = self.mirror.get() {
            let mut mirror = mirror.clone();
            let _ =
                tokio::time::timeout(COPY_WAIT_MAX, mirror.wait_for(|mirror| mirror.revision >= revision))
                    .await;
        }
        Ok(true)
    }

    /// Deletes a record if its key is as expected, and returns whether it was there.
    pub async fn delete(&self, key: &Bytes, expect: Expect) -> Result<bool, Error> {
        let outcome =
            self.store.write(WriteRequest { key: key.clone(), expect, change: Change::Delete }).await?;
        Ok(matches!(outcome, WriteOutcome::Written { .. }))
    }

    /// Deletes all records, also those that cannot be read, and returns their number.
    pub async fn delete_all(&self) -> Result<usize, Error> {
        let keys = RangeRequest { keys_only: true, ..RangeRequest::new(KeyRange::prefix(self.prefix)) };
        let found = self.store.range(keys).await?.kvs;

        futures::future::try_join_all(found.iter().map(|found| self.delete(&found.key, Expect::Anything)))
            .await?;
        Ok(found.len())
    }
}

async fn keep_following(store: Arc<dyn Store>, prefix: &'static str, mirror: watch::Sender<Mirror>) {
    loop {
        if let Err(error) = follow(&*store, prefix, &mirror).await {
            tracing::debug!(%error, "failed to follow the console's logins; will be retried");
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

async fn follow(
    store: &dyn Store,
    prefix: &'static str,
    mirror: &watch::Sender<Mirror>,
) -> Result<(), Error> {
    let found = store.range(RangeRequest::new(KeyRange::prefix(prefix))).await?;
    let mut loaded = Mirror { revision: found.revision, ..Mirror::default() };
    for record in &found.kvs {
        loaded.insert(record);
    }
    mirror.send_replace(loaded);

    let mut batches = store.watch(KeyRange::prefix(prefix), found.revision + 1).await?;
    while let Some(batch) = batches.next().await {
        for event in batch?.events {
            mirror.send_modify(|mirror| mirror.apply(&event));
        }
    }
    Ok(())
}
