//! The responses that the proxy makes itself.

use std::io::ErrorKind;

use http::header::{self, HeaderMap, HeaderValue};
use http::{Response, StatusCode};

use crate::config::allowance::Exhausted;
use crate::config::failures::{Cause, PROXY_STATUS};
use crate::config::snippet::Reply;
use crate::confined::download::Body;

pub fn answer(status: StatusCode, text: impl Into<String>) -> Response<Body> {
    let mut response = Response::new(Body::of(text.into() + "\n"));
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    if status.is_client_error() || status.is_server_error() {
        response.headers_mut().insert(PROXY_STATUS, HeaderValue::from_static("isopod"));
    }
    response
}

pub fn not_found() -> Response<Body> {
    answer(StatusCode::NOT_FOUND, "404 page not found")
}

pub fn redirect(status: StatusCode, location: &str) -> Response<Body> {
    let Ok(location) = HeaderValue::from_bytes(location.as_bytes()) else {
        return answer(StatusCode::BAD_REQUEST, "the request cannot be redirected");
    };
    let mut response = answer(status, "go to the address in Location");
    response.headers_mut().insert(header::LOCATION, location);
    response
}

/// The response that a snippet asks for.
pub fn reply(reply: Reply) -> Response<Body> {
    match reply {
        Reply::Redirect(status, location) => redirect(status, &location),
        Reply::Text(StatusCode::NO_CONTENT, _) => no_content(HeaderMap::new()),
        Reply::Text(status, text) => answer(status, "").map(|_| Body::of(text)),
    }
}

pub fn exhausted() -> Response<Body> {
    reply(Exhausted.into())
}

pub fn no_content(headers: HeaderMap) -> Response<Body> {
    let mut response = Response::new(Body::of(""));
    *response.status_mut() = StatusCode::NO_CONTENT;
    *response.headers_mut() = headers;
    response
}

/// Why a service gave no response.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Problem {
    NoEndpoints,
    NoResponse(Cause),
    ConnectTimedOut,
    HandshakeTimedOut,
    TimedOut,
    /// The client's body is malformed or ends too early.
    BrokenBody,
    TooLarge,
    /// A body of unknown length cannot be buffered.
    NoRoom,
    /// An external name leads where the proxy may not go.
    Forbidden {
        is_node: bool,
    },
    Loop,
}

impl Problem {
    /// `None` if the client is at fault, or the objects show what is wrong.
    pub fn cause(self) -> Option<Cause> {
        match self {
            Problem::NoResponse(cause) => Some(cause),
            Problem::ConnectTimedOut => Some(Cause::Unreachable),
            Problem::HandshakeTimedOut => Some(Cause::Tls),
            Problem::NoRoom => Some(Cause::NoRoom),
            Problem::TimedOut => Some(Cause::Silent),
            Problem::Forbidden { .. } => Some(Cause::ForbiddenAddress),
            Problem::NoEndpoints | Problem::BrokenBody | Problem::TooLarge | Problem::Loop => None,
        }
    }

    /// For a connection that could not be opened.
    pub fn of_connecting(error: &std::io::Error, uses_tls: bool) -> Problem {
        let tls_error = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        Problem::NoResponse(match (error.kind(), tls_error) {
            (_, Some(rustls::Error::InvalidMessage(_))) => Cause::NotTls,
            (_, Some(_)) => Cause::Tls,
            // Of the timeouts, only that of the handshake has a message.
            (ErrorKind::TimedOut, _) if error.get_ref().is_some() => return Problem::HandshakeTimedOut,
            (ErrorKind::TimedOut, _) => return Problem::ConnectTimedOut,
            (ErrorKind::ConnectionRefused, _) => Cause::Refused,
            (ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset, _) if uses_tls => Cause::Tls,
            (ErrorKind::Other | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset, _) => Cause::Closed,
            _ => Cause::Unreachable,
        })
    }

    pub fn response(self) -> Response<Body> {
        let (status, text) = match self {
            Problem::NoEndpoints => (StatusCode::SERVICE_UNAVAILABLE, "the service has no endpoints"),
            Problem::NoResponse(_) => (StatusCode::BAD_GATEWAY, "the service does not respond"),
            Problem::ConnectTimedOut | Problem::HandshakeTimedOut | Problem::TimedOut => {
                (StatusCode::GATEWAY_TIMEOUT, "the service does not respond in time")
            }
            Problem::BrokenBody => (StatusCode::BAD_REQUEST, "the request's body is incomplete"),
            Problem::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "the request's body is too large"),
            Problem::NoRoom => (
                StatusCode::INSUFFICIENT_STORAGE,
                "no room to buffer the upload: send Content-Length, or turn proxy-request-buffering off",
            ),
            Problem::Forbidden { .. } => (
                StatusCode::SERVICE_UNAVAILABLE,
                "the service's address is not in the IngressClass's external-ranges",
            ),
            Problem::Loop => (StatusCode::LOOP_DETECTED, "the service's name leads back to the proxy"),
        };

        let mut response = answer(status, text);
        if let Some(cause) = self.cause()
            && let Ok(value) =
                HeaderValue::from_bytes(format!("isopod; details=\"{}\"", cause.reason()).as_bytes())
        {
            response.headers_mut().insert(PROXY_STATUS, value);
        }
        response
    }
}

/// Makes a browser open a connection for the request's host.
pub fn misdirected() -> Response<Body> {
    answer(StatusCode::MISDIRECTED_REQUEST, "the connection is for another host")
}
