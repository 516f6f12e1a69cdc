//! Lists and the beginnings of watches, of which every node sends dozens after a restart of the server.
//!
//! Seats limit only what is under way, and these requests rarely wait for anything but a core. So each step of theirs
//! first lets everything else run that is ready, such as the renewal of a Lease, and keeps its seats meanwhile.

use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use http::Response;
use tokio_util::task::AbortOnDropHandle;

use super::Permit;
use crate::http::Body;
use crate::http::body::ByteStream;

/// A response gives its seats back after this time, so that clients which read slowly cannot keep a level's seats.
const HOLD_MAX: Duration = Duration::from_secs(10);

/// Lets the runtime read its sockets, and run all other tasks that are ready.
pub async fn give_way() {
    tokio::task::yield_now().await;
}

/// Keeps the seats of a streamed response until it has sent the objects that exist: a list to its end, and a watch until
/// it first waits for a change.
pub fn hold_while_sending(response: Response<Body>, permit: Permit) -> Response<Body> {
    response.map(|body| match body {
        Body::Stream(pieces) => Body::Stream(holding(pieces, permit)),
        whole => whole,
    })
}

fn holding(mut pieces: ByteStream, seats: impl Send + 'static) -> ByteStream {
    let first = match pieces.next().now_or_never() {
        Some(Some(first)) => first,
        Some(None) => return Box::pin(stream::empty()),
        None => return pieces,
    };

    // A task owns the seats, because a stream whose client does not read is not polled.
    let holder = AbortOnDropHandle::new(tokio::spawn(async move {
        tokio::time::sleep(HOLD_MAX).await;
        drop(seats);
    }));
    let rest = stream::unfold((pieces, Some(holder)), |(mut pieces, holder)| async move {
        if holder.is_some() {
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
    use tokio::time::{Instant, timeout};

    use super::*;

    /// A watch that begins with this many pieces, and what completes when its seats are given back.
    fn watch(initial: usize) -> (ByteStream, oneshot::Receiver<()>) {
        let (seats, given_back) = oneshot::channel();
        let pieces = stream::repeat_with(|| Ok(Bytes::from("object"))).take(initial).chain(stream::pending());
        (holding(Box::pin(pieces), seats), given_back)
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_keeps_its_seats_until_its_first_objects_are_sent() {
        let (mut pieces, mut given_back) = watch(3);
        for _ in 0..3 {
            assert!(timeout(Duration::from_secs(1), &mut given_back).await.is_err());
            assert!(pieces.next().await.is_some());
        }

        assert!(timeout(Duration::from_secs(1), pieces.next()).await.is_err());
        assert_eq!(given_back.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(watch(0).1.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_loses_its_seats_but_not_its_response() {
        let began = Instant::now();
        let (pieces, given_back) = watch(3);

        assert!(given_back.await.is_err());
        assert_eq!(began.elapsed(), HOLD_MAX);
        assert_eq!(pieces.take(3).count().await, 3);
    }
}
