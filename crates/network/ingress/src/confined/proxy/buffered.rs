//! Gives a body of unknown length a `Content-Length` before it is sent on.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Method, Request, Response, Uri, header};
use http_body_util::{BodyExt, Either, Full};
use tokio::time::{Instant, timeout, timeout_at};

use super::Proxy;
use super::answers::Problem;
use super::forward::Sending;
use crate::config::backend::{Backend, Choice};
use crate::config::buffering::{Wait, may_discard_chunks};
use crate::config::failures::Cause;
use crate::confined::download::Body;
use crate::confined::limits::{BUFFERED_WITHIN, TRICKLE_BYTES_MAX, TRICKLES_AFTER};
use crate::confined::pool::Outgoing;
use crate::confined::spool::Spool;
use crate::confined::upload::Upload;

/// A response that ends this soon after its headers is no stream.
const ENDS_WITHIN: Duration = Duration::from_millis(200);
/// How long a supposed stream waits for the backend to name its server.
const NAMED_WITHIN: Duration = Duration::from_secs(1);

impl Proxy {
    pub(super) async fn send_buffered(
        &self,
        mut request: Box<Request<Outgoing>>,
        sending: Sending<'_>,
        wait: Wait,
    ) -> Result<Response<Body>, Problem> {
        let began = Instant::now();
        let host = request.headers().get(header::HOST).cloned();
        let mut stream = None;
        if let Either::Right(upload) = request.body_mut() {
            match self.receive(upload, wait, host, sending).await? {
                None => stream = Some(upload.progress()),
                Some(length) => {
                    let headers = request.headers_mut();
                    headers.remove(header::TRANSFER_ENCODING);
                    headers.remove(header::TRAILER);
                    headers.insert(header::CONTENT_LENGTH, length.into());
                }
            }
        }

        // After a long upload, the addresses that the request began with may be those of other pods.
        let current;
        let mut sending = sending;
        if began.elapsed() >= TRICKLES_AFTER {
            current = self.current_backend(&sending.backend.name).ok_or(Problem::NoEndpoints)?;
            sending = Sending { backend: &current, ..sending };
        }
        let mut response = self.send_as_is(request, None, sending).await?;

        // The server was too busy to answer the question, or the endpoints differ.
        if stream.is_some() && response.status().is_success() && may_discard_chunks(response.headers()) {
            return Err(Problem::LengthRequired);
        }

        // A backend that has finished before the supposed stream has not read it.
        if let Some(progress) =
            stream.filter(|progress| response.status().is_success() && !progress.is_sent())
        {
            let has_ended = response.body_mut().ends_within(ENDS_WITHIN).await;
            if has_ended.map_err(|_| Problem::NoResponse(Cause::Closed))? && !progress.is_sent() {
                return Err(Problem::LengthRequired);
            }
        }
        Ok(response)
    }

    fn current_backend(&self, name: &str) -> Option<Arc<Backend>> {
        let routes = self.tables.routes.load();
        let rules = self.tables.rules.load();
        routes.backends().chain(rules.backends()).find(|backend| backend.name == name).cloned()
    }

    /// Asks the backend which server it is. `OPTIONS *` concerns the server itself, and changes nothing.
    async fn needs_length(&self, host: Option<HeaderValue>, sending: Sending<'_>) -> bool {
        let mut question = Box::new(Request::new(Either::Left(Full::default())));
        *question.method_mut() = Method::OPTIONS;
        *question.uri_mut() = Uri::from_static("*");
        let headers = question.headers_mut();
        headers.insert(header::HOST, host.unwrap_or(HeaderValue::from_static("localhost")));
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));

        // The question must not use up an endpoint's turn.
        let sending = Sending { choice: Choice::Key(0), ..sending };
        let answer = timeout(NAMED_WITHIN, self.send_as_is(question, None, sending)).await;
        matches!(answer, Ok(Ok(response)) if may_discard_chunks(response.headers()))
    }

    /// Reads ahead in `upload`, and returns its length unless it turns out to be a stream.
    async fn receive(
        &self,
        upload: &mut Upload,
        mut wait: Wait,
        host: Option<HeaderValue>,
        sending: Sending<'_>,
    ) -> Result<Option<u64>, Problem> {
        let began = Instant::now();
        let mut spool = Spool::begin();
        let length = loop {
            let may_be_stream = wait == Wait::UnlessTrickling && spool.length() <= TRICKLE_BYTES_MAX;
            let deadline = began + if may_be_stream { TRICKLES_AFTER } else { BUFFERED_WITHIN };
            let data = match timeout_at(deadline, upload.frame()).await {
                Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
                Ok(None) => break Some(spool.length()),
                Err(_) if may_be_stream => {
                    if !self.needs_length(host.clone(), sending).await {
                        break None;
                    }
                    wait = Wait::UntilEnd;
                    continue;
                }
                Ok(Some(Err(_))) | Err(_) => return Err(Problem::BrokenBody),
            };

            spool = spool.append(data).await.map_err(|error| {
                tracing::debug!(%error, "failed to buffer an upload");
                Problem::NoRoom
            })?;
        };

        upload.put_back(spool.replay(), length.is_some());
        Ok(length)
    }
}
