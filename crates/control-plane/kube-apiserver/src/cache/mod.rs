//! The watch cache: one watch over the whole store, dispatched to one cache per resource.
//!
//! Sketch: a store event costs one parse of the object (for its attributes), one insertion into an ordered map, one
//! slot in the resource's ring; a batch of them one send of an `Arc` per interested watcher. Watchers share the encoded
//! frame of an event; the body is copied only to build the frame, and to send several frames at once. Memory: an object
//! is its bytes, its attributes (~300 B) and a map entry; a ring is bounded in size, and expires with the store's history.
//!
//! One watch means one progress revision: a consistent list waits until that has passed the store's revision.

pub mod collection;
pub mod events;
mod mailbox;
mod pace;
mod past;
pub mod resource;
pub(crate) mod ring;
mod subscribers;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use apimachinery::object::{Encoded, Message};
use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use storage::{Event, EventBatch, KeyRange, KeyValue, RangeRequest, Store};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

pub use collection::Filter;
pub use events::{CachedEvent, EventKind, Frame};
use past::{LaterPast, Past};
use resource::Incoming;
pub use resource::{
    Decoder, Next, ParseError, ResourceCache, ResourceKind, Snapshot, Start, Unreadable, Unwatchable, Watcher,
};

/// Where upstream keeps everything.
pub const ROOT: &str = "/registry/";

/// Changes of one resource applied at a time, during which its readers wait.
const TOGETHER_MAX: usize = 64;
const RELIST_PAUSE: Duration = Duration::from_millis(200);
/// How often an unreadable object is tried again: its key may be back in the encryption configuration.
const REREAD_EVERY: Duration = Duration::from_secs(3);
/// A message that was not used for this long, or up to twice as long, is forgotten. Lists that many clients ask for come close
/// together, after a restart for instance.
const MESSAGES_AGE_EVERY: Duration = Duration::from_millis(500);
/// How long a consistent read waits for the cache before it reads the store itself.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);

/// Caches with events held back for their watchers, and when to send them.
type Owing = Vec<(Instant, Arc<ResourceCache>)>;

/// All resource caches and the task that feeds them.
pub struct Cache {
    store: Arc<dyn Store>,
    /// See [`Cache::read_past_from`].
    history: OnceLock<Arc<dyn Store>>,
    resources: ArcSwap<HashMap<String, Arc<ResourceCache>>>,
    /// Held while a cache is added and filled, and while a listing of the whole store is handed out to all.
    registering: tokio::sync::Mutex<()>,
    progress: watch::Sender<u64>,
    progress_now: Arc<AtomicU64>,
    synced: AtomicBool,
    /// Attributes of objects about to be written, by the address of their bytes: saves parsing them again.
    prepared: Mutex<HashMap<usize, Arc<Encoded>>>,
    messages: Notify,
    freed: Arc<Notify>,
}

impl Cache {
    pub fn new(store: Arc<dyn Store>) -> Arc<Cache> {
        Arc::new(Cache {
            store,
            history: OnceLock::new(),
            resources: ArcSwap::default(),
            registering: tokio::sync::Mutex::new(()),
            progress: watch::Sender::new(0),
            progress_now: Arc::new(AtomicU64::new(0)),
            synced: AtomicBool::new(false),
            prepared: Mutex::new(HashMap::new()),
            messages: Notify::new(),
            freed: Arc::default(),
        })
    }

    /// Lets watches outlast a restart, by the history of `store`. That must be the store below any encryption, which
    /// would take old values for current ones.
    pub fn read_past_from(&self, store: Arc<dyn Store>) {
        self.history.get_or_init(|| store);
    }

    /// Adds the cache of a resource before [`Cache::run`] starts, or returns the one that is there.
    pub fn add(&self, kind: ResourceKind) -> Arc<ResourceCache> {
        if let Some(there) = self.resources.load().get(&kind.prefix) {
            return there.clone();
        }
        let cache = Arc::new(ResourceCache::new(kind, self.progress_now.clone()));
        self.resources.rcu(|all| {
            let mut all = HashMap::clone(all);
            all.insert(cache.prefix().to_owned(), cache.clone());
            all
        });
        cache
    }

    /// Adds the cache of a resource while the server runs (custom resources) and fills it from the store.
    pub async fn add_live(&self, kind: ResourceKind) -> Result<Arc<ResourceCache>, storage::Error> {
        let _one = self.registering.lock().await;
        if let Some(there) = self.resources.load().get(&kind.prefix) {
            return Ok(there.clone());
        }
        let cache = self.add(kind);
        if self.synced.load(Ordering::Acquire) {
            // Events that arrive meanwhile are applied; the listing only fills in what is older.
            let range = KeyRange::prefix(format!("{ROOT}{}", cache.prefix()));
            let found = self.store.range(RangeRequest::new(range)).await;
            // Left in place, it would pass for filled at the next attempt.
            let found = found.inspect_err(|_| self.remove(cache.prefix()))?;
            cache.fill(&found.kvs, found.revision as u64);
        }
        Ok(cache)
    }

    /// Forgets a resource; its watchers end.
    pub fn remove(&self, prefix: &str) {
        let mut gone = None;
        self.resources.rcu(|all| {
            let mut all = HashMap::clone(all);
            gone = all.remove(prefix);
            all
        });
        if let Some(cache) = gone {
            cache.reset(Vec::new(), self.revision(), LaterPast::default());
        }
    }

    /// Every change up to this revision is in the caches.
    pub fn revision(&self) -> u64 {
        self.progress_now.load(Ordering::Acquire)
    }

    pub fn synced(&self) -> bool {
        self.synced.load(Ordering::Acquire)
    }

    /// Waits until the caches hold everything up to `revision`; false when that takes longer than `limit`.
    pub async fn wait_for(&self, revision: u64, limit: Duration) -> bool {
        if self.revision() >= revision {
            return true;
        }
        let mut progress = self.progress.subscribe();
        tokio::time::timeout(limit, progress.wait_for(|now| *now >= revision)).await.is_ok_and(|r| r.is_ok())
    }

    /// Waits until the caches hold everything that is in the store now; false when they lag.
    pub async fn catch_up(&self) -> Result<bool, storage::Error> {
        let revision = self.store.revision().await? as u64;
        Ok(self.wait_for(revision, CATCH_UP_MAX).await)
    }

    /// Announces an object about to be written, so that its event need not be parsed. Pair with [`Cache::forget`].
    pub fn prepare(&self, object: Arc<Encoded>) {
        self.prepared.lock().insert(object.body.as_ptr() as usize, object);
    }

    pub fn forget(&self, body: &Bytes) {
        self.prepared.lock().remove(&(body.as_ptr() as usize));
    }

    /// To be called after a list, which may have kept protobuf messages for the next: those are forgotten some time after the
    /// last used them.
    pub fn messages_made(&self) {
        if Message::any_kept() {
            self.messages.notify_one();
        }
    }

    /// Frees the events up to `revision`. A watcher that has missed one of them must list again.
    pub fn expire_history(&self, revision: u64) {
        self.resources.load().values().for_each(|cache| cache.expire_history(revision));
    }

    /// Notified each time much memory has been freed.
    pub fn freed(&self) -> Arc<Notify> {
        self.freed.clone()
    }

    async fn forget_messages(&self) {
        loop {
            self.messages.notified().await;
            loop {
                tokio::time::sleep(MESSAGES_AGE_EVERY).await;
                let resources = self.resources.load_full();
                if !resources.values().fold(false, |any, cache| cache.age_messages() | any) {
                    break;
                }
            }
            self.freed.notify_one();
        }
    }

    /// Fills the caches and follows the store until `shutdown`.
    pub async fn run(self: Arc<Cache>, shutdown: CancellationToken) {
        let work = async {
            loop {
                tokio::select! {
                    ended = self.follow() => if let Err(error) = ended {
                        tracing::warn!(
                            %error,
                            "the watch cache lost its watch on etcd; listing all objects again"
                        );
                    },
                    () = self.readable_again() => tracing::info!("watch cache: relisting what was unreadable"),
                }
                tokio::time::sleep(RELIST_PAUSE).await;
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = work => {}
            () = self.forget_messages() => {}
        }
        for cache in self.resources.load().values() {
            cache.close();
        }
    }

    /// Returns when an unreadable object can be read, though it has not changed.
    async fn readable_again(&self) {
        let mut turn = 0;
        loop {
            tokio::time::sleep(REREAD_EVERY).await;
            turn += 1;
            let resources = self.resources.load_full();
            for cache in resources.values() {
                if let Some(Unreadable(key)) = cache.some_unreadable(turn)
                    && let Ok(found) = self.store.range(RangeRequest::new(KeyRange::key(key))).await
                    && found.kvs.iter().any(|kv| cache.encoded(kv).is_ok())
                {
                    return;
                }
            }
        }
    }

    /// Reads into `past` what changed before the revision `listed`. Until then, watches from that time are refused.
    async fn read_past(self: Arc<Cache>, listed: storage::Revision, past: LaterPast) {
        let Some(store) = self.history.get() else { return };
        match Past::read(&**store, listed, |key| Some(self.route(key)?.1)).await {
            Ok(read) => drop(past.set(read)),
            Err(error) => {
                tracing::info!(%error, "failed to read the store's history; watchers will list again")
            }
        }
    }

    async fn follow(self: &Arc<Cache>) -> Result<(), storage::Error> {
        let found = self.store.range(RangeRequest::new(KeyRange::prefix(ROOT))).await?;
        let revision = found.revision as u64;
        // A store with a low disk keeps the changes for an open watch while the listing is decoded.
        let events = self.store.watch(KeyRange::prefix(ROOT), found.revision + 1).await;
        // A cache that was added in between would miss its share.
        let registering = self.registering.lock().await;

        // The history is read while the listing is decoded, which occupies this thread.
        let past = LaterPast::default();
        let _reading =
            AbortOnDropHandle::new(tokio::spawn(self.clone().read_past(found.revision, past.clone())));
        tokio::task::yield_now().await;

        let mut by_prefix: HashMap<String, Vec<Arc<KeyValue>>> = HashMap::new();
        for kv in found.kvs {
            if let Some((cache, _)) = self.route(&kv.key) {
                by_prefix.entry(cache.prefix().to_owned()).or_default().push(kv);
            }
        }
        for (prefix, cache) in self.resources.load().iter() {
            cache.reset(by_prefix.remove(prefix).unwrap_or_default(), revision, past.clone());
        }
        self.advance(revision);
        self.synced.store(true, Ordering::Release);
        drop(registering);

        let mut events = events?;
        let mut owing: Owing = Vec::new();
        loop {
            let due = owing.iter().map(|(at, _)| *at).min();
            let batch = match due {
                None => events.next().await,
                Some(due) => tokio::select! {
                    batch = events.next() => batch,
                    () = tokio::time::sleep_until(due.into()) => {
                        owing.retain(|(at, cache)| {
                            let later = *at > due;
                            if !later {
                                cache.notify();
                            }
                            later
                        });
                        continue;
                    }
                },
            };
            match batch {
                Some(batch) => self.apply(batch?, &mut owing),
                None => return Ok(()),
            }
        }
    }

    fn apply(&self, batch: EventBatch, owing: &mut Owing) {
        let mut apply = |cache: Arc<ResourceCache>, changes: Vec<Incoming>| {
            if let Some(later) = cache.apply(changes) {
                owing.push((later, cache));
            }
        };
        let mut together: Option<(Arc<ResourceCache>, Vec<Incoming>)> = None;
        for event in batch.events {
            let Some((cache, at)) = self.route(event.key()) else { continue };
            let prepared = match &event {
                Event::Put { kv, .. } => self.prepared.lock().remove(&(kv.value.as_ptr() as usize)),
                Event::Delete { .. } => None,
            };
            let incoming = Incoming { event, at, prepared };
            match &mut together {
                Some((same, changes)) if Arc::ptr_eq(same, &cache) && belongs_to(changes, &incoming) => {
                    changes.push(incoming);
                }
                _ => {
                    if let Some((cache, changes)) = together.replace((cache, vec![incoming])) {
                        apply(cache, changes);
                    }
                }
            }
        }
        if let Some((cache, changes)) = together {
            apply(cache, changes);
        }
        self.advance(batch.revision as u64);
    }

    fn advance(&self, revision: u64) {
        if self.progress_now.fetch_max(revision, Ordering::AcqRel) < revision {
            self.progress.send_replace(revision);
        }
    }

    /// The cache a store key belongs to, and where the object's own key begins in it.
    fn route(&self, key: &[u8]) -> Option<(Arc<ResourceCache>, usize)> {
        let text = std::str::from_utf8(key).ok()?;
        let rest = text.strip_prefix(ROOT)?;
        let resources = self.resources.load();
        let first = rest.find('/')?;
        // Prefixes have one segment (`pods/`) or two (`services/specs/`); the longer one is the more specific.
        if let Some(second) = rest[first + 1..].find('/').map(|i| first + 1 + i)
            && let Some(cache) = resources.get(&rest[..=second])
        {
            return Some((cache.clone(), ROOT.len() + second + 1));
        }
        resources.get(&rest[..=first]).map(|cache| (cache.clone(), ROOT.len() + first + 1))
    }
}

/// Whether `next` is applied together with `changes`. One revision is never split, however many objects an expired lease
/// deletes: a list in between would show some of them at that revision, and the watch after it would never delete those.
fn belongs_to(changes: &[Incoming], next: &Incoming) -> bool {
    changes.len() < TOGETHER_MAX
        || changes.last().is_some_and(|last| last.event.revision() == next.event.revision())
}

#[cfg(test)]
mod tests {
    use storage::{Error, LeaseId, RangeResponse, Revision, WatchStream, WriteOutcome, WriteRequest};

    use super::*;

    struct Unavailable;

    fn down<T>() -> Result<T, Error> {
        Err(Error::Unavailable("no leader".to_owned()))
    }

    #[async_trait::async_trait]
    impl Store for Unavailable {
        async fn range(&self, _: RangeRequest) -> Result<RangeResponse, Error> {
            down()
        }
        async fn write(&self, _: WriteRequest) -> Result<WriteOutcome, Error> {
            down()
        }
        async fn watch(&self, _: KeyRange, _: Revision) -> Result<WatchStream, Error> {
            down()
        }
        async fn revision(&self) -> Result<Revision, Error> {
            down()
        }
        async fn compact(&self, _: Revision) -> Result<(), Error> {
            down()
        }
        async fn lease_grant(&self, _: i64) -> Result<LeaseId, Error> {
            down()
        }
        async fn lease_keep_alive(&self, _: LeaseId) -> Result<(), Error> {
            down()
        }
        async fn lease_revoke(&self, _: LeaseId) -> Result<(), Error> {
            down()
        }
        async fn size_bytes(&self) -> Result<u64, Error> {
            down()
        }
    }

    #[tokio::test]
    async fn a_cache_that_could_not_be_filled_does_not_pass_for_empty() {
        let cache = Cache::new(Arc::new(Unavailable));
        cache.synced.store(true, Ordering::Release);
        let kind =
            ResourceKind { prefix: "a.b/things/".into(), fields: Arc::new(|_| Vec::new()), decoder: None };
        assert!(cache.add_live(kind.clone()).await.is_err());
        assert!(cache.add_live(kind).await.is_err());
    }

    #[test]
    fn the_changes_of_one_revision_are_applied_together() {
        let deletion = |revision| {
            let event = Event::Delete { key: Bytes::new(), revision, previous: None };
            Incoming { event, at: 0, prepared: None }
        };
        let full: Vec<Incoming> = (0..TOGETHER_MAX).map(|_| deletion(2)).collect();
        assert!(belongs_to(&full, &deletion(2)));
        assert!(!belongs_to(&full, &deletion(3)));
    }
}
