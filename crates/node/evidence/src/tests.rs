use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use tempfile::tempdir;

use crate::{Config, Evidence, Failure, Kind, Name, Origin, Point, Query, Recorder, Sample};

const LIMIT: u64 = 64 * 4096;
const WEEK: i64 = 7 * 24 * 60;

fn minute(number: i64) -> Timestamp {
    "2026-05-01T00:00:00Z".parse::<Timestamp>().unwrap() + SignedDuration::from_mins(number)
}

fn open(directory: impl AsRef<Path>, max_bytes: u64) -> Arc<Recorder> {
    Recorder::new(Config { directory: directory.as_ref().to_owned(), max_bytes })
}

fn files(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn origin(namespace: &str, job: &str) -> Origin {
    let owners = vec![Name { kind: Kind::Job, name: job.into() }];
    Origin { namespace: namespace.into(), pod: format!("{job}-x"), pod_created: minute(0), owners }
}

fn failure(namespace: &str, job: &str, at: i64) -> Failure {
    Failure {
        origin: origin(namespace, job),
        node: "a".into(),
        container: "main".into(),
        finished: minute(at),
        exit_code: 1,
        reason: "Error".into(),
        log: format!("error {at}\n"),
    }
}

fn sample(amount: u64) -> Sample {
    Sample {
        origin: origin("shop", "dump"),
        cpu: amount,
        memory: amount,
        volumes: [("data".into(), 7)].into(),
    }
}

fn point(at: i64, amount: u64) -> Point {
    Point { time: minute(at), cpu: amount, memory: amount, volumes: [("data".into(), 7)].into() }
}

fn dump() -> Query {
    Query::about("job", "shop", "dump").unwrap()
}

fn record_both(recorder: &Recorder, at: i64) {
    recorder.failed(failure("shop", "dump", at));
    recorder.sampled(minute(at), vec![sample(5)], false);
    recorder.sampled(minute(at + 15), vec![], false);
    recorder.save(minute(at + 15)).unwrap();
}

#[test]
fn the_released_format_opens() {
    let recorder = open(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/format-1"), LIMIT);
    let found = recorder.find(&dump(), minute(60)).unwrap();

    assert_eq!(found.failures, [failure("shop", "dump", 1)]);
    assert_eq!(found.usage, [point(0, 5)]);
}

#[test]
fn a_crash_loop_keeps_its_first_and_last_runs_and_other_failures() {
    let directory = tempdir().unwrap();
    let recorder = open(&directory, LIMIT);
    for at in (1..10).chain(1..10) {
        recorder.failed(Failure { exit_code: if at == 3 { 137 } else { 1 }, ..failure("shop", "dump", at) });
    }
    recorder.save(minute(10)).unwrap();

    let found = recorder.find(&Query::about("po", "shop", "dump-x").unwrap(), minute(10)).unwrap();
    assert_eq!(
        Vec::from_iter(found.failures.iter().map(|failure| failure.finished)),
        [9, 8, 7, 3, 1].map(minute)
    );
}

#[test]
fn floods_and_disk_pressure_cost_those_who_take_the_most() {
    let directory = tempdir().unwrap();
    let recorder = open(&directory, LIMIT);
    record_both(&recorder, 0);
    let before = recorder.find(&dump(), minute(20)).unwrap();

    for number in 1..40 {
        recorder.failed(failure("shop", &format!("build-{number}"), 16));
        recorder.failed(failure("other", &"x".repeat(number), 16));
    }
    recorder.save(minute(20)).unwrap();
    assert_eq!(files(&directory).len(), 64);
    assert_eq!(recorder.find(&dump(), minute(20)).unwrap(), before);

    recorder.sampled(minute(20), vec![], true);
    recorder.save(minute(20)).unwrap();
    assert_eq!(files(&directory).len(), 8);
    assert_eq!(recorder.find(&dump(), minute(20)).unwrap().failures, before.failures);
}

#[test]
fn usage_is_the_peak_of_the_sum_of_pods_with_each_claim_once() {
    let directory = tempdir().unwrap();
    let recorder = open(&directory, LIMIT);
    recorder.sampled(minute(1), vec![sample(2), sample(3)], false);
    recorder.sampled(minute(2), vec![sample(4)], false);
    recorder.sampled(minute(16), vec![sample(1)], false);
    recorder.save(minute(16)).unwrap();

    let found = recorder.find(&dump(), minute(17)).unwrap();
    assert_eq!(found.usage, [point(0, 5), point(15, 1)]);
    assert_eq!(
        found.usage_summary(|time| time.to_string())[0],
        "CPU: first 5m, last 1m, highest 5m (2026-05-01T00:00:00Z)"
    );
}

#[tokio::test]
async fn a_shutdown_saves_the_current_quarter() {
    let directory = tempdir().unwrap();
    let recorder = open(&directory, LIMIT);
    recorder.sampled(Timestamp::now(), vec![sample(5)], false);
    recorder.run(std::future::ready(())).await;

    assert_eq!(open(&directory, LIMIT).answer(dump()).await.unwrap().usage[0].memory, 5);
}

#[test]
fn a_torn_write_costs_no_other_record() {
    for torn in ["\0\0\0", "\n[\"2026-"] {
        let directory = tempdir().unwrap();
        record_both(&open(&directory, LIMIT), 0);
        for file in files(&directory) {
            fs::write(&file, fs::read_to_string(&file).unwrap() + torn).unwrap();
        }

        let recorder = open(&directory, LIMIT);
        record_both(&recorder, 30);
        assert_eq!(recorder.find(&dump(), minute(50)).unwrap().usage, [point(0, 5), point(30, 5)]);
    }
}

#[test]
fn records_are_deleted_after_a_week_or_when_it_is_turned_off() {
    let directory = tempdir().unwrap();
    let recorder = open(&directory, LIMIT);
    for at in [0, 60, WEEK] {
        record_both(&recorder, at);
    }
    let stored = recorder.find(&dump(), minute(0)).unwrap();
    assert_eq!(stored.usage, [point(60, 5), point(WEEK, 5)]);
    assert_eq!(stored.failures.len(), 2);

    open(&directory, 0).save(minute(WEEK)).unwrap();
    assert!(files(&directory).is_empty());
}

#[test]
fn an_answer_has_nothing_of_other_or_earlier_namespaces() {
    let directory = tempdir().unwrap();
    let recorder = open(&directory, LIMIT);
    record_both(&recorder, 30);
    recorder.sampled(minute(46), vec![sample(5)], false);

    for query in [
        Query { pods_since: minute(1), ..dump() },
        Query { namespace: "sho".into(), ..dump() },
        Query { failures: false, usage: false, ..dump() },
    ] {
        let sent = Query::parse(&query.encode()).unwrap();
        assert_eq!(recorder.find(&sent, minute(50)).unwrap(), Evidence::default(), "{query:?}");
    }
    for invalid in ["kind=job&name=a", "kind=secret&namespace=a&name=a", "kind=job&namespace=a&name=a&x=1"] {
        assert!(Query::parse(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn a_pod_belongs_to_the_owner_of_its_controller() {
    let run = format!("night-ly-{}", minute(0).as_second() / 60);
    for (kind, name, workload_kind, workload) in [
        ("ReplicaSet", "web-abc", Kind::Deployment, "web"),
        ("ReplicaSet", "web-two", Kind::ReplicaSet, "web-two"),
        ("Job", run.as_str(), Kind::CronJob, "night-ly"),
        ("Job", "dump-20260501", Kind::Job, "dump-20260501"),
        ("Node", "a", Kind::Pod, "own"),
    ] {
        let owner = json!({"apiVersion": "v1", "kind": kind, "name": name, "uid": "1", "controller": true});
        let pod = json!({"name": "own", "labels": {"pod-template-hash": "abc"}, "ownerReferences": [owner]});
        let origin = Origin::of(&serde_json::from_value(pod).unwrap(), minute(1));
        assert_eq!(origin.workload(), Name { kind: workload_kind, name: workload.into() });
    }
}

#[test]
fn a_file_that_cannot_be_read_or_deleted_keeps_no_other_beyond_its_time_or_the_limit() {
    for (limit, now) in [(LIMIT, 2 * WEEK), (0, 10)] {
        let directory = tempdir().unwrap();
        let recorder = open(&directory, LIMIT);
        for number in 0..10 {
            fs::create_dir(directory.path().join(format!("{number}.failures-v1"))).unwrap();
            recorder.failed(failure("shop", &format!("job{number}"), 1));
        }
        let _ = recorder.save(minute(1));
        assert_eq!(files(&directory).len(), 20);

        assert!(open(&directory, limit).save(minute(now)).is_err());
        assert_eq!(files(&directory).len(), 10, "{limit}");
    }
}
