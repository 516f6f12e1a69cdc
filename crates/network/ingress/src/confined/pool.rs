//! A pool of idle connections to endpoints.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use crate::config::backend_tls::BackendTls;
use crate::confined::batching::Batch;
use crate::confined::connecting;
use crate::confined::early_response::ReadFirst;
use crate::confined::health::{Health, SilentEndpoints};
use crate::confined::limits::{HANDSHAKE_WITHIN, HEADER_BYTES_MAX, HEADERS_MAX};
use crate::confined::monitored::Monitored;
use crate::confined::socket::Stream;
use crate::confined::upload::Upload;

/// Idle connections kept to one endpoint.
const IDLE_MAX: usize = 128;
/// The idle timeout; many servers close connections that are idle for longer.
const IDLE_FOR: Duration = Duration::from_secs(30);
/// The same for a request that cannot be repeated, which is lost if the server closes the connection just then.
/// Servers count their own timeouts in whole seconds.
const SURELY_OPEN_FOR: Duration = Duration::from_millis(800);

/// How an endpoint is reached.
#[derive(Clone, Copy)]
pub struct Way<'a> {
    pub address: SocketAddr,
    pub http2: bool,
    pub tls: Option<&'a BackendTls>,
    pub connect_within: Duration,
    /// Whether the request would rather go to another endpoint than wait long for a connection.
    pub is_hurried: bool,
}

/// A connection is used again only with the same settings of TLS.
type Key = (SocketAddr, Option<[u8; 32]>);

impl Way<'_> {
    fn key(&self) -> Key {
        (self.address, self.tls.map(|tls| tls.id))
    }
}

/// A request body: buffered, or streamed from the client.
pub type Outgoing = Either<Full<Bytes>, Upload>;
type Sender1 = http1::SendRequest<Outgoing>;
type Sender2 = http2::SendRequest<Outgoing>;

/// An HTTP/2 connection. Each of its open streams holds a clone of the `Arc`.
type Shared = (Sender2, Arc<Streams>);

struct Streams {
    /// The endpoint's limit, or 1 until that is known.
    limit: Arc<AtomicUsize>,
    /// Has the connection's task update the limit, which hyper tells nobody else.
    update: Arc<Notify>,
}

#[derive(Default)]
pub struct Pool {
    idle: Mutex<BTreeMap<Key, Vec<(Sender1, Instant)>>>,
    shared: Mutex<BTreeMap<Key, Vec<Shared>>>,
    /// Has the thread's connections of clients too.
    pub batch: Arc<Batch>,
    pub tasks: TaskTracker,
    pub health: Arc<Health>,
}

/// Why there is no response.
pub enum Failure {
    /// Nothing was sent; the request is intact.
    Unsent(Box<Request<Outgoing>>, io::Error),
    Broken(hyper::Error),
}

impl Pool {
    pub fn new(silent: SilentEndpoints) -> Pool {
        Pool { health: Arc::new(Health::new(silent)), ..Pool::default() }
    }

    /// Drops expired connections, and those to removed endpoints.
    pub fn prune(&self, wanted: impl Fn(&SocketAddr) -> bool) {
        self.health.keep(&wanted);
        self.idle.lock().retain(|(address, _), idle| {
            idle.retain(|(sender, since)| !sender.is_closed() && since.elapsed() < IDLE_FOR);
            wanted(address) && !idle.is_empty()
        });
        self.shared.lock().retain(|(address, _), all| {
            let mut first = true;
            all.retain(|(sender, streams)| {
                !sender.is_closed() && (std::mem::take(&mut first) || Arc::strong_count(streams) > 1)
            });
            wanted(address) && !all.is_empty()
        });
    }

    pub async fn send(
        self: &Arc<Pool>,
        way: &Way<'_>,
        request: Box<Request<Outgoing>>,
    ) -> Result<Response<Returning>, Failure> {
        // A request that fails to connect can go elsewhere, but one that is sent on an old connection is at risk.
        if way.is_hurried && self.health.is_dead(way.address) {
            self.idle.lock().remove(&way.key());
            self.shared.lock().remove(&way.key());
        }

        self.health.asked(way.address);
        let outcome =
            if way.http2 { Box::pin(self.send2(way, request)).await } else { self.send1(way, request).await };
        outcome.inspect(|_| self.health.responded(way.address))
    }

    async fn send1(
        self: &Arc<Pool>,
        way: &Way<'_>,
        mut request: Box<Request<Outgoing>>,
    ) -> Result<Response<Returning>, Failure> {
        let idle_max = if request.method().is_safe() { IDLE_FOR } else { SURELY_OPEN_FOR };
        loop {
            let (mut sender, reused) = match self.take(way.key(), idle_max) {
                Some(sender) => (sender, true),
                None => match Box::pin(self.connect1(way)).await {
                    Ok(sender) => (sender, false),
                    Err(error) => return Err(Failure::Unsent(request, error)),
                },
            };
            match sender.try_send_request(*request).await {
                Ok(response) => {
                    let home = Some(Box::new(Home { pool: self.clone(), key: way.key(), sender }));
                    return Ok(response.map(|body| Returning::new(body, home, None)));
                }
                Err(mut error) => match error.take_message() {
                    // It was closed while idle.
                    Some(unsent) if reused => request = Box::new(unsent),
                    Some(unsent) => {
                        let error = io::Error::other(error.into_error());
                        return Err(Failure::Unsent(Box::new(unsent), error));
                    }
                    None => return Err(Failure::Broken(error.into_error())),
                },
            }
        }
    }

    fn take(&self, key: Key, idle_max: Duration) -> Option<Sender1> {
        loop {
            let (sender, since) = self.idle.lock().get_mut(&key)?.pop()?;
            // The others have been idle for even longer.
            if since.elapsed() >= idle_max {
                return None;
            }
            // After an early response it may still carry an upload, which no other request must wait for.
            if sender.is_ready() {
                return Some(sender);
            }
        }
    }

    fn give_back(&self, key: Key, sender: Sender1) {
        if sender.is_closed() {
            return;
        }
        let mut idle = self.idle.lock();
        let idle = idle.entry(key).or_default();
        if idle.len() < IDLE_MAX {
            idle.push((sender, Instant::now()));
        }
    }

    async fn connect1(&self, way: &Way<'_>) -> io::Result<Sender1> {
        let stream = self.batch.join(self.open(way).await?);
        let (sender, connection) = http1::Builder::new()
            .max_headers(HEADERS_MAX)
            .preserve_header_case(true)
            .title_case_headers(true)
            .handshake(TokioIo::new(ReadFirst::new(stream.clone())))
            .await
            .map_err(io::Error::other)?;
        self.tasks.spawn(async move {
            let _ = connection.with_upgrades().await;
            stream.stop_deferring();
        });
        Ok(sender)
    }

    async fn send2(
        self: &Arc<Pool>,
        way: &Way<'_>,
        request: Box<Request<Outgoing>>,
    ) -> Result<Response<Returning>, Failure> {
        let has_room = |(sender, streams): &&Shared| {
            !sender.is_closed() && Arc::strong_count(streams) <= streams.limit.load(Ordering::Relaxed)
        };
        let shared = self.shared.lock().get(&way.key()).and_then(|all| all.iter().find(has_room).cloned());
        let (mut sender, stream) = match shared {
            Some(sender) => sender,
            None => match self.connect2(way).await {
                Ok(sender) => sender,
                Err(error) => return Err(Failure::Unsent(request, error)),
            },
        };
        match sender.try_send_request(*request).await {
            Ok(response) => {
                stream.update.notify_one();
                Ok(response.map(|body| Returning::new(body, None, Some(stream))))
            }
            Err(mut error) => Err(match error.take_message() {
                Some(unsent) => Failure::Unsent(Box::new(unsent), io::Error::other(error.into_error())),
                None => Failure::Broken(error.into_error()),
            }),
        }
    }

    async fn connect2(&self, way: &Way<'_>) -> io::Result<Shared> {
        let stream = self.open(way).await?;
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.timer(TokioTimer::new()).adaptive_window(true).max_header_list_size(HEADER_BYTES_MAX);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        let (limit, update) = (Arc::new(AtomicUsize::new(1)), Arc::new(Notify::new()));
        let shared = (sender, Arc::new(Streams { limit: limit.clone(), update: update.clone() }));
        self.tasks.spawn(async move {
            tokio::pin!(connection);
            loop {
                tokio::select! {
                    _ = &mut connection => return,
                    () = update.notified() => limit.store(connection.current_max_send_streams(), Ordering::Relaxed),
                }
            }
        });
        self.shared.lock().entry(way.key()).or_default().push(shared.clone());
        Ok(shared)
    }

    async fn open(&self, way: &Way<'_>) -> io::Result<Box<dyn Stream>> {
        let stream = self.connect(way.address, way.connect_within, way.is_hurried).await?;
        let Some(tls) = way.tls else { return Ok(Box::new(stream)) };
        let protocol: &[u8] = if way.http2 { b"h2" } else { b"http/1.1" };
        let handshake = timeout(HANDSHAKE_WITHIN, tls.connect(stream, Some(protocol))).await;
        Ok(Box::new(
            handshake.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timeout"))??,
        ))
    }

    /// Opens a connection, and notes whether the endpoint is alive.
    pub async fn connect(
        &self,
        address: SocketAddr,
        within: Duration,
        is_hurried: bool,
    ) -> io::Result<Monitored> {
        let stream = connecting::connect(&self.health, address, within, is_hurried).await?;
        Ok(Monitored::new(stream, address, self.health.clone()))
    }
}

/// A connection in use, and its place in the pool.
struct Home {
    pool: Arc<Pool>,
    key: Key,
    sender: Sender1,
}

/// A response's body; when it was read to its end, its connection goes back to the pool.
pub struct Returning {
    body: Incoming,
    home: Option<Box<Home>>,
    _stream: Option<Arc<Streams>>,
}

impl Returning {
    fn new(body: Incoming, home: Option<Box<Home>>, stream: Option<Arc<Streams>>) -> Returning {
        let mut returning = Returning { body, home, _stream: stream };
        returning.return_at_end();
        returning
    }

    fn return_at_end(&mut self) {
        if self.body.is_end_stream()
            && let Some(home) = self.home.take()
        {
            home.pool.give_back(home.key, home.sender);
        }
    }
}

impl Body for Returning {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        match &frame {
            Some(Err(_)) => self.home = None,
            Some(Ok(_)) => self.return_at_end(),
            None => {
                if let Some(home) = self.home.take() {
                    home.pool.give_back(home.key, home.sender);
                }
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
