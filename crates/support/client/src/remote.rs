//! List and watch over HTTPS.
//!
//! After a restart, all nodes return to a server together. So a watch resumes where it ended, a list is answered from
//! the server's cache, and every retry is spread by chance.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use backoff::{Backoff, Delays};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{AsyncBufReadExt, FutureExt, StreamExt, TryStreamExt};
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use kube::client::Body;
use kube::core::Status;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::retry::{RetriedByCaller, retry_after};
use crate::{Resource, Selection, SourceEvent, WatchSource};

/// Objects per page of a list.
const PAGE: u32 = 500;
/// Short, so that a node is up to date within seconds of the API server's return.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(800), Duration::from_secs(6)).with_jitter(0.5);
/// For a server that answers, but has too many requests. It is client-go's.
const THROTTLED: Backoff = Backoff::new(Duration::from_millis(800), Duration::from_secs(30)).with_jitter(1.0);
/// The longest `Retry-After` that is obeyed, so that a faulty proxy cannot stop an informer for good.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(120);
/// How long the server may take to answer a page of a list, or to begin a watch.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// How long to wait beyond a watch's requested timeout, since a hung server never closes the watch.
const WATCH_GRACE: Duration = Duration::from_secs(15);
/// Events read ahead of the informer.
const AHEAD: usize = 64;

/// A [`WatchSource`] over a client's connection.
pub struct RemoteSource {
    kube: kube::Client,
    reconnects: Arc<Mutex<Reconnects>>,
}

/// When the lists and watches of a source next try to reach a server that does not answer. They try together, and so
/// share one dial. With a delay for each, the earliest of many would dial all the time.
struct Reconnects {
    delays: Delays,
    next: Instant,
}

impl Reconnects {
    fn after_failure(&mut self, now: Instant) -> Instant {
        if self.next <= now {
            self.next = now + self.delays.next_delay();
        }
        self.next
    }
}

impl RemoteSource {
    pub fn new(kube: kube::Client) -> RemoteSource {
        let reconnects = Reconnects { delays: BACKOFF.delays(), next: Instant::now() };
        RemoteSource { kube, reconnects: Arc::new(Mutex::new(reconnects)) }
    }
}

impl WatchSource for RemoteSource {
    fn list_watch(&self, resource: &Resource, selection: &Selection) -> BoxStream<'static, SourceEvent> {
        let reflector = Reflector {
            kube: self.kube.clone(),
            path: resource.path(selection.namespace.as_deref()),
            pods: resource.group.is_empty() && resource.plural == "pods",
            api_version: resource.api_version(),
            selection: selection.clone(),
            retry: BACKOFF.delays(),
            reconnects: self.reconnects.clone(),
        };
        let (sender, receiver) = mpsc::channel(AHEAD);
        // The stream owns the work: dropping it drops the future with it.
        let work = async move { reflector.run(sender).await }.boxed();
        let events = futures::stream::unfold((receiver, work), |(mut receiver, mut work)| async move {
            tokio::select! {
                biased;
                event = receiver.recv() => event.map(|e| (e, (receiver, work))),
                () = &mut work => None,
            }
        });
        events.boxed()
    }
}

struct Reflector {
    kube: kube::Client,
    path: String,
    pods: bool,
    api_version: String,
    selection: Selection,
    retry: Delays,
    reconnects: Arc<Mutex<Reconnects>>,
}

/// What a reflector asks for next.
#[derive(Clone, Copy)]
enum Next {
    /// A list from the server's cache, of any age.
    FirstList,
    /// A list from the server's cache that is not older than this revision, so the informer does not go back in time.
    ListSince(u64),
    /// For a server that does not have the informer's revision, as after a restore.
    ConsistentList,
    Watch(u64),
}

impl Next {
    /// What follows when the server has refused this request with the status `code`.
    fn after_refusal(self, code: u16) -> Next {
        match (self, code) {
            // A list would only add to the load of a server that is busy or starting.
            (_, 429 | 502 | 503) | (Next::FirstList, _) => self,
            (Next::Watch(_), 504) | (Next::ListSince(_) | Next::ConsistentList, _) => Next::ConsistentList,
            (Next::Watch(revision), _) => Next::ListSince(revision),
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{}: {}", .0.code, .0.message)]
    Refused(Box<Status>),
    #[error("{0}")]
    Unreachable(kube::Error),
    #[error("{0}")]
    Body(#[from] serde_json::Error),
    #[error("{0}")]
    Read(#[from] std::io::Error),
    #[error("{0}")]
    Request(#[from] http::Error),
    #[error("the server is not responding")]
    Silent(#[from] tokio::time::error::Elapsed),
    #[error("the informer is gone")]
    Stopped,
}

#[derive(Deserialize)]
struct List<'a> {
    #[serde(default)]
    kind: String,
    #[serde(default)]
    metadata: ListMeta,
    #[serde(borrow, default)]
    items: Option<Vec<&'a RawValue>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListMeta {
    #[serde(default)]
    resource_version: String,
    #[serde(default, rename = "continue")]
    continue_token: Option<String>,
}

#[derive(Deserialize)]
struct Frame<'a> {
    #[serde(rename = "type")]
    kind: &'a str,
    #[serde(borrow)]
    object: &'a RawValue,
}

impl Reflector {
    async fn run(mut self, events: mpsc::Sender<SourceEvent>) {
        let mut next = Next::FirstList;
        loop {
            let result = match &mut next {
                Next::Watch(revision) => self.watch(revision, &events).await,
                list => self.list(*list, &events).await.map(|revision| *list = Next::Watch(revision)),
            };
            let Err(error) = result else {
                self.retry.reset();
                continue;
            };

            tracing::debug!(path = self.path, %error, "list or watch failed; will be retried");
            match error {
                Failure::Stopped => return,
                Failure::Unreachable(_) => {
                    let time = self.reconnects.lock().after_failure(Instant::now());
                    tokio::time::sleep_until(time).await;
                }
                Failure::Refused(status) => {
                    next = next.after_refusal(status.code);
                    self.pause().await;
                }
                _ => self.pause().await,
            }
        }
    }

    /// Returns the body of a successful response. While the server throttles the request, it is repeated here, so that
    /// a list keeps the pages that it has.
    async fn get(&self, url: &str) -> Result<Body, Failure> {
        let mut throttled = THROTTLED.delays();
        loop {
            let request = Request::get(url).extension(RetriedByCaller).body(Body::empty())?;
            let response = timeout(ANSWER_WITHIN, self.kube.send(request)).await?;
            let (head, body) = response.map_err(Failure::Unreachable)?.into_parts();
            self.reconnects.lock().delays.reset();
            if head.status.is_success() {
                return Ok(body);
            }

            let text = read_all(body).await?;
            let asked = retry_after(&head.headers, RETRY_AFTER_MAX);
            if head.status == StatusCode::TOO_MANY_REQUESTS {
                tracing::debug!(path = self.path, "the server throttles a list or watch; will be retried");
                tokio::time::sleep(throttled.next_delay().max(asked.unwrap_or_default())).await;
                continue;
            }

            tokio::time::sleep(asked.unwrap_or_default()).await;
            let mut status: Status = serde_json::from_slice(&text).unwrap_or_default();
            status.code = head.status.as_u16();
            return Err(Failure::Refused(Box::new(status)));
        }
    }

    async fn pause(&mut self) {
        tokio::time::sleep(self.retry.next_delay()).await;
    }

    fn url(&self, parameters: &[(&str, &str)]) -> String {
        let mut url = format!("{}?", self.path);
        let selectors =
            [("labelSelector", &self.selection.labels), ("fieldSelector", &self.selection.fields)];
        let selectors = selectors.iter().filter_map(|(k, v)| v.as_deref().map(|v| (*k, v)));
        for (i, (key, value)) in parameters.iter().copied().chain(selectors).enumerate() {
            if i > 0 {
                url.push('&');
            }
            url.push_str(key);
            url.push('=');
            url.push_str(&crate::path::query_value(value));
        }
        url
    }

    async fn list(&self, wanted: Next, events: &mpsc::Sender<SourceEvent>) -> Result<u64, Failure> {
        let mut items = Vec::new();
        let mut token: Option<String> = None;

        // Later pages would come from the store, and all nodes list again together after a restart of the server.
        let limit = if matches!(wanted, Next::ListSince(_)) { "0".to_owned() } else { PAGE.to_string() };
        loop {
            let since;
            let mut parameters = vec![("limit", limit.as_str())];
            match (&token, wanted) {
                (Some(token), _) => parameters.push(("continue", token)),
                (None, Next::FirstList) => parameters.push(("resourceVersion", "0")),
                (None, Next::ListSince(revision)) => {
                    since = revision.to_string();
                    parameters
                        .extend([("resourceVersion", &*since), ("resourceVersionMatch", "NotOlderThan")]);
                }
                (None, Next::ConsistentList | Next::Watch(_)) => {}
            }

            let body = read_all(self.get(&self.url(&parameters)).await?).await?;
            let list: List<'_> = serde_json::from_slice(&body)?;
            let kind = list.kind.strip_suffix("List").unwrap_or_default();
            for item in list.items.unwrap_or_default() {
                items.push(self.encode(item, kind)?);
            }
            token = list.metadata.continue_token.filter(|t| !t.is_empty());
            if token.is_none() {
                let resource_version = list.metadata.resource_version.parse().unwrap_or(0);
                let replace = SourceEvent::Replace { items, resource_version };
                events.send(replace).await.map_err(|_| Failure::Stopped)?;
                return Ok(resource_version);
            }
        }
    }

    /// Watches until the server closes the stream, advancing `at`.
    async fn watch(&mut self, at: &mut u64, events: &mpsc::Sender<SourceEvent>) -> Result<(), Failure> {
        let from = at.to_string();
        // Spread over time so that many watches do not all end together.
        let seconds = 300 + rand::random::<u32>() % 300;
        let timeout = seconds.to_string();
        let url = self.url(&[
            ("watch", "true"),
            ("allowWatchBookmarks", "true"),
            ("resourceVersion", &from),
            ("timeoutSeconds", &timeout),
        ]);
        let body = self.get(&url).await?;
        let mut stream = Box::pin(body.into_data_stream().map_err(std::io::Error::other).into_async_read());

        let began = Instant::now();
        let deadline = began + Duration::from_secs(seconds.into()) + WATCH_GRACE;
        let mut line = Vec::new();
        let mut received_event = false;
        loop {
            line.clear();
            if tokio::time::timeout_at(deadline, stream.read_until(b'\n', &mut line)).await?? == 0 {
                break;
            }
            if line.iter().all(u8::is_ascii_whitespace) {
                continue;
            }
            let frame: Frame<'_> = serde_json::from_slice(&line)?;
            if frame.kind == "ERROR" {
                return Err(Failure::Refused(serde_json::from_str(frame.object.get())?));
            }
            received_event = true;
            let object = self.encode(frame.object, "")?;
            *at = object.resource_version.max(*at);
            let event = match frame.kind {
                "ADDED" | "MODIFIED" => SourceEvent::Applied(object),
                "DELETED" => SourceEvent::Deleted(object),
                "BOOKMARK" => SourceEvent::Bookmark(object.resource_version),
                _ => continue,
            };
            events.send(event).await.map_err(|_| Failure::Stopped)?;
        }
        // A server that ends watches as soon as they begin must not be called in a tight loop.
        if !received_event && began.elapsed() < Duration::from_secs(1) {
            self.pause().await;
        }
        Ok(())
    }

    /// Strips the resource version, and adds the kind and API version that upstream omits from list items.
    fn encode(&self, item: &RawValue, kind: &str) -> Result<Arc<Encoded>, Failure> {
        let mut value: Value = serde_json::from_str(item.get())?;
        let resource_version = value["metadata"]
            .as_object_mut()
            .and_then(|m| m.remove("resourceVersion"))
            .and_then(|v| v.as_str().and_then(|s| s.parse().ok()))
            .unwrap_or(0);
        if let Some(object) = value.as_object_mut().filter(|_| !kind.is_empty()) {
            object.entry("kind").or_insert_with(|| kind.into());
            object.entry("apiVersion").or_insert_with(|| self.api_version.clone().into());
        }
        let body = Bytes::from(serde_json::to_vec(&value)?);
        let fields = if self.pods { pod_fields(&value) } else { Vec::new() };
        Ok(Arc::new(Encoded::with_value(body, resource_version, &value, fields)))
    }
}

/// The selectable pod fields that informer consumers use.
fn pod_fields(pod: &Value) -> Vec<(&'static str, String)> {
    let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
    vec![("spec.nodeName", text(&pod["spec"]["nodeName"])), ("status.phase", text(&pod["status"]["phase"]))]
}

async fn read_all(body: Body) -> Result<Bytes, Failure> {
    Ok(timeout(ANSWER_WITHIN, body.collect_bytes()).await?.map_err(std::io::Error::other)?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use k8s_openapi::api::core::v1::ConfigMap;
    use serde_json::json;

    use super::*;

    /// How the server answers one request.
    #[derive(Clone, Copy)]
    enum Answer {
        List,
        PageThatContinues,
        Status(u16),
        RetryAfter(u16, u64),
        Unreachable,
    }

    type Requests = mpsc::UnboundedReceiver<(String, Instant)>;

    /// A source whose server gives these answers in turn, and is then unreachable. It reports each query and its time.
    fn source(answers: &[Answer]) -> (RemoteSource, Requests) {
        let (sender, requests) = mpsc::unbounded_channel();
        let mut answers = Vec::from(answers).into_iter();
        let server = tower::service_fn(move |request: Request<Body>| {
            let query = request.uri().query().unwrap_or_default();
            let query = query.split("&timeoutSeconds").next().unwrap_or_default();
            let _ = sender.send((query.replace("&allowWatchBookmarks=true", ""), Instant::now()));

            let response = http::Response::builder();
            let (response, body) = match answers.next().unwrap_or(Answer::Unreachable) {
                Answer::List => (response, json!({"metadata": {"resourceVersion": "7"}})),
                Answer::PageThatContinues => (response, json!({"metadata": {"continue": "more"}})),
                Answer::Status(code) => (response.status(code), json!({"kind": "Status", "code": code})),
                Answer::RetryAfter(code, seconds) => {
                    (response.status(code).header("retry-after", seconds), json!("not a Status"))
                }
                Answer::Unreachable => return std::future::ready(Err("connection refused")),
            };
            std::future::ready(Ok(response.body(Body::from(body.to_string().into_bytes())).unwrap()))
        });
        (RemoteSource::new(kube::Client::new(server, "default")), requests)
    }

    fn start(source: &RemoteSource) {
        let mut events = source.list_watch(&Resource::of::<ConfigMap>(), &Selection::all());
        tokio::spawn(async move { while events.next().await.is_some() {} });
    }

    /// The query of the request that follows these answers, and how long after the last answer it is sent.
    async fn request_after(answers: &[Answer]) -> (String, Duration) {
        let (source, mut requests) = source(answers);
        start(&source);

        let mut answered = Instant::now();
        for _ in answers {
            answered = requests.recv().await.unwrap().1;
        }
        let (query, time) = requests.recv().await.unwrap();
        (query, time - answered)
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_resumes_if_it_can_and_a_list_comes_from_the_cache_without_going_back_in_time() {
        use Answer::{List, PageThatContinues, Status, Unreachable};
        let first_list = "limit=500&resourceVersion=0";
        let watch = "watch=true&resourceVersion=7";
        let cached_list = "limit=0&resourceVersion=7&resourceVersionMatch=NotOlderThan";
        let consistent_list = "limit=500";

        for (name, answers, want) in [
            ("start", &[][..], first_list),
            ("first list refused", &[Status(403)], first_list),
            ("page throttled", &[PageThatContinues, Status(429)], "limit=500&continue=more"),
            ("page expired", &[PageThatContinues, Status(410)], first_list),
            ("server down", &[List, Unreachable], watch),
            ("server starting", &[List, Status(503)], watch),
            ("watch throttled", &[List, Status(429)], watch),
            ("watch expired", &[List, Status(410)], cached_list),
            ("relist throttled", &[List, Status(410), Status(429)], cached_list),
            ("cache behind", &[List, Status(410), Status(504)], consistent_list),
            ("store restored", &[List, Status(504)], consistent_list),
        ] {
            assert_eq!(request_after(answers).await.0, want, "{name}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retry_after_is_obeyed_with_jitter() {
        for code in [429, 503] {
            let mut delays = BTreeSet::new();
            for _ in 0..20 {
                delays.insert(request_after(&[Answer::List, Answer::RetryAfter(code, 20)]).await.1);
            }
            assert!(delays.len() > 10, "{delays:?}");
            assert!(delays.iter().all(|delay| (20..42).contains(&delay.as_secs())), "{delays:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_watches_of_a_source_try_an_unreachable_server_together() {
        let (source, mut requests) = source(&[]);
        for _ in 0..50 {
            start(&source);
        }

        tokio::time::sleep(Duration::from_secs(60)).await;

        let times: BTreeSet<_> =
            std::iter::from_fn(|| requests.try_recv().ok()).map(|(_, time)| time).collect();
        assert!((10..20).contains(&times.len()), "{} attempts", times.len());
    }
}
