//! List and watch over HTTPS.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use backoff::{Backoff, Delays};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{AsyncBufReadExt, FutureExt, StreamExt};
use http::Request;
use kube::core::Status;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::sync::mpsc;

use crate::{Resource, Selection, SourceEvent, WatchSource};

/// Objects per page of a list.
const PAGE: u32 = 500;
/// Short, so that a node is up to date within seconds of the API server's return.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(800), Duration::from_secs(6)).with_jitter(0.5);
/// How long the server may take to answer a page of a list, or to begin a watch.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// How long to wait beyond a watch's requested timeout, since a hung server never closes the watch.
const WATCH_GRACE: Duration = Duration::from_secs(15);
/// Events read ahead of the informer.
const AHEAD: usize = 64;

/// A [`WatchSource`] over a client's connection.
pub struct RemoteSource {
    kube: kube::Client,
}

impl RemoteSource {
    pub fn new(kube: kube::Client) -> RemoteSource {
        RemoteSource { kube }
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
            has_listed: false,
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
    has_listed: bool,
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The resource version has expired: relist.
    #[error("expired")]
    Expired,
    #[error("{0}")]
    Api(#[from] kube::Error),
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
        let mut at: Option<u64> = None;
        loop {
            let result = match at {
                None => self.list(&events).await.map(|rv| at = Some(rv)),
                Some(_) => self.watch(&mut at, &events).await,
            };
            match result {
                Ok(()) => self.retry.reset(),
                Err(Failure::Stopped) => return,
                Err(Failure::Expired) => {
                    at = None;
                    self.pause().await;
                }
                Err(error) => {
                    tracing::debug!(path = self.path, %error, "list or watch failed; will be retried");
                    // A list would only add to the load of a server that has too many requests.
                    if matches!(&error, Failure::Api(kube::Error::Api(status)) if status.code != 429) {
                        at = None;
                    }
                    self.pause().await;
                }
            }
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

    async fn list(&mut self, events: &mpsc::Sender<SourceEvent>) -> Result<u64, Failure> {
        let mut items = Vec::new();
        let mut token: Option<String> = None;
        let limit = PAGE.to_string();
        loop {
            let mut parameters = vec![("limit", limit.as_str())];
            match &token {
                Some(token) => parameters.push(("continue", token)),
                // Only a consistent list is sure not to take the informer back in time: this server may lag behind
                // the last one.
                None if self.has_listed => {}
                None => parameters.push(("resourceVersion", "0")),
            }
            let request = Request::get(self.url(&parameters)).body(Vec::new())?;
            let answer = tokio::time::timeout(ANSWER_WITHIN, self.kube.request_text(request)).await?;
            let body = match answer {
                Err(kube::Error::Api(status)) if is_expired(&status) => return Err(Failure::Expired),
                body => body?,
            };
            let list: List<'_> = serde_json::from_str(&body)?;
            let kind = list.kind.strip_suffix("List").unwrap_or_default();
            for item in list.items.unwrap_or_default() {
                items.push(self.encode(item, kind)?);
            }
            token = list.metadata.continue_token.filter(|t| !t.is_empty());
            if token.is_none() {
                let resource_version = list.metadata.resource_version.parse().unwrap_or(0);
                let replace = SourceEvent::Replace { items, resource_version };
                events.send(replace).await.map_err(|_| Failure::Stopped)?;
                self.has_listed = true;
                return Ok(resource_version);
            }
        }
    }

    /// Watches until the server closes the stream, advancing `at`.
    async fn watch(
        &mut self,
        at: &mut Option<u64>,
        events: &mpsc::Sender<SourceEvent>,
    ) -> Result<(), Failure> {
        let from = at.unwrap_or(0).to_string();
        // Spread over time so that many watches do not all end together.
        let seconds = 300 + rand::random::<u32>() % 300;
        let deadline = tokio::time::Instant::now() + Duration::from_secs(seconds.into()) + WATCH_GRACE;
        let timeout = seconds.to_string();
        let url = self.url(&[
            ("watch", "true"),
            ("allowWatchBookmarks", "true"),
            ("resourceVersion", &from),
            ("timeoutSeconds", &timeout),
        ]);
        let request = Request::get(url).body(Vec::new())?;
        let answer = tokio::time::timeout(ANSWER_WITHIN, self.kube.request_stream(request)).await?;
        let stream = match answer {
            Err(kube::Error::Api(status)) if is_expired(&status) => return Err(Failure::Expired),
            stream => stream?,
        };
        let mut stream = Box::pin(stream);
        let mut line = Vec::new();
        let began = tokio::time::Instant::now();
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
                let status: Status = serde_json::from_str(frame.object.get())?;
                if is_expired(&status) {
                    return Err(Failure::Expired);
                }
                return Err(kube::Error::Api(Box::new(status)).into());
            }
            received_event = true;
            let object = self.encode(frame.object, "")?;
            *at = Some(object.resource_version.max(at.unwrap_or(0)));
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

fn is_expired(status: &Status) -> bool {
    status.code == 410 || status.reason == "Expired" || status.reason == "Gone"
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::client::Body;
    use serde_json::json;

    use super::*;

    /// The query of the request that follows a watch which was refused with `code`.
    async fn query_after_a_refused_watch(code: u16) -> String {
        let (sender, mut queries) = mpsc::unbounded_channel();
        let server = tower::service_fn(move |request: Request<Body>| {
            let query = request.uri().query().unwrap_or_default().to_owned();
            let (code, body) = match query.contains("watch=true") {
                true => (code, json!({"kind": "Status", "status": "Failure", "code": code})),
                false => (200, json!({"metadata": {"resourceVersion": "7"}})),
            };
            let _ = sender.send(query);
            let response =
                http::Response::builder().status(code).body(Body::from(body.to_string().into_bytes()));
            std::future::ready(Ok::<_, Infallible>(response.unwrap()))
        });
        let source = RemoteSource::new(kube::Client::new(server, "default"));
        let mut events = source.list_watch(&Resource::of::<ConfigMap>(), &Selection::all());
        tokio::spawn(async move { while events.next().await.is_some() {} });
        assert_eq!(queries.recv().await.unwrap(), "limit=500&resourceVersion=0");
        assert!(queries.recv().await.unwrap().starts_with("watch=true"));
        queries.recv().await.unwrap()
    }

    #[tokio::test]
    async fn a_second_list_is_consistent() {
        for code in [410, 504] {
            assert_eq!(query_after_a_refused_watch(code).await, "limit=500", "{code}");
        }
    }

    #[tokio::test]
    async fn a_watch_that_is_throttled_is_resumed_without_a_list() {
        let query = query_after_a_refused_watch(429).await;
        assert!(query.starts_with("watch=true") && query.contains("resourceVersion=7"), "{query}");
    }
}
