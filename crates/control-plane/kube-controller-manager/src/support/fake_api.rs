//! An API server for tests of whole controllers. The test answers every request and feeds the informers itself, so
//! it decides how far the caches lag.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::clock::Clock;
use apimachinery::object::Encoded;
use client::{Client, Informers, Resource, Selection, SourceEvent, WatchSource};
use futures::StreamExt;
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::stream::BoxStream;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::Context;

/// Only keeps a failing test from hanging.
const PATIENCE: Duration = Duration::from_secs(20);

pub(crate) struct FakeApi {
    pub(crate) ctx: Context,
    source: Arc<Source>,
    listener: TcpListener,
}

struct Source {
    /// By plural.
    objects: Vec<(&'static str, Value)>,
    watches: Mutex<HashMap<String, UnboundedSender<SourceEvent>>>,
    /// Plurals whose informers get no list until the test sends one.
    withheld: Mutex<Vec<&'static str>>,
}

pub(crate) struct Request {
    /// Method and path, without the query.
    pub(crate) line: String,
    pub(crate) body: Value,
    stream: BufReader<TcpStream>,
}

pub(crate) fn encoded(object: &Value) -> Arc<Encoded> {
    let fields =
        [("spec.nodeName", &object["spec"]["nodeName"]), ("status.phase", &object["status"]["phase"])];
    let fields =
        fields.iter().filter_map(|(path, value)| Some((*path, value.as_str()?.to_owned()))).collect();
    let mut object = object.clone();
    let version = object["metadata"].as_object_mut().and_then(|metadata| metadata.remove("resourceVersion"));
    let version = version.and_then(|version| version.as_str()?.parse().ok()).unwrap_or(1);
    Arc::new(Encoded::new(object.to_string().into(), version, |_| fields).unwrap())
}

impl WatchSource for Source {
    fn list_watch(&self, resource: &Resource, _: &Selection) -> BoxStream<'static, SourceEvent> {
        let (sender, events): (_, UnboundedReceiver<SourceEvent>) = unbounded();
        let listed = self.objects.iter().filter(|(plural, _)| resource.plural == *plural);
        let items = listed.map(|(_, object)| encoded(object)).collect();
        if !self.withheld.lock().contains(&resource.plural.as_str()) {
            sender.unbounded_send(SourceEvent::Replace { items, resource_version: 1 }).unwrap();
        }
        self.watches.lock().insert(resource.plural.clone(), sender);
        events.boxed()
    }
}

impl FakeApi {
    /// A server whose informers list `objects`, each given with its resource's plural.
    pub(crate) async fn with(objects: Vec<(&'static str, Value)>) -> FakeApi {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let kube = client::connect(kube::Config::new(url.parse().unwrap())).unwrap();
        let source = Arc::new(Source { objects, watches: Mutex::default(), withheld: Mutex::default() });
        let shutdown = CancellationToken::new();
        let client = Client::new(kube, source.clone(), Informers::new(shutdown.clone()), "test");
        let ctx = Context {
            account: "test",
            refusals: client.recorder("test", ""),
            client,
            config: Arc::default(),
            clock: Clock::system(),
            shutdown,
            metrics: Arc::default(),
            subscribers: Arc::default(),
        };
        FakeApi { ctx, source, listener }
    }

    /// Tells a running informer that an object is gone.
    pub(crate) fn delete(&self, plural: &str, object: &Value) {
        self.source.watches.lock()[plural].unbounded_send(SourceEvent::Deleted(encoded(object))).unwrap();
    }

    /// Tells a running informer of a new or changed object.
    pub(crate) fn apply(&self, plural: &str, object: &Value) {
        self.source.watches.lock()[plural].unbounded_send(SourceEvent::Applied(encoded(object))).unwrap();
    }

    /// Keeps an informer that has yet to start waiting for [`FakeApi::list`].
    pub(crate) fn withhold(&self, plural: &'static str) {
        self.source.withheld.lock().push(plural);
    }

    pub(crate) fn list(&self, plural: &str, objects: &[Value]) {
        let list = SourceEvent::Replace { items: objects.iter().map(encoded).collect(), resource_version: 1 };
        self.source.watches.lock()[plural].unbounded_send(list).unwrap();
    }

    /// As [`FakeApi::expect`], but accepts the events that come first.
    pub(crate) async fn next(&self, line: &str) -> Request {
        loop {
            let request = self.request().await;
            if !request.line.ends_with("/events") {
                assert_eq!(request.line, line, "{}", request.body);
                return request;
            }
            request.accept().await;
        }
    }

    /// Accepts all requests that come before the one with this method and path.
    pub(crate) async fn accept_until(&self, line: &str) {
        loop {
            let request = self.request().await;
            if request.line == line {
                return;
            }
            request.accept().await;
        }
    }

    pub(crate) async fn request(&self) -> Request {
        let accepted = tokio::time::timeout(PATIENCE, self.listener.accept()).await;
        let mut stream = BufReader::new(accepted.expect("the controller sent no request").unwrap().0);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut head).await.unwrap(), 0, "incomplete request: {head}");
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        stream.read_exact(&mut body).await.unwrap();
        let line = head.split([' ', '?']).take(2).collect::<Vec<_>>().join(" ");
        Request { line, body: serde_json::from_slice(&body).unwrap_or_default(), stream }
    }

    /// The next request, which must have this method and path.
    pub(crate) async fn expect(&self, line: &str) -> Request {
        let request = self.request().await;
        assert_eq!(request.line, line, "{}", request.body);
        request
    }

    /// Expects an event in the namespace `default`, and returns its type, reason and message.
    pub(crate) async fn event(&self) -> String {
        self.expect("POST /api/v1/namespaces/default/events").await.accept_event().await
    }
}

impl Request {
    pub(crate) async fn answer(mut self, code: u16, body: &Value) {
        let body = body.to_string();
        let head = format!("HTTP/1.1 {code} \r\nconnection: close\r\ncontent-length: {}", body.len());
        self.stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
    }

    pub(crate) async fn fail(self, code: u16, reason: &str) {
        let status =
            json!({"kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": reason});
        self.answer(code, &status).await;
    }

    /// Answers that the resource has no object of the requested name.
    pub(crate) async fn missing(self) {
        let status = json!({"kind": "Status", "status": "Failure", "code": 404, "reason": "NotFound",
            "details": {"name": self.line.rsplit('/').next()}});
        self.answer(404, &status).await;
    }

    /// Answers with the object that was sent, and returns it.
    pub(crate) async fn accept(self) -> Value {
        let object = self.body.clone();
        self.answer(201, &object).await;
        object
    }

    pub(crate) async fn accept_event(self) -> String {
        let event = self.accept().await;
        ["type", "reason", "message"].map(|field| event[field].as_str().unwrap()).join(" ")
    }
}
