//! Clients for the components that run in the API server's own process.
//!
//! A component calls the API server's handler directly, under the component's own identity, and informers get the watch
//! cache's own objects. So a request needs no TLS, no HTTP framing and no copies.

#![forbid(unsafe_code)]

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use apimachinery::user::UserInfo;
use client::{Client, Informers, RequestMetrics, Resource, Selection, SourceEvent, WatchSource, WriteSink};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use kube_apiserver::{Body, Handle, SourceEvent as ServerEvent, Wanted};

/// Creates API clients for the components that run in the API server's process.
#[derive(Clone)]
pub struct Local {
    handle: Handle,
    source: Arc<Source>,
    informers: Informers,
    requests: Arc<RequestMetrics>,
}

impl Local {
    pub fn new(handle: Handle, informers: Informers) -> Local {
        let source = Arc::new(Source(handle.clone()));
        Local { handle, source, informers, requests: RequestMetrics::of_process().clone() }
    }

    /// For a component with metrics of its own, which show the requests of the clients that it gets from the result.
    pub fn counted_apart(&self) -> Local {
        Local { requests: Arc::default(), ..self.clone() }
    }

    /// Returns direct access to the API server's watch cache, for a reader that lists and watches without an informer.
    pub fn source(&self) -> Arc<dyn WatchSource> {
        self.source.clone()
    }

    /// A client that acts as `user`.
    pub fn client(&self, user: UserInfo, user_agent: &str) -> Client {
        let agent = format!("{user_agent}/{}", env!("CARGO_PKG_VERSION"));
        let agent = http::HeaderValue::from_bytes(agent.as_bytes())
            .unwrap_or(http::HeaderValue::from_static("isopod"));
        let service = InProcess { handle: self.handle.clone(), user, agent, requests: self.requests.clone() };
        let kube = kube::Client::new(service.clone(), "default");
        Client::new(kube, self.source.clone(), self.informers.clone(), user_agent)
            .with_write_sink(Arc::new(service))
            .with_request_metrics(self.requests.clone())
    }
}

/// An HTTP service that passes each request straight to the API server's handler, as `user`.
#[derive(Clone)]
struct InProcess {
    handle: Handle,
    user: UserInfo,
    /// The user agent, which determines the field manager of the component's writes.
    agent: http::HeaderValue,
    requests: Arc<RequestMetrics>,
}

impl InProcess {
    async fn send(self, mut request: http::Request<Body>) -> http::Response<Body> {
        request.headers_mut().entry(http::header::USER_AGENT).or_insert(self.agent);
        let (write, counted) = (client::LoggedWrite::begin(&request), self.requests.begin(&request));

        let response = self.handle.call(request, self.user).await;
        write.finish(response.status());
        counted.finish(Some(response.status()));
        response
    }
}

impl tower_service::Service<http::Request<kube::client::Body>> for InProcess {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<kube::client::Body>) -> Self::Future {
        Box::pin(self.clone().send(request.map(Body::wrap)).map(Ok))
    }
}

/// Bypasses kube's client, which passes each request through a task of its own and copies the response.
impl WriteSink for InProcess {
    fn write(&self, request: http::Request<Vec<u8>>) -> BoxFuture<'_, kube::Result<()>> {
        Box::pin(async {
            let response = self.clone().send(request.map(Body::full)).await;
            if response.status().is_success() { Ok(()) } else { Err(api_error(response).await) }
        })
    }
}

/// Converts a failed response into the error that kube's client would return.
async fn api_error(response: http::Response<Body>) -> kube::Error {
    let code = response.status().as_u16();
    let body = response.into_body().collect(usize::MAX).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&body);
    let status = serde_json::from_str(&text)
        .unwrap_or_else(|_| kube::core::Status::failure(&text, "").with_code(code));
    kube::Error::Api(status.into())
}

/// Serves lists and watches from the API server's watch cache.
struct Source(Handle);

impl WatchSource for Source {
    fn list_watch(&self, resource: &Resource, selection: &Selection) -> BoxStream<'static, SourceEvent> {
        let wanted = Wanted {
            group: resource.group.clone(),
            version: resource.version.clone(),
            resource: resource.plural.clone(),
            namespace: selection.namespace.clone().unwrap_or_default(),
            labels: selection.labels.clone().unwrap_or_default(),
            fields: selection.fields.clone().unwrap_or_default(),
        };
        self.0
            .list_watch(wanted)
            .map(|event| match event {
                ServerEvent::Replace { items, resource_version } => {
                    SourceEvent::Replace { items, resource_version }
                }
                ServerEvent::Applied(object) => SourceEvent::Applied(object),
                ServerEvent::Deleted(object) => SourceEvent::Deleted(object),
                ServerEvent::Bookmark(version) => SourceEvent::Bookmark(version),
            })
            .boxed()
    }
}
