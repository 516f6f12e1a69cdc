//! The health checks that ask the store.

use std::sync::Arc;
use std::time::Duration;

use etcd::cluster::members::Record;
use etcd::cluster::{Begin, Network, Owner, RaftMessage};
use etcd::{Alarm, AlarmKind, Snapshot};
use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::Value;

use crate::common::{Cluster, cluster_on, engine};

/// Those of `paths` that fail.
async fn failing<'a>(cluster: &Cluster, paths: &[&'a str]) -> Vec<&'a str> {
    let ask = async |path: &&'a str| {
        let request = http::Request::get(*path).body(Vec::new()).unwrap();
        let error = cluster.client.request_text(request).await.err()?;
        assert_eq!(crate::common::code(error).0, 500, "{path}");
        Some(*path)
    };
    futures::future::join_all(paths.iter().map(ask)).await.into_iter().flatten().collect()
}

#[tokio::test]
async fn a_full_store_is_alive_but_not_ready() {
    let data = tempfile::tempdir().unwrap();
    let engine = engine(&data);
    let cluster = cluster_on(engine.clone(), |_| {}).await;
    let paths =
        ["/readyz", "/readyz/etcd-readiness", "/readyz/etcd", "/readyz?exclude=etcd-readiness", "/livez"];
    let full = Alarm { member: 0, kind: AlarmKind::NoSpace };
    engine.set_alarm(full, true).await.unwrap();
    assert_eq!(failing(&cluster, &paths).await, paths[..2]);
    engine.set_alarm(full, false).await.unwrap();
    assert_eq!(failing(&cluster, &paths).await, paths[..0]);
}

struct Nobody;

impl Network for Nobody {
    fn send(&self, _: Vec<RaftMessage>) {}

    fn send_snapshot(&self, _: RaftMessage, _: Snapshot) {}

    fn call(&self, _: u64, _: Value) -> BoxFuture<'_, Result<Value, storage::Error>> {
        std::future::pending().boxed()
    }
}

#[tokio::test]
async fn a_server_without_a_quorum_is_not_ready() {
    let data = tempfile::tempdir().unwrap();
    let engine = engine(&data);
    let cluster = cluster_on(engine.clone(), |_| {}).await;
    let members = [1, 2, 3].map(|id| Record { id, ..Record::default() }.change());
    engine.meta_write(None, members.into()).await.unwrap().unwrap();
    let begin = Begin {
        owner: Owner { member: 1, cluster: 1 },
        network: Arc::new(Nobody),
        tick: Duration::from_millis(50),
        election_ticks: 10,
        seed: 1,
        force_new: false,
        strict: true,
    };
    engine.replicate(begin).await.unwrap();
    let paths = ["/readyz", "/readyz/etcd", "/healthz/etcd", "/readyz/ping", "/livez?exclude=etcd"];
    assert_eq!(failing(&cluster, &paths).await, paths[..3]);
}
