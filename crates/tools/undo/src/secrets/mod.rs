//! Keeps the earlier values of Secrets, which the history leaves out. This part runs in each server.
//!
//! The values are in the cluster's store, so all servers have them and they are encrypted with the keys of Secrets. A
//! value is written right after the API request that replaced it. That request never waits for the write, and never
//! fails because of it.

mod keys;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use backoff::Backoff;
use history::{Action, Category, Entry, Page, Query, Write};
use jiff::Timestamp;
use parking_lot::Mutex;
use storage::{Change, Expect, KeyRange, RangeRequest, Store, WriteRequest};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use keys::{FORMAT, GAP, Key};

/// The store key, below the prefix, that holds the time since which the earlier values are complete: from then on they
/// have been kept, and none has expired.
const SINCE: &str = "since";

/// The size limit for all earlier values in the store together. The queue of values that wait to be stored has the same
/// limit.
const BYTES_MAX: usize = 64 << 20;
const PRUNE_AFTER_BYTES: usize = BYTES_MAX / 16;
const PRUNE_INTERVAL: Duration = Duration::from_secs(600);
/// How many writes are sent to the store at once, so that the store commits them together.
const BATCH: usize = 64;
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The prefix of the store keys that hold the earlier values. The store must encrypt the values below it as it does
    /// Secrets.
    pub prefix: &'static str,
    /// How long a Secret's earlier value is kept after its change or deletion, unless the size limit evicts it sooner.
    /// With zero, no values are kept.
    pub retention: Duration,
}

#[derive(Default)]
struct Queue {
    writes: Vec<Write>,
    bytes: usize,
    /// By namespace, the time of the last write that was dropped because the queue was full, in milliseconds since
    /// 1970.
    dropped: BTreeMap<String, i64>,
}

/// The encoded earlier values of Secrets that have left the queue, and are not in the store yet. They stay here until
/// the store has them, also if a flush fails or is cancelled.
#[derive(Default)]
struct Outbox {
    values: Vec<(Key, Vec<u8>)>,
    bytes_since_pruning: usize,
}

/// Saves the value that a Secret had before each change or deletion, and answers queries for these values.
pub struct EarlierSecrets {
    config: Config,
    started: Timestamp,
    queue: Mutex<Queue>,
    queued: Notify,
    outbox: tokio::sync::Mutex<Outbox>,
}

impl EarlierSecrets {
    pub fn new(config: Config) -> EarlierSecrets {
        EarlierSecrets {
            config,
            started: Timestamp::now(),
            queue: Mutex::default(),
            queued: Notify::new(),
            outbox: Default::default(),
        }
    }

    /// Queues the value that a Secret had before `write`, to be stored in the background. It never waits: if the queue
    /// is full, the value is dropped and the gap is recorded.
    pub fn record(&self, write: &Write) {
        let Some(before) = write.before.as_ref().filter(|_| !self.config.retention.is_zero()) else { return };

        let mut queue = self.queue.lock();
        if queue.bytes > BYTES_MAX {
            queue.dropped.insert(before.namespace().to_owned(), write.time.as_millisecond());
        } else {
            queue.bytes += write.bytes();
            queue.writes.push(write.clone());
        }
        self.queued.notify_one();
    }

    /// Stores the queued values and deletes the expired ones, until `shutdown`. Then it stores the rest of the queue.
    pub async fn run(&self, store: &dyn Store, shutdown: &CancellationToken) {
        shutdown.run_until_cancelled(self.keep_storing(store)).await;
        if let Err(error) = self.flush(store).await {
            tracing::warn!(%error, "failed to save the previous values of Secrets for `isopod undo` at shutdown; the latest changes to Secrets cannot be undone");
        }
    }

    async fn keep_storing(&self, store: &dyn Store) {
        let mut ticks = tokio::time::interval(PRUNE_INTERVAL);
        loop {
            let mut must_prune = tokio::select! {
                () = self.queued.notified() => false,
                _ = ticks.tick() => true,
            };

            let mut delays = RETRY.delays();
            while let Err(error) = self.maintain(store, must_prune).await {
                tracing::warn!(%error, "failed to save the previous values of Secrets for `isopod undo`; trying again");
                must_prune |= error == storage::Error::NoSpace;
                tokio::time::sleep(delays.next_delay()).await;
            }
        }
    }

    async fn maintain(&self, store: &dyn Store, must_prune: bool) -> Result<(), storage::Error> {
        let flushed = self.flush(store).await;
        if must_prune || self.outbox.lock().await.bytes_since_pruning > PRUNE_AFTER_BYTES {
            self.prune(store, BYTES_MAX).await?;
            self.outbox.lock().await.bytes_since_pruning = 0;
        }
        flushed
    }

    async fn flush(&self, store: &dyn Store) -> Result<(), storage::Error> {
        let mut outbox = self.outbox.lock().await;
        // While the store fails, the writes stay in the queue, which is bounded.
        self.send(store, &mut outbox).await?;

        let queue = std::mem::take(&mut *self.queue.lock());
        outbox.values.extend(queue.writes.into_iter().filter_map(encode));
        outbox.values.extend(
            queue.dropped.iter().map(|(namespace, time)| (Key::gap(namespace, *time), b"{}".to_vec())),
        );
        self.send(store, &mut outbox).await
    }

    async fn send(&self, store: &dyn Store, outbox: &mut Outbox) -> Result<(), storage::Error> {
        while !outbox.values.is_empty() {
            let count = outbox.values.len().min(BATCH);
            let puts = outbox.values[..count].iter().map(|(key, value)| self.store_value(store, key, value));
            futures::future::try_join_all(puts).await?;
            outbox.bytes_since_pruning +=
                outbox.values.drain(..count).map(|(key, _)| key.cost()).sum::<usize>();
        }
        Ok(())
    }

    /// Writes one earlier value to the store, or, if the store refuses it as too large, a marker that its namespace
    /// lacks a value. An external etcd can accept a Secret and refuse its larger history entry, and retrying that write
    /// would hold up all later writes.
    async fn store_value(&self, store: &dyn Store, key: &Key, value: &[u8]) -> Result<(), storage::Error> {
        match store.write(self.put(key, value)).await {
            Err(storage::Error::Unavailable(why))
                if why.contains("too large") || why.contains("larger than max") =>
            {
                tracing::warn!(
                    namespace = key.namespace,
                    name = key.name,
                    "the Secret's previous value is too large to save, so `isopod undo` cannot restore it: {why}"
                );
                store.write(self.put(&Key::gap(&key.namespace, key.time), b"{}")).await.map(drop)
            }
            outcome => outcome.map(drop),
        }
    }

    async fn prune(&self, store: &dyn Store, bytes_max: usize) -> Result<(), storage::Error> {
        let pruning = keys::prune(self.keys(store, "").await?, self.begins().as_millisecond(), bytes_max);

        let expired = self.begins().as_millisecond();
        let last_expired = pruning.deletions.iter().map(|key| key.time).filter(|time| *time <= expired).max();
        self.advance_since(store, last_expired).await?;

        for gap in &pruning.gaps {
            tracing::warn!(
                namespace = gap.namespace,
                "the previous Secret values kept for `isopod undo` exceed their size limit; deleting the oldest in this namespace"
            );
            store.write(self.put(gap, b"{}")).await?;
        }

        for batch in pruning.deletions.chunks(BATCH) {
            futures::future::try_join_all(
                batch.iter().map(|key| store.write(self.request(key, Change::Delete))),
            )
            .await?;
        }
        Ok(())
    }

    /// Returns the earlier values of Secrets, as history entries with the newest first, that match the query's
    /// namespace, name, `since` and `only`, all on one page. The caller has to authorize the request.
    pub async fn read(&self, store: &dyn Store, query: &Query) -> Result<Page, storage::Error> {
        self.flush(store).await?;

        let mut page = Page { begins: self.begins(), ..Page::default() };
        let since = query.since.map_or(page.begins, |since| since.max(page.begins)).as_millisecond();
        page.begins = page.begins.max(self.since(store).await?.unwrap_or(self.started));

        let mut keys = self.keys(store, &query.namespace).await?;
        keys.retain(|key| {
            key.time >= since && (query.name.is_empty() || key.name == query.name || key.name == GAP)
        });
        keys.sort();

        for key in keys.iter().rev() {
            let Key { namespace, name, .. } = key;
            let time = Timestamp::from_millisecond(key.time).unwrap_or_default();
            if name == GAP {
                page.warnings.push(format!(
                    "for lack of space, values of Secrets in {namespace} up to {time} were dropped"
                ));
                continue;
            }

            let found = store.range(RangeRequest::new(KeyRange::key(self.path(key)))).await?;
            match found.kvs.first().and_then(|kv| serde_json::from_slice::<Entry>(&kv.value).ok()) {
                Some(entry) if query.only == [Category::Deletions] && !entry.action.is_deletion() => {}
                Some(entry) => page.entries.push(entry),
                None => page
                    .warnings
                    .push(format!("the value of the Secret {namespace}/{name} before {time} is unreadable")),
            }
        }
        Ok(page)
    }

    async fn since(&self, store: &dyn Store) -> Result<Option<Timestamp>, storage::Error> {
        let key = format!("{}{SINCE}", self.config.prefix);
        let found = store.range(RangeRequest::new(KeyRange::key(key))).await?;
        Ok(found.kvs.first().and_then(|kv| std::str::from_utf8(&kv.value).ok()?.parse().ok()))
    }

    /// Updates the stored time since which the earlier values are complete: at first this server's start, and later
    /// just after `last_expired`, the time of the newest expired value in milliseconds since 1970. The retention alone
    /// would promise too much after an upgrade, or after the retention was raised.
    async fn advance_since(
        &self,
        store: &dyn Store,
        last_expired: Option<i64>,
    ) -> Result<(), storage::Error> {
        let stored = self.since(store).await?;
        let after_expired = last_expired.and_then(|time| Timestamp::from_millisecond(time + 1).ok());
        let wanted =
            stored.or(Some(self.started)).max(after_expired).filter(|_| !self.config.retention.is_zero());
        if wanted == stored {
            return Ok(());
        }

        let key = format!("{}{SINCE}", self.config.prefix).into();
        let change =
            wanted.map_or(Change::Delete, |time| Change::Put { value: time.to_string().into(), lease: 0 });
        store.write(WriteRequest { key, expect: Expect::Anything, change }).await.map(drop)
    }

    fn begins(&self) -> Timestamp {
        Timestamp::now().checked_sub(self.config.retention).unwrap_or_default().max(Timestamp::UNIX_EPOCH)
    }

    /// Lists the keys of the stored values of one namespace, or of all namespaces if `namespace` is empty.
    async fn keys(&self, store: &dyn Store, namespace: &str) -> Result<Vec<Key>, storage::Error> {
        let prefix = self.config.prefix;
        let separator = if namespace.is_empty() { "" } else { "/" };
        let range = KeyRange::prefix(format!("{prefix}{FORMAT}{namespace}{separator}"));

        let found = store.range(RangeRequest { keys_only: true, ..RangeRequest::new(range) }).await?;
        Ok(found
            .kvs
            .iter()
            .filter_map(|kv| Key::parse(std::str::from_utf8(&kv.key).ok()?.strip_prefix(prefix)?))
            .collect())
    }

    fn path(&self, key: &Key) -> String {
        format!("{}{key}", self.config.prefix)
    }

    fn request(&self, key: &Key, change: Change) -> WriteRequest {
        WriteRequest { key: self.path(key).into(), expect: Expect::Anything, change }
    }

    fn put(&self, key: &Key, value: &[u8]) -> WriteRequest {
        self.request(key, Change::Put { value: value.to_vec().into(), lease: 0 })
    }
}

/// Returns the store key and the JSON history entry that save a Secret's value from before `write`. `None` for a
/// creation, and for a write that changed nothing that an undo would restore.
fn encode(write: Write) -> Option<(Key, Vec<u8>)> {
    let before = write.before?;
    let object = before.to_value().ok()?;
    let action = match &write.after {
        None => Action::Deleted,
        Some(after) if after.attributes.deleting && !before.attributes.deleting => Action::Deleting,
        Some(after) if history::differences(object.clone(), after.to_value().ok()?).is_empty() => {
            return None;
        }
        Some(_) => Action::Changed,
    };

    // The time has the precision of the history's entry for the same write, because the client replaces that entry by
    // this one.
    let time = write.time.as_millisecond();
    let entry = Entry {
        time: Timestamp::from_millisecond(time).ok()?,
        revision: write.revision,
        action,
        kind: write.kind,
        namespace: before.namespace().into(),
        name: before.name().into(),
        uid: before.uid().into(),
        user: write.user,
        impersonator: write.impersonator,
        client: write.client,
        stamp: write.stamp,
        before: Some(object),
        ..Entry::default()
    };
    let value = serde_json::to_vec(&entry).ok()?;
    Some((
        Key {
            time,
            revision: entry.revision,
            namespace: entry.namespace,
            name: entry.name,
            bytes: value.len(),
        },
        value,
    ))
}
