//! etcd's guarantee for a watch: it delivers every event from its start revision on, or reports the compaction.

use std::collections::BTreeSet;
use std::time::Duration;

use etcd::api::{self, watch_request::RequestUnion};
use futures::StreamExt;
use prost::Message;

use crate::differential::peer::{self, Peer};
use crate::differential::table::{bytes, delete, put};
use crate::serving;
use crate::support::Random;

const KEYS: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Clone, Debug, PartialEq)]
struct Change {
    revision: i64,
    key: String,
    is_deletion: bool,
}

/// A server, and the changes that were made to it.
struct History {
    server: Peer,
    keys: BTreeSet<&'static str>,
    changes: Vec<Change>,
    revision: i64,
    compacted: i64,
}

impl History {
    async fn call(&self, method: &str, request: impl Message) {
        let path = format!("/etcdserverpb.KV/{method}");
        self.server.call(&path, request.encode_to_vec().into(), None).await.unwrap();
    }

    async fn put(&mut self, key: &'static str) {
        self.call("Put", put(key, "v")).await;

        self.revision += 1;
        self.keys.insert(key);
        self.changes.push(Change { revision: self.revision, key: key.into(), is_deletion: false });
    }

    /// Deletes `first` and all later keys in one revision.
    async fn delete_from(&mut self, first: &'static str) {
        self.call("DeleteRange", delete(first, "\0")).await;

        let deleted = self.keys.split_off(first);
        self.revision += i64::from(!deleted.is_empty());
        for key in deleted {
            self.changes.push(Change { revision: self.revision, key: key.into(), is_deletion: true });
        }
    }

    async fn compact(&mut self, revision: i64, physical: bool) {
        if revision > self.compacted {
            self.call("Compact", api::CompactionRequest { revision, physical }).await;
            self.compacted = revision;
        }
    }
}

/// What a watcher has received.
#[derive(Debug, Default)]
struct Watcher {
    start: i64,
    is_created: bool,
    changes: Vec<Change>,
    compact_revision: Option<i64>,
}

impl Watcher {
    fn receive(&mut self, response: api::WatchResponse) {
        self.is_created |= response.created;
        if response.canceled {
            self.compact_revision = Some(response.compact_revision);
        }

        for event in response.events {
            let pair = event.kv.unwrap();
            let key = String::from_utf8(pair.key.to_vec()).unwrap();
            self.changes.push(Change { revision: pair.mod_revision, key, is_deletion: event.r#type == 1 });
        }
    }

    fn has_reached(&self, revision: i64) -> bool {
        self.compact_revision.is_some() || self.changes.last().is_some_and(|last| last.revision == revision)
    }

    fn check(&self, history: &History, seed: u64) {
        let due: Vec<Change> =
            history.changes.iter().filter(|change| change.revision >= self.start).cloned().collect();
        let Some(reported) = self.compact_revision else {
            return assert_eq!(self.changes, due, "seed {seed}, from revision {}", self.start);
        };

        assert!(due.starts_with(&self.changes), "seed {seed}: {self:?}");
        let missed = due[self.changes.len()].revision;
        assert!(missed <= history.compacted, "seed {seed}: revision {missed} was not compacted");
        assert!(missed < reported && reported <= history.compacted + 1, "seed {seed}: {self:?}");
    }
}

async fn check_seed(seed: u64) {
    let directory = tempfile::tempdir().unwrap();
    let member = serving::start(directory.path(), &["--unsafe-no-fsync"]).await;
    let server = peer::ours(member.address).await;
    let (requests, mut responses) = server.watch(None).await;
    let mut receive = async |watchers: &mut Vec<Watcher>| {
        let response = tokio::time::timeout(Duration::from_secs(60), responses.next()).await;
        let response = response.unwrap_or_else(|_| panic!("seed {seed}: {watchers:?}")).unwrap().unwrap();
        watchers[response.watch_id as usize].receive(response);
    };

    let mut history =
        History { server, keys: BTreeSet::new(), changes: Vec::new(), revision: 1, compacted: 0 };
    let mut watchers = Vec::new();
    let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    for _ in 0..100 {
        let key = KEYS[random.below(4) as usize];
        match random.below(8) {
            0..=2 => history.put(key).await,
            3 | 4 => history.delete_from(key).await,
            5 => history.compact(history.revision - random.below(3) as i64, random.below(2) == 0).await,
            _ => {
                // Around the compacted revision, where events are lost most easily.
                let start = (history.compacted - 1 + random.below(4) as i64).clamp(2, history.revision + 1);
                let create = api::WatchCreateRequest {
                    key: bytes("\0"),
                    range_end: bytes("\0"),
                    start_revision: start,
                    ..Default::default()
                };
                let request = api::WatchRequest { request_union: Some(RequestUnion::Create(create)) };
                requests.send(request).await.unwrap();

                watchers.push(Watcher { start, ..Watcher::default() });
                while !watchers.iter().all(|watcher| watcher.is_created) {
                    receive(&mut watchers).await;
                }
            }
        }
    }

    history.put("last").await;
    while !watchers.iter().all(|watcher| watcher.has_reached(history.revision)) {
        receive(&mut watchers).await;
    }
    for watcher in &watchers {
        watcher.check(&history, seed);
    }

    drop((requests, responses, history));
    member.stop().await;
}

#[tokio::test]
async fn a_watch_delivers_every_event_or_reports_the_compaction() {
    for seed in 1..=4 {
        check_seed(seed).await;
    }
}
