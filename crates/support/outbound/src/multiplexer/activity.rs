//! What happens on an HTTP/2 connection, and the pings that find out whether a silent one is dead.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use h2::{Ping, PingPong};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::pool::IDLE_TIMEOUT;

/// How long a connection may be silent before it is pinged, as in client-go. TCP's keepalive finds a dead machine
/// sooner, but not a hung server or one behind a proxy.
pub(super) const PING_AFTER: Duration = Duration::from_secs(30);
/// How long a connection may stay silent after a ping, as in client-go.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a connection may have been silent since an abandoned request, and still get new requests.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(1);

/// The state that a connection's requests share with its task.
pub(super) struct Activity {
    state: Mutex<State>,
    /// Wakes [`Activity::supervise`].
    changed: Notify,
}

struct State {
    streams: usize,
    /// When a stream last ended.
    last_used: Instant,
    last_read: Instant,
    /// When a request was sent that its caller has given up on, if nothing has shown since that requests get through.
    unanswered_since: Option<Instant>,
    /// When a newer connection reached the server, while this one was stalled.
    overtaken_at: Option<Instant>,
    /// Whether the connection takes no more requests, and closes after its last stream.
    is_retired: bool,
}

impl State {
    fn is_stalled(&self, now: Instant) -> bool {
        self.unanswered_since.is_some_and(|since| now >= since + STALLED_AFTER)
    }

    /// When the connection counts as dead, unless more data or the answer to the ping of `pinged_at` arrives.
    fn deadline(&self, pinged_at: Instant) -> Instant {
        let usual = self.last_read.max(pinged_at) + PING_TIMEOUT;
        self.overtaken_at.map_or(usual, |at| usual.min(self.last_read.max(at) + STALLED_AFTER))
    }
}

/// What a connection's task does next.
enum Step {
    Close,
    Ping,
    WaitUntil(Instant),
}

impl Activity {
    pub fn new() -> Activity {
        let now = Instant::now();
        let state = State {
            streams: 0,
            last_used: now,
            last_read: now,
            unanswered_since: None,
            overtaken_at: None,
            is_retired: false,
        };
        Activity { state: Mutex::new(state), changed: Notify::new() }
    }

    /// Counts a new stream, unless there are `limit` already.
    pub fn begin_stream(&self, limit: usize) -> bool {
        let mut state = self.state.lock();
        let has_room = state.streams < limit;
        state.streams += usize::from(has_room);
        has_room
    }

    /// `unanswered_since` is when the request was sent, if it ends without a response or an error.
    pub fn end_stream(&self, unanswered_since: Option<Instant>) {
        let mut state = self.state.lock();
        state.streams -= 1;
        state.last_used = Instant::now();
        if let Some(sent) = unanswered_since.filter(|sent| state.last_read <= *sent) {
            state.unanswered_since = Some(state.unanswered_since.map_or(sent, |since| since.min(sent)));
        }

        if state.is_retired || state.unanswered_since.is_some() {
            self.changed.notify_one();
        }
    }

    pub fn retire(&self) {
        self.state.lock().is_retired = true;
        self.changed.notify_one();
    }

    pub fn is_retired(&self) -> bool {
        self.state.lock().is_retired
    }

    /// Whether a request has timed out on a silent connection. Later requests avoid the connection, while a ping
    /// decides whether its watches are lost too.
    pub fn is_stalled(&self, now: Instant) -> bool {
        self.state.lock().is_stalled(now)
    }

    /// Records that a new connection has reached the server. If this one is stalled, it then gets only a moment to
    /// answer its ping: after an outage, TCP may wait for many seconds before it sends again.
    pub fn note_new_connection(&self) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        if state.is_stalled(now) {
            state.overtaken_at.get_or_insert(now);
            self.changed.notify_one();
        }
    }

    /// Returns when the connection should be closed, because it is unused or dead.
    pub async fn supervise(&self, mut pings: PingPong) {
        loop {
            match self.next_step() {
                Step::Close => return,
                Step::Ping if self.answers(&mut pings).await => {}
                Step::Ping => return tracing::debug!("an HTTP/2 connection answers no ping; closing it"),
                Step::WaitUntil(time) => drop(timeout_at(time, self.changed.notified()).await),
            }
        }
    }

    fn next_step(&self) -> Step {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let expiry = (state.streams == 0).then(|| state.last_used + IDLE_TIMEOUT);
        if expiry.is_some_and(|expiry| state.is_retired || now >= expiry) {
            state.is_retired = true;
            return Step::Close;
        }

        let ping_at = state.last_read + PING_AFTER;
        match state.unanswered_since.is_some() || now >= ping_at {
            true => Step::Ping,
            false => Step::WaitUntil(expiry.map_or(ping_at, |expiry| expiry.min(ping_at))),
        }
    }

    /// Sends a ping. Any data extends the time for its answer, which on a slow link waits behind a large response.
    async fn answers(&self, pings: &mut PingPong) -> bool {
        let mut pong = pin!(pings.ping(Ping::opaque()));
        let pinged_at = Instant::now();
        loop {
            let deadline = self.state.lock().deadline(pinged_at);
            tokio::select! {
                biased;
                outcome = &mut pong => {
                    let mut state = self.state.lock();
                    (state.unanswered_since, state.overtaken_at) = (None, None);
                    return outcome.is_ok();
                }
                _ = timeout_at(deadline, self.changed.notified()) => {}
            }

            if Instant::now() >= self.state.lock().deadline(pinged_at) {
                return false;
            }
        }
    }
}

/// A stream that records in an [`Activity`] when data arrives.
pub(super) struct Observed<S> {
    pub stream: S,
    pub activity: Arc<Activity>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Observed<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;

        let (mut state, now) = (self.activity.state.lock(), Instant::now());
        state.last_read = now;
        // After an outage, each direction recovers by its own timer. Only a ping's answer proves that both work.
        if !state.is_stalled(now) {
            state.unanswered_since = None;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Observed<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
