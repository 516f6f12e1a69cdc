//! Resets, damaged files and disks that were rolled back.

use etcd::cluster::Change;
use etcd::cluster::members::Record;
use etcd::{Engine, Options};
use storage::{Error, KeyRange, Store};

use super::network::{Hub, Node, record};
use super::{LIMIT, leader, options, three, until, write};
use crate::support::{FakeDisk, dump, put};

async fn keys(engine: &Engine) -> Vec<String> {
    until("the member has a quorum", async || engine.linearize().await.is_ok()).await;
    dump(engine).await.into_iter().map(|(key, ..)| key).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_keeps_the_last_acknowledged_write() {
    let hub = Hub::default();
    let nodes = three(&hub).await;
    write(&nodes[0], "/last", "1").await;
    let disks = nodes.iter().map(|node| (node.id, node.disk.after_power_loss(|_| 0))).collect::<Vec<_>>();
    // The member that acknowledged it.
    let (id, disk) = disks[0].clone();
    let alone = Node::reset(&Hub::default(), id, disk, &options()).await;
    assert_eq!(keys(&alone.engine).await, ["/last"]);
    write(&alone, "/next", "2").await;
    let again = Node::start(&Hub::default(), id, alone.stop().await, &[], &options()).await;
    assert_eq!(keys(&again.engine).await, ["/last", "/next"]);
    assert_eq!(again.engine.members(), [record(id)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_of_a_member_that_was_behind_repeats_no_revision() {
    let hub = Hub::default();
    let nodes = three(&hub).await;
    write(&nodes[2], "/early", "1").await;
    let behind = nodes[2].disk.after_kill();
    for i in 0..20 {
        write(&nodes[0], &format!("/lost{i}"), "1").await;
    }
    let seen = nodes[0].engine.current_revision();
    let alone = Node::reset(&Hub::default(), 3, behind, &options()).await;
    assert_eq!(keys(&alone.engine).await, ["/early"]);
    let watch = alone.engine.watch(KeyRange::prefix("/"), seen + 1).await;
    assert!(matches!(watch, Err(Error::Compacted { .. })), "a watcher need not list again");
    let first = put(&alone.engine, "/new", "1").await.unwrap();
    assert!(first > seen);
    // A flag that was left in place costs the watchers nothing.
    let again = Node::reset(&Hub::default(), 3, alone.stop().await, &options()).await;
    assert_eq!(again.engine.current_revision(), first);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_that_loses_power_at_any_step_can_be_repeated() {
    let nodes = three(&Hub::default()).await;
    write(&nodes[0], "/kept", "1").await;
    let before = nodes[0].disk.after_kill();
    for steps in 0.. {
        let disk = before.after_kill();
        disk.0.lock().steps_left = Some(steps);
        let was_done = Node::try_start(&Hub::default(), 1, disk.clone(), &[], &options(), true).await.is_ok();
        let alone = Node::reset(&Hub::default(), 1, disk.after_power_loss(|_| 0), &options()).await;
        assert_eq!(keys(&alone.engine).await, ["/kept"], "after {steps} steps");
        if was_done {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_can_continue_alone() {
    let hub = Hub::default();
    let first = Node::start(&hub, 1, FakeDisk::default(), &[1], &options()).await;
    write(&first, "/kept", "1").await;
    let second = Node::start(&hub, 2, FakeDisk::default(), &[], &options()).await;
    first
        .engine
        .reconfigure(Change::AddLearner, 2, Some(Record { learner: true, ..record(2) }))
        .await
        .unwrap();
    keys(&second.engine).await;
    let alone = Node::reset(&Hub::default(), 2, second.stop().await, &options()).await;
    write(&alone, "/new", "1").await;
    assert_eq!(keys(&alone.engine).await, ["/kept", "/new"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_byte_in_the_log_is_not_copied_to_a_member_that_catches_up() {
    let (hub, options) = (Hub::default(), Options::default());
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(Node::start(&hub, id, FakeDisk::default(), &[1, 2, 3], &options).await);
    }
    write(&nodes[2], "/a", "1").await;
    let behind = nodes.remove(2).stop().await;
    write(&nodes[0], "/victim", "1").await;
    // After a restart, entries are read from the files.
    let mut others = Vec::new();
    for node in nodes {
        others.push((node.id, node.stop().await));
    }
    let mut nodes = Vec::new();
    for (id, disk) in others {
        nodes.push(Node::start(&hub, id, disk, &[], &options).await);
    }
    for node in &nodes {
        assert_eq!(keys(&node.engine).await, ["/a", "/victim"]);
        node.disk.edit(&node.disk.last("log-"), |bytes| {
            let at = bytes.windows(7).position(|bytes| bytes == b"/victim").unwrap();
            bytes[at + 1] = b'w';
        });
    }
    let third = Node::start(&hub, 3, behind, &[], &options).await;
    assert_eq!(keys(&third.engine).await, ["/a", "/victim"]);
    let damaged = nodes.iter().find(|node| node.engine.is_damaged()).expect("a member has noticed");
    std::assert_matches!(damaged.engine.check_health().await, Err(Error::Corrupt(_)));
    let reports = third.engine.reports().await;
    assert!(reports.iter().any(|report| report.member == damaged.id && report.trouble.is_some()));
    assert!(reports.iter().any(|report| report.member == third.id && report.trouble.is_none()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_log_was_rolled_back_stops_and_says_so() {
    let hub = Hub::default();
    let mut nodes = three(&hub).await;
    write(&nodes[0], "/a", "1").await;
    let follower = nodes.remove((leader(&nodes).await + 1) % 3);
    let (id, earlier) = (follower.id, follower.disk.after_kill());
    write(&follower, "/b", "1").await;
    write(&follower, "/c", "1").await;
    follower.stop().await;
    let follower = Node::start(&hub, id, earlier, &[], &options()).await;
    // A new leader knows nothing of what the member had acknowledged, and sends it again.
    let caught_up = until("it catches up", async || follower.engine.linearize().await.is_ok());
    tokio::select! {
        error = follower.engine.failure() => {
            assert!(matches!(&error, Error::Corrupt(why) if why.contains("rolled back")), "{error}");
        }
        () = caught_up => assert_eq!(keys(&follower.engine).await, ["/a", "/b", "/c"]),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_of_the_log_thread_is_a_fatal_error() {
    struct Panics;
    impl etcd::disk::AppendFile for Panics {
        fn append(&mut self, _: &[u8]) -> std::io::Result<()> {
            panic!("a bug")
        }
        fn sync(&mut self) -> std::io::Result<()> {
            Ok(())
        }
        fn zero_ahead(&mut self, _: usize) -> std::io::Result<()> {
            Ok(())
        }
        fn truncate(&mut self, _: u64) -> std::io::Result<()> {
            Ok(())
        }
    }
    struct LogPanics(FakeDisk);
    impl etcd::disk::Disk for LogPanics {
        fn list(&self) -> std::io::Result<Vec<String>> {
            self.0.list()
        }
        fn open(&self, name: &str) -> std::io::Result<std::sync::Arc<dyn etcd::disk::ReadFile>> {
            self.0.open(name)
        }
        fn append_to(&self, name: &str, len: u64) -> std::io::Result<Box<dyn etcd::disk::AppendFile>> {
            let file = self.0.append_to(name, len)?;
            Ok(if name.starts_with("log-") { Box::new(Panics) } else { file })
        }
        fn rename(&self, from: &str, to: &str) -> std::io::Result<()> {
            self.0.rename(from, to)
        }
        fn remove(&self, name: &str) -> std::io::Result<()> {
            self.0.remove(name)
        }
        fn sync(&self) -> std::io::Result<()> {
            self.0.sync()
        }
    }
    let engine = Engine::open(std::sync::Arc::new(LogPanics(FakeDisk::default())), options()).unwrap();
    assert!(put(&engine, "/a", "1").await.is_err());
    let error = tokio::time::timeout(LIMIT, engine.failure()).await.unwrap();
    assert!(error.to_string().contains("a bug"), "{error}");
    assert_eq!(engine.check_health().await, Err(error));
}
