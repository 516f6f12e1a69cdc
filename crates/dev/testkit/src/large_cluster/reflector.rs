//! Lists and watches a collection as client-go's reflector does. It decodes as little as it can, because this process
//! takes its CPU time from the server.

use std::convert::Infallible;
use std::sync::atomic::Ordering;

use anyhow::{Context, Result, bail};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use memchr::memmem;

use super::link::{Delays, Link};
use super::tally::Tally;

/// What a reflector hands on.
pub enum Seen<'a> {
    /// The JSON of a whole list.
    List(&'a [u8]),
    /// The JSON of a watch event.
    Event(&'a [u8]),
}

pub struct Reflector<'a> {
    pub link: &'a Link,
    pub tally: &'a Tally,
    /// The collection's path and query, such as `/api/v1/pods?fieldSelector=…`.
    pub collection: String,
}

impl Reflector<'_> {
    pub async fn run(self, mut handle: impl FnMut(Seen<'_>)) -> Infallible {
        let mut delays = Delays::of_reflector();
        let mut position = Position { version: "0".to_owned(), must_list: true };
        self.tally.missing_watches.fetch_add(1, Ordering::Relaxed);

        loop {
            let Ok(events) = self.open(&mut position, &mut handle).await else {
                self.tally.retries.fetch_add(1, Ordering::Relaxed);
                delays.wait().await;
                continue;
            };

            self.tally.missing_watches.fetch_sub(1, Ordering::Relaxed);
            let ended = follow(events, self.tally, &mut position, &mut handle).await;
            self.tally.missing_watches.fetch_add(1, Ordering::Relaxed);
            if ended.is_err() {
                delays.wait().await;
            }
        }
    }

    /// Starts a watch, after a list if the last version is too old.
    async fn open(&self, position: &mut Position, handle: &mut impl FnMut(Seen<'_>)) -> Result<Incoming> {
        if position.must_list {
            let list =
                self.link.get(&format!("{}&resourceVersion={}", self.collection, position.version)).await?;
            *position = Position { version: version_in(&list)?, must_list: false };
            self.tally.lists.fetch_add(1, Ordering::Relaxed);
            self.tally.received_bytes.fetch_add(list.len(), Ordering::Relaxed);
            handle(Seen::List(&list));
        }

        let (version, seconds) = (&position.version, rand::random_range(300..600));
        let options = format!("watch=true&allowWatchBookmarks=true&timeoutSeconds={seconds}");
        self.link.open(&format!("{}&{options}&resourceVersion={version}", self.collection)).await
    }
}

/// How far a reflector has come.
struct Position {
    version: String,
    must_list: bool,
}

async fn follow(
    mut events: Incoming,
    tally: &Tally,
    position: &mut Position,
    handle: &mut impl FnMut(Seen<'_>),
) -> Result<()> {
    let mut buffer = Vec::new();
    while let Some(frame) = events.frame().await {
        buffer.extend_from_slice(&frame?.into_data().unwrap_or_default());

        let mut begin = 0;
        for end in memchr::memchr_iter(b'\n', &buffer) {
            let event = &buffer[std::mem::replace(&mut begin, end + 1)..end];
            if event.starts_with(br#"{"type":"ERROR""#) {
                position.must_list = true;
                bail!("{}", String::from_utf8_lossy(event));
            }
            position.version = version_in(event)?;
            handle(Seen::Event(event));
        }

        tally.received_bytes.fetch_add(begin, Ordering::Relaxed);
        // Most watches are idle, and keep no buffer.
        buffer = buffer[begin..].to_vec();
    }
    Ok(())
}

/// The first resource version in a list or an event, which is its own.
fn version_in(json: &[u8]) -> Result<String> {
    const MEMBER: &[u8] = br#""resourceVersion":""#;
    let begin = memmem::find(json, MEMBER).context("no resource version")? + MEMBER.len();
    Ok(json[begin..].iter().take_while(|byte| byte.is_ascii_digit()).map(|byte| char::from(*byte)).collect())
}
