//! Sends the requests to one server over as few HTTP/2 connections as its limit of streams allows.
//!
//! No request waits for another to end: when all connections are full, one more is opened. A request takes the oldest
//! connection that has room, so that the newer ones fall idle and close.

mod activity;
mod body;
mod connection;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, WeakShared};
use http::header::{CONNECTION, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::{Method, Request, Response, Uri};
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::body::ResponseBody;
use self::connection::{Connection, Failure, Slot};
use crate::url::is_https;
use crate::{Addresses, Body, Client, Config, Error, Reuse};

/// How long a server that has chosen HTTP/1.1 is not offered HTTP/2 again.
const HTTP1_REMEMBERED_FOR: Duration = Duration::from_secs(600);
/// How often a request is sent at most, while the server declares that it has not processed it.
const ATTEMPTS_MAX: u32 = 6;
/// The delays before those attempts, except for the first repetition, which follows at once.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1)).with_jitter(1.0);

/// Opens a connection. The result is `None` if the server has chosen HTTP/1.1.
type Dial = BoxFuture<'static, Result<Option<Arc<Connection>>, Arc<Error>>>;

/// An HTTP client that prefers HTTP/2 for one server. Its clones share their connections. After the last clone has
/// been dropped, each connection closes with its last response.
///
/// It uses HTTP/1.1, as [`Client`] does, for upgrades, streamed uploads, `http` URLs and servers without HTTP/2.
#[derive(Clone)]
pub struct Multiplexer {
    http1: Client,
    server: Arc<Uri>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// Oldest first.
    connections: Vec<Arc<Connection>>,
    /// The dial that is under way. It is cancelled when no request waits for it any more.
    dial: Option<WeakShared<Dial>>,
    http1_until: Option<Instant>,
}

impl Multiplexer {
    /// `server` is any URL of the server.
    pub fn new(config: Config, server: Uri) -> Multiplexer {
        Multiplexer { http1: Client::new(config), server: Arc::new(server), state: Arc::default() }
    }

    /// A client of the same type that speaks only HTTP/1.1.
    pub fn without_http2(config: Config) -> Multiplexer {
        // No request is for the server of a relative URL.
        Multiplexer::new(config, Uri::default())
    }

    /// Sends a request that has an absolute URL, and returns the head of the response. Dropping the future, or a
    /// response that is still arriving, cancels only this request.
    ///
    /// A request is sent again if the server has not processed it. After a connection has broken, [`Reuse`] decides.
    pub async fn send(&self, request: Request<Body>) -> Result<Response<ResponseBody>, Error> {
        let (head, body) = request.into_parts();
        if let Body::Whole(bytes) = &body
            && self.suits_http2(&head)
            && let Some(response) = self.send_http2(&head, bytes).await?
        {
            return Ok(response);
        }

        // This future is large, and would otherwise be part of every request's.
        let response = Box::pin(self.http1.send(Request::from_parts(head, body))).await?;
        Ok(response.map(ResponseBody::http1))
    }

    fn suits_http2(&self, head: &Parts) -> bool {
        let is_for_server = is_https(&self.server)
            && head.uri.scheme() == self.server.scheme()
            && head.uri.authority() == self.server.authority()
            && head.extensions.get::<Addresses>().is_none();
        let has_user = head.uri.authority().is_some_and(|authority| authority.as_str().contains('@'));
        let is_about_connection = head.method == Method::CONNECT
            || [CONNECTION, HOST, TE, TRANSFER_ENCODING, UPGRADE]
                .iter()
                .any(|name| head.headers.contains_key(name))
            || ["keep-alive", "proxy-connection"].iter().any(|name| head.headers.contains_key(*name));

        is_for_server && !has_user && !is_about_connection && self.http1.config.reuse != Reuse::Never
    }

    /// Returns `None` if the server speaks only HTTP/1.1.
    async fn send_http2(&self, head: &Parts, body: &Bytes) -> Result<Option<Response<ResponseBody>>, Error> {
        let mut may_repeat = head.method.is_safe() || self.http1.config.reuse == Reuse::RepeatingAll;
        let mut attempts = 0;
        loop {
            let Some(slot) = self.slot().await? else { return Ok(None) };
            attempts += 1;
            let error = match slot.send(head, body.clone()).await {
                Ok(response) => return Ok(Some(response)),
                Err((Failure::Unprocessed, error)) if attempts < ATTEMPTS_MAX => error,
                Err((Failure::ConnectionLost, error)) if std::mem::take(&mut may_repeat) => error,
                Err((_, error)) => return Err(Error::of_http2(error)),
            };

            tracing::debug!(server = %self.server, %error, "an HTTP/2 request failed; sending it again");
            if attempts > 1 {
                tokio::time::sleep(RETRY.after(attempts - 1)).await;
            }
        }
    }

    /// Reserves a stream, on a new connection if necessary. Returns `None` if the server speaks only HTTP/1.1.
    async fn slot(&self) -> Result<Option<Slot>, Error> {
        loop {
            let dial = {
                let (mut state, now) = (self.state.lock(), Instant::now());
                state.connections.retain(|connection| !connection.is_retired());
                let mut responsive =
                    state.connections.iter().filter(|connection| !connection.is_stalled(now));
                if let Some(slot) = responsive.find_map(|connection| connection.reserve()) {
                    return Ok(Some(slot));
                }
                if state.http1_until.is_some_and(|until| now < until) {
                    return Ok(None);
                }
                self.join_dial(&mut state)
            };

            // Even a connection that has closed at once is used, so that it counts as a failed attempt.
            let Some(connection) = dial.await.map_err(|error| error.duplicate())? else { return Ok(None) };
            if let Some(slot) = connection.reserve() {
                return Ok(Some(slot));
            }
        }
    }

    /// The dial that is under way, or a new one.
    fn join_dial(&self, state: &mut State) -> Shared<Dial> {
        if let Some(dial) = state.dial.as_ref().and_then(WeakShared::upgrade) {
            return dial;
        }

        let dial = self.clone().dial().boxed().shared();
        state.dial = dial.downgrade();
        dial
    }

    async fn dial(self) -> Result<Option<Arc<Connection>>, Arc<Error>> {
        let outcome = match self.http1.offer_http2(&self.server).await {
            Ok(Some(stream)) => {
                let opening = Connection::open(stream, self.http1.config.timeouts.handshake);
                opening.await.map(|connection| Some(Arc::new(connection)))
            }
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };

        let mut state = self.state.lock();
        state.dial = None;
        match &outcome {
            Ok(Some(connection)) => {
                state.connections.iter().for_each(|older| older.note_new_connection());
                state.connections.push(connection.clone());
            }
            Ok(None) => state.http1_until = Some(Instant::now() + HTTP1_REMEMBERED_FOR),
            Err(_) => {}
        }
        outcome.map_err(Arc::new)
    }
}
