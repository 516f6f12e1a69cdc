//! What changed shortly before the caches were filled, according to the store's history.
//!
//! After a restart of the server, every client resumes its watches from revisions that no ring of events has. Most of
//! those clients have missed nothing. If the history shows that, they need not list their collections again.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use futures::StreamExt;
use storage::{Error, KeyRange, Revision, Store};

use super::ROOT;

/// How many revisions are read. An idle watch learns the revision every minute, in which 5,000 nodes write 30,000.
const REVISIONS_MAX: Revision = 100_000;

/// A [`Past`] that is still being read, or could not be read.
pub(super) type LaterPast = Arc<OnceLock<Past>>;

/// The stretch of history that ends at the listing from which the caches were filled.
#[derive(Debug, Default)]
pub(super) struct Past {
    /// The stretch begins after this revision. Before it, a restore may have replaced the store's contents.
    pub after: u64,
    /// The revision of the last change in the stretch, by the prefix of its resource.
    pub last_changes: HashMap<String, u64>,
}

impl Past {
    /// Reads the history up to the revision `listed`. `prefix_of` gives the length of the resource's prefix in a key,
    /// [`ROOT`] included.
    pub(super) async fn read(
        store: &dyn Store,
        listed: Revision,
        prefix_of: impl Fn(&[u8]) -> Option<usize>,
    ) -> Result<Past, Error> {
        // Revision 1 is the empty store.
        let after = (listed - REVISIONS_MAX).max(1);
        match Past::read_after(store, after, listed, &prefix_of).await {
            Err(Error::Compacted { compacted }) => {
                Past::read_after(store, compacted, listed, &prefix_of).await
            }
            read => read,
        }
    }

    async fn read_after(
        store: &dyn Store,
        after: Revision,
        listed: Revision,
        prefix_of: &impl Fn(&[u8]) -> Option<usize>,
    ) -> Result<Past, Error> {
        let mut past = Past { after: after as u64, last_changes: HashMap::new() };
        if after >= listed {
            return Ok(past);
        }

        let mut batches = store.watch(KeyRange::prefix(ROOT), after + 1).await?;
        while let Some(batch) = batches.next().await.transpose()? {
            for event in batch.events.iter().filter(|event| event.revision() <= listed) {
                if let Some(end) = prefix_of(event.key()) {
                    let prefix = String::from_utf8_lossy(&event.key()[ROOT.len()..end]);
                    past.last_changes.insert(prefix.into_owned(), event.revision() as u64);
                }
            }

            if batch.revision >= listed {
                return Ok(past);
            }
        }
        Err(Error::Unavailable("the watch on the history has ended".to_owned()))
    }

    /// Whether the resource with this prefix had no change between `revision` and the listing.
    pub(super) fn is_quiet_since(&self, prefix: &str, revision: u64) -> bool {
        revision >= self.last_changes.get(prefix).copied().unwrap_or(self.after)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use apimachinery::object::Attributes;
    use storage::{Change, Expect, WriteOutcome, WriteRequest};
    use tokio_util::task::AbortOnDropHandle;

    use super::super::{Cache, ResourceCache, ResourceKind, Start};
    use super::*;

    struct Fixture {
        store: Arc<dyn Store>,
        _data: tempfile::TempDir,
    }

    struct Restarted {
        cache: Arc<Cache>,
        things: Arc<ResourceCache>,
        _running: AbortOnDropHandle<()>,
    }

    impl Fixture {
        fn new() -> Fixture {
            let data = tempfile::tempdir().unwrap();
            let disk = Arc::new(etcd::Directory::open(data.path()).unwrap());
            let store =
                etcd::Engine::open(disk, etcd::Options { sync: false, ..Default::default() }).unwrap();
            Fixture { store: Arc::new(store), _data: data }
        }

        async fn write(&self, resource: &str, name: &str, change: Change) -> u64 {
            let key = format!("{ROOT}{resource}/d/{name}").into();
            let outcome =
                self.store.write(WriteRequest { key, expect: Expect::Anything, change }).await.unwrap();
            let WriteOutcome::Written { revision } = outcome else { panic!("{outcome:?}") };
            revision as u64
        }

        async fn put(&self, resource: &str, name: &str) -> u64 {
            let value = format!(r#"{{"metadata":{{"name":"{name}","namespace":"d"}}}}"#).into();
            self.write(resource, name, Change::Put { value, lease: 0 }).await
        }

        async fn restart(&self) -> Restarted {
            let cache = Cache::new(self.store.clone());
            cache.read_past_from(self.store.clone());
            let kind = |prefix: &str| ResourceKind {
                prefix: prefix.into(),
                fields: Arc::new(|_| Vec::new()),
                decoder: None,
            };
            let things = cache.add(kind("things/"));
            cache.add(kind("leases/"));

            let running = AbortOnDropHandle::new(tokio::spawn(cache.clone().run(Default::default())));
            let knowing = async {
                while !things.knows_past() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::time::timeout(Duration::from_secs(60), knowing).await.unwrap();
            Restarted { cache, things, _running: running }
        }
    }

    impl Restarted {
        /// The revisions of the events with which a watch begins; `None` if its client must list again.
        fn resume(&self, name: Option<&'static str>, revision: u64) -> Option<Vec<u64>> {
            let matches = name.map(|name| Arc::new(move |it: &Attributes| &*it.name == name) as _);
            let required = name.map(|name| ("metadata.name", name));
            let mut watcher = self.things.watch("d/", matches, required, Start::After(revision)).ok()?;
            Some(std::iter::from_fn(|| watcher.ready().map(|next| next.frame.event.revision)).collect())
        }
    }

    #[tokio::test]
    async fn a_watch_that_has_missed_nothing_outlasts_a_restart() {
        let fixture = Fixture::new();
        let first = fixture.put("things", "a").await;
        let last = fixture.put("things", "b").await;
        fixture.put("leases", "node").await;

        let server = fixture.restart().await;
        let fresh = fixture.put("things", "b").await;
        assert!(server.cache.wait_for(fresh, Duration::from_secs(60)).await);

        assert_eq!(server.resume(None, last), Some(vec![fresh]));
        assert_eq!(server.resume(Some("b"), last), Some(vec![fresh]));
        assert_eq!(server.resume(Some("a"), first), Some(vec![]));
        assert_eq!(server.resume(None, first), None);
        assert_eq!(server.resume(Some("b"), first), None);
    }

    #[tokio::test]
    async fn a_watch_that_has_missed_a_deletion_must_list_again() {
        let fixture = Fixture::new();
        fixture.put("things", "a").await;
        let seen = fixture.put("things", "b").await;
        let deleted = fixture.write("things", "b", Change::Delete).await;
        fixture.put("leases", "node").await;

        let server = fixture.restart().await;
        assert_eq!((server.resume(None, seen), server.resume(Some("b"), seen)), (None, None));
        assert_eq!(server.resume(None, deleted), Some(vec![]));
    }

    /// A restore compacts the history, and its objects may be older than those that the clients have seen.
    #[tokio::test]
    async fn a_watch_from_before_the_stores_history_must_list_again() {
        let fixture = Fixture::new();
        let seen = fixture.put("things", "a").await;
        let compacted = fixture.put("leases", "node").await;
        fixture.store.compact(compacted as Revision).await.unwrap();
        fixture.put("leases", "node").await;

        let server = fixture.restart().await;
        assert_eq!((server.resume(None, seen), server.resume(Some("a"), seen)), (None, None));
        assert_eq!(server.resume(None, compacted), Some(vec![]));
    }
}
