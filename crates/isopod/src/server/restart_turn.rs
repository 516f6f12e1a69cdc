//! Lets the servers restart one at a time. The turn is a key in the store with the name of the server that restarts.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use etcd::rpc::Member;
use storage::{Change, Expect, KeyRange, KeyValue, RangeRequest, Store, WriteOutcome, WriteRequest};
use tokio::time::{Instant, sleep};

const KEY: &str = "/registry/isopod-flags/turn";
/// Holds a key for each running API server.
const API_SERVERS: &str = "/registry/masterleases/";

/// A server that does not come back loses its turn after this time.
const TURN_SECONDS: i64 = 120;
/// How long to wait for a server that does not serve. It may be stopped for good, or an administrator restarts it.
const ABSENT_FOR: Duration = Duration::from_secs(20);
const POLL_EVERY: Duration = Duration::from_millis(250);

/// One server's access to the turn.
#[derive(Clone)]
pub struct Turn {
    pub server: String,
    pub store: Arc<dyn Store>,
}

impl Turn {
    /// Returns when this server may restart. `member` is `None` with an external datastore.
    pub async fn take(&self, member: Option<&Member>) -> Result<()> {
        while !self.try_take().await? {
            sleep(POLL_EVERY).await;
        }

        let Some(member) = member else { return Ok(()) };
        let deadline = Instant::now() + ABSENT_FOR;
        while Instant::now() < deadline && !self.all_serve(member).await? {
            sleep(POLL_EVERY).await;
        }
        Ok(())
    }

    /// Passes the turn on, if this server has it.
    pub async fn end(&self) -> Result<()> {
        if let Some(turn) = self.read().await?.filter(|turn| turn.value == self.server.as_bytes()) {
            let expect = Expect::ModRevision(turn.mod_revision);
            self.store.write(WriteRequest { key: KEY.into(), expect, change: Change::Delete }).await?;
        }
        Ok(())
    }

    /// The name of the server that has the turn.
    pub async fn holder(&self) -> Result<Option<String>> {
        Ok(self.read().await?.map(|turn| String::from_utf8_lossy(&turn.value).into_owned()))
    }

    async fn try_take(&self) -> Result<bool> {
        if self.read().await?.is_some() {
            return Ok(false);
        }

        let lease = self.store.lease_grant(TURN_SECONDS).await?;
        let change = Change::Put { value: self.server.clone().into(), lease };
        let outcome =
            self.store.write(WriteRequest { key: KEY.into(), expect: Expect::Absent, change }).await?;
        Ok(matches!(outcome, WriteOutcome::Written { .. }))
    }

    /// Whether every server has its member of the store and its API server running.
    async fn all_serve(&self, member: &Member) -> Result<bool> {
        let servers = member.engine.members().len();
        let serving = self.store.range(RangeRequest::new(KeyRange::prefix(API_SERVERS))).await?.count;
        Ok(serving >= servers && member.engine.reports().await.len() >= servers)
    }

    async fn read(&self) -> Result<Option<Arc<KeyValue>>> {
        Ok(self.store.range(RangeRequest::new(KeyRange::key(KEY))).await?.kvs.pop())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::testing::{read_text, store_with};

    #[tokio::test]
    async fn the_released_turn_holds_other_servers_back_and_keeps_its_form() {
        let sample = include_str!("../../tests/released/flags-turn.txt");
        let (key, value) = sample.trim_end().split_once('\n').unwrap();
        let directory = tempfile::tempdir().unwrap();
        let store = store_with(directory.path(), key, value).await;
        let [a, b] = ["a", "b"].map(|name| Turn { server: name.into(), store: store.clone() });

        assert_eq!(a.holder().await.unwrap().as_deref(), Some("b"));
        assert!(!a.try_take().await.unwrap());

        b.end().await.unwrap();
        assert_eq!(read_text(&*store, key).await, None);
        assert!(b.try_take().await.unwrap());
        assert_eq!(read_text(&*store, key).await.as_deref(), Some(value));
    }
}
