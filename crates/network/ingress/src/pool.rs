//! A pool of idle connections to endpoints.

use std::collections::HashMap;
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
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use crate::limits::{self, HEADER_BYTES_MAX, HEADERS_MAX};
use crate::upload::Upload;

/// Idle connections kept to one endpoint.
const IDLE_MAX: usize = 128;
/// The idle timeout; many servers close connections that are idle for longer.
const IDLE_FOR: Duration = Duration::from_secs(30);
const CONNECT_WITHIN: Duration = Duration::from_secs(5);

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
    idle: Mutex<HashMap<SocketAddr, Vec<(Sender1, Instant)>>>,
    shared: Mutex<HashMap<SocketAddr, Vec<Shared>>>,
    pub tasks: TaskTracker,
}

/// Why there is no response.
pub enum Failure {
    /// Nothing was sent; the request is intact.
    Unsent(Box<Request<Outgoing>>, io::Error),
    Broken(hyper::Error),
}

impl Pool {
    /// Drops expired connections, and those to removed endpoints.
    pub fn prune(&self, wanted: impl Fn(&SocketAddr) -> bool) {
        self.idle.lock().retain(|address, idle| {
            idle.retain(|(sender, since)| !sender.is_closed() && since.elapsed() < IDLE_FOR);
            wanted(address) && !idle.is_empty()
        });
        self.shared.lock().retain(|address, all| {
            let mut first = true;
            all.retain(|(sender, streams)| {
                !sender.is_closed() && (std::mem::take(&mut first) || Arc::strong_count(streams) > 1)
            });
            wanted(address) && !all.is_empty()
        });
    }

    pub async fn send(
        self: &Arc<Pool>,
        address: SocketAddr,
        is_http2: bool,
        request: Request<Outgoing>,
    ) -> Result<Response<Returning>, Failure> {
        if is_http2 {
            Box::pin(self.send2(address, request)).await
        } else {
            self.send1(address, request).await
        }
    }

    async fn send1(
        self: &Arc<Pool>,
        address: SocketAddr,
        mut request: Request<Outgoing>,
    ) -> Result<Response<Returning>, Failure> {
        loop {
            let (mut sender, reused) = match self.take(address).await {
                Some(sender) => (sender, true),
                None => match Box::pin(self.connect1(address)).await {
                    Ok(sender) => (sender, false),
                    Err(error) => return Err(Failure::Unsent(Box::new(request), error)),
                },
            };
            match sender.try_send_request(request).await {
                Ok(response) => {
                    let home = Some((self.clone(), address, sender));
                    return Ok(response.map(|body| Returning::new(body, home, None)));
                }
                Err(mut error) => match error.take_message() {
                    // It was closed while idle.
                    Some(unsent) if reused => request = unsent,
                    Some(unsent) => {
                        let error = io::Error::other(error.into_error());
                        return Err(Failure::Unsent(Box::new(unsent), error));
                    }
                    None => return Err(Failure::Broken(error.into_error())),
                },
            }
        }
    }

    async fn take(&self, address: SocketAddr) -> Option<Sender1> {
        loop {
            let (mut sender, since) = self.idle.lock().get_mut(&address)?.pop()?;
            if since.elapsed() < IDLE_FOR && sender.ready().await.is_ok() {
                return Some(sender);
            }
        }
    }

    fn give_back(&self, address: SocketAddr, sender: Sender1) {
        if sender.is_closed() {
            return;
        }
        let mut idle = self.idle.lock();
        let idle = idle.entry(address).or_default();
        if idle.len() < IDLE_MAX {
            idle.push((sender, Instant::now()));
        }
    }

    async fn connect1(&self, address: SocketAddr) -> io::Result<Sender1> {
        let stream = connect(address).await?;
        let (sender, connection) = http1::Builder::new()
            .max_headers(HEADERS_MAX)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(io::Error::other)?;
        self.tasks.spawn(async move {
            let _ = connection.with_upgrades().await;
        });
        Ok(sender)
    }

    async fn send2(
        self: &Arc<Pool>,
        address: SocketAddr,
        request: Request<Outgoing>,
    ) -> Result<Response<Returning>, Failure> {
        let has_room = |(sender, streams): &&Shared| {
            !sender.is_closed() && Arc::strong_count(streams) <= streams.limit.load(Ordering::Relaxed)
        };
        let shared = self.shared.lock().get(&address).and_then(|all| all.iter().find(has_room).cloned());
        let (mut sender, stream) = match shared {
            Some(sender) => sender,
            None => match self.connect2(address).await {
                Ok(sender) => sender,
                Err(error) => return Err(Failure::Unsent(Box::new(request), error)),
            },
        };
        match sender.try_send_request(request).await {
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

    async fn connect2(&self, address: SocketAddr) -> io::Result<Shared> {
        let stream = connect(address).await?;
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
        self.shared.lock().entry(address).or_default().push(shared.clone());
        Ok(shared)
    }
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = timeout(CONNECT_WITHIN, TcpStream::connect(address)).await.map_err(io::Error::from)??;
    if limits::is_one_too_many(&stream) {
        return Err(io::Error::other("too many open files"));
    }
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A response's body; when it was read to its end, its connection goes back to the pool.
pub struct Returning {
    body: Incoming,
    home: Option<(Arc<Pool>, SocketAddr, Sender1)>,
    _stream: Option<Arc<Streams>>,
}

impl Returning {
    fn new(
        body: Incoming,
        home: Option<(Arc<Pool>, SocketAddr, Sender1)>,
        stream: Option<Arc<Streams>>,
    ) -> Returning {
        let mut returning = Returning { body, home, _stream: stream };
        returning.return_at_end();
        returning
    }

    fn return_at_end(&mut self) {
        if self.body.is_end_stream()
            && let Some((pool, address, sender)) = self.home.take()
        {
            pool.give_back(address, sender);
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
                if let Some((pool, address, sender)) = self.home.take() {
                    pool.give_back(address, sender);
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
