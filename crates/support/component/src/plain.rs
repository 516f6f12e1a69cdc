//! Health and metrics over plain HTTP, for addresses that only the machine, the cluster or a load balancer reaches.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use http::{HeaderValue, Method, Response, StatusCode, header};
use http_body_util::Full;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use transport::accept::{Connections, Listener};
use transport::http1;

const CONNECTIONS_MAX: usize = 32;
/// Covers request and response, so that a slow client cannot block others.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Answer {
    pub status: u16,
    pub content_type: &'static str,
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

impl Answer {
    pub fn text(status: u16, body: impl Into<String>) -> Answer {
        Answer { status, content_type: "text/plain; charset=utf-8", headers: vec![], body: body.into() }
    }

    /// Metrics in Prometheus' text form.
    pub fn metrics(body: String) -> Answer {
        Answer { content_type: metrics::Page::TEXT, ..Answer::text(200, body) }
    }

    fn response(self, accept: Option<&HeaderValue>) -> Response<Full<Bytes>> {
        let (content_type, body) = if self.content_type == metrics::Page::TEXT {
            let page = metrics::Page::new(&self.body, accept);
            (page.content_type, page.body)
        } else {
            (self.content_type, self.body.into_bytes())
        };

        let mut response = Response::new(Full::new(body.into()));
        *response.status_mut() =
            StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        for (name, value) in self.headers {
            if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
                headers.insert(name, value);
            }
        }
        response
    }
}

/// Answers a `GET` of a path.
pub type Handler = Arc<dyn Fn(&str) -> Answer + Send + Sync>;

pub async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    transport::socket::listen(address)
        .and_then(TcpListener::from_std)
        .map_err(|e| io::Error::new(e.kind(), format!("listening on {address}: {e}")))
}

/// Serves until `shutdown`.
pub async fn serve(
    listener: impl Listener<Stream = TcpStream>,
    handler: Handler,
    shutdown: CancellationToken,
) {
    let serve = |stream| answer(stream, handler.clone()).boxed();
    let name = "a port for health or metrics";
    Connections::new(CONNECTIONS_MAX).serve(listener, name, &shutdown, Duration::ZERO, serve).await;
}

async fn answer(stream: TcpStream, handler: Handler) {
    let mut options = http1::options();
    // Scripts read until the connection ends.
    options.keep_alive(false);

    let serving = http1::serve(stream, options, move |request| {
        let answer = match *request.method() {
            Method::GET | Method::HEAD => handler(request.uri().path()),
            _ => Answer::text(405, "method not allowed\n"),
        };
        std::future::ready(answer.response(request.headers().get(header::ACCEPT)))
    });
    let _ = tokio::time::timeout(REQUEST_TIMEOUT, serving).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_path_is_answered_and_the_connection_ends() {
        let listener = bind(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
        let address = listener.local_addr().unwrap();
        let handler: Handler = Arc::new(|path| match path {
            "/metrics" => Answer::metrics("up 1\n".into()),
            _ => Answer::text(404, "no\n"),
        });
        let shutdown = CancellationToken::new();
        let server = tokio::spawn(serve(listener, handler, shutdown.clone()));
        for (request, status, body) in [
            ("GET /metrics?x=1", "200 OK", "\r\n\r\nup 1\n"),
            ("HEAD /metrics", "200 OK", "content-length: 5"),
            ("GET /other", "404 Not Found", "\r\n\r\nno\n"),
            ("POST /metrics", "405 Method Not Allowed", "method not allowed\n"),
        ] {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(format!("{request} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes()).await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{request}: {answer}");
            assert!(answer.contains(body), "{request}: {answer}");
        }
        shutdown.cancel();
        server.await.unwrap();
    }
}
