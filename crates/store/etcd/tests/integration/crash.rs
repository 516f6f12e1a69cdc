//! The engine on a disk that loses what was not synced, tears the last append, or is damaged.

use std::collections::{BTreeMap, BTreeSet};

use etcd::{Engine, Options};
use futures::StreamExt;
use storage::{Change, Error, Event, Expect, KeyRange, Store, WriteRequest};

use crate::support::{FakeDisk, dump, open, put, small};

#[tokio::test]
async fn power_loss_at_any_point_loses_nothing_acknowledged() {
    for seed in 0..40u64 {
        let disk = FakeDisk::default();
        let engine = open(&disk, &small()).unwrap();
        let mut acknowledged = BTreeMap::new();
        for i in 0..seed * 7 {
            let key = format!("/k{}", i % 13);
            let value = format!("{i}");
            acknowledged.insert(key.clone(), (value.clone(), put(&engine, &key, &value).await.unwrap()));
            if i % 50 == 49 {
                let revision = engine.revision().await.unwrap();
                engine.compact(revision - 20).await.unwrap();
            }
        }
        let revision = engine.revision().await.unwrap();
        let torn = (seed % 11) as usize;
        let after = open(&disk.after_power_loss(|_| torn), &small()).unwrap();
        let want: Vec<_> = acknowledged.into_iter().map(|(k, (v, r))| (k, v, r)).collect();
        assert_eq!(dump(&after).await, want, "seed {seed}");
        assert_eq!(after.revision().await.unwrap(), revision, "seed {seed}");
        assert_eq!(put(&after, "/new", "x").await.unwrap(), revision + 1);
    }
}

#[tokio::test]
async fn without_syncs_a_power_loss_takes_only_the_newest() {
    let options = Options { sync: false, ..small() };
    for seed in 1..20 {
        let disk = FakeDisk::default();
        let engine = open(&disk, &options).unwrap();
        for i in 0..seed * 20 {
            put(&engine, &format!("/k{}", i % 13), &"v".repeat(i % 100)).await.unwrap();
        }
        let after = open(&disk.after_power_loss(|_| 0), &options).unwrap();
        let found = dump(&after).await;
        assert!(found.iter().all(|(_, _, revision)| *revision <= after.current_revision()));
        assert!(put(&after, "/new", "x").await.unwrap() > 1);
    }
}

#[tokio::test]
async fn every_torn_tail_is_cut_off_and_every_corrupt_middle_refused() {
    let disk = FakeDisk::default();
    let options = Options::default();
    let engine = open(&disk, &options).unwrap();
    put(&engine, "/a", "1").await.unwrap();
    let log = disk.last("log-");
    let good = disk.bytes(&log).len();
    put(&engine, "/a", "2").await.unwrap();
    put(&engine, "/b", "3").await.unwrap();
    drop(engine);
    let bytes = disk.bytes(&log);
    for cut in good..bytes.len() {
        let copy = disk.after_kill();
        copy.edit(&log, |b| b.truncate(cut));
        let engine = open(&copy, &options).unwrap();
        put(&engine, "/c", "after").await.unwrap();
        drop(engine);
        assert!(
            dump(&open(&copy, &options).unwrap()).await.iter().any(|(k, v, _)| k == "/c" && v == "after")
        );
    }
    for i in 0..good {
        let copy = disk.after_kill();
        copy.edit(&log, |b| b[i] ^= 1);
        assert!(matches!(open(&copy, &options), Err(Error::Corrupt(_))), "flipped byte {i}");
    }
}

/// One file, with zeros from the first write on.
fn zero_filling() -> Options {
    Options { zero_fill_after: std::time::Duration::ZERO, segment_bytes: 8000, ..Options::default() }
}

#[tokio::test]
async fn any_sectors_of_a_write_into_zeros_may_be_lost_but_none_before_it() {
    let disk = FakeDisk::default();
    let engine = open(&disk, &zero_filling()).unwrap();
    put(&engine, "/a", "1").await.unwrap();
    let first_end = engine.size().bytes as usize;
    put(&engine, "/b", "2").await.unwrap();
    let (log, acknowledged) = (disk.last("log-"), dump(&engine).await);
    let len = disk.bytes(&log).len();
    assert!(len > engine.size().bytes as usize, "the log has no zeros");

    // The power goes between the write and its sync.
    disk.0.lock().steps_left = Some(1);
    put(&engine, "/torn", &"v".repeat(120)).await.unwrap_err();
    assert_eq!(disk.bytes(&log).len(), len);

    let mut outcomes = BTreeSet::new();
    for mut sectors in 0..64_usize {
        let copy = disk.after_power_loss(|most| {
            let is_kept = sectors % 2;
            sectors >>= most.min(1);
            is_kept
        });
        let engine = open(&copy, &zero_filling()).unwrap();
        let found = dump(&engine).await;
        assert_eq!(found[..2], acknowledged);
        outcomes.insert(found.len());

        // Nothing of the torn write may turn up behind a shorter one.
        put(&engine, "/c", "3").await.unwrap();
        let end = engine.size().bytes as usize;
        assert!(copy.bytes(&log)[end..].iter().all(|byte| *byte == 0));
        let again = open(&copy.after_power_loss(|_| 0), &zero_filling()).unwrap();
        assert_eq!(dump(&again).await.len(), found.len() + 1);
    }
    assert_eq!(outcomes, [2, 3].into());

    let copy = disk.after_power_loss(|_| 0);
    copy.edit(&log, |bytes| bytes[..first_end].fill(0));
    assert!(matches!(open(&copy, &zero_filling()), Err(Error::Corrupt(_))));
}

#[tokio::test]
async fn only_the_last_file_ends_in_zeros_wherever_the_power_goes() {
    let options = Options { segment_bytes: 400, ..zero_filling() };
    let mut most_files = 0;
    for steps in 0..60 {
        let disk = FakeDisk::default();
        let engine = open(&disk, &options).unwrap();
        disk.0.lock().steps_left = Some(steps);
        let mut acknowledged = 0;
        while put(&engine, &format!("/{acknowledged}"), &"v".repeat(30)).await.is_ok() {
            acknowledged += 1;
        }

        for after in [disk.after_kill(), disk.after_power_loss(|_| 0)] {
            let logs = Vec::from_iter(after.names().into_iter().filter(|name| name.starts_with("log-")));
            most_files = most_files.max(logs.len());
            for name in &logs[..logs.len() - 1] {
                assert!(!after.bytes(name).ends_with(&[0; 16]), "{name} after {steps} steps");
            }
            assert!(dump(&open(&after, &options).unwrap()).await.len() >= acknowledged);
        }
    }
    assert!(most_files > 2);
}

#[tokio::test]
async fn a_write_needs_no_room_for_zeros() {
    let disk = FakeDisk::default();
    let engine = open(&disk, &zero_filling()).unwrap();
    disk.0.lock().capacity = Some(200);
    put(&engine, "/a", "1").await.unwrap();
    put(&engine, "/b", &"v".repeat(200)).await.unwrap_err();
    put(&engine, "/c", "3").await.unwrap();

    let after = open(&disk.after_power_loss(|_| 0), &zero_filling()).unwrap();
    assert_eq!(Vec::from_iter(dump(&after).await.into_iter().map(|(key, ..)| key)), ["/a", "/c"]);
}

/// Waits until the disk has a whole checkpoint. Checkpoints are written beside the log, at their own pace.
async fn wait_for_checkpoint(disk: &FakeDisk) {
    while !disk.names().iter().any(|name| name.starts_with("checkpoint-") && !name.ends_with(".tmp")) {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn missing_and_foreign_files_are_refused() {
    let disk = FakeDisk::default();
    let engine = open(&disk, &small()).unwrap();
    for i in 0..300 {
        put(&engine, &format!("/k{i}"), &"v".repeat(40)).await.unwrap();
    }
    wait_for_checkpoint(&disk).await;
    drop(engine);
    let whole = disk.after_kill();
    open(&whole.after_kill(), &small()).unwrap();
    let refused = |disk: &FakeDisk, what: &str| match open(disk, &small()) {
        Err(Error::Corrupt(why)) => assert!(why.contains(what), "{why}"),
        other => panic!("{:?}", other.map(drop)),
    };
    let last = whole.last("log-");
    for name in whole.names().iter().filter(|n| n.starts_with("log-") && **n != last) {
        let copy = whole.after_kill();
        copy.0.lock().files.remove(name);
        refused(&copy, "missing");
    }
    let checkpoint = whole.last("checkpoint-");
    for i in (0..whole.bytes(&checkpoint).len()).step_by(7) {
        let copy = whole.after_kill();
        copy.edit(&checkpoint, |b| b[i] ^= 1);
        refused(&copy, "damaged");
    }
    let copy = whole.after_kill();
    copy.edit("VERSION", |v| *v = b"3\n".to_vec());
    refused(&copy, "version");
    let copy = whole.after_kill();
    copy.0.lock().files.remove("VERSION");
    refused(&copy, "earlier version");
}

#[tokio::test]
async fn a_damaged_value_is_never_served() {
    let disk = FakeDisk::default();
    let engine = open(&disk, &Options { checkpoint_bytes: 1, ..small() }).unwrap();
    put(&engine, "/a", &"precious".repeat(20)).await.unwrap();
    for i in 0..200 {
        put(&engine, &format!("/k{i}"), &"v".repeat(40)).await.unwrap();
    }
    // Without a checkpoint, the replay of the log would find the damage, and the store would not open.
    wait_for_checkpoint(&disk).await;
    drop(engine);

    let copy = disk.after_kill();
    let log = copy.names().into_iter().find(|n| n.starts_with("log-")).unwrap();
    let at = copy.bytes(&log).windows(8).position(|w| w == b"precious").unwrap();
    copy.edit(&log, |b| b[at + 3] = b'X');
    let engine = open(&copy, &small()).unwrap();
    let found = engine.range(storage::RangeRequest::new(KeyRange::key("/a"))).await;
    match found {
        Err(Error::Corrupt(why)) => assert!(why.contains("/a") && why.contains(&log), "{why}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn old_files_are_removed_and_a_resumed_watch_misses_nothing() {
    let disk = FakeDisk::default();
    let engine = open(&disk, &small()).unwrap();
    put(&engine, "/stays", &"s".repeat(40)).await.unwrap();
    for i in 0..2000 {
        put(&engine, &format!("/k{}", i % 5), &"v".repeat(40)).await.unwrap();
        if i % 100 == 99 {
            let revision = engine.revision().await.unwrap();
            engine.compact_to(revision - 30, true).await.unwrap();
        }
    }
    engine.defragment().await.unwrap();
    assert!(disk.total() < 10_000, "{} bytes in {:?}", disk.total(), disk.names());
    assert_eq!(engine.size().bytes as usize, disk.total() - 2, "all but VERSION");
    let revision = engine.revision().await.unwrap();
    drop(engine);
    let engine = open(&disk.after_power_loss(|_| 0), &small()).unwrap();
    assert_eq!(dump(&engine).await.len(), 6);
    let mut watch = engine.watch(KeyRange::prefix("/k"), revision - 20).await.unwrap();
    let batch = watch.next().await.unwrap().unwrap();
    assert_eq!(
        batch.events.iter().map(Event::revision).collect::<Vec<_>>(),
        (revision - 20..=revision).collect::<Vec<_>>()
    );
    put(&engine, "/k1", "live").await.unwrap();
    assert_eq!(watch.next().await.unwrap().unwrap().events.len(), 1);
    assert!(matches!(engine.watch(KeyRange::prefix("/"), 3).await, Err(Error::Compacted { .. })));
}

#[tokio::test]
async fn defragmentation_leaves_no_compacted_value_on_the_disk() {
    let disk = FakeDisk::default();
    let engine = open(&disk, &Options::default()).unwrap();
    let has_secret = || disk.names().iter().any(|name| disk.bytes(name).windows(6).any(|w| w == b"secret"));
    // The second time, the value is in a file that defragmentation wrote.
    for was_moved in [false, true] {
        put(&engine, "/large", &"v".repeat(100_000)).await.unwrap();
        put(&engine, "/small", "secret").await.unwrap();
        if was_moved {
            engine.compact_to(engine.current_revision(), true).await.unwrap();
            engine.defragment().await.unwrap();
        }
        put(&engine, "/small", "sealed").await.unwrap();
        assert!(has_secret());
        engine.compact_to(engine.current_revision(), true).await.unwrap();
        engine.defragment().await.unwrap();
        assert!(!has_secret(), "{:?}", disk.names());
        assert_eq!(dump(&engine).await.len(), 2);
    }
}

#[tokio::test]
async fn defragmentation_ends_however_little_there_is() {
    let disk = FakeDisk::default();
    let engine = open(&disk, &small()).unwrap();
    let limit = std::time::Duration::from_secs(20);
    for i in 0..3 {
        put(&engine, "/k", &format!("{i}")).await.unwrap();
        tokio::time::timeout(limit, engine.defragment()).await.unwrap().unwrap();
    }
    put(&engine, "/k", "x").await.unwrap();
    disk.0.lock().steps_left = Some(0);
    assert!(tokio::time::timeout(limit, engine.defragment()).await.unwrap().is_err());
}

#[tokio::test]
async fn a_full_disk_refuses_writes_and_recovers() {
    let disk = FakeDisk::default();
    let engine = open(&disk, &Options::default()).unwrap();
    put(&engine, "/a", "1").await.unwrap();
    disk.0.lock().capacity = Some(disk.bytes(&disk.last("log-")).len() + 10);
    let refused = put(&engine, "/a", "2").await.unwrap_err();
    assert!(matches!(&refused, Error::Unavailable(why) if why.contains("append to the log")), "{refused}");
    assert_eq!(engine.write_failure().await, Some(refused));
    assert_eq!(dump(&engine).await[0].1, "1");
    disk.0.lock().capacity = None;
    put(&engine, "/a", "3").await.unwrap();
    assert_eq!(engine.write_failure().await, None);
    drop(engine);
    assert_eq!(dump(&open(&disk.after_power_loss(|_| 0), &Options::default()).unwrap()).await[0].1, "3");
}

#[tokio::test]
async fn cleaning_without_room_leaves_nothing_behind() {
    let disk = FakeDisk::default();
    let options = Options { segment_bytes: 1 << 20, checkpoint_bytes: 1 << 20, ..small() };
    let engine = open(&disk, &options).unwrap();
    for i in 0..20 {
        put(&engine, &format!("/k{}", i % 10), &"v".repeat(500)).await.unwrap();
    }
    engine.compact_to(engine.current_revision(), true).await.unwrap();
    disk.0.lock().capacity = Some(100);
    assert!(engine.defragment().await.is_err());
    assert!(!disk.names().iter().any(|name| name.starts_with("data-")), "{:?}", disk.names());
    disk.0.lock().capacity = None;
    engine.defragment().await.unwrap();
    assert_eq!(dump(&engine).await.len(), 10);
}

async fn put_leased(engine: &Engine, key: &'static str, lease: i64) {
    let change = Change::Put { value: "v".into(), lease };
    engine.write(WriteRequest { key: key.into(), expect: Expect::Anything, change }).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn leases_run_out_and_deadlines_survive_a_restart() {
    let disk = FakeDisk::default();
    let engine = open(&disk, &Options::default()).unwrap();
    let lease = engine.grant(0, 1000).await.unwrap().id;
    put_leased(&engine, "/leased", lease).await;
    // After five minutes, the remaining TTL is checkpointed in the log.
    engine.run_leases(tokio::time::sleep(std::time::Duration::from_secs(301))).await;
    put(&engine, "/after", "x").await.unwrap();
    drop(engine);
    let engine = open(&disk.after_power_loss(|_| 0), &Options::default()).unwrap();
    let status = engine.lease_status(lease, true).unwrap();
    assert_eq!((status.granted_seconds, status.remaining_seconds), (1000, 700));
    assert_eq!(status.keys, ["/leased"]);
    let mut watch = engine.watch(KeyRange::prefix("/"), 4).await.unwrap();
    let started = tokio::time::Instant::now();
    tokio::select! {
        () = engine.run_leases(std::future::pending()) => unreachable!(),
        batch = watch.next() => assert!(matches!(batch.unwrap().unwrap().events[..], [Event::Delete { .. }])),
    }
    assert_eq!(started.elapsed().as_secs(), 700);
    assert!(engine.lease_ids().is_empty());
}
