//! A store in memory, which shows each write to the world. The real one has a thread, and a simulation of its own.

mod connection;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use parking_lot::Mutex;
use storage::{
    Change, Error, Event, EventBatch, Expect, KeyRange, KeyValue, LeaseId, RangeRequest, RangeResponse,
    Revision, WatchStream, WriteOutcome, WriteRequest,
};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use crate::chance;
use crate::faults::CACHE_LAG_MAX;
use crate::world::World;
pub use connection::Connection;

tokio::task_local! {
    /// Whose request the API server is handling.
    pub static ACTOR: Arc<str>;
}

pub struct MemoryStore {
    world: Arc<World>,
    contents: Mutex<Contents>,
}

type Keys = BTreeMap<Bytes, Arc<KeyValue>>;

#[derive(Default)]
struct Contents {
    keys: Keys,
    /// Every write, from revision 2 on.
    history: Vec<Event>,
    compacted: Revision,
    /// They get each batch with the time of its write.
    watchers: Vec<(KeyRange, UnboundedSender<(Instant, EventBatch)>)>,
    /// With the signal that renews each.
    leases: BTreeMap<LeaseId, Arc<Notify>>,
    last_lease: LeaseId,
}

fn apply(keys: &mut Keys, event: &Event) {
    match event {
        Event::Put { kv, .. } => keys.insert(kv.key.clone(), kv.clone()),
        Event::Delete { key, .. } => keys.remove(key),
    };
}

fn within(keys: &Keys, range: &KeyRange) -> Vec<Arc<KeyValue>> {
    let from_start = keys.range(range.start.clone()..);
    from_start.take_while(|(key, _)| range.contains(key)).map(|(_, kv)| kv.clone()).collect()
}

impl Contents {
    fn revision(&self) -> Revision {
        self.history.len() as Revision + 1
    }

    fn still_has(&self, revision: Revision) -> Result<(), Error> {
        if revision < self.compacted { Err(Error::Compacted { compacted: self.compacted }) } else { Ok(()) }
    }

    fn write(&mut self, request: WriteRequest) -> WriteOutcome {
        let WriteRequest { key, expect, change } = request;
        let current = self.keys.get(&key).cloned();
        let is_met = match expect {
            Expect::Anything => true,
            Expect::Absent => current.is_none(),
            Expect::ModRevision(wanted) => current.as_ref().is_some_and(|kv| kv.mod_revision == wanted),
        };
        if !is_met || matches!((&change, &current), (Change::Delete, None)) {
            return WriteOutcome::Unmet { current, revision: self.revision() };
        }
        let revision = self.revision() + 1;
        let event = match change {
            Change::Delete => Event::Delete { key, revision, previous: None },
            Change::Put { value, lease } => {
                let (create_revision, version) =
                    current.map_or((revision, 1), |kv| (kv.create_revision, kv.version + 1));
                let kv = KeyValue { key, value, create_revision, mod_revision: revision, version, lease };
                Event::Put { kv: Arc::new(kv), previous: None }
            }
        };
        apply(&mut self.keys, &event);
        self.watchers.retain(|(range, watcher)| {
            let batch = || (Instant::now(), EventBatch { events: vec![event.clone()], revision });
            !watcher.is_closed() && (!range.contains(event.key()) || watcher.unbounded_send(batch()).is_ok())
        });
        self.history.push(event);
        WriteOutcome::Written { revision }
    }
}

impl MemoryStore {
    pub fn new(world: Arc<World>) -> Arc<MemoryStore> {
        Arc::new(MemoryStore { world, contents: Mutex::default() })
    }

    fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        let contents = self.contents.lock();
        let current = contents.revision();
        let mut kvs = match request.revision {
            None => within(&contents.keys, &request.range),
            Some(requested) if requested > current => {
                return Err(Error::FutureRevision { requested, current });
            }
            Some(requested) => {
                contents.still_has(requested)?;
                let mut keys = Keys::new();
                let earlier = contents.history.iter().take_while(|event| event.revision() <= requested);
                earlier.for_each(|event| apply(&mut keys, event));
                within(&keys, &request.range)
            }
        };
        let count = kvs.len();
        let more = request.limit > 0 && count > request.limit;
        if request.count_only {
            kvs.clear();
        } else if more {
            kvs.truncate(request.limit);
        }
        Ok(RangeResponse { kvs, more, count, revision: current })
    }

    fn write(&self, actor: &str, request: WriteRequest) -> Result<WriteOutcome, Error> {
        let mut contents = self.contents.lock();
        if let Change::Put { lease, .. } = request.change
            && lease != 0
            && !contents.leases.contains_key(&lease)
        {
            return Err(Error::LeaseNotFound);
        }

        let key = request.key.clone();
        let outcome = contents.write(request);
        if let WriteOutcome::Written { revision } = outcome {
            self.world.state.lock().revision = revision.unsigned_abs();
            self.world.written(actor, &key, contents.keys.get(&key).map(|kv| &kv.value));
        }
        Ok(outcome)
    }

    fn watch(&self, range: KeyRange, from: Revision) -> Result<WatchStream, Error> {
        let mut contents = self.contents.lock();
        contents.still_has(from)?;
        let missed = &contents.history[contents.history.partition_point(|event| event.revision() < from)..];
        let events: Vec<Event> = missed.iter().filter(|event| range.contains(event.key())).cloned().collect();
        let (watcher, stream) = unbounded();
        if !events.is_empty() {
            let _ = watcher
                .unbounded_send((Instant::now(), EventBatch { events, revision: contents.revision() }));
        }
        contents.watchers.push((range, watcher));

        let world = self.world.clone();
        Ok(Box::pin(stream.then(move |(written, batch)| {
            let lags = world.happens(|faults| faults.cache_lags);
            async move {
                if lags {
                    sleep_until(written + chance::up_to(CACHE_LAG_MAX / chance::one_of([1, 30]))).await;
                }
                Ok(batch)
            }
        })))
    }

    fn grant(self: &Arc<Self>, ttl: Duration) -> LeaseId {
        let renewed = Arc::new(Notify::new());
        let mut contents = self.contents.lock();
        contents.last_lease += 1;
        let lease = contents.last_lease;
        contents.leases.insert(lease, renewed.clone());

        let store = self.clone();
        tokio::spawn(async move {
            while timeout(ttl, renewed.notified()).await.is_ok() {}
            // Its holder may have revoked it already.
            let _ = store.revoke(lease);
        });
        lease
    }

    fn renew(&self, lease: LeaseId) -> Result<(), Error> {
        self.contents.lock().leases.get(&lease).ok_or(Error::LeaseNotFound)?.notify_one();
        Ok(())
    }

    fn revoke(&self, lease: LeaseId) -> Result<(), Error> {
        let mut contents = self.contents.lock();
        contents.leases.remove(&lease).ok_or(Error::LeaseNotFound)?;
        let keys: Vec<Bytes> =
            contents.keys.values().filter(|kv| kv.lease == lease).map(|kv| kv.key.clone()).collect();
        drop(contents);

        for key in keys {
            self.write("store", WriteRequest { key, expect: Expect::Anything, change: Change::Delete })?;
        }
        Ok(())
    }
}
