//! Health, metrics and configuration of a component over HTTPS.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use client::{Client, RequestMetrics};
use futures::FutureExt as _;
use futures::future::OptionFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use k8s_openapi::api::authorization::v1::{NonResourceAttributes, SubjectAccessReviewSpec};
use metrics::{Families, Process};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use transport::accept::Connections;
use transport::http1;

use crate::delegated::{Chain, Delegated, Unknown, presented};
use crate::flags::Serving;
use crate::tls::Tls;

const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);
/// Connections served at the same time; more wait.
const CONNECTIONS_MAX: usize = 64;

/// The content of a component's diagnostic endpoints.
#[derive(Clone)]
pub struct Diagnostics {
    pub families: Families,
    /// Brings gauges up to date before they are read.
    pub refresh: Arc<dyn Fn() + Send + Sync>,
    /// What `/configz` returns, by the name of the configuration's group.
    pub configuration: Value,
    /// Further pages of metrics, by path.
    pub pages: BTreeMap<&'static str, Page>,
}

/// Renders metrics when they are requested.
pub type Page = Arc<dyn Fn() -> String + Send + Sync>;

impl Diagnostics {
    fn metrics(&self, requests: &RequestMetrics) -> String {
        (self.refresh)();
        let mut out = String::with_capacity(16 << 10);
        self.families.render(&mut out);
        requests.render(&mut out);
        Process::default().render(&mut out);
        metrics::FamilyWriter::new(
            &mut out,
            "kubernetes_build_info",
            "gauge",
            "[ALPHA] The version of this program.",
        )
        .sample(apimachinery::version::BUILD_INFO, 1);
        out
    }
}

struct Server {
    diagnostics: Diagnostics,
    requests: Arc<RequestMetrics>,
    callers: Delegated,
    open_paths: Vec<String>,
}

type Answer = Response<Full<Bytes>>;

fn answer(code: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Answer {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// An error response in the API server's Status format.
fn refusal(code: StatusCode, reason: &str, message: impl Into<String>) -> Answer {
    let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": message.into(), "reason": reason, "details": {}, "code": code.as_u16()});
    answer(code, "application/json", status.to_string())
}

fn failed(error: &kube::Error) -> Answer {
    refusal(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", format!("Internal error occurred: {error}"))
}

/// Whether a path matches an always-allowed path, which may end in `*`.
fn is_open(open: &[String], path: &str) -> bool {
    open.iter().any(|known| match known.strip_suffix('*') {
        Some(prefix) => path.starts_with(prefix),
        None => path.trim_end_matches('/') == known.trim_end_matches('/'),
    })
}

impl Server {
    async fn authorize(&self, request: &Request<Incoming>, chain: Chain) -> Result<(), Answer> {
        let path = request.uri().path();
        if is_open(&self.open_paths, path) {
            return Ok(());
        }
        let user = match self.callers.user(request.headers(), &chain).await {
            Ok(user) => user,
            Err(Unknown::Unauthorized) => {
                return Err(refusal(StatusCode::UNAUTHORIZED, "Unauthorized", "Unauthorized"));
            }
            Err(Unknown::Failed(error)) => return Err(failed(&error)),
        };
        let verb = match *request.method() {
            Method::POST => "post",
            Method::PUT => "put",
            Method::DELETE => "delete",
            _ => "get",
        };
        let attributes = NonResourceAttributes { path: Some(path.to_owned()), verb: Some(verb.to_owned()) };
        let review = SubjectAccessReviewSpec {
            non_resource_attributes: Some(attributes),
            ..SubjectAccessReviewSpec::default()
        };
        match self.callers.allows(&user, format!("{verb} {path}"), review).await {
            Ok(true) => Ok(()),
            Ok(false) => {
                let message = format!("forbidden: User {:?} cannot {verb} path {path:?}", user.name);
                Err(refusal(StatusCode::FORBIDDEN, "Forbidden", message))
            }
            Err(error) => Err(failed(&error)),
        }
    }

    fn serve(&self, request: &Request<Incoming>) -> Answer {
        const TEXT: &str = "text/plain; charset=utf-8";
        let path = request.uri().path();
        let scraped = |rendered: String| {
            let page = metrics::Page::new(&rendered, request.headers().get(header::ACCEPT));
            answer(StatusCode::OK, page.content_type, page.body)
        };

        if let Some(page) = self.diagnostics.pages.get(path.trim_end_matches('/')) {
            return scraped(page());
        }
        match path.trim_end_matches('/') {
            "/healthz" | "/livez" | "/readyz" => answer(StatusCode::OK, TEXT, "ok"),
            "/metrics" => scraped(self.diagnostics.metrics(&self.requests)),
            "/configz" => {
                answer(StatusCode::OK, "application/json", self.diagnostics.configuration.to_string())
            }
            _ => answer(StatusCode::NOT_FOUND, TEXT, "404 page not found\n"),
        }
    }
}

/// Runs a component, and serves its diagnostics meanwhile if that is enabled.
pub async fn serve_beside(
    component: &'static str,
    serving: Option<Serving>,
    client: Client,
    diagnostics: Diagnostics,
    shutdown: CancellationToken,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let Some(serving) = serving else { return work.await };
    let (address, optional) = (serving.address, serving.optional);
    let server = async {
        match serve(serving, client, diagnostics, shutdown).await {
            Err(error) if optional => {
                tracing::warn!(%address, "failed to serve /healthz and /metrics of {component}, which keeps running without them: {error:#}");
                Ok(())
            }
            ended => ended,
        }
    };
    tokio::select! {
        ended = work => ended,
        Err(error) = server => Err(error),
    }
}

/// Serves until `shutdown`. `client` is the component's own, with which callers are reviewed.
pub async fn serve(
    serving: Serving,
    client: Client,
    diagnostics: Diagnostics,
    shutdown: CancellationToken,
) -> Result<()> {
    let listener = transport::socket::listen(serving.address).and_then(TcpListener::from_std);
    let listener = listener.with_context(|| format!("cannot listen on {}", serving.address))?;
    let requests = client.request_metrics().clone();
    let callers = Delegated::new(client, serving.callers, serving.tls.client_ca.clone());
    let tls = Mutex::new(Tls::new(serving.tls)?);
    let server = Arc::new(Server { diagnostics, requests, callers, open_paths: serving.open_paths });

    let serve = |stream| connection(server.clone(), tls.lock().acceptor().accept(stream)).boxed();
    let name = format!("the health and metrics port {}", serving.address.port());
    let own = Connections::new(CONNECTIONS_MAX).serve(listener, &name, &shutdown, Duration::ZERO, serve);
    let for_cluster = serving.for_cluster.map(|port| {
        let listener = port.listener(Some(serving.address));
        Connections::new(CONNECTIONS_MAX).serve(listener, &name, &shutdown, Duration::ZERO, serve)
    });

    tokio::join!(own, OptionFuture::from(for_cluster));
    Ok(())
}

async fn connection(server: Arc<Server>, handshake: tokio_rustls::Accept<TcpStream>) {
    let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE_LIMIT, handshake).await else { return };
    let chain = presented(stream.get_ref().1);

    let answer = move |request: Request<Incoming>| {
        let (server, chain) = (server.clone(), chain.clone());
        async move {
            match server.authorize(&request, chain).await {
                Ok(()) => server.serve(&request),
                Err(refusal) => refusal,
            }
        }
    };
    http1::serve(stream, http1::options(), answer).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn always_allowed_paths_match_exactly_or_by_prefix() {
        let open = ["/healthz".to_owned(), "/debug/*".to_owned()];
        for (path, want) in
            [("/healthz", true), ("/healthz/", true), ("/healthzy", false), ("/debug/a", true)]
        {
            assert_eq!(is_open(&open, path), want, "{path}");
        }
    }
}
