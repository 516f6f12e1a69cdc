#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::time::Duration;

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
