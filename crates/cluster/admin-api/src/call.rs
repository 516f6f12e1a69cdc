//! The caller's side: sends a request, and reads the answer up to its outcome.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use client::{ApiError, JsonApi};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use http_body_util::BodyExt as _;
use kube::client::Body;
use serde_json::Value;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use crate::event::{Event, HEARTBEAT_INTERVAL, Stream};
use crate::request::Request;

const SILENCE_MAX: Duration = HEARTBEAT_INTERVAL.saturating_mul(6);
const EVENT_BYTES_MAX: usize = 16 << 20;

type Pieces = BoxStream<'static, std::io::Result<Bytes>>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "this server does not take the command through its API: it runs an earlier release, or is not Isopod. \
             Upgrade it, or run the command on the server with sudo"
    )]
    Unsupported,
    #[error("this command needs an administrator's kubeconfig: {0}")]
    Forbidden(String),
    #[error(transparent)]
    Api(ApiError),
    #[error("server {server}: {message}")]
    Failed { server: String, message: String },
    #[error("the server's answer broke off: {0}")]
    Incomplete(String),
    #[error(
        "the server's answer broke off, so the outcome is not known: {0}. Unless the server has stopped, it carries on, \
             and isopod logs shows the outcome"
    )]
    OutcomeUnknown(String),
}

/// A request that a server has begun to work on.
pub struct Call {
    server: String,
    is_change: bool,
    lines: FramedRead<StreamReader<Pieces, Bytes>, LinesCodec>,
}

impl Call {
    pub async fn start(client: &kube::Client, request: &Request) -> Result<Call, Error> {
        let post = http::Request::post(request.to_uri()).body(Body::empty());
        let post = post.map_err(|error| Error::Api(kube::Error::HttpError(error).into()))?;
        let response = JsonApi::new(client.clone()).send(post).await.map_err(|error| match error {
            ApiError::Refused { code: 404 | 405, .. } => Error::Unsupported,
            ApiError::Refused { code: 403, message } => Error::Forbidden(message),
            error => Error::Api(error),
        })?;

        let pieces = response.into_body().into_data_stream().map_err(std::io::Error::other);
        Call::read(Box::pin(pieces), request).await
    }

    pub(crate) async fn read(pieces: Pieces, request: &Request) -> Result<Call, Error> {
        let lines =
            FramedRead::new(StreamReader::new(pieces), LinesCodec::new_with_max_length(EVENT_BYTES_MAX));
        let mut call = Call { server: String::new(), is_change: request.is_change(), lines };

        match call.next_event().await? {
            Event::Started { server } => Ok(Call { server, ..call }),
            _ => Err(call.broken("it names no server")),
        }
    }

    /// The name of the server that answers.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// Passes the work's output to `print`, and returns its result. If `print` breaks, a request that only reads ends
    /// with `null`; a change is still followed to its outcome.
    pub async fn finish(
        mut self,
        mut print: impl FnMut(Stream, &str) -> ControlFlow<()>,
    ) -> Result<Value, Error> {
        loop {
            match self.next_event().await? {
                Event::Output { stream, text } => {
                    let flow = print(stream, &text);
                    if flow.is_break() && !self.is_change {
                        return Ok(Value::Null);
                    }
                }
                Event::Succeeded { result } => return Ok(result),
                Event::Failed { message } => return Err(Error::Failed { server: self.server, message }),
                Event::Started { .. } | Event::Heartbeat => {}
            }
        }
    }

    async fn next_event(&mut self) -> Result<Event, Error> {
        match tokio::time::timeout(SILENCE_MAX, self.lines.next()).await {
            Ok(Some(Ok(line))) => serde_json::from_str(&line).map_err(|error| self.broken(error)),
            Ok(Some(Err(error))) => Err(self.broken(error)),
            Ok(None) => Err(self.broken("the connection was closed")),
            Err(_) => Err(self.broken(format!("nothing came for {} s", SILENCE_MAX.as_secs()))),
        }
    }

    fn broken(&self, why: impl ToString) -> Error {
        if self.is_change {
            Error::OutcomeUnknown(why.to_string())
        } else {
            Error::Incomplete(why.to_string())
        }
    }
}
