//! Responses, and the headers that all of them carry.

use std::io;

use bytes::Bytes;
use client::ApiError;
use futures::{Stream, TryStreamExt as _};
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};

pub type Reply = Response<UnsyncBoxBody<Bytes, io::Error>>;

/// Nothing from elsewhere, nothing inline, and no way to turn text into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// What the page shows instead of an answer.
#[derive(Debug)]
pub struct Failure {
    pub code: StatusCode,
    pub message: String,
}

impl Failure {
    pub fn new(code: StatusCode, message: impl ToString) -> Failure {
        Failure { code, message: message.to_string() }
    }

    /// An answer of the API server. 401 is kept for the console's own session.
    pub fn of_cluster(code: u16, message: impl ToString) -> Failure {
        let code = StatusCode::from_u16(code).ok();
        let code = code.filter(|code| code.is_client_error() && *code != StatusCode::UNAUTHORIZED);
        Failure::new(code.unwrap_or(StatusCode::BAD_GATEWAY), message)
    }

    pub fn reply(self) -> Reply {
        let mut reply = value(&json!({"message": self.message}));
        *reply.status_mut() = self.code;
        reply
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Failure {
        match &error {
            ApiError::Refused { code, message } => Failure::of_cluster(*code, message),
            ApiError::Request(cause) if matches!(**cause, kube::Error::BuildRequest(_)) => {
                Failure::new(StatusCode::BAD_REQUEST, error)
            }
            _ => Failure::new(StatusCode::BAD_GATEWAY, error),
        }
    }
}

impl From<kube::Error> for Failure {
    fn from(error: kube::Error) -> Failure {
        ApiError::from(error).into()
    }
}

pub fn whole(content_type: &'static str, body: impl Into<Bytes>) -> Reply {
    with_headers(content_type, Full::new(body.into()).map_err(|never| match never {}).boxed_unsync())
}

pub fn value(value: &Value) -> Reply {
    whole("application/json", value.to_string())
}

pub fn stream(pieces: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Reply {
    with_headers("text/plain; charset=utf-8", StreamBody::new(pieces.map_ok(Frame::data)).boxed_unsync())
}

fn with_headers(content_type: &'static str, body: UnsyncBoxBody<Bytes, io::Error>) -> Reply {
    let mut reply = Response::new(body);
    for (name, value) in [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::CACHE_CONTROL, "no-store"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
        (header::HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    ] {
        reply.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    reply
}
