//! The watch cache of one resource: current objects, recent events and watchers.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use apimachinery::object::{Attributes, Encoded};
use apimachinery::status::Status;
use bytes::Bytes;
use parking_lot::RwLock;
use serde_json::Value;
use storage::{Event, KeyValue};
use tokio::sync::watch;

use super::collection::{Collection, Filter};
use super::events::{CachedEvent, EventKind, Frame, WatchBatch};
use super::mailbox;
use super::pace::Pace;
use super::past::LaterPast;
use super::ring::Ring;
pub use super::subscribers::Matches;
use super::subscribers::{Subscriber, Subscribers};
use crate::backlog::Account;

/// The minimum number of stored objects that each thread decodes when a listing is split among threads.
const OBJECTS_PER_THREAD_MIN: usize = 2048;

/// A function that extracts an object's selectable fields (for field selectors), as names and values. It is called when
/// the object enters the cache.
pub type FieldsOf = Arc<dyn Fn(&Value) -> Vec<(&'static str, String)> + Send + Sync>;

/// Converts stored values, in any encoding and API version and from any release of Isopod or Kubernetes, into the JSON
/// that this server caches.
pub trait Decoder: Send + Sync {
    /// Whether the stored value has the encoding and API version that this server writes.
    fn is_native(&self, stored: &[u8]) -> bool;
    /// Returns the converted and defaulted object, and its JSON.
    fn decode(&self, stored: &Bytes) -> Result<(Value, Bytes), ParseError>;
    /// A quicker [`Decoder::decode`] for a value that needs no conversion or defaulting. The returned object lacks its
    /// managed fields. `None` means that `decode` must be used.
    fn decode_if_current(&self, _stored: &[u8]) -> Option<Value> {
        None
    }
}

/// Why a stored value cannot be decoded into an object.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    #[error(transparent)]
    Json(serde_json::Error),
    #[error(transparent)]
    Decode(apimachinery::codec::DecodeError),
    /// The value's API version and kind are unknown to this server. Another release may have stored it.
    #[error("{api_version} {kind} is not known")]
    UnknownKind { api_version: String, kind: String },
    #[error("not an object")]
    NotAnObject,
}

/// Tells a [`ResourceCache`] where its resource is stored, and how to read its objects.
#[derive(Clone)]
pub struct ResourceKind {
    /// The resource's key prefix below `/registry/`, with a slash at the end, such as `pods/`.
    pub prefix: String,
    pub fields: FieldsOf,
    /// Converts stored values for the cache. `None` if they are used as they are.
    pub decoder: Option<Arc<dyn Decoder>>,
}

/// Where a watch begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// The watch first reports every existing object as added, and then the later changes.
    State,
    /// The watch reports only the changes after the cache's present state.
    Now,
    /// The watch reports the changes after this revision.
    After(u64),
}

/// An error with the store key of an object that cannot be decrypted or parsed. A get of the object fails, and so do
/// lists and new watches that cover its namespace, whatever their selectors, because a client that took it for absent
/// might skip a policy, or delete the object's dependents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreadable(pub String);

impl From<Unreadable> for Status {
    fn from(Unreadable(key): Unreadable) -> Status {
        Status::internal(format!("unable to read {key}"))
    }
}

/// Why a watch cannot begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unwatchable {
    /// The cache's ring of recent events no longer reaches back to the requested revision. `oldest` is the oldest
    /// revision from which the watch could resume.
    TooOld { oldest: u64 },
    /// An object in the watched namespace (or anywhere, for a watch of all namespaces) cannot be decrypted or parsed,
    /// whether or not the watch's selectors match it.
    Unreadable(Unreadable),
}

/// Cached objects in key order, and the store revision at which they were all current.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub items: Vec<Arc<Encoded>>,
    pub revision: u64,
}

/// A store event to be applied to a cache.
pub(super) struct Incoming {
    pub event: Event,
    /// The byte offset in the event's store key at which the cache's key (`namespace/name` or `name`) begins.
    pub at: usize,
    /// The encoded object, if this server wrote it and so need not parse the stored value.
    pub prepared: Option<Arc<Encoded>>,
}

/// The mutable part of a [`ResourceCache`].
#[derive(Default)]
struct State {
    objects: Collection,
    /// The keys of the objects whose stored values are [`Unreadable`].
    unreadable: BTreeSet<Arc<str>>,
    /// The revision of the store listing that the cache was filled from; `None` until the cache is filled.
    listed: Option<u64>,
    /// The keys that changed before [`ResourceCache::fill`] delivered the listing, each with the revision of its last
    /// change.
    changed_early: HashMap<Arc<str>, u64>,
    /// The recent events, from which a watch can resume.
    ring: Ring,
    /// A summary of the store's history shortly before `listed`. It lets a watch resume from an older revision than
    /// `ring` has, if the resource did not change.
    past: LaterPast,
    /// Revision of the newest event or listing applied.
    revision: u64,
    subscribers: Subscribers,
    next_subscriber: u64,
    /// Events that are held back, and have not been sent to the watchers yet.
    held: Vec<Frame>,
    /// Decides for how long events accumulate in `held`.
    pace: Pace,
    /// True once the cache is closed. New watches then end at once.
    closed: bool,
}

/// The watch cache of one resource: its current objects, its recent events, and its watchers.
pub struct ResourceCache {
    kind: ResourceKind,
    state: RwLock<State>,
    /// Publishes the revision of this resource's latest change or listing.
    changes: watch::Sender<u64>,
    /// The store revision up to which all caches have been updated. It is shared by the caches of all resources.
    progress: Arc<AtomicU64>,
}

impl ResourceCache {
    pub(super) fn new(kind: ResourceKind, progress: Arc<AtomicU64>) -> ResourceCache {
        ResourceCache { kind, state: RwLock::default(), changes: watch::Sender::new(0), progress }
    }

    pub fn prefix(&self) -> &str {
        &self.kind.prefix
    }

    /// Returns the cached object with this key. The key is `namespace/name` or `name`. `None` may also mean that the
    /// object exists but cannot be decrypted or parsed; [`ResourceCache::try_get`] tells the two cases apart.
    pub fn get(&self, key: &str) -> Option<Arc<Encoded>> {
        self.state.read().objects.get(key).cloned()
    }

    /// Returns the cached object with this key, `None` if there is no such object, or an error if its stored value
    /// cannot be decrypted or parsed.
    pub fn try_get(&self, key: &str) -> Result<Option<Arc<Encoded>>, Unreadable> {
        let state = self.state.read();
        match state.unreadable.contains(key) {
            true => Err(self.unreadable(key)),
            false => Ok(state.objects.get(key).cloned()),
        }
    }

    /// Returns the objects that `filter` selects, silently skipping those that cannot be decrypted or parsed.
    pub fn readable(&self, filter: Filter<'_>) -> Vec<Arc<Encoded>> {
        self.state.read().objects.select(filter).cloned().collect()
    }

    /// The object's attributes (name, labels, selectable fields and the like) in each event after `revision`, newest
    /// first; `None` if the cache no longer knows all these events.
    pub fn changed_since(&self, revision: u64) -> Option<Vec<Arc<Attributes>>> {
        self.state.read().ring.changed_since(revision)
    }

    /// Returns the store key of one of the objects that cannot be decrypted or parsed, or `None` if all are readable.
    /// Successive values of `turn` cycle through them.
    pub(super) fn some_unreadable(&self, turn: usize) -> Option<Unreadable> {
        let state = self.state.read();
        state.unreadable.iter().nth(turn.checked_rem(state.unreadable.len())?).map(|key| self.unreadable(key))
    }

    fn unreadable(&self, key: &str) -> Unreadable {
        Unreadable(format!("{}{}{key}", super::ROOT, self.kind.prefix))
    }

    /// Fails if an unreadable object has a key that begins with `prefix`.
    fn check_readable(&self, state: &State, prefix: &str) -> Result<(), Unreadable> {
        let first = state.unreadable.range::<str, _>((Bound::Included(prefix), Bound::Unbounded)).next();
        first.filter(|key| key.starts_with(prefix)).map_or(Ok(()), |key| Err(self.unreadable(key)))
    }

    #[cfg(test)]
    pub(super) fn knows_past(&self) -> bool {
        self.state.read().past.get().is_some()
    }

    pub fn len(&self) -> usize {
        self.state.read().objects.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Ages the objects' cached protobuf encodings, so that unused ones are freed. Returns whether any remain.
    pub(super) fn age_messages(&self) -> bool {
        self.state.read().objects.values().fold(false, |any, object| object.message.grow_older() | any)
    }

    /// Frees the object bodies in the remembered events up to `revision`. A watch that would need one of these events
    /// can no longer resume.
    pub(super) fn expire_history(&self, revision: u64) {
        self.state.write().ring.expire(revision);
    }

    /// Returns a receiver that is notified whenever the cache's content changes. Its value is the revision of that
    /// change.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// The revision of the cache's latest change, which is the current value of [`ResourceCache::changes`].
    pub fn changed(&self) -> u64 {
        *self.changes.borrow()
    }

    /// The objects whose key begins with `prefix` (empty, or `namespace/`) and that `matches` accepts. Fails if any
    /// object under `prefix` cannot be decrypted or parsed.
    pub fn snapshot(
        &self,
        prefix: &str,
        matches: Option<&dyn Fn(&Attributes) -> bool>,
    ) -> Result<Snapshot, Unreadable> {
        Ok(self.first(Filter { prefix, matches, required: None }, usize::MAX)?.0)
    }

    /// Returns the first `limit` objects that `filter` selects, and how many more it selects. If `Filter::matches` is
    /// set, that count is at most 1, because an exact count would cost a scan.
    pub fn first(&self, filter: Filter<'_>, limit: usize) -> Result<(Snapshot, usize), Unreadable> {
        let state = self.state.read();
        self.check_readable(&state, filter.prefix)?;

        let mut selected = state.objects.select(filter);
        let items: Vec<_> = selected.by_ref().take(limit).cloned().collect();
        let left = match selected.next() {
            None => 0,
            Some(_) if filter.matches.is_some() => 1,
            Some(_) => state.objects.count_under(filter.prefix) - items.len(),
        };
        Ok((Snapshot { revision: self.current(&state), items }, left))
    }

    /// The store revision up to which this cache is known to be current.
    fn current(&self, state: &State) -> u64 {
        self.progress.load(Ordering::Acquire).max(state.revision)
    }

    /// Decodes a stored value into the form in which the cache holds objects.
    pub fn encoded(&self, kv: &KeyValue) -> Result<Arc<Encoded>, ParseError> {
        let Some(decoder) = &self.kind.decoder else { return self.verbatim(kv) };
        let (object, body) = match decoder.decode_if_current(&kv.value) {
            Some(object) => (object, kv.value.clone()),
            None => decoder.decode(&kv.value)?,
        };
        Ok(Arc::new(Encoded::with_value(body, kv.mod_revision as u64, &object, (self.kind.fields)(&object))))
    }

    /// The resource's decoder, or `None` if its stored values are used as they are.
    pub fn decoder(&self) -> Option<&dyn Decoder> {
        self.kind.decoder.as_deref()
    }

    /// Wraps a stored JSON value for the cache, without conversion or defaulting.
    fn verbatim(&self, kv: &KeyValue) -> Result<Arc<Encoded>, ParseError> {
        // Upstream's JSON ends with a newline, which would split a watch event into two lines.
        let body = kv.value.slice(..kv.value.trim_ascii_end().len());
        Encoded::new(body, kv.mod_revision as u64, |v| (self.kind.fields)(v))
            .map(Arc::new)
            .map_err(ParseError::Json)
    }

    /// Like [`ResourceCache::decoded`], but quicker, for a value that was stored just now. If the value has this
    /// server's encoding and version, it is taken to come from another Isopod server, and so to have its defaults
    /// already.
    fn just_written(&self, kv: &KeyValue) -> Option<Arc<Encoded>> {
        if self.kind.decoder.as_ref().is_some_and(|decoder| decoder.is_native(&kv.value))
            && let Ok(object) = self.verbatim(kv)
        {
            return Some(object);
        }
        self.decoded(kv)
    }

    /// Like [`ResourceCache::encoded`], but logs the error and returns `None` if the value cannot be decoded.
    fn decoded(&self, kv: &KeyValue) -> Option<Arc<Encoded>> {
        self.encoded(kv)
            .inspect_err(|error| {
                tracing::error!(
                    key = ?kv.key,
                    %error,
                    "failed to decode an object that is stored in etcd"
                )
            })
            .ok()
    }

    /// Decodes a listing of the store into cache keys and objects, with `None` for an unreadable object. A long listing
    /// is decoded on all cores, because the server answers nothing until that is done.
    fn decode_listing(&self, kvs: &[Arc<KeyValue>]) -> Vec<(Arc<str>, Option<Arc<Encoded>>)> {
        let start = super::ROOT.len() + self.kind.prefix.len();
        let decode = |kvs: &[Arc<KeyValue>]| -> Vec<_> {
            kvs.iter().filter_map(|kv| Some((key_text(&kv.key, start)?.into(), self.decoded(kv)))).collect()
        };
        if kvs.len() <= OBJECTS_PER_THREAD_MIN {
            return decode(kvs);
        }

        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let shares = kvs.chunks(kvs.len().div_ceil(cores).max(OBJECTS_PER_THREAD_MIN));
        std::thread::scope(|scope| {
            let threads: Vec<_> = shares.map(|share| scope.spawn(move || decode(share))).collect();
            let results = threads.into_iter().map(|thread| thread.join());
            results
                .flat_map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
                .collect()
        })
    }

    /// Replaces the cache's content with a listing at `revision`. All watches end, because the events that they missed
    /// are unknown. `past` summarizes the store's history shortly before the listing.
    pub(super) fn reset(&self, kvs: Vec<Arc<KeyValue>>, revision: u64, past: LaterPast) {
        let decoded = self.decode_listing(&kvs);
        let unreadable =
            decoded.iter().filter(|(_, object)| object.is_none()).map(|(key, _)| key.clone()).collect();
        let objects = decoded.into_iter().filter_map(|(key, object)| Some((key, object?))).collect();

        let mut state = self.state.write();
        state.notify();
        let next_subscriber = state.next_subscriber;
        *state = State {
            objects,
            unreadable,
            listed: Some(revision),
            past,
            revision,
            next_subscriber,
            ..State::default()
        };
        state.ring.start_after(revision);
        drop(state);
        self.changes.send_replace(revision);
    }

    /// Fills a new cache with a listing at `revision`. Keys for which a newer event was applied already keep their
    /// state.
    pub(super) fn fill(&self, kvs: &[Arc<KeyValue>], revision: u64) {
        let decoded = self.decode_listing(kvs);

        let mut state = self.state.write();
        let mut newer = std::mem::take(&mut state.changed_early);
        newer.retain(|_, changed| *changed > revision);
        state.objects.retain(|key| newer.contains_key(key));
        state.unreadable.retain(|key| newer.contains_key(key));

        for (key, object) in decoded.into_iter().filter(|(key, _)| !newer.contains_key(key)) {
            match object {
                Some(object) => drop(state.objects.insert(key, object)),
                None => drop(state.unreadable.insert(key)),
            }
        }

        state.listed = Some(revision);
        state.revision = state.revision.max(revision);
        // No watch may resume from the early events, because they lack the objects that they replaced or deleted.
        let complete_after = state.revision;
        state.ring.start_after(complete_after);
        drop(state);
        self.changes.send_replace(revision);
    }

    /// Sends the pending events, and ends all watches, including future ones.
    pub(super) fn close(&self) {
        let mut state = self.state.write();
        state.notify();
        state.subscribers.clear();
        state.closed = true;
    }

    /// Applies changes of the store to the cached objects, and notifies the watchers once for all of them.
    ///
    /// If the watchers are still busy, the events are held back, and it returns the time at which the caller must call
    /// [`ResourceCache::notify`]. `None` if nothing is held back, or an earlier call has returned that time already.
    pub(super) fn apply(&self, changes: impl IntoIterator<Item = Incoming>) -> Option<Instant> {
        let decoded: Vec<_> = changes.into_iter().filter_map(|change| self.ready(change)).collect();

        let mut state = self.state.write();
        let mut events = Vec::with_capacity(decoded.len());
        let (mut newest, mut gap) = (0, None);
        for (key, revision, put) in decoded {
            match state.listed {
                // The store's watch can lag behind a listing.
                Some(listed) if revision <= listed => continue,
                Some(_) => {}
                None => {
                    state.changed_early.insert(key.clone(), revision);
                }
            }

            let was_unreadable = state.unreadable.remove(&key);
            if was_unreadable || matches!(put, Change::Unreadable) {
                gap = Some(revision);
            }
            let put = match put {
                Change::Put(object) => Some(object),
                Change::Delete => None,
                Change::Unreadable => {
                    state.objects.remove(&key);
                    state.unreadable.insert(key);
                    state.revision = state.revision.max(revision);
                    newest = revision;
                    continue;
                }
            };

            let previous = match &put {
                Some(object) => state.objects.insert(key, object.clone()),
                None => state.objects.remove(&key),
            };

            // The ring of recent events keeps the previous revision, but no list needs its protobuf message any more.
            previous.iter().for_each(|previous| previous.message.forget());
            state.revision = state.revision.max(revision);
            newest = revision;

            events.push(match (put, previous) {
                (Some(object), previous) => {
                    let kind = if previous.is_some() { EventKind::Modified } else { EventKind::Added };
                    CachedEvent { kind, object, previous, revision }
                }
                (None, Some(last)) => {
                    let object = Arc::new(Encoded { resource_version: revision, ..Encoded::clone(&last) });
                    CachedEvent { kind: EventKind::Deleted, object, previous: Some(last), revision }
                }
                (None, None) => continue,
            });
        }

        if let Some(revision) = gap {
            // No event can report that an object became unreadable or readable, so watchers must list again.
            state.notify();
            state.subscribers.clear();
            state.ring.start_after(revision);
        }

        let later = state.publish(events);
        drop(state);
        if newest > 0 {
            self.changes.send_replace(newest);
        }
        later
    }

    /// Sends the watchers the events that were held back while they were busy.
    pub(super) fn notify(&self) {
        if !self.state.read().held.is_empty() {
            self.state.write().notify();
        }
    }

    /// Decodes a store event into the cache key, the revision and the change to the object. `None` if the store key is
    /// too short or not UTF-8.
    fn ready(&self, change: Incoming) -> Option<(Arc<str>, u64, Change)> {
        let Incoming { event, at, prepared } = change;
        let revision = event.revision() as u64;
        let key = key_text(event.key(), at).map(Arc::<str>::from)?;
        let change = match &event {
            Event::Put { kv, .. } => {
                let object = match prepared.map(Arc::try_unwrap) {
                    Some(Ok(mine)) => Some(Arc::new(Encoded { resource_version: revision, ..mine })),
                    Some(Err(shared)) => {
                        Some(Arc::new(Encoded { resource_version: revision, ..Encoded::clone(&shared) }))
                    }
                    None => self.just_written(kv),
                };
                object.map_or(Change::Unreadable, Change::Put)
            }
            Event::Delete { .. } => Change::Delete,
        };
        Some((key, revision, change))
    }

    /// Begins a watch. `prefix` and `matches` select as in [`ResourceCache::snapshot`]. `required` is a field and its
    /// value in every object that `matches` accepts; changes of other objects then cost this watcher nothing.
    pub fn watch(
        self: &Arc<Self>,
        prefix: &str,
        matches: Option<Matches>,
        required: Option<(&str, &str)>,
        start: Start,
    ) -> Result<Watcher, Unwatchable> {
        let mut state = self.state.write();
        self.check_readable(&state, prefix).map_err(Unwatchable::Unreadable)?;
        let current = self.current(&state);

        let prefix = prefix.to_owned();
        let matches: Option<Matches> = match (prefix.strip_suffix('/'), matches) {
            (None, matches) => matches,
            (Some(namespace), None) => {
                let namespace: Box<str> = namespace.into();
                Some(Arc::new(move |a: &Attributes| a.namespace == namespace))
            }
            (Some(namespace), Some(matches)) => {
                let namespace: Box<str> = namespace.into();
                Some(Arc::new(move |a: &Attributes| a.namespace == namespace && matches(a)))
            }
        };
        let accept = |a: &Attributes| matches.as_ref().is_none_or(|m| m(a));

        let mut initial = Vec::new();
        let mut missed = None;
        match start {
            Start::State => {
                let filter = Filter { prefix: &prefix, matches: Some(&accept), required };
                initial = state.objects.select(filter).cloned().collect();
            }
            Start::Now => {}
            Start::After(revision) => {
                let frames = state.ring.since(revision, accept).or_else(|oldest| {
                    let filter = Filter { prefix: &prefix, matches: Some(&accept), required };
                    let later = state.unchanged_until(&self.kind.prefix, filter, revision).ok_or(oldest)?;
                    state.ring.since(later, accept)
                });
                let frames = frames.map_err(|oldest| Unwatchable::TooOld { oldest })?;
                missed = WatchBatch::new(&frames, |event| event.kind_for(accept));
            }
        }

        let (sender, receiver) = mailbox::new();
        let id = state.next_subscriber;
        state.next_subscriber += 1;
        if !state.closed {
            let namespace = prefix.strip_suffix('/').map(|namespace| ("metadata.namespace", namespace));
            let required = required.or(namespace).map(|(field, value)| (field.to_owned(), value.to_owned()));
            // The new watcher finds the held events in the state or in the ring, and must not get them twice.
            let after = state.held.last().map_or(0, |frame| frame.event.revision);
            state.subscribers.add(id, Subscriber { matches, required, after, sender });
        }
        let cache = self.clone();
        Ok(Watcher { id, cache, initial, revision: current, batch: missed, seen: 0, receiver })
    }
}

/// A change to a cached object.
enum Change {
    Put(Arc<Encoded>),
    Delete,
    Unreadable,
}

impl State {
    /// Returns a later revision up to which the objects that `filter` selects are known to be the same as at
    /// `revision`, so that a watch can resume from there instead. `None` if no such revision is known. `resource` is
    /// the resource's key prefix, such as `pods/`.
    fn unchanged_until(&self, resource: &str, filter: Filter<'_>, revision: u64) -> Option<u64> {
        let past = self.past.get().filter(|past| revision >= past.after)?;

        if self.objects.named(filter).is_some_and(|object| object.resource_version <= revision) {
            return Some(self.revision);
        }
        self.listed.filter(|listed| revision < *listed && past.is_quiet_since(resource, revision))
    }

    /// Adds events, in the order of their revisions, to the ring, and sends them unless the watchers are busy. Returns
    /// when the caller must call `notify`; `None` if the events were sent, or an earlier call has asked for that
    /// already.
    fn publish(&mut self, events: Vec<CachedEvent>) -> Option<Instant> {
        let owed = !self.held.is_empty();
        for event in events.into_iter().map(Arc::new) {
            self.ring.push(event.clone(), self.objects.len());
            self.held.push(Frame::new(event));
        }
        let later = self.pace.held_until(Instant::now());
        if later.is_none() {
            self.notify();
        }
        later.filter(|_| !owed && !self.held.is_empty())
    }

    /// Sends the held events to the watchers. Each watcher gets all its events as one batch, so that it wakes up only
    /// once.
    fn notify(&mut self) {
        if self.held.is_empty() {
            return;
        }
        let frames: Arc<[Frame]> = std::mem::take(&mut self.held).into();
        let deliveries = self.subscribers.notify(&frames);
        self.pace.sent(deliveries / frames.len(), Instant::now());
    }
}

fn key_text(key: &[u8], start: usize) -> Option<&str> {
    std::str::from_utf8(key.get(start..)?).ok()
}

/// The next event of a watch.
pub struct Next<'a> {
    pub kind: EventKind,
    pub frame: &'a Frame,
    /// How many further events are already queued for this watcher.
    pub waiting: usize,
}

/// One watch in progress: first `initial` (when requested), then [`Watcher::next`].
pub struct Watcher {
    id: u64,
    cache: Arc<ResourceCache>,
    /// The objects that existed at `revision`, if the watch began with [`Start::State`]. Otherwise this is empty.
    pub initial: Vec<Arc<Encoded>>,
    /// The revision of the cache when the watch began.
    pub revision: u64,
    /// The batch of events that the watcher is reading.
    batch: Option<WatchBatch>,
    /// How many events of `batch` have been returned.
    seen: usize,
    receiver: mailbox::Receiver,
}

impl Watcher {
    /// Counts the events that wait for this watcher in the account of its client's connection.
    pub fn count_in(&self, account: Arc<Account>) {
        self.receiver.count_in(account);
    }

    /// Waits for the next event. `None` means that the watch has ended: the watcher was cut off (as for falling too far
    /// behind), or the cache was rebuilt or closed.
    pub async fn next(&mut self) -> Option<Next<'_>> {
        if self.unseen() == 0 {
            // Free the finished batch, so that a sleeping watcher keeps no events in memory.
            self.batch = None;
            let batch = self.receiver.receive().await?;
            self.start_batch(batch);
        }
        self.advance()
    }

    /// Returns the next event if one is queued already, without waiting.
    pub fn ready(&mut self) -> Option<Next<'_>> {
        if self.unseen() == 0 {
            self.batch = None;
            let batch = self.receiver.try_receive()?;
            self.start_batch(batch);
        }
        self.advance()
    }

    fn start_batch(&mut self, batch: WatchBatch) {
        (self.batch, self.seen) = (Some(batch), 0);
    }

    fn advance(&mut self) -> Option<Next<'_>> {
        self.seen += 1;
        let waiting = self.unseen() + self.receiver.waiting_events();
        let (kind, frame) = self.batch.as_ref()?.get(self.seen - 1)?;
        Some(Next { kind, frame, waiting })
    }

    fn unseen(&self) -> usize {
        self.batch.as_ref().map_or(0, |batch| batch.events() - self.seen)
    }

    /// The revision up to which every change is in the cache. The watchers may not have been notified of them all yet.
    pub fn cached(&self) -> u64 {
        self.cache.progress.load(Ordering::Acquire).max(self.revision)
    }

    /// Returns a revision up to which this watcher has seen every event, provided that [`Watcher::ready`] returns
    /// `None` after this call. Returns 0 if the cache has ended this watch, as for falling too far behind.
    pub fn progress(&self) -> u64 {
        let progress = self.cached();
        let first_held = self.cache.state.read().held.first().map(|frame| frame.event.revision);
        let progress = first_held.map_or(progress, |revision| progress.min(revision - 1));
        // A watcher that was cut off has missed events, and its client must not resume after them.
        if self.receiver.is_closed() { 0 } else { progress }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.cache.state.write().subscribers.remove(self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::time::Duration;

    use super::*;

    fn put(revision: i64) -> Incoming {
        let body = format!(
            r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"c{revision}","namespace":"d"}}}}"#
        );
        let kv = KeyValue {
            key: format!("/registry/configmaps/d/c{revision}").into(),
            value: body.into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: 0,
        };
        let at = super::super::ROOT.len() + "configmaps/".len();
        Incoming { event: Event::Put { kv: Arc::new(kv), previous: None }, at, prepared: None }
    }

    fn unfilled() -> Arc<ResourceCache> {
        let kind =
            ResourceKind { prefix: "configmaps/".into(), fields: Arc::new(|_| Vec::new()), decoder: None };
        Arc::new(ResourceCache::new(kind, Arc::default()))
    }

    fn cache() -> Arc<ResourceCache> {
        let cache = unfilled();
        cache.reset(Vec::new(), 1, LaterPast::default());
        cache
    }

    fn received(watcher: &mut Watcher) -> Vec<u64> {
        std::iter::from_fn(|| watcher.ready().map(|next| next.frame.event.revision)).collect()
    }

    #[test]
    fn cached_protobuf_is_dropped_by_age_or_on_update() {
        let schema = apimachinery::schema::for_kind("", "v1", "ConfigMap").unwrap();
        let cache = cache();
        cache.apply([put(2)]);
        let object = cache.get("d/c2").unwrap();
        object.to_kept_message(schema).unwrap();
        assert!(cache.age_messages());
        assert!(!cache.age_messages());
        object.to_kept_message(schema).unwrap();
        let mut again = put(2);
        if let Event::Put { kv, .. } = &mut again.event {
            Arc::make_mut(kv).mod_revision = 3;
        }
        cache.apply([again]);
        // Held by the ring and by the test, and not by the message's keeper.
        assert!(!object.message.grow_older());
        assert!(!cache.age_messages());
    }

    #[test]
    fn the_newline_after_upstreams_json_is_dropped() {
        let Event::Put { kv, .. } = put(2).event else { unreachable!() };
        let value = Bytes::from([&kv.value[..], &b"\n"[..]].concat());
        let object = cache().encoded(&KeyValue { value, ..KeyValue::clone(&kv) }).unwrap();
        assert_eq!(object.body, kv.value);
    }

    #[test]
    fn few_watchers_are_notified_immediately() {
        let cache = cache();
        let mut watcher = cache.watch("", None, None, Start::Now).unwrap();
        for revision in 2..5 {
            assert_eq!(cache.apply([put(revision)]), None);
            assert_eq!(received(&mut watcher), [revision as u64]);
        }
    }

    #[test]
    fn events_are_batched_while_many_watchers_are_busy() {
        let cache = cache();
        let mut watcher = cache.watch("", None, None, Start::Now).unwrap();
        assert_eq!(cache.apply([put(2)]), None);
        assert_eq!(received(&mut watcher), [2]);

        let until = Instant::now() + Duration::from_secs(3600);
        cache.state.write().pace = Pace::holding(until);
        // Owed once.
        assert_eq!((cache.apply([put(3)]), cache.apply([put(4)])), (Some(until), None));
        assert_eq!(cache.snapshot("", None).unwrap().revision, 4);

        // Neither a bookmark nor a new watch sends the held events, of which a large cluster has many each second.
        cache.progress.store(9, Ordering::Release);
        assert_eq!(watcher.progress(), 2);
        let mut late = cache.watch("", None, None, Start::After(3)).unwrap();
        assert_eq!((received(&mut watcher), received(&mut late)), (vec![], vec![4]));

        cache.apply([put(10)]);
        cache.notify();
        assert_eq!((received(&mut watcher), received(&mut late)), (vec![3, 4, 10], vec![10]));
        assert_eq!(watcher.progress(), 9);
    }

    #[test]
    fn only_events_that_many_watchers_share_are_gathered() {
        let is_gathered = |name: fn(i64) -> Option<String>| {
            let cache = cache();
            let watch = |number| {
                let name = name(number);
                let required = name.as_deref().map(|name| ("metadata.name", name));
                cache.watch("", None, required, Start::Now).unwrap()
            };
            let _watchers: Vec<Watcher> = (0..4000).map(watch).collect();
            (1..10).any(|batch| cache.apply((batch * 200..(batch + 1) * 200).map(put)).is_some())
        };

        assert!(is_gathered(|_| None));
        assert!(!is_gathered(|number| Some(format!("c{number}"))));
    }

    #[test]
    fn an_object_deleted_while_it_is_being_listed_stays_deleted() {
        let cache = unfilled();
        let Incoming { event: Event::Put { kv, .. }, at, .. } = put(2) else { unreachable!() };
        let event = Event::Delete { key: kv.key.clone(), revision: 3, previous: None };
        cache.apply([Incoming { event, at, prepared: None }]);
        cache.fill(&[kv], 2);
        assert!(cache.is_empty());
    }

    #[test]
    fn an_unreadable_object_fails_reads_and_watches_until_it_is_gone() {
        let cache = cache();
        cache.apply([put(2)]);
        let mut watcher = cache.watch("", None, None, Start::Now).unwrap();
        let Incoming { event: Event::Put { kv, .. }, at, .. } = put(2) else { unreachable!() };
        let kv = Arc::new(KeyValue { value: Bytes::new(), mod_revision: 3, ..KeyValue::clone(&kv) });
        cache.apply([Incoming { event: Event::Put { kv: kv.clone(), previous: None }, at, prepared: None }]);
        assert_eq!(futures::FutureExt::now_or_never(watcher.next()).map(|next| next.is_none()), Some(true));
        let unreadable = Unreadable("/registry/configmaps/d/c2".into());
        assert_eq!(cache.try_get("d/c2").unwrap_err(), unreadable);
        assert_eq!(cache.snapshot("d/", None).unwrap_err(), unreadable);
        for start in [Start::State, Start::Now, Start::After(2)] {
            assert_eq!(
                cache.watch("", None, None, start).err(),
                Some(Unwatchable::Unreadable(unreadable.clone()))
            );
        }
        assert!(cache.snapshot("c/", None).is_ok() && cache.watch("e/", None, None, Start::State).is_ok());

        let event = Event::Delete { key: kv.key.clone(), revision: 4, previous: None };
        cache.apply([Incoming { event, at, prepared: None }]);
        assert!(cache.try_get("d/c2").unwrap().is_none());
        assert_eq!(
            cache.watch("", None, None, Start::After(3)).err(),
            Some(Unwatchable::TooOld { oldest: 4 })
        );
    }

    #[test]
    fn a_watcher_of_one_node_is_asked_only_about_objects_that_are_or_were_there() {
        let fields =
            Arc::new(|object: &Value| vec![("node", object["node"].as_str().unwrap_or_default().to_owned())]);
        let kind = ResourceKind { prefix: "configmaps/".into(), fields, decoder: None };
        let cache = Arc::new(ResourceCache::new(kind, Arc::default()));
        let asked = Arc::new(AtomicUsize::new(0));
        let [mut unbound, mut a, mut b] = ["", "a", "b"].map(|node| {
            let matches = Arc::new(move |object: &Attributes| object.field("node") == Some(node));
            cache.watch("", Some(matches), Some(("node", node)), Start::Now).unwrap()
        });
        let count = asked.clone();
        let never = Arc::new(move |_: &Attributes| count.fetch_add(1, Ordering::Relaxed) == usize::MAX);
        let _elsewhere = cache.watch("", Some(never), Some(("node", "c")), Start::Now).unwrap();
        let mut namespace = cache.watch("d/", None, None, Start::Now).unwrap();
        for (revision, node) in [(2, ""), (3, "a"), (4, "a"), (5, "b")] {
            let mut change = put(2);
            if let Event::Put { kv, .. } = &mut change.event {
                let body = serde_json::json!({"metadata": {"name": "c2", "namespace": "d"}, "node": node});
                let kv = Arc::make_mut(kv);
                (kv.mod_revision, kv.value) = (revision, body.to_string().into());
            }
            cache.apply([change]);
        }
        assert_eq!(received(&mut unbound), [2, 3]);
        assert_eq!(received(&mut a), [3, 4, 5]);
        assert_eq!(received(&mut b), [5]);
        assert_eq!(received(&mut namespace), [2, 3, 4, 5]);
        assert_eq!(asked.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn events_that_are_older_than_the_listing_bring_back_no_deleted_object() {
        let cache = unfilled();
        cache.apply([put(2)]);
        cache.fill(&[], 9);
        cache.apply([put(3)]);
        assert!(cache.is_empty());
    }

    #[test]
    fn no_watch_resumes_across_a_deletion_from_before_the_listing_arrived() {
        let cache = unfilled();
        let Incoming { event: Event::Put { kv, .. }, at, .. } = put(2) else { unreachable!() };
        let event = Event::Delete { key: kv.key.clone(), revision: 3, previous: None };
        cache.apply([Incoming { event, at, prepared: None }]);
        cache.fill(&[kv], 2);
        assert_eq!(
            cache.watch("", None, None, Start::After(2)).err(),
            Some(Unwatchable::TooOld { oldest: 3 })
        );
    }

    #[test]
    fn expired_events_are_freed_and_refuse_only_the_watchers_that_missed_them() {
        let cache = cache();
        cache.apply([put(2), put(3), put(4)]);
        let object = cache.get("d/c2").unwrap();
        let holders = Arc::strong_count(&object);

        cache.expire_history(3);
        assert_eq!(Arc::strong_count(&object), holders - 1);
        let resume = |prefix, revision| {
            cache.watch(prefix, None, None, Start::After(revision)).map(|mut watcher| received(&mut watcher))
        };
        assert_eq!(resume("d/", 2), Err(Unwatchable::TooOld { oldest: 3 }));
        assert_eq!(resume("d/", 3), Ok(vec![4]));
        assert_eq!(resume("elsewhere/", 1), Ok(vec![]));

        cache.apply((5..=200).map(put));
        cache.expire_history(1000);
        assert_eq!(resume("d/", 200), Ok(vec![]));
        assert_eq!(resume("elsewhere/", 100), Ok(vec![]));
        assert_eq!(resume("elsewhere/", 99), Err(Unwatchable::TooOld { oldest: 100 }));
    }

    #[test]
    fn a_large_collection_keeps_more_events() {
        let cache = cache();
        cache.apply((2..=10_001).map(put));
        let refused = cache.watch("", None, None, Start::After(1)).err();
        assert_eq!(refused, Some(Unwatchable::TooOld { oldest: 7501 }));
    }

    #[test]
    fn a_reset_sends_the_events_that_were_held_back_and_promises_no_more() {
        let cache = cache();
        let mut watcher = cache.watch("", None, None, Start::Now).unwrap();
        cache.state.write().pace = Pace::holding(Instant::now() + Duration::from_secs(3600));
        cache.apply([put(2)]);

        cache.reset(Vec::new(), 9, LaterPast::default());
        cache.progress.store(9, Ordering::Release);
        assert_eq!(received(&mut watcher), [2]);
        assert!(watcher.progress() <= 2);
    }
}
