//! TLS connections: accepting, serving HTTP/1.1 and HTTP/2 on them, and graceful shutdown.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::status::Status;
use erased::Sort;
use futures::FutureExt as _;
use http::{Method, Request, Uri};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::DistinguishedName;
use rustls::server::ResolvesServerCert;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use transport::accept::Connections;
use transport::calls::{CallQueue, WithCalls};
use transport::gather::{Gather, gathered};
use transport::inbound::Inbound;
use transport::{http1, tls};

use super::body::Body;
use super::filters::{self, Caller, Unauthenticated};
use super::negotiation::Accept;
use super::respond;
use crate::backlog::Account;
use crate::server::{CONNECTIONS_MAX, Server};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// This also closes idle HTTP/1 connections, which clients expect upstream to keep for 90 seconds.
const HEADER_TIMEOUT: Duration = Duration::from_secs(90);
const H2_STREAM_WINDOW: u32 = 256 << 10;
const H2_CONNECTION_WINDOW: u32 = 1 << 20;
const H2_SEND_BUFFER: usize = 128 << 10;
/// The idle time before TCP keepalive probes start, as upstream.
const QUIET: Duration = Duration::from_secs(180);

/// How connections are admitted; changes with the server's keys.
pub struct Admitting {
    pub tls: Arc<rustls::ServerConfig>,
    /// Whether a client certificate is valid.
    pub accepts: Arc<dyn Fn(&[Vec<u8>]) -> bool + Send + Sync>,
    /// How often keys of tokens were revoked.
    pub token_revocations: u64,
}

/// Returns when a change of keys may have revoked a connection's credentials, which a watch would otherwise outlive.
async fn revoked(mut admitting: watch::Receiver<Admitting>, certificates: &[Vec<u8>]) {
    let before = admitting.borrow().token_revocations;
    while admitting.changed().await.is_ok() {
        let now = admitting.borrow_and_update();
        let holds = match certificates {
            [] => now.token_revocations == before,
            chain => (now.accepts)(chain),
        };
        if !holds {
            return;
        }
    }
    std::future::pending().await
}

/// Accepts until `shutdown`, then waits up to `grace` for in-flight requests.
pub async fn serve(
    listener: TcpListener,
    admitting: watch::Receiver<Admitting>,
    server: Arc<Server>,
    shutdown: CancellationToken,
    grace: Duration,
) {
    let serve = |stream| connection(stream, admitting.clone(), server.clone(), shutdown.clone()).boxed();
    tokio::select! {
        () = Connections::new(CONNECTIONS_MAX).serve(listener, "the API server", &shutdown, grace, serve) => {}
        never = server.backlog.enforce_limit() => match never {},
    }
}

async fn connection(
    stream: TcpStream,
    mut admitting: watch::Receiver<Admitting>,
    server: Arc<Server>,
    shutdown: CancellationToken,
) {
    let _counted = server.metrics.connected();
    transport::socket::tune(&stream, QUIET);
    // A socket for both IP families shows IPv4 addresses as IPv6 ones.
    let peer = stream.peer_addr().ok().map(|a| SocketAddr::new(a.ip().to_canonical(), a.port()));
    let acceptor = tokio_rustls::TlsAcceptor::from(admitting.borrow_and_update().tls.clone());
    let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::debug!(%error, ?peer, "TLS handshake failed");
            return;
        }
        Err(_) => return,
    };

    let protocol = stream.get_ref().1.alpn_protocol().unwrap_or_default();
    let handler = server.protocol_handlers.read().get(protocol).cloned();
    if let Some(handler) = handler {
        return handler(stream).await;
    }

    let certificates: Arc<[Vec<u8>]> = stream
        .get_ref()
        .1
        .peer_certificates()
        .map(|certs| certs.iter().map(|c| c.to_vec()).collect())
        .unwrap_or_default();
    let account = server.backlog.open();
    tokio::select! {
        () = account.closing() => {}
        () = revoked(admitting, &certificates) => tracing::debug!(?peer, "closed a connection after a revocation"),
        () = requests(stream, certificates.clone(), peer, account.clone(), server.clone(), shutdown) => {}
    }
}

/// How an HTTP/2 connection is ended from our side.
struct Ending {
    /// Cancelled at shutdown, or earlier to make the client reconnect.
    leaving: CancellationToken,
    cut: CancellationToken,
    unauthenticated: AtomicU32,
}

impl Ending {
    /// Streams are too cheap to be left to strangers (CVE-2023-44487): they are asked to leave at their first request, and
    /// cut off after more than can have been under way.
    fn after_unauthenticated(&self, streams_max: u32) {
        self.leaving.cancel();
        if self.unauthenticated.fetch_add(1, Ordering::Relaxed) > streams_max.saturating_mul(2) {
            self.cut.cancel();
        }
    }
}

async fn requests(
    stream: TlsStream<TcpStream>,
    certificates: Arc<[Vec<u8>]>,
    peer: Option<SocketAddr>,
    account: Arc<Account>,
    server: Arc<Server>,
    shutdown: CancellationToken,
) {
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
    let leaving = shutdown.child_token();
    let (chance, streams_max) = (server.goaway_chance, server.http2_streams_max);
    let ending =
        Arc::new(Ending { leaving, cut: CancellationToken::new(), unauthenticated: AtomicU32::new(0) });
    let of_requests = ending.clone();
    let answer = move |request: Request<Incoming>| {
        if is_http2 && chance > 0.0 && rand::random::<f64>() < chance {
            of_requests.leaving.cancel();
        }
        let (server, ending) = (server.clone(), of_requests.clone());
        let caller =
            Caller::Wire { certificates: certificates.clone(), peer, account: Some(account.clone()) };
        async move {
            let request = request.map(|body| match is_http2 {
                true => Body::Inbound(Inbound::new(body)),
                false => Body::Incoming(body),
            });
            let answer = if is_http2 && takes_long(request.method(), request.uri()) {
                let answering = async move { filters::handle(&server, request, caller).await };
                match AbortOnDropHandle::new(tokio::spawn(answering)).await {
                    Ok(answer) => answer,
                    Err(_) => {
                        respond::status(&Status::internal("the server is shutting down"), Accept::default())
                    }
                }
            } else {
                filters::handle(&server, request, caller).await
            };
            if is_http2 && answer.extensions().get::<Unauthenticated>().is_some() {
                ending.after_unauthenticated(streams_max);
            }
            answer
        }
    };

    if !is_http2 {
        let mut options = http1::options_for_long_headers();
        options.header_read_timeout(HEADER_TIMEOUT);
        return http1::serve_until(stream, options, shutdown.cancelled_owned(), answer).await;
    }

    // A stream keeps the room of this future for as long as it is open, which for a watch is long after the answer.
    let service = service_fn(move |request| Box::pin(answer(request)).map(Ok::<_, Infallible>));
    let queue = CallQueue::default();
    let ended = gathered(Gather::new(stream), |stream| async move {
        let connection =
            Box::pin(http2(queue.clone(), streams_max).serve_connection(TokioIo::new(stream), service));
        let mut serving = WithCalls::new(connection, queue);
        tokio::select! {
            ended = &mut serving => ended,
            () = ending.leaving.cancelled() => {
                serving.connection.as_mut().graceful_shutdown();
                ending.cut.run_until_cancelled(serving).await.unwrap_or(Ok(()))
            }
        }
    })
    .await;
    if let Err(error) = ended {
        tracing::debug!(%error, ?peer, "connection ended");
    }
}

/// Whether a request may be expensive enough to delay the others on its connection. Single-object reads, watches and
/// writes are not.
fn takes_long(method: &Method, uri: &Uri) -> bool {
    match *method {
        Method::GET => {}
        Method::DELETE => return true,
        _ => return false,
    }
    if uri.query().is_some_and(|query| query.contains("watch=")) {
        return false;
    }
    let mut parts = uri.path().split('/').filter(|part| !part.is_empty());
    let versions = match parts.next() {
        Some("api") => 1,
        Some("apis") => 2,
        _ => return true,
    };
    let mut parts = parts.skip(versions).peekable();
    let namespaced = parts.peek() == Some(&"namespaces");
    !matches!((namespaced, parts.count()), (_, 2) | (true, 4))
}

fn http2(queue: CallQueue, streams_max: u32) -> http2::Builder<CallQueue> {
    let mut builder = http2::Builder::new(queue);
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(streams_max)
        .max_header_list_size(http1::HEADER_BYTES_MAX)
        .initial_stream_window_size(H2_STREAM_WINDOW)
        .initial_connection_window_size(H2_CONNECTION_WINDOW)
        .max_send_buf_size(H2_SEND_BUFFER);
    builder
}

/// The TLS configuration: client certificates are requested, not required; the authenticators verify them.
///
/// `authorities` are advertised to clients, which may have several certificates to choose from.
pub fn tls_config(
    certificate: Arc<dyn ResolvesServerCert>,
    authorities: Vec<DistinguishedName>,
    min_version: tls::Version,
    cipher_suites: &[String],
) -> anyhow::Result<rustls::ServerConfig> {
    let mut provider = tls::provider(cipher_suites).context("--tls-cipher-suites")?;
    // AES-128 before AES-256, as upstream's: the cheaper of two that are strong enough.
    provider.cipher_suites.order_by_key(|suite| !format!("{:?}", suite.suite()).contains("AES_128_GCM"));
    let provider = Arc::new(provider);
    let verifier = Arc::new(x509::ClientVerifier::deferring(authorities));
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(min_version.and_later())?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(certificate);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.ignore_client_order = true;
    config.send_tls13_tickets = 1;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_calls_are_those_about_one_object() {
        for (method, uri, long) in [
            ("GET", "/api/v1/namespaces/a/pods/b", false),
            ("GET", "/api/v1/nodes/b", false),
            ("GET", "/api/v1/namespaces/a", false),
            ("GET", "/apis/apps/v1/namespaces/a/deployments/b", false),
            ("GET", "/api/v1/pods?watch=true&resourceVersion=3", false),
            ("POST", "/api/v1/namespaces/a/pods", false),
            ("PATCH", "/apis/apps/v1/namespaces/a/deployments/b", false),
            ("GET", "/api/v1/pods", true),
            ("GET", "/api/v1/namespaces/a/pods?limit=500", true),
            ("GET", "/apis/apps/v1/namespaces/a/deployments", true),
            ("GET", "/api/v1/namespaces/a/pods/b/log", true),
            ("GET", "/apis/apps/v1", true),
            ("GET", "/openapi/v2", true),
            ("DELETE", "/api/v1/namespaces/a/pods", true),
        ] {
            assert_eq!(takes_long(&method.parse().unwrap(), &uri.parse().unwrap()), long, "{method} {uri}");
        }
    }
}
