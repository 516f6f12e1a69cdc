//! The engine as the store of an API server in the same process. Its calls are counted as those of etcd's API, which
//! they stand for.

use async_trait::async_trait;
use storage::{
    Change, Error, Event, KeyRange, LeaseId, RangeRequest, RangeResponse, Revision, Store, WatchStream,
    WriteOutcome, WriteRequest,
};
use tonic::Code;

use crate::command::Command;
use crate::counters::{OpenWatch, RANGE, TXN};
use crate::engine::{Engine, unexpected};
use crate::failure;
use crate::request::Query;
use crate::state::Applied;

impl Engine {
    fn counted<T>(&self, method: &str, outcome: Result<T, Error>) -> Result<T, Error> {
        let code = outcome.as_ref().err().map_or(Code::Ok, |error| failure::status(error.clone()).code());
        self.metrics().handled(method, code);
        outcome
    }
}

fn bytes_of(event: &Event) -> usize {
    match event {
        Event::Put { kv, .. } => kv.key.len() + kv.value.len(),
        Event::Delete { key, .. } => key.len(),
    }
}

#[async_trait]
impl Store for Engine {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let query = Query {
            limit: request.limit,
            revision: request.revision,
            keys_only: request.keys_only,
            count_only: request.count_only,
            ..Query::new(request.range)
        };
        // Past revisions are immutable.
        let outcome = match request.revision.is_some_and(|revision| revision <= self.current_revision()) {
            true => self.query_here(&query).await,
            false => self.query(&query).await,
        };

        let bytes = outcome.iter().flat_map(|found| &found.kvs).map(|kv| kv.key.len() + kv.value.len());
        self.metrics().sent_bytes.add(bytes.sum::<usize>() as u64);
        self.metrics().ranges.add(1);
        self.counted(RANGE, outcome)
    }

    async fn write(&self, request: WriteRequest) -> Result<WriteOutcome, Error> {
        let value_bytes = if let Change::Put { value, .. } = &request.change { value.len() } else { 0 };
        self.metrics().received_bytes.add((request.key.len() + value_bytes) as u64);
        self.metrics().txns.add(1);

        let command =
            Command::Write { key: request.key, expect: request.expect, change: request.change.into() };
        match self.counted(TXN, self.propose(command).await)? {
            Applied::Written { revision } => Ok(WriteOutcome::Written { revision }),
            Applied::Unmet { current, revision } => {
                let current = current.map(|record| self.shared.files.key_value(&record)).transpose()?;
                Ok(WriteOutcome::Unmet { current, revision })
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn watch(&self, range: KeyRange, from: Revision) -> Result<WatchStream, Error> {
        let compacted = self.shared.state.read().compacted();
        if from != 0 && from <= compacted {
            return Err(Error::Compacted { compacted });
        }
        let events = self.watch_ranges(vec![range], from, false);
        let open = OpenWatch::new(self.metrics().clone());
        Ok(Box::pin(futures::StreamExt::map(events, move |batch| {
            if let Ok(batch) = &batch {
                open.sent(batch.events.len(), batch.events.iter().map(bytes_of).sum());
            }
            batch.map_err(|error| match error {
                Error::Compacted { .. } => Error::TooSlow,
                error => error,
            })
        })))
    }

    async fn revision(&self) -> Result<Revision, Error> {
        self.linearize().await?;
        Ok(self.current_revision())
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        self.compact_to(revision, false).await
    }

    async fn lease_grant(&self, ttl_seconds: i64) -> Result<LeaseId, Error> {
        Ok(self.grant(0, ttl_seconds).await?.id)
    }

    async fn lease_keep_alive(&self, lease: LeaseId) -> Result<(), Error> {
        self.renew(lease).await.map(drop)
    }

    async fn lease_revoke(&self, lease: LeaseId) -> Result<(), Error> {
        self.revoke(lease).await
    }

    async fn size_bytes(&self) -> Result<u64, Error> {
        Ok(self.size().bytes)
    }

    async fn check_health(&self) -> Result<(), Error> {
        self.fault().await.map_or(Ok(()), Err)
    }
}
