//! Serves HTTP/1 on one connection.

use std::convert::Infallible;
use std::error::Error;

use futures::FutureExt;
use futures::future::BoxFuture;
use http_body::Body;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};

/// The size of a request's head that upstream's servers accept: 1 MiB, and the slack that Go adds.
pub const HEADER_BYTES_MAX: u32 = (1 << 20) + 4096;
/// hyper's map of headers panics beyond 24,576 entries, and proxies add a few.
const HEADERS_MAX: usize = 24_000;

/// hyper's defaults, which give a client 30 seconds for a request's head.
pub fn options() -> Builder {
    let mut options = Builder::new();
    options.timer(TokioTimer::new());
    options
}

/// As [`options`], with room for as many headers as upstream accepts. Each group of a user may take one.
///
/// hyper reserves that room for each request, but touches only the memory that the request's headers fill.
pub fn options_for_long_headers() -> Builder {
    let mut options = options();
    options
        .max_headers(HEADERS_MAX)
        .max_header_size(HEADER_BYTES_MAX as usize)
        .max_buf_size(HEADER_BYTES_MAX as usize);
    options
}

/// Answers requests until the connection ends or is upgraded.
pub fn serve<S, F, B>(
    stream: S,
    options: Builder,
    answer: impl Fn(Request<Incoming>) -> F + Send + 'static,
) -> BoxFuture<'static, ()>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    serve_until(stream, options, std::future::pending(), answer)
}

/// As [`serve`]. Once `leaving` is ready, the response that is under way is the last.
pub fn serve_until<S, F, B>(
    stream: S,
    options: Builder,
    leaving: impl Future<Output = ()> + Send + 'static,
    answer: impl Fn(Request<Incoming>) -> F + Send + 'static,
) -> BoxFuture<'static, ()>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let service = service_fn(move |request| answer(request).map(Ok::<_, Infallible>));
    let mut connection = Box::pin(options.serve_connection(TokioIo::new(stream), service).with_upgrades());
    let mut leaving = Box::pin(leaving.fuse());

    Box::pin(std::future::poll_fn(move |context| {
        if leaving.poll_unpin(context).is_ready() {
            connection.as_mut().graceful_shutdown();
        }
        connection.poll_unpin(context).map(|ended| {
            if let Err(error) = ended {
                tracing::debug!(%error, "a connection ended");
            }
        })
    }))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::Full;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// The response to a request with `count` headers of different names, whose values have `length` bytes.
    async fn response_to(count: usize, length: usize) -> String {
        let (mut client, stream) = tokio::io::duplex(4 << 20);
        let headers: String = (0..count).map(|n| format!("h{n}: {}\r\n", "v".repeat(length))).collect();
        client.write_all(format!("GET / HTTP/1.0\r\n{headers}\r\n").as_bytes()).await.unwrap();

        serve(stream, options_for_long_headers(), |request: Request<Incoming>| {
            std::future::ready(Response::new(Full::new(Bytes::from(request.headers().len().to_string()))))
        })
        .await;

        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn a_mebibyte_of_headers_is_accepted_and_more_is_refused() {
        for (count, length) in [(1, 1 << 20), (1000, 1000), (HEADERS_MAX, 30)] {
            let response = response_to(count, length).await;
            assert!(response.ends_with(&format!("\r\n\r\n{count}")), "{response}");
        }
        for (count, length) in [(1100, 1000), (HEADERS_MAX + 1, 1)] {
            let response = response_to(count, length).await;
            assert!(response.contains(" 431 "), "{response}");
        }
    }

    #[tokio::test]
    async fn a_server_that_leaves_finishes_its_response_and_then_closes() {
        let (mut client, stream) = tokio::io::duplex(4096);
        client.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
        let leaving = tokio_util::sync::CancellationToken::new();

        serve_until(stream, options(), leaving.clone().cancelled_owned(), move |_| {
            leaving.cancel();
            tokio::task::yield_now().map(|()| Response::new(Full::new(Bytes::from("last"))))
        })
        .await;

        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("last"), "{response}");
    }
}
