//! One API server's connection to the store, on which writes fail and the server may die.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use storage::{
    Error, KeyRange, LeaseId, RangeRequest, RangeResponse, Revision, Store, WatchStream, WriteOutcome,
    WriteRequest,
};
use tokio_util::sync::CancellationToken;

use super::{ACTOR, MemoryStore};
use crate::trace;

pub struct Connection {
    pub store: Arc<MemoryStore>,
    pub server: u8,
    pub life: CancellationToken,
}

impl Connection {
    /// The tasks of a crashed server still exist, but they get no further than this.
    async fn while_alive(&self) -> &Arc<MemoryStore> {
        if self.life.is_cancelled() {
            std::future::pending::<()>().await;
        }
        &self.store
    }

    fn may_fail(&self, actor: &str, key: &Bytes, when: &str) -> Result<(), Error> {
        if !self.store.world.happens(|faults| faults.store_fails / 2.0) {
            return Ok(());
        }
        trace::line("fault", format_args!("the store fails {when} {actor} writes {key:?}"));
        Err(Error::Unavailable("simulated".to_owned()))
    }

    fn may_crash(&self, key: &Bytes) {
        let mut servers = self.store.world.api_servers.lock();
        let mut faults = self.store.world.faults.lock();
        if servers.len() < 2 || faults.server_crashes_left == 0 || !rand::random_bool(faults.server_crashes) {
            return;
        }

        trace::line("fault", format_args!("API server {} crashes as it writes {key:?}", self.server));
        faults.server_crashes_left -= 1;
        servers.retain(|server| server.number != self.server);
        self.life.cancel();
    }
}

#[async_trait::async_trait]
impl Store for Connection {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        self.while_alive().await.range(&request)
    }

    async fn write(&self, request: WriteRequest) -> Result<WriteOutcome, Error> {
        let store = self.while_alive().await.clone();
        let actor =
            ACTOR.try_with(Arc::clone).unwrap_or_else(|_| format!("kube-apiserver-{}", self.server).into());
        let key = request.key.clone();
        self.may_fail(&actor, &key, "before")?;

        // As in the real store, a write that was handed over takes place even if its request is dropped.
        let writer = actor.clone();
        let writing = tokio::spawn(async move {
            // Lets other requests come between the API server's read and its write.
            tokio::time::sleep(Duration::from_millis(1)).await;
            store.write(&writer, request)
        });
        self.may_crash(&key);
        let outcome = writing.await.expect("a panic ends the run")?;

        self.while_alive().await;
        self.may_fail(&actor, &key, "after")?;
        Ok(outcome)
    }

    async fn watch(&self, range: KeyRange, from: Revision) -> Result<WatchStream, Error> {
        self.while_alive().await.watch(range, from)
    }

    async fn revision(&self) -> Result<Revision, Error> {
        Ok(self.while_alive().await.contents.lock().revision())
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        let mut contents = self.while_alive().await.contents.lock();
        contents.compacted = contents.compacted.max(revision);
        Ok(())
    }

    async fn lease_grant(&self, ttl_seconds: i64) -> Result<LeaseId, Error> {
        Ok(self.while_alive().await.grant(Duration::from_secs(ttl_seconds.unsigned_abs())))
    }

    async fn lease_keep_alive(&self, lease: LeaseId) -> Result<(), Error> {
        self.while_alive().await.renew(lease)
    }

    async fn lease_revoke(&self, lease: LeaseId) -> Result<(), Error> {
        self.while_alive().await.revoke(lease)
    }

    async fn size_bytes(&self) -> Result<u64, Error> {
        Ok(self.store.contents.lock().keys.values().map(|kv| kv.value.len() as u64).sum())
    }
}
