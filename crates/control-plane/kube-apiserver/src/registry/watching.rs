//! Watches over HTTP: the present state if requested, then changes, bookmarks, an end.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use apimachinery::selector::FieldSelector;
use apimachinery::status::Status;
use bytes::Bytes;
use futures::stream;
use http::{HeaderValue, Response, header};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::time::{Instant, Sleep};

use super::list::{not_a_number, parse_version};
use super::output::{IncludeObject, Show};
use super::redefinition::definition_changed;
use super::selection::Selection;
use super::{Entry, Registry, encoding, views};
use crate::backlog::Account;
use crate::cache::events::{json_event_pieces, write_json_event};
use crate::cache::{EventKind, Frame, Next, Start, Unwatchable, Watcher};
use crate::encode;
use crate::http::Body;
use crate::http::body::BoxError;
use crate::http::negotiation::{Accept, Encoding, View};
use crate::http::request_info::Query;
use crate::http::respond;

const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
/// The last bookmark comes this long before a watch times out, so that its client resumes from a recent revision.
const LAST_BOOKMARK_LEAD: Duration = Duration::from_secs(2);
/// How long a watch waits for the cache to have the state that it begins with.
const STATE_WAIT_MAX: Duration = Duration::from_secs(3);
/// A watch whose client names no timeout ends after this, and up to twice as much.
const TIMEOUT_MIN: Duration = Duration::from_secs(1800);
/// Longer timeouts would overflow the clock.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// Small events are copied into chunks of this size. Larger events are sent from the bytes that all watches share.
const CHUNK_BYTES: usize = 64 << 10;
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// The watch parameters of a request.
#[derive(Clone, Debug, Default)]
pub struct WatchOptions {
    pub resource_version: Option<u64>,
    pub bookmarks: bool,
    pub send_initial_events: Option<bool>,
    pub timeout: Option<Duration>,
}

impl WatchOptions {
    pub fn parse(query: &Query) -> Result<WatchOptions, Status> {
        let timeout = query
            .non_empty("timeoutSeconds")
            .map(|t| t.parse::<i64>().map_err(|e| Status::bad_request(not_a_number("ParseInt", t, &e))))
            .transpose()?;
        let resource_version = query
            .non_empty("resourceVersion")
            .map(|t| parse_version(t).map_err(|e| Status::unknown(format!("resourceVersion: {e}"))))
            .transpose()?;
        let send_initial_events = query.get("sendInitialEvents").map(|_| query.flag("sendInitialEvents"));
        Ok(WatchOptions {
            resource_version,
            bookmarks: query.flag("allowWatchBookmarks"),
            send_initial_events,
            timeout: timeout
                .and_then(|s| u64::try_from(s).ok())
                .filter(|s| *s > 0)
                .map(|s| Duration::from_secs(s).min(TIMEOUT_MAX)),
        })
    }
}

/// Encodes watch events for one client.
struct Encoder {
    entry: Arc<Entry>,
    accept: Accept,
    include: IncludeObject,
    verbatim: bool,
    /// Decides on objects in the version of the request.
    selector: Option<FieldSelector>,
    /// The column definitions go out once.
    columns_sent: bool,
    /// Events up to this revision are not meant.
    after: u64,
    /// Set when an event could not be sent. Nothing may follow, or the client would resume behind that event.
    ended: bool,
}

impl Encoder {
    fn show(&self) -> Show<'_> {
        Show { entry: &self.entry, accept: self.accept, include: self.include, now: Timestamp::now() }
    }

    /// What an event is to a client who selects by fields of the version it asks for.
    fn kind_for(&self, kind: EventKind, frame: &Frame) -> Result<Option<EventKind>, Status> {
        let Some(selector) = &self.selector else { return Ok(Some(kind)) };
        let selects = |object: &Encoded| self.entry.strategy.selects_converted(selector, object);

        let event = &frame.event;
        let previous = event.previous.as_ref().unwrap_or(&event.object);
        let before = kind != EventKind::Added && selects(previous)?;
        let now = kind != EventKind::Deleted && selects(&event.object)?;
        Ok(match (before, now) {
            (false, false) => None,
            (false, true) => Some(EventKind::Added),
            (true, true) => Some(EventKind::Modified),
            (true, false) => Some(EventKind::Deleted),
        })
    }

    /// The error event that ends the watch.
    fn fail(&mut self, error: &Status) -> Option<Bytes> {
        self.ended = true;
        encode::encode_event("ERROR", &respond::status_value(error), self.accept)
    }

    fn event<'a>(&mut self, kind: EventKind, frame: &'a Frame) -> Option<Cow<'a, Bytes>> {
        self.ended |= self.entry.is_redefined();
        if self.ended || frame.event.revision <= self.after {
            return None;
        }
        let kind = match self.kind_for(kind, frame) {
            Ok(kind) => kind?,
            Err(error) => return self.fail(&error).map(Cow::Owned),
        };
        if self.verbatim
            && (!self.entry.strategy.is_unstructured()
                || self.entry.strategy.is_current(&frame.event.object_for(kind)))
        {
            return Some(Cow::Borrowed(frame.json(kind)));
        }
        if self.accept.encoding == Encoding::Protobuf
            && self.accept.view == View::Whole
            // Frames are shared by watchers of all versions, so they hold only the storage version.
            && let Some(schema) = encoding::message_schema(&self.entry)
        {
            let encode = |kind: EventKind, object: &Encoded| {
                encoding::protobuf_event(kind.name(), &self.entry, object, schema)
            };
            return frame.protobuf(kind, encode).map(Cow::Borrowed);
        }
        self.object(kind, &frame.event.object_for(kind)).map(Cow::Owned)
    }

    /// Whether the client gets the object's stored bytes.
    fn is_verbatim(&self, object: &Encoded) -> bool {
        self.verbatim && self.entry.strategy.is_current(object)
    }

    fn object(&mut self, kind: EventKind, object: &Encoded) -> Option<Bytes> {
        if self.is_verbatim(object) {
            let mut out = Vec::with_capacity(object.body.len() + 96);
            write_json_event(&mut out, kind, object);
            return Some(out.into());
        }
        if self.accept.encoding == Encoding::Protobuf
            && self.accept.view == View::Whole
            && let Some(schema) = encoding::message_schema(&self.entry)
        {
            return encoding::protobuf_event(kind.name(), &self.entry, object, schema);
        }

        let event = match self.accept.view {
            View::Whole => {
                self.show().value(object).map(|value| encode::encode_event(kind.name(), &value, self.accept))
            }
            View::Table | View::Metadata => {
                let with_columns = !std::mem::replace(&mut self.columns_sent, true);
                views::event(&self.show(), kind.name(), object, with_columns).map(Some)
            }
        };
        event.unwrap_or_else(|error| self.fail(&error))
    }

    fn bookmark(&self, revision: u64, initial_end: bool) -> Option<Bytes> {
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if self.accept.view != View::Table {
            metadata["creationTimestamp"] = Value::Null;
        }
        if initial_end {
            metadata["annotations"] = json!({INITIAL_EVENTS_END: "true"});
        }
        let object = match self.accept.view {
            View::Whole => {
                json!({"kind": self.entry.kind, "apiVersion": self.entry.api_version(), "metadata": metadata})
            }
            View::Metadata => {
                json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": metadata})
            }
            View::Table => {
                let version = self.accept.view_version();
                let object =
                    json!({"kind": "PartialObjectMetadata", "apiVersion": version, "metadata": metadata});
                let row = json!({"cells": [], "object": object});
                json!({"kind": "Table", "apiVersion": "meta.k8s.io/v1",
                    "metadata": {"resourceVersion": revision.to_string()}, "columnDefinitions": null, "rows": [row]})
            }
        };
        encode::encode_event("BOOKMARK", &object, self.accept)
    }
}

struct Progress {
    watcher: Watcher,
    encoder: Encoder,
    initial: std::vec::IntoIter<Arc<Encoded>>,
    /// The pieces of a large event, which are sent before anything else.
    large_event: VecDeque<Bytes>,
    /// The bookmark that ends the initial events is still to be sent.
    initial_end: Option<u64>,
    until: Instant,
    /// Ends when the watch does or a bookmark is due; kept, since setting a timer for every event would cost more than the event.
    timer: Pin<Box<Sleep>>,
    sent: u64,
}

impl Progress {
    /// The next bytes; `None` at the end.
    async fn step(&mut self) -> Option<Bytes> {
        loop {
            if let Some(piece) = self.large_event.pop_front() {
                return Some(piece);
            }
            if self.encoder.ended {
                return None;
            }
            if self.initial.len() > 0 {
                let mut out = Vec::new();
                for object in self.initial.by_ref() {
                    if object.body.len() >= CHUNK_BYTES && self.encoder.is_verbatim(&object) {
                        let [head, rest @ ..] = json_event_pieces(EventKind::Added, &object);
                        out.extend_from_slice(&head);
                        self.large_event.extend(rest);
                        break;
                    }
                    if let Some(bytes) = self.encoder.object(EventKind::Added, &object) {
                        out.extend_from_slice(&bytes);
                    }
                    if out.len() >= CHUNK_BYTES || self.encoder.ended {
                        break;
                    }
                }
                return Some(out.into());
            }
            if let Some(revision) = self.initial_end.take() {
                self.sent = revision;
                return self.encoder.bookmark(revision, true);
            }
            let Next { kind, frame, waiting } = tokio::select! {
                biased;
                // First, so that a watch also times out if its client always has events waiting.
                () = self.timer.as_mut() => {
                    let now = Instant::now();
                    if now >= self.until {
                        return None;
                    }
                    self.timer.as_mut().reset(next_bookmark(now, self.until));
                    let progress = self.watcher.progress();
                    match self.watcher.ready() {
                        Some(event) => event,
                        None if progress > self.sent => {
                            self.sent = progress;
                            return self.encoder.bookmark(progress, false);
                        }
                        None => continue,
                    }
                }
                event = self.watcher.next() => event?,
                () = self.encoder.entry.redefined() => return None,
            };
            self.sent = self.sent.max(frame.event.revision);
            let Some(line) = self.encoder.event(kind, frame) else { continue };
            if waiting == 0 || line.len() >= CHUNK_BYTES {
                return Some(line.into_owned());
            }
            // Events that are already queued are sent in the same write.
            let mut lines = Vec::with_capacity((line.len() * (waiting + 1)).min(2 * CHUNK_BYTES));
            lines.extend_from_slice(&line);
            while lines.len() < CHUNK_BYTES
                && let Some(Next { kind, frame, .. }) = self.watcher.ready()
            {
                self.sent = self.sent.max(frame.event.revision);
                let Some(line) = self.encoder.event(kind, frame) else { continue };
                if line.len() >= CHUNK_BYTES {
                    self.large_event.push_back(line.into_owned());
                    break;
                }
                lines.extend_from_slice(&line);
            }
            return Some(lines.into());
        }
    }
}

/// When the next bookmark is due, or `until`, the end of the watch, if there is none before it.
fn next_bookmark(now: Instant, until: Instant) -> Instant {
    match until.duration_since(now).saturating_sub(LAST_BOOKMARK_LEAD) {
        Duration::ZERO => until,
        left => now + left.min(BOOKMARK_EVERY),
    }
}

impl Registry {
    /// Where a watch begins. Waits until the cache has the state that it asks for.
    async fn watch_start(&self, options: &WatchOptions) -> Result<Start, Status> {
        let version = match options.resource_version {
            Some(version) => version,
            None => self.store.revision().await.map_err(|e| respond::store_error(&e))? as u64,
        };

        match (options.send_initial_events, options.resource_version) {
            (Some(false), Some(0)) => Ok(Start::Now),
            // What is to come after a future version can be waited for in the stream.
            (Some(false), _) | (None, Some(1..)) => Ok(Start::After(version)),
            // A streamed list must be as fresh as any other. Older clients do not learn where the state ends.
            (initial, _) => match self.cache.wait_for(version, STATE_WAIT_MAX).await || initial.is_none() {
                true => Ok(Start::State),
                false => Err(Status::too_large(version, self.cache.revision())),
            },
        }
    }

    pub async fn watch(
        &self,
        entry: &Arc<Entry>,
        selection: &Selection,
        options: &WatchOptions,
        accept: Accept,
        include: IncludeObject,
        account: Option<Arc<Account>>,
    ) -> Result<Response<Body>, Status> {
        let cache = self.cache_of(entry)?;
        let initial = options.send_initial_events;
        let start = self.watch_start(options).await?;
        let content_type = match accept.encoding {
            Encoding::Json => "application/json",
            Encoding::Yaml => {
                return Err(Status::not_acceptable(&[
                    "application/json",
                    "application/vnd.kubernetes.protobuf",
                ]));
            }
            Encoding::Protobuf => "application/vnd.kubernetes.protobuf;stream=watch",
        };
        let body =
            match cache.watch(&selection.prefix(), selection.matcher(), selection.required_field(), start) {
                Ok(mut watcher) => {
                    if let Some(account) = account {
                        watcher.count_in(account);
                    }
                    let timeout = options.timeout.unwrap_or_else(|| {
                        TIMEOUT_MIN
                            + Duration::from_millis(rand::random::<u64>() % TIMEOUT_MIN.as_millis() as u64)
                    });
                    let revision = watcher.revision;
                    let encoder = Encoder {
                        verbatim: Show { entry, accept, include, now: Timestamp::UNIX_EPOCH }.is_verbatim(),
                        entry: entry.clone(),
                        accept,
                        include,
                        selector: selection.converted().cloned(),
                        columns_sent: false,
                        ended: false,
                        after: if let Start::After(version) = start { version } else { 0 },
                    };
                    if entry.is_outdated() {
                        return Err(definition_changed());
                    }
                    let selected = selection.filter_converted(entry, std::mem::take(&mut watcher.initial))?;
                    let until = Instant::now() + timeout;
                    let bookmark_at = options.bookmarks.then(|| next_bookmark(Instant::now(), until));
                    let progress = Progress {
                        initial: selected.into_iter(),
                        large_event: VecDeque::new(),
                        initial_end: (initial == Some(true) && options.bookmarks).then_some(revision),
                        timer: Box::pin(tokio::time::sleep_until(bookmark_at.unwrap_or(until))),
                        until,
                        sent: if let Start::After(version) = start { version } else { revision },
                        watcher,
                        encoder,
                    };
                    // In a box, since it moves with every event.
                    Body::stream(stream::unfold(Box::new(progress), |mut progress| async move {
                        let bytes = progress.step().await?;
                        Some((Ok::<_, BoxError>(bytes), progress))
                    }))
                }
                Err(Unwatchable::Unreadable(key)) => return Err(key.into()),
                Err(Unwatchable::TooOld { oldest }) => {
                    let status = Status::too_old(options.resource_version.unwrap_or(0), oldest);
                    Body::full(
                        encode::encode_event("ERROR", &respond::status_value(&status), accept)
                            .unwrap_or_default(),
                    )
                }
            };
        let mut response = Response::new(body);
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::testing::lagging_registry;

    #[tokio::test]
    async fn a_lagging_cache_does_not_pass_for_the_newest_state() {
        let (registry, _data) = lagging_registry();
        let options =
            |initial| WatchOptions { send_initial_events: Some(initial), ..WatchOptions::default() };
        assert_eq!(registry.watch_start(&options(false)).await.unwrap(), Start::After(1));
        assert_eq!(registry.watch_start(&options(true)).await.unwrap_err().code, 504);
    }

    #[test]
    fn the_last_bookmark_comes_just_before_the_timeout() {
        let now = Instant::now();
        for (timeout, due) in [(300, 60), (30, 28), (2, 2), (1, 1)] {
            assert_eq!(
                next_bookmark(now, now + Duration::from_secs(timeout)),
                now + Duration::from_secs(due)
            );
        }
    }

    #[test]
    fn the_longest_timeout_fits_the_clock() {
        let options = WatchOptions::parse(&Query::parse(Some("timeoutSeconds=9223372036854775807"))).unwrap();
        assert!(Instant::now().checked_add(options.timeout.unwrap()).is_some());
    }
}
