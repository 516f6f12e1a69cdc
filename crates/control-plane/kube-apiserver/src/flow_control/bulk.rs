//! Lists and the beginnings of watches, of which every node sends dozens after a restart of the server.
//!
//! Seats limit only what is under way, and these requests rarely wait for anything but a core. So each step of theirs
//! first lets everything else run that is ready, such as the renewal of a Lease, and keeps its [`Turn`] meanwhile.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use http::Response;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::Turn;
use crate::http::Body;
use crate::http::body::ByteStream;

/// A response goes on without its turn after this time, so that slow readers cannot keep a level's turns.
const HOLD_MAX: Duration = Duration::from_secs(10);
/// A response also loses its turn if its client takes nothing for this time. A busy server alone must not cause that.
const STALL_MAX: Duration = Duration::from_secs(2);

/// Lets the runtime read its sockets, and run all other tasks that are ready.
pub async fn give_way() {
    tokio::task::yield_now().await;
}

/// Keeps the turn of a streamed response until it has sent the objects that exist: a list to its end, and a watch until
/// it first waits for a change.
pub fn hold_while_sending(response: Response<Body>, turn: Turn) -> Response<Body> {
    response.map(|body| match body {
        Body::Stream(pieces) => Body::Stream(holding(pieces, turn)),
        whole => whole,
    })
}

/// Owns a turn in a task, because a stream whose client does not read is not polled.
struct Holder {
    /// Notified whenever the client has room for another piece.
    progress: Arc<Notify>,
    _task: AbortOnDropHandle<()>,
}

impl Holder {
    fn new(turn: impl Send + 'static) -> Holder {
        let progress = Arc::new(Notify::new());
        let observed = progress.clone();
        let task = tokio::spawn(async move {
            let reading = async { while timeout(STALL_MAX, observed.notified()).await.is_ok() {} };
            let _ = timeout(HOLD_MAX, reading).await;
            drop(turn);
        });
        Holder { progress, _task: AbortOnDropHandle::new(task) }
    }
}

fn holding(mut pieces: ByteStream, turn: impl Send + 'static) -> ByteStream {
    let first = match pieces.next().now_or_never() {
        Some(Some(first)) => first,
        Some(None) => return Box::pin(stream::empty()),
        None => return pieces,
    };

    let rest = stream::unfold((pieces, Some(Holder::new(turn))), |(mut pieces, holder)| async move {
        if let Some(Holder { progress, .. }) = &holder {
            progress.notify_one();
            give_way().await;
            if let Some(piece) = pieces.next().now_or_never() {
                return Some((piece?, (pieces, holder)));
            }
        }

        drop(holder);
        Some((pieces.next().await?, (pieces, None)))
    });
    Box::pin(stream::iter([first]).chain(rest))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::sync::oneshot;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// A watch that begins with this many pieces, and what completes when its turn is given back.
    fn watch(initial: usize) -> (ByteStream, oneshot::Receiver<()>) {
        let (turn, given_back) = oneshot::channel();
        let pieces = stream::repeat_with(|| Ok(Bytes::from("object"))).take(initial).chain(stream::pending());
        (holding(Box::pin(pieces), turn), given_back)
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_keeps_its_turn_until_its_first_objects_are_sent() {
        let (mut pieces, mut given_back) = watch(3);
        for _ in 0..3 {
            assert!(timeout(STALL_MAX / 4, &mut given_back).await.is_err());
            assert!(pieces.next().await.is_some());
        }

        assert!(timeout(Duration::from_secs(1), pieces.next()).await.is_err());
        assert_eq!(given_back.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(watch(0).1.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_loses_its_turn_but_not_its_response() {
        let began = Instant::now();
        let (pieces, given_back) = watch(3);

        assert!(given_back.await.is_err());
        assert_eq!(began.elapsed(), STALL_MAX);
        assert_eq!(pieces.take(3).count().await, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_loses_its_turn_later_and_gets_all_its_objects() {
        let began = Instant::now();
        let (pieces, given_back) = watch(100);
        let reading = tokio::spawn(pieces.take(100).then(|_| sleep(STALL_MAX / 2)).count());

        assert!(given_back.await.is_err());
        assert_eq!(began.elapsed(), HOLD_MAX);
        assert_eq!(reading.await.unwrap(), 100);
    }
}
