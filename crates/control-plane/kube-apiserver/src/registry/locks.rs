//! Cluster-wide locks. A lock is an empty key with a lease, so the locks of a server that has crashed expire.

use std::time::Duration;

use apimachinery::status::Status;
use bytes::Bytes;
use storage::{Change, Expect, LeaseId, WriteOutcome, WriteRequest};

use super::Registry;
use crate::cache::ROOT;
use crate::http::respond;
use crate::interfaces::Locked;

/// Below [`ROOT`], because the watch cache learns of no revision that changes only other keys.
const PREFIX: &str = "isopod-locks/";
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

impl Registry {
    /// Implements [`Writer::lock`](crate::interfaces::Writer::lock).
    pub(super) async fn lock(&self, names: &[String], ttl: Duration) -> Result<Locked, Status> {
        let lease =
            self.store.lease_grant(ttl.as_secs() as i64).await.map_err(|e| respond::store_error(&e))?;

        let locked = self.lock_with(names, lease).await;
        if !matches!(locked, Ok(Locked::All(_))) {
            self.unlock(lease).await;
        }
        locked
    }

    async fn lock_with(&self, names: &[String], lease: LeaseId) -> Result<Locked, Status> {
        let put = |name: &String| {
            self.store.write(WriteRequest {
                key: format!("{ROOT}{PREFIX}{name}").into(),
                expect: Expect::Absent,
                change: Change::Put { value: Bytes::new(), lease },
            })
        };

        // The first lock is taken alone, so that one of two requests for the same names wins.
        let (first, rest) = names.split_at(names.len().min(1));
        let mut newest = 0;
        for (offset, batch) in [(0, first), (1, rest)] {
            let writes: Vec<_> = batch.iter().map(&put).collect();
            for (index, outcome) in futures::future::join_all(writes).await.into_iter().enumerate() {
                match outcome.map_err(|e| respond::store_error(&e))? {
                    WriteOutcome::Written { revision } => newest = revision.max(newest),
                    WriteOutcome::Unmet { .. } => return Ok(Locked::Busy { index: offset + index }),
                }
            }
        }

        if !self.cache.wait_for(newest as u64, CATCH_UP_TIMEOUT).await {
            return Err(Status::service_unavailable("the cache is behind the store").retry_after(1));
        }
        Ok(Locked::All(lease))
    }

    pub(super) async fn unlock(&self, lease: LeaseId) {
        if let Err(error) = self.store.lease_revoke(lease).await {
            tracing::warn!(
                lease,
                %error,
                "failed to release the API server's locks in etcd; the locks expire with their lease"
            );
        }
    }
}
