#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::disk::{Disk, ReadFile};
use crate::{Directory, Engine, Options, Put};

use super::*;

/// A writer holds the channel open that its own request is in. So a request that is sent while the log thread ends must
/// be dropped by that thread, or its writer waits forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_in_flight_request_is_answered_when_the_log_fails() {
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(Directory::open(directory.path()).unwrap());
    let engine = Engine::open(disk, Options::default()).unwrap();

    let on_its_way = engine.messages.reserve().await.unwrap();
    *engine.shared.failed.lock() = Some(Error::Unavailable("the disk is gone".into()));
    let refused = engine.put(Put::new("/a".into(), "b".into())).await;
    assert!(refused.unwrap_err().to_string().contains("the disk is gone"));
    engine.messages.closed().await;

    let (reply, answer) = oneshot::channel();
    on_its_way.send(Message::Read(reply));
    let answer = tokio::time::timeout(Duration::from_secs(10), answer).await;
    assert!(answer.expect("the reader still waits").is_err(), "a log that has failed answered a read");
}

#[tokio::test]
async fn a_small_store_shrinks_after_each_compaction_and_keeps_few_files() {
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(Directory::open(directory.path()).unwrap());
    let engine = Engine::open(disk, Options { sync: false, cache_bytes: 0, ..Options::default() }).unwrap();

    for round in 0..8 {
        engine.put(Put::new(format!("/kept/{round}").into(), "kept".into())).await.unwrap();
        for len in [600_000, 600_000, 1] {
            engine.put(Put::new("/churn".into(), vec![0; len].into())).await.unwrap();
        }
        engine.compact_to(engine.current_revision(), true).await.unwrap();

        let has_shrunk = async || engine.shared.disk_bytes.load(Ordering::Relaxed) <= 10_000;
        fixtures::Wait::seconds(60).until("the store to shrink", has_shrunk).await;
    }

    let names = std::fs::read_dir(directory.path()).unwrap().map(|file| file.unwrap().file_name());
    assert_eq!(names.filter_map(|name| FileName::parse(name.to_str()?)).count(), 2);
    let request = storage::RangeRequest::new(storage::KeyRange::prefix("/kept/"));
    let found = storage::Store::range(&engine, request).await.unwrap();
    assert_eq!(found.kvs.iter().filter(|kv| kv.value == "kept").count(), 8);
}

/// A directory whose process can be out of file descriptors for reading.
struct Exhaustible {
    directory: Directory,
    is_exhausted: AtomicBool,
}

impl Disk for Exhaustible {
    fn list(&self) -> io::Result<Vec<String>> {
        self.directory.list()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn ReadFile>> {
        if self.is_exhausted.load(Ordering::Relaxed) {
            return Err(io::Error::other("too many open files"));
        }
        self.directory.open(name)
    }

    fn append_to(&self, name: &str, len: u64) -> io::Result<Box<dyn AppendFile>> {
        self.directory.append_to(name, len)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.directory.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.directory.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.directory.sync()
    }
}

#[tokio::test]
async fn writes_stay_readable_when_the_next_file_cannot_be_opened() {
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(Exhaustible {
        directory: Directory::open(directory.path()).unwrap(),
        is_exhausted: AtomicBool::new(false),
    });
    let options = Options { sync: false, cache_bytes: 0, segment_bytes: 4096, ..Options::default() };
    let engine = Engine::open(disk.clone(), options).unwrap();

    for (key, is_exhausted) in [("/a", true), ("/b", true), ("/c", false), ("/d", false)] {
        disk.is_exhausted.store(is_exhausted, Ordering::Relaxed);
        engine.put(Put::new(key.into(), vec![7; 5000].into())).await.unwrap();
    }

    let request = storage::RangeRequest::new(storage::KeyRange::prefix("/"));
    let found = storage::Store::range(&engine, request).await.unwrap();
    assert_eq!(found.kvs.iter().filter(|kv| kv.value == vec![7_u8; 5000]).count(), 4);
}
