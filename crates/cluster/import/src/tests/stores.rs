//! Reading each kind of store, and writing Isopod's.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use storage::{Change, Expect, KeyRange, RangeRequest, Store as _, WriteRequest};

use super::*;
use crate::{Baseline, written_since};

fn open(directory: &Path) -> etcd::Engine {
    // A process that another test is just starting may still share the earlier lock.
    if let Ok(lock) = fs::File::open(directory.join("LOCK")) {
        lock.lock().unwrap();
        lock.unlock().unwrap();
    }
    etcd::Engine::open(Arc::new(etcd::Directory::open(directory).unwrap()), etcd::Options::default()).unwrap()
}

/// Writes an object, or deletes it if it is null.
async fn write(engine: &etcd::Engine, resource: &str, name: &str, object: Value) {
    let (key, value) = stored(resource, name, object.clone());
    let change =
        if object.is_null() { Change::Delete } else { Change::Put { value: value.into(), lease: 0 } };
    engine.write(WriteRequest { key: key.into(), expect: Expect::Anything, change }).await.unwrap();
}

#[tokio::test]
async fn only_the_newest_row_of_a_key_counts_and_no_file_of_k3s_changes() {
    let kine = Kine::new();
    for name in ["a/gone", "a/again"] {
        kine.add("configmaps", name, json!({"data": {"v": "old"}}));
        let deletion = "INSERT INTO kine (name, value, deleted) SELECT name, value, 1 FROM kine ORDER BY id DESC LIMIT 1";
        kine.connection.execute_batch(deletion).unwrap();
    }
    kine.add("configmaps", "a/again", json!({"data": {"v": "new"}}));
    let files =
        || ["state.db", "state.db-wal", "state.db-shm"].map(|name| fs::read(kine.path(name)).unwrap());
    let before = files();

    let data: Vec<Value> = kine.read().await.objects("configmaps").map(|map| map["data"].clone()).collect();
    assert_eq!(data, [json!({"v": "new"})]);
    assert!(files() == before);
    assert_eq!(fs::read_dir(kine.path("")).unwrap().count(), 3);
}

#[tokio::test]
async fn a_database_that_is_being_written_is_read_at_one_instant() {
    let kine = Kine::new();
    let config = kine.config();
    kine.connection.execute_batch("PRAGMA wal_autocheckpoint = 400").unwrap();
    let writer = std::thread::spawn(move || {
        for number in 0..500 {
            kine.add("configmaps", &format!("a/{number}"), json!({"data": {"v": "x".repeat(2000)}}));
        }
        kine
    });

    let mut seen = 0;
    while seen < 501 {
        let cluster = Cluster::read(&config).await.unwrap();
        assert_eq!(cluster.objects.len() as i64, cluster.revision);
        assert!(cluster.revision >= seen);
        seen = cluster.revision;
    }
    writer.join().unwrap();
}

#[tokio::test]
async fn a_damaged_or_empty_store_is_an_error() {
    let kine = Kine::new();
    kine.connection.execute_batch("DELETE FROM kine; PRAGMA wal_checkpoint(TRUNCATE)").unwrap();
    fs::write(kine.path("short"), &fs::read(kine.path("state.db")).unwrap()[..5000]).unwrap();
    fs::write(kine.path("empty"), "").unwrap();
    for (name, want) in [
        ("state.db", "no Kubernetes cluster"),
        ("short", "malformed"),
        ("empty", "no such table"),
        ("none", "No such file"),
    ] {
        let config = Config { source: Source::Sqlite(kine.path(name)), ..kine.config() };
        let error = format!("{:#}", Cluster::read(&config).await.err().unwrap());
        assert!(error.contains(want), "{error}");
    }
}

#[tokio::test]
async fn the_new_store_has_the_same_bytes_and_makes_clients_list_again() {
    let kine = Kine::new();
    kine.add("events", "a/e", json!({}));
    kine.connection.execute_batch("UPDATE kine SET lease = 3660 WHERE id = 2").unwrap();
    for key in
        ["/bootstrap/1", "compact_rev_key", "gap-7", "/registry/health", "/registry/masterleases/10.0.0.1"]
    {
        kine.put(key, b"x");
    }
    // What an interrupted run has left.
    fs::create_dir_all(kine.path("etcd.importing/log")).unwrap();
    let cluster = kine.read().await;
    cluster.write(&kine.path("etcd")).await.unwrap();
    assert!(cluster.write(&kine.path("etcd")).await.is_err());
    assert!(!kine.path("etcd.importing").exists());

    let engine = open(&kine.path("etcd"));
    let all = engine.range(RangeRequest::new(KeyRange::prefix(""))).await.unwrap();
    let found: Vec<_> =
        all.kvs.iter().map(|kv| (str::from_utf8(&kv.key).unwrap(), kv.mod_revision, kv.lease != 0)).collect();
    assert_eq!(
        found,
        [
            ("/bootstrap/1", 3, false),
            ("/registry/events/a/e", 2, true),
            ("/registry/namespaces/kube-system", 1, false)
        ]
    );
    assert_eq!(all.kvs[1].value, stored("events", "a/e", json!({})).1);
    assert!(engine.compacted() > 1_000_000_000);
}

#[tokio::test]
async fn snapshots_zipped_ones_and_data_directories_of_etcd_read_alike() {
    if !prerequisites::program("python3") {
        return;
    }
    let kine = Kine::new();
    let engine = open(&kine.path("etcd"));
    for (name, object) in [("kube-system", json!({})), ("gone", json!({})), ("gone", Value::Null)] {
        write(&engine, "namespaces", name, object).await;
    }
    let snapshot = etcd::backup::write(engine.snapshot(), &Default::default(), 1, &kine.path("")).unwrap();
    std::io::copy(&mut snapshot.with_checksum(), &mut fs::File::create(kine.path("saved")).unwrap()).unwrap();
    shell(
        &kine.path(""),
        "python3 -m zipfile -c saved.zip saved; head -c 100 saved.zip >short.zip
         mkdir -p member/snap; head -c -32 saved >member/snap/db
         cp member/snap/db wrong-sum; truncate -s +32 wrong-sum",
    );

    let read = async |source| Cluster::read(&Config { source, ..kine.config() }).await;
    let saved = |name| Source::EtcdSnapshot(kine.path(name));
    let directory = Source::EtcdDirectory(kine.path(""));
    for source in [saved("saved"), saved("saved.zip"), directory.clone()] {
        assert_eq!(lines(read(source).await.unwrap().objects.keys()), ["namespaces kube-system"]);
    }

    let in_use = fs::File::open(kine.path("member/snap/db")).unwrap();
    in_use.lock().unwrap();
    for source in [saved("short.zip"), saved("wrong-sum"), directory] {
        assert!(read(source.clone()).await.is_err(), "{source:?}");
    }
}

#[tokio::test]
async fn later_writes_of_users_are_listed_and_those_of_components_are_not() {
    let kine = Kine::new();
    for name in ["a/changed", "a/deleted", "a/same"] {
        kine.add("configmaps", name, json!({}));
    }
    kine.add("deployments", "a/web", json!({}));
    kine.add("nodes", "one", json!({}));
    let store = kine.path("etcd");
    let baseline = kine.read().await.write(&store).await.unwrap();

    let engine = open(&store);
    let by = |manager| json!({"metadata": {"managedFields": [{"manager": manager, "time": "2200-01-01T00:00:00Z"}]}});
    for (resource, name, object) in [
        ("configmaps", "a/changed", json!({"data": {"k": "v"}})),
        ("configmaps", "a/deleted", Value::Null),
        ("configmaps", "a/new", by("helm")),
        ("configmaps", "a/settings", by("isopod")),
        ("deployments", "a/web", json!({"status": {"replicas": 1}})),
        ("endpoints", "a/web", by("endpoint-controller")),
        ("nodes", "one", json!({"metadata": {"labels": {"isopod.io/cluster-dns": "true"}}})),
        ("events", "a/e", json!({})),
        ("persistentvolumes", "v", by("kube-controller-manager")),
        ("pods", "a/p", json!({"metadata": {"ownerReferences": [{"controller": true}]}})),
    ] {
        write(&engine, resource, name, object).await;
    }

    let since = async |baseline: Baseline| {
        lines(written_since(&baseline, &store, None, &kine.path("")).await.unwrap())
    };
    assert_eq!(
        since(baseline).await,
        [
            "changed configmaps a/changed",
            "created configmaps a/new",
            "created persistentvolumes v",
            "deleted configmaps a/deleted"
        ]
    );

    let first_format = r#"{"time": 1798566000, "digests": {"secrets a/b": "00"}}"#;
    assert_eq!(
        since(serde_json::from_str(first_format).unwrap()).await.last().unwrap(),
        "deleted secrets a/b"
    );
}

/// Leaves a data directory whose database is older than its log, and a snapshot of all that etcd acknowledged.
const KILLED_ETCD: &str = r#"
etcd --data-dir data --listen-client-urls unix://client:0 --advertise-client-urls unix://client:0 \
  --listen-peer-urls unix://peer:0 --initial-advertise-peer-urls unix://peer:0 --initial-cluster default=unix://peer:0 >log 2>&1 &
trap 'kill -9 $!; wait' EXIT
ctl() { etcdctl --endpoints unix://client:0 --dial-timeout 60s --command-timeout 60s "$@"; }
update() { printf 'mod("%s") = "%s"\n\nput %s %s\n\n\n' $1 $2 $1 $3 | ctl txn; }
ctl put deleted 1
ctl snapshot save early
update kept 0 first
ctl del deleted
ctl del absent
lease=$(ctl lease grant 600 | cut -d ' ' -f 2)
ctl put expired 1 --lease $lease
ctl lease revoke $lease
update kept 3 second
update kept 7 third
update kept 7 conflict
ctl snapshot save late
rm data/member/snap/db
head -c -32 early >data/member/snap/db
"#;

#[tokio::test]
async fn the_last_writes_of_a_killed_etcd_come_from_its_log() {
    if !prerequisites::program("etcd") || !prerequisites::program("etcdctl") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    shell(directory.path(), KILLED_ETCD);
    let read = async |source: Source| source.read(directory.path()).await.unwrap();

    let acknowledged = read(Source::EtcdSnapshot(path("late"))).await;
    let found = read(Source::EtcdDirectory(path("data"))).await;
    assert_eq!(found.records[0].value, "third");
    assert_eq!((found.revision, found.records), (acknowledged.revision, acknowledged.records));

    let log = path("data/member/wal/0000000000000000-0000000000000000.wal");
    let mut torn = fs::read(&log).unwrap();
    let last_value = torn.windows(5).position(|bytes| bytes == b"third").unwrap();
    torn[last_value..].fill(0);
    fs::write(&log, torn).unwrap();
    assert_eq!(read(Source::EtcdDirectory(path("data"))).await.records[0].value, "second");
}
