//! Speaks HTTP/1 or HTTP/2 on a client's connection.
//!
//! Most connections are idle, and hyper keeps 16 KiB of buffers for each. A quiet connection of HTTP/1 is therefore taken
//! away from hyper until its client sends more.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use http::{HeaderValue, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::Service;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio_util::sync::CancellationToken;

use crate::config::entry::Entry;
use crate::confined::connections::{Activity, Counted};
use crate::confined::download::Body;
use crate::confined::escaping::Escaping;
use crate::confined::header_timer::HeaderTimer;
use crate::confined::limits::{HEADER_BYTES_MAX, HEADERS_MAX, HEADERS_WITHIN};
use crate::confined::proxy::Proxy;

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// What the requests of one connection share.
pub struct Visitor {
    pub proxy: Arc<Proxy>,
    pub entry: Arc<Entry>,
    pub activity: Weak<Activity>,
    pub shutdown: CancellationToken,
    /// Asks for a graceful shutdown. This wakes nobody: the task that sets it has to poll [`Visitor::serve`] again.
    pub is_closing: AtomicBool,
}

/// How a connection has ended.
#[derive(PartialEq)]
pub enum End {
    /// The client may not have read the last response yet.
    Orderly,
    Broken,
}

impl End {
    fn of(outcome: hyper::Result<()>) -> End {
        // hyper answers what it cannot parse with a response of its own, such as 431.
        if outcome.err().is_none_or(|error| error.is_parse()) { End::Orderly } else { End::Broken }
    }
}

impl Service<Request<Incoming>> for Visitor {
    type Response = Response<Counted<Body>>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let is_last = request.version() <= Version::HTTP_11 && self.shutdown.is_cancelled();
        let under_way = Activity::begin_request(&self.activity);
        let request = Box::new(request);
        let proxy = self.proxy.clone();
        let entry = self.entry.clone();

        Box::pin(async move {
            let mut response = proxy.handle(request, entry).await;
            if is_last && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            Ok(response.map(|body| Counted::new(body, under_way)))
        })
    }
}

impl Visitor {
    pub async fn serve(&self, mut stream: Escaping) -> End {
        while stream.unread().len() < HTTP2_PREFACE.len() && HTTP2_PREFACE.starts_with(stream.unread()) {
            let reading = poll_fn(|context| self.poll_more(&mut stream, context));
            match reading.await {
                Ok(0) => break,
                Ok(_) => {}
                Err(end) => return end,
            }
        }

        if stream.unread().starts_with(HTTP2_PREFACE) {
            Box::pin(self.serve_http2(stream)).await
        } else {
            self.serve_http1(stream).await
        }
    }

    fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    /// Waits for the client's next bytes. On shutdown it returns 0, as at their end, so that hyper closes the connection.
    fn poll_more(&self, stream: &mut Escaping, context: &mut Context<'_>) -> Poll<Result<usize, End>> {
        if self.is_closing() {
            return Poll::Ready(Ok(0));
        }
        stream.poll_read_ahead(context).map_err(|_| End::Broken)
    }

    async fn serve_http2(&self, stream: Escaping) -> End {
        let mut connection = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .adaptive_window(true)
            .max_header_list_size(HEADER_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), self);

        let mut is_closing = false;
        poll_fn(|context| {
            if self.is_closing() && !std::mem::replace(&mut is_closing, true) {
                Pin::new(&mut connection).graceful_shutdown();
            }
            Pin::new(&mut connection).poll(context).map(End::of)
        })
        .await
    }

    async fn serve_http1(&self, mut stream: Escaping) -> End {
        let timer = HeaderTimer::default();
        loop {
            stream = match Box::pin(self.serve_until_quiet(stream, &timer)).await {
                Ok(stream) => stream,
                Err(end) => return end,
            };

            let resting = poll_fn(|context| match self.poll_more(&mut stream, context) {
                Poll::Pending => timer.poll_expired(context).map(|()| Err(End::Broken)),
                ready => ready,
            });
            if let Err(end) = resting.await {
                return end;
            }
            timer.carry_over();
        }
    }

    /// Returns the stream when all responses are sent, and the next request's headers are slow to come.
    async fn serve_until_quiet(&self, stream: Escaping, timer: &HeaderTimer) -> Result<Escaping, End> {
        let is_flushed = stream.is_flushed();
        let mut connection = http1::Builder::new()
            .timer(timer.clone())
            .header_read_timeout(HEADERS_WITHIN)
            .max_headers(HEADERS_MAX)
            .max_buf_size(HEADER_BYTES_MAX as usize)
            .preserve_header_case(true)
            .serve_connection(TokioIo::new(stream), self)
            .with_upgrades();

        let mut is_closing = false;
        poll_fn(|context| {
            match Pin::new(&mut connection).poll(context) {
                Poll::Ready(outcome) => Poll::Ready(Err(End::of(outcome))),
                // Only after a poll does hyper know whether a request has begun.
                Poll::Pending if self.is_closing() && !is_closing => {
                    is_closing = true;
                    Pin::new(&mut connection).graceful_shutdown();
                    context.waker().wake_by_ref();
                    Poll::Pending
                }
                Poll::Pending if timer.is_quiet() && is_flushed.load(Ordering::Relaxed) => {
                    Poll::Ready(Ok(()))
                }
                Poll::Pending => Poll::Pending,
            }
        })
        .await?;

        let parts = connection.into_parts().ok_or(End::Broken)?;
        let mut stream = parts.io.into_inner();
        stream.put_back(&parts.read_buf);
        Ok(stream)
    }
}
