//! Lists and the beginnings of watches, of which every node sends dozens after a restart of the server.
//!
//! Seats limit only what is under way, and these requests rarely wait for anything but a core: a level's hundreds of
//! seats would put as many steps ahead of each Lease's renewal. So their steps pass through a narrow [`Gate`], behind
//! everything else that is ready to run, and keep their seats meanwhile.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use http::Response;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::Permit;
use crate::http::Body;
use crate::http::body::ByteStream;

/// A response gives its seats back after this time, so that clients which read slowly cannot keep a level's seats.
const HOLD_MAX: Duration = Duration::from_secs(10);

/// How many steps may be ready to run at once.
const STEPS_MAX: usize = 8;

/// Where the steps of lists and new watches wait for their turn.
#[derive(Clone)]
pub struct Gate(Arc<Semaphore>);

impl Default for Gate {
    fn default() -> Gate {
        Gate(Arc::new(Semaphore::new(STEPS_MAX)))
    }
}

impl Gate {
    /// Waits for earlier steps, and then lets the runtime read its sockets and run the other tasks that are ready. No turn
    /// is kept afterwards, so a step that has to wait for the store or for its client holds up no other.
    pub async fn pass(&self) {
        // A task takes the turn, because a response whose client does not read is not polled, and would keep it.
        let turns = self.0.clone();
        let waiting = tokio::spawn(async move {
            let _turn = turns.acquire().await;
            tokio::task::yield_now().await;
        });
        let _ = AbortOnDropHandle::new(waiting).await;
    }
}

/// Keeps the seats of a streamed response until it has sent the objects that exist: a list to its end, and a watch until
/// it first waits for a change.
pub fn hold_while_sending(response: Response<Body>, permit: Permit, gate: &Gate) -> Response<Body> {
    response.map(|body| match body {
        Body::Stream(pieces) => Body::Stream(holding(pieces, permit, gate)),
        whole => whole,
    })
}

fn holding(mut pieces: ByteStream, seats: impl Send + 'static, gate: &Gate) -> ByteStream {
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
    let rest = stream::unfold((pieces, Some((holder, gate.clone()))), |(mut pieces, holding)| async move {
        if let Some((_, gate)) = &holding {
            gate.pass().await;
            if let Some(piece) = pieces.next().now_or_never() {
                return Some((piece?, (pieces, holding)));
            }
        }

        drop(holding);
        Some((pieces.next().await?, (pieces, None)))
    });
    Box::pin(stream::iter([first]).chain(rest))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use bytes::Bytes;
    use tokio::sync::oneshot;
    use tokio::time::{Instant, timeout};

    use super::*;

    /// A watch that begins with this many pieces, and what completes when its seats are given back.
    fn watch(initial: usize) -> (ByteStream, oneshot::Receiver<()>) {
        let (seats, given_back) = oneshot::channel();
        let pieces = stream::repeat_with(|| Ok(Bytes::from("object"))).take(initial).chain(stream::pending());
        (holding(Box::pin(pieces), seats, &Gate::default()), given_back)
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

    #[tokio::test]
    async fn other_work_comes_before_all_but_a_few_of_many_waiting_steps() {
        let (gate, passed) = (Gate::default(), Arc::new(std::sync::atomic::AtomicUsize::new(0)));
        let mut steps = tokio::task::JoinSet::new();
        for _ in 0..1000 {
            let (gate, passed) = (gate.clone(), passed.clone());
            steps.spawn(async move {
                gate.pass().await;
                passed.fetch_add(1, Ordering::Relaxed);
            });
        }

        // A write waits several times, as for its body and for the store.
        let write = tokio::spawn(async move {
            for _ in 0..3 {
                tokio::task::yield_now().await;
            }
            passed.load(Ordering::Relaxed)
        });
        let ahead = write.await.unwrap();
        assert!(ahead <= 4 * STEPS_MAX, "{ahead} steps came first");
        assert_eq!(steps.join_all().await.len(), 1000);
    }
}
