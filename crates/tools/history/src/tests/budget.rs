//! Tests of a history that is full.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::*;

const SMALL: Limits = Limits { bytes: 256 << 10, ..LIMITS };

fn open_small(directory: &Path) -> History {
    History::new(directory.to_owned(), SMALL, Encrypted::default())
}

/// Records a write, and waits until it is on the disk.
async fn store(history: &History, write: Write) {
    history.record(write);
    history
        .blocks(br#"{"has": {}, "floor": 9000000000000000, "wait": false}"#, &CancellationToken::new())
        .await
        .unwrap();
}

/// An update of a large object, so many seconds ago.
fn update(key: &str, ago: i64, round: i64) -> Write {
    let data = noise(20_000);
    write("ConfigMap", key, ago, json!({"a": data, "round": round - 1}), json!({"a": data, "round": round}))
}

async fn store_victims(history: &History) {
    store(history, write("ConfigMap", "shop/gone", 200, json!({"data": "EUR"}), Value::Null)).await;
    store(history, write("ConfigMap", "shop/quiet", 199, json!({"data": 1}), json!({"data": 2}))).await;
}

async fn assert_victims_are_whole(history: &History) {
    for name in ["gone", "quiet"] {
        let query = Query { with_objects: true, ..Query::object("ConfigMap", "shop", name) };
        let found = page(history, ADMIN, &query).await.unwrap();
        assert!(found.entries.len() == 1 && found.entries[0].before.is_some(), "{name}: {found:?}");
        assert!(found.warnings.is_empty() && found.omissions.is_empty(), "{name}: {found:?}");
    }
}

fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    files(directory).into_iter().map(|file| (file.clone(), std::fs::read(file).unwrap())).collect()
}

#[tokio::test]
async fn no_busy_writer_displaces_the_entries_of_others() {
    let floods: [(&str, fn(i64) -> Write); 4] = [
        ("one object", |round| update("busy/state", 100 - round, round)),
        ("many objects beside the victims", |round| {
            update(&format!("shop/{}", round % 40), 100 - round, round)
        }),
        ("many namespaces", |round| update(&format!("{}/state", round % 40), 100 - round, round)),
        ("new names beside the victims", |round| {
            let (key, object) = (format!("shop/{}", round / 2), json!({"a": noise(20_000)}));
            match round % 2 {
                0 => write("ConfigMap", &key, 100 - round, Value::Null, object),
                _ => write("ConfigMap", &key, 100 - round, object, Value::Null),
            }
        }),
    ];

    for (name, flood) in floods {
        let directory = tempfile::tempdir().unwrap();
        let mut history = open_small(directory.path());
        store_victims(&history).await;

        for round in 0..100 {
            if round == 50 {
                history = open_small(directory.path());
            }
            store(&history, flood(round)).await;
            let bytes: u64 = files(directory.path()).iter().map(|file| file.metadata().unwrap().len()).sum();
            assert!(bytes <= SMALL.bytes, "{name}: {bytes}");
        }

        assert_victims_are_whole(&history).await;
        assert!(files(directory.path()).len() < 45, "{name}");
    }
}

#[tokio::test]
async fn a_dropped_state_is_never_answered_by_another() {
    let [own, late] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let history = open_small(own.path());
    store_victims(&history).await;
    for round in 0..60 {
        store(&history, update("busy/state", 180 - 3 * round, round)).await;
    }
    let late = open(late.path());
    late.copy(&history, false).await.unwrap();

    for history in [&history, &late] {
        let state = Query { with_objects: true, ..Query::object("ConfigMap", "busy", "state") };
        let found = page(history, ADMIN, &state).await.unwrap();
        let oldest = found.entries.last().unwrap().time;
        assert!(
            !found.omissions.is_empty() && found.omissions.iter().all(|omission| omission.until < oldest)
        );
        assert!(found.warnings[0].ends_with("ConfigMap in busy"), "{:?}", found.warnings);

        let at = |time| Query { at: Some(time), ..state.clone() }.encode();
        let dropped = found.omissions.iter().map(|omission| omission.since).min().unwrap();
        assert!(history.answer(&at(dropped), ADMIN).await.unwrap_err().message.contains("is not known"));
        history.answer(&at(oldest), ADMIN).await.unwrap();

        let stranger = User(&["list configmaps shop ", "list secrets shop "]);
        assert_eq!(page(history, stranger, &Query::default()).await.unwrap().warnings, [""; 0]);
    }
}

#[tokio::test]
async fn a_kill_between_joining_files_and_deleting_them_loses_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let history = open_small(directory.path());
    store_victims(&history).await;

    let mut before = BTreeMap::new();
    for round in 0.. {
        before = contents(directory.path());
        store(&history, update("busy/state", 100 - round, round)).await;
        if before.keys().any(|file| !file.exists()) {
            break;
        }
    }
    let (entries, after) = (all(&history).await, contents(directory.path()));

    for (file, bytes) in before.iter().filter(|(file, _)| !file.exists()) {
        std::fs::write(file, bytes).unwrap();
    }
    std::fs::write(directory.path().join(".0000000000.v1.tmp"), "torn").unwrap();
    let restarted = open_small(directory.path());
    assert_eq!(all(&restarted).await, entries);
    assert!(contents(directory.path()) == after);
}

#[tokio::test]
async fn a_namespace_that_floods_the_queue_loses_only_its_own_writes() {
    let directory = tempfile::tempdir().unwrap();
    let history = open(directory.path());
    let large = json!({"a": "x".repeat(1 << 20)});
    // The history keeps no record of a write that changes nothing, which saves this test the compression.
    let flood = write("ConfigMap", "busy/state", 1, large.clone(), large);
    let busy = Some(Arc::new(Attributes { name: "busy".into(), ..Attributes::default() }));
    for _ in 0..100 {
        history.record(Write { namespace: busy.clone(), ..flood.clone() });
    }

    store_victims(&history).await;
    assert_victims_are_whole(&history).await;
    let state = Query { with_objects: true, ..Query::object("ConfigMap", "busy", "state") };
    assert_eq!(page(&history, ADMIN, &state).await.unwrap().omissions.len(), 1);
}

/// The file is as a server wrote it. It is never written anew.
#[tokio::test]
async fn the_notes_of_a_released_version_are_read() {
    let directory = tempfile::tempdir().unwrap();
    for file in files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/format-1-notes")) {
        std::fs::copy(&file, directory.path().join(file.file_name().unwrap())).unwrap();
    }
    let limits = Limits { age: Duration::MAX, ..LIMITS };
    let history = History::new(directory.path().to_owned(), limits, Encrypted::default());

    let query = Query { with_objects: true, ..Query::object("ConfigMap", "busy", "") };
    let found = page(&history, ADMIN, &query).await.unwrap().omissions;
    assert!(found.iter().any(|omission| omission.may_concern("ConfigMap", "busy", "state")), "{found:?}");
    assert!(found.iter().all(|omission| !omission.may_concern("ConfigMap", "busy", "other")), "{found:?}");
}
