//! Stores whose disks are small, or are filled by something else.

use std::time::Duration;

use etcd::disk::Disk;
use etcd::{Engine, Op, Options, Put, Query, Txn};
use futures::StreamExt as _;
use futures::future::join_all;
use storage::{Error, KeyRange, Store};
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, FIRST, TICK};
use super::network::{Dice, Wires};
use super::{RECOVERY, run_seeds, simulate};
use crate::support::{FakeDisk, dump, open, put};

const VALUE_BYTES: usize = 1000;

/// The default options, with sizes that are a thousand times smaller.
fn options() -> Options {
    Options {
        tasks: true,
        frees_disk: true,
        segment_bytes: 64 << 10,
        checkpoint_bytes: 16 << 10,
        batch_bytes_max: 8 << 10,
        ..Options::default()
    }
}

fn resize(disk: &FakeDisk, bytes: usize) {
    disk.0.lock().size = Some(bytes);
}

/// Something else takes all that is free.
fn fill(disk: &FakeDisk) {
    let used = disk.0.lock().used();
    resize(disk, used);
}

/// Changes one key again and again, four writes at a time. Every log file also gets a value that stays.
async fn churn(engine: &Engine, rounds: std::ops::Range<usize>) {
    let value = "x".repeat(VALUE_BYTES);
    for round in rounds {
        let writes = (0..4).map(|writer| {
            let value = &value;
            async move {
                sleep(Duration::from_millis(2 * writer)).await;
                put(engine, "/busy", value).await.unwrap_or_else(|error| panic!("round {round}: {error}"));
            }
        });
        join_all(writes).await;
        if round % 10 == 0 {
            put(engine, &format!("/kept/{round}"), "kept").await.unwrap();
        }
    }
}

async fn await_write(engine: &Engine) {
    let written = async {
        while put(engine, "/busy", &"y".repeat(VALUE_BYTES)).await.is_err() {
            sleep(TICK).await;
        }
    };
    timeout(RECOVERY, written).await.expect("the store does not recover");
}

#[test]
fn a_busy_key_never_fills_a_small_disk() {
    simulate(async {
        let disk = FakeDisk::default();
        resize(&disk, 300_000);
        let engine = open(&disk, &options()).unwrap();

        for round in 0..300 {
            churn(&engine, round..round + 1).await;
            assert!(disk.space().unwrap().free_bytes > 100_000, "{:?}", disk.names());
        }

        let after = open(&disk.after_power_loss(|_| 0), &options()).unwrap();
        assert_eq!(dump(&after).await, dump(&engine).await);
        assert_eq!(dump(&after).await.len(), 31);
    });
}

#[test]
fn early_compaction_spares_what_a_watch_is_about_to_read() {
    simulate(async {
        let disk = FakeDisk::default();
        resize(&disk, 300_000);
        let engine = open(&disk, &options()).unwrap();
        let mut watch = engine.watch(KeyRange::prefix("/"), 2).await.unwrap();

        churn(&engine, 0..35).await;
        while watch.next().await.unwrap().unwrap().revision < engine.current_revision() {}

        churn(&engine, 35..36).await;
        assert!(engine.compacted() > 2);
    });
}

#[test]
fn early_compaction_cuts_off_a_watch_that_is_not_read() {
    simulate(async {
        let disk = FakeDisk::default();
        resize(&disk, 300_000);
        let engine = open(&disk, &options()).unwrap();
        let mut watch = engine.watch(KeyRange::prefix("/"), 2).await.unwrap();

        churn(&engine, 0..35).await;
        for round in 35..38 {
            sleep(Duration::from_secs(1)).await;
            churn(&engine, round..round + 1).await;
        }

        assert!(matches!(watch.next().await, Some(Err(Error::TooSlow))));
    });
}

#[test]
fn history_stays_on_a_roomy_disk_and_for_owners_who_compact_themselves() {
    for (frees_disk, size) in [(true, 10_000_000), (false, 300_000)] {
        simulate(async {
            let disk = FakeDisk::default();
            resize(&disk, size);
            let engine = open(&disk, &Options { frees_disk, ..options() }).unwrap();

            churn(&engine, 0..50).await;
            assert_eq!(engine.compacted(), 0);
        });
    }
}

#[test]
fn a_single_store_recovers_each_time_that_its_disk_is_filled() {
    simulate(async {
        let disk = FakeDisk::default();
        resize(&disk, 10_000_000);
        let engine = open(&disk, &options()).unwrap();

        for time in 0..3 {
            resize(&disk, 10_000_000);
            churn(&engine, time * 200..time * 200 + 100).await;
            fill(&disk);
            await_write(&engine).await;
            sleep(TICK).await;
            churn(&engine, time * 200 + 100..time * 200 + 200).await;
        }

        let after = open(&disk.after_power_loss(|_| 0), &options()).unwrap();
        assert_eq!(dump(&after).await.len(), 61);
    });
}

#[test]
fn a_member_whose_disk_is_filled_catches_up_by_itself() {
    run_seeds(12, |seed| {
        simulate(async {
            let dice = Dice::new(seed);
            let wires = Wires::new(dice.clone()).without_long_delays();
            let cluster = Cluster::start_with(wires, dice.clone(), options()).await;
            FIRST.into_iter().for_each(|id| resize(&cluster.disk(id), 10_000_000));
            let engines = FIRST.map(|id| cluster.engine(id).unwrap());
            await_write(&engines[0]).await;

            // The history may be in a single file, and the disk fills while writes are under way.
            churn(&engines[0], 0..10 + dice.below(40) as usize).await;
            let value = "z".repeat(VALUE_BYTES);
            let writes = (0..6).map(|writer| {
                let (engine, value) = (&engines[0], &value);
                async move {
                    sleep(Duration::from_millis(3 * writer)).await;
                    put(engine, "/busy", value).await
                }
            });
            let filling = async {
                sleep(Duration::from_millis(dice.below(15))).await;
                let filled = if dice.one_in(2) { FIRST.to_vec() } else { vec![dice.pick(&FIRST).unwrap()] };
                filled.into_iter().for_each(|id| fill(&cluster.disk(id)));
            };
            futures::future::join(join_all(writes), filling).await;

            for engine in &engines {
                await_write(engine).await;
            }
            let expected = dump(&engines[0]).await;
            for engine in &engines {
                assert_eq!(dump(engine).await, expected);
                assert!(engine.revision().await.is_ok());
            }
            cluster.stop();
        });
    });
}

#[test]
fn a_leader_whose_disk_stays_full_stops_calling_itself_the_leader() {
    simulate(async {
        let dice = Dice::new(1);
        let wires = Wires::new(dice.clone()).without_long_delays();
        let cluster = Cluster::start_with(wires, dice, options()).await;
        let engines = FIRST.map(|id| cluster.engine(id).unwrap());
        await_write(&engines[0]).await;
        let full = engines[0].lead().leader;

        fill(&cluster.disk(full));
        await_write(&cluster.engine(full % 3 + 1).unwrap()).await;
        sleep(50 * TICK).await;

        assert_eq!(engines.iter().filter(|engine| engine.leads()).count(), 1);
        assert!(engines.iter().all(|engine| engine.lead().leader != full));
        cluster.stop();
    });
}

#[test]
fn no_write_may_depend_on_history_that_members_compact_separately() {
    simulate(async {
        let engine = open(&FakeDisk::default(), &options()).unwrap();
        let revision = Some(put(&engine, "/a", "1").await.unwrap());
        let read = Op::Range(Query { revision, ..Query::new(KeyRange::key("/a")) });
        let write = Op::Put(Put::new("/b".into(), "2".into()));

        assert!(engine.txn(Txn::of(read.clone())).await.is_ok());
        let refused = engine.txn(Txn { success: vec![read, write], ..Txn::default() }).await;
        assert!(refused.unwrap_err().to_string().contains("past revision"));
    });
}
