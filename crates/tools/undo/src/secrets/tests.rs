use std::sync::Arc;

use apimachinery::object::Encoded;
use serde_json::json;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

fn store() -> (etcd::Engine, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(etcd::Directory::open(directory.path()).unwrap());
    (etcd::Engine::open(disk, etcd::Options { sync: false, ..Default::default() }).unwrap(), directory)
}

fn keeping(retention: Duration) -> EarlierSecrets {
    EarlierSecrets::new(Config { prefix: "/earlier/", retention })
}

fn write(namespace: &str, minutes_ago: u64, before: &str, after: Option<&str>) -> Write {
    let encode = |value: &str| {
        let secret = json!({"metadata": {"namespace": namespace, "name": "a"}, "data": {"k": value}});
        Arc::new(Encoded::new(secret.to_string().into(), 1, |_| Vec::new()).unwrap())
    };
    let time = Timestamp::now() - Duration::from_secs(minutes_ago * 60);
    Write { time, before: Some(encode(before)), after: after.map(encode), ..Write::default() }
}

/// Newest first, followed by "warning" for each warning.
async fn values(secrets: &EarlierSecrets, store: &dyn Store, namespace: &str) -> Vec<String> {
    let page = secrets.read(store, &Query::object("", namespace, "")).await.unwrap();
    let values =
        page.entries.into_iter().map(|entry| entry.before.unwrap()["data"]["k"].as_str().unwrap().to_owned());
    values.chain(page.warnings.iter().map(|_| "warning".to_owned())).collect()
}

#[tokio::test]
async fn replaced_values_are_kept_for_all_servers_until_they_expire() {
    let (store, _directory) = store();
    let secrets = keeping(HOUR);
    secrets.record(&write("shop", 61, "expired", Some("first")));
    secrets.record(&write("shop", 3, "first", Some("second")));
    secrets.record(&write("shop", 2, "second", Some("second")));
    secrets.record(&write("shop", 1, "second", None));
    secrets.record(&write("shop-2", 1, "other", None));
    assert_eq!(values(&secrets, &store, "shop").await, ["second", "first"]);

    secrets.prune(&store, BYTES_MAX).await.unwrap();
    assert_eq!(values(&keeping(HOUR * 2), &store, "shop").await, ["second", "first"]);

    keeping(Duration::ZERO).prune(&store, BYTES_MAX).await.unwrap();
    assert!(secrets.keys(&store, "").await.unwrap().is_empty());
}

#[tokio::test]
async fn a_value_that_is_too_large_for_the_store_does_not_hold_up_later_ones() {
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(etcd::Directory::open(directory.path()).unwrap());
    let options = etcd::Options { sync: false, frame_bytes_max: 4000, ..Default::default() };
    let store = etcd::Engine::open(disk, options).unwrap();

    let secrets = keeping(HOUR);
    secrets.record(&write("shop", 2, &"x".repeat(5000), Some("small")));
    secrets.flush(&store).await.unwrap();

    secrets.record(&write("shop", 1, "small", None));
    assert_eq!(values(&secrets, &store, "shop").await, ["small", "warning"]);
}

#[tokio::test]
async fn a_busy_namespace_loses_only_its_own_values_and_is_told() {
    let (store, _directory) = store();
    let secrets = keeping(HOUR);
    secrets.record(&write("quiet", 30, "old", None));
    for minutes in 1..9 {
        secrets.record(&write("busy", minutes, &minutes.to_string(), None));
    }
    secrets.flush(&store).await.unwrap();
    secrets.prune(&store, 3 * 2048).await.unwrap();

    assert_eq!(values(&secrets, &store, "quiet").await, ["old"]);
    assert_eq!(values(&secrets, &store, "busy").await, ["1", "2", "warning"]);
}

#[tokio::test]
async fn the_first_format_stays_readable_and_an_unreadable_value_is_reported() {
    let (store, _directory) = store();
    let secrets = keeping(Duration::MAX);
    let (text, value) = include_str!("../../tests/released/earlier-secret-1.txt").split_once('\n').unwrap();
    let key = Key::parse(text).unwrap();
    assert_eq!(key.to_string(), text);

    Store::write(&store, secrets.put(&key, value.as_bytes())).await.unwrap();
    Store::write(&store, secrets.put(&Key { revision: 43, ..key }, b"")).await.unwrap();
    assert_eq!(values(&secrets, &store, "shop").await, ["dGlnZXI=", "warning"]);
}

#[test]
fn an_earlier_value_keeps_the_stamp_of_its_write() {
    let stored = include_str!("../../tests/released/earlier-secret-with-stamp.json");
    let stored: Entry = serde_json::from_str(stored).unwrap();
    let stamp = history::Stamp::parse("change-1f3a9c20be");
    let deletion = write("shop", 0, "old", None);
    let deletion = Write { time: stored.time, revision: 42, kind: "Secret".into(), stamp, ..deletion };

    assert_eq!(serde_json::from_slice::<Entry>(&encode(deletion).unwrap().1).unwrap(), stored);
}

#[tokio::test]
async fn values_reach_back_only_to_the_first_start_that_kept_them() {
    let (store, _directory) = store();
    let first = keeping(HOUR);
    first.prune(&store, BYTES_MAX).await.unwrap();

    assert_eq!(keeping(HOUR).read(&store, &Query::default()).await.unwrap().begins, first.started);
}

#[tokio::test]
async fn the_first_format_of_the_time_that_values_reach_back_to_stays_readable() {
    let (store, _directory) = store();
    let fixture = include_str!("../../tests/released/earlier-secrets-since-1.txt");
    let (name, value) = fixture.trim_end().split_once('\n').unwrap();
    let key = format!("/earlier/{name}").into();
    let change = Change::Put { value: value.into(), lease: 0 };
    Store::write(&store, WriteRequest { key, expect: Expect::Anything, change }).await.unwrap();

    let page = keeping(Duration::MAX).read(&store, &Query::default()).await.unwrap();
    assert_eq!(page.begins, Timestamp::new(1_780_000_000, 123_456_789).unwrap());
}
