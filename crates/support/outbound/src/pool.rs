//! Open connections that wait for another request.
//!
//! hyper-util's pool knows a connection only by its URL. This one also knows its endpoint, which may leave its Service.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::Uri;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use socket2::Socket;
use tokio::time::Instant;

use crate::Addresses;
use crate::body::Boxed;

/// Shorter than the time after which API servers close a connection, so that no request crosses their close.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Past this number, the connection that was used longest ago leaves the pool.
const CONNECTIONS_MAX: usize = 128;

/// Where a request goes.
#[derive(Clone)]
pub(crate) struct Destination {
    pub url: Uri,
    pub addresses: Option<Addresses>,
}

/// A connection. When it is dropped, it closes after the response that is under way.
pub(crate) struct Connection {
    pub sender: SendRequest<Boxed>,
    /// The destination of its first request.
    pub destination: Destination,
    pub peer: Option<SocketAddr>,
    /// For changing the socket's options.
    pub socket: Weak<Socket>,
}

impl Connection {
    fn has_origin(&self, url: &Uri) -> bool {
        let own = &self.destination.url;
        own.scheme() == url.scheme() && own.authority() == url.authority()
    }

    /// The position of its endpoint among the destination's; `None` if it does not lead there.
    fn rank(&self, destination: &Destination) -> Option<usize> {
        if !self.has_origin(&destination.url) {
            return None;
        }
        match &destination.addresses {
            Some(Addresses::Known(endpoints)) => endpoints.iter().position(|one| Some(*one) == self.peer),
            other => (*other == self.destination.addresses).then_some(0),
        }
    }
}

#[derive(Clone, Default)]
pub(crate) struct Pool(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The connections with the times at which they expire, earliest first.
    entries: Vec<(Instant, Connection)>,
    has_expiry_task: bool,
}

impl Pool {
    /// Takes an idle connection: of those to the most preferred endpoint, the one that was used last.
    pub fn take(&self, destination: &Destination) -> Option<Connection> {
        let mut state = self.0.lock();
        state.entries.retain(|(_, connection)| !connection.sender.is_closed());

        let newest_first = state.entries.iter().map(|(_, connection)| connection).enumerate().rev();
        let (index, _) = newest_first
            .filter(|(_, connection)| connection.sender.is_ready())
            .filter_map(|(index, connection)| Some((index, connection.rank(destination)?)))
            .min_by_key(|(_, rank)| *rank)?;
        Some(state.entries.remove(index).1)
    }

    /// Adds a connection, which becomes available once the body of its response has been read.
    pub fn put(&self, connection: Connection) {
        let mut state = self.0.lock();
        if state.entries.len() >= CONNECTIONS_MAX {
            state.entries.remove(0);
        }
        state.entries.push((Instant::now() + IDLE_TIMEOUT, connection));

        if !std::mem::replace(&mut state.has_expiry_task, true) {
            erased::spawn(expire(Arc::downgrade(&self.0)));
        }
    }

    /// Drops the connections to the same endpoint as `broken`, which are most likely broken too.
    pub fn discard_like(&self, broken: &Connection) {
        self.0.lock().entries.retain(|(_, connection)| connection.peer != broken.peer);
    }
}

/// Closes idle connections. It ends with the last one, so an unused pool has no timer.
async fn expire(pool: Weak<Mutex<State>>) {
    while let Some(next) = pool.upgrade().and_then(|state| state.lock().remove_expired()) {
        tokio::time::sleep_until(next).await;
    }
}

impl State {
    /// Returns when the next connection expires.
    fn remove_expired(&mut self) -> Option<Instant> {
        let now = Instant::now();
        self.entries.retain(|(expiry, _)| *expiry > now);
        self.has_expiry_task = !self.entries.is_empty();
        self.entries.first().map(|(expiry, _)| *expiry)
    }
}
