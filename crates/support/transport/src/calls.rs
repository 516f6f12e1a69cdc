//! Runs the calls of an HTTP/2 connection on the connection's own task.
//!
//! Most calls are a few microseconds of work; a task of its own for each would cost as much again, in spawning it and
//! in waking it from the log's thread. Responses that complete together are also written to the socket together.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;

/// The queue of calls that the connection has started.
#[derive(Clone, Default)]
pub struct CallQueue(Arc<Mutex<Vec<BoxFuture<'static, ()>>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for CallQueue {
    fn execute(&self, call: F) {
        self.0.lock().push(Box::pin(call));
    }
}

/// A connection together with its calls. Ends with the connection, and drops the calls that are then left.
pub struct WithCalls<C> {
    pub connection: C,
    queue: CallQueue,
    calls: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl<C> WithCalls<C> {
    pub fn new(connection: C, queue: CallQueue) -> WithCalls<C> {
        WithCalls { connection, queue, calls: FuturesUnordered::new() }
    }

    /// Polls the calls that are ready. Returns whether any has ended.
    fn poll_calls(&mut self, cx: &mut Context<'_>) -> bool {
        let new = std::mem::take(&mut *self.queue.0.lock());
        self.calls.extend(new);
        let mut ended = false;
        while let Poll::Ready(Some(())) = self.calls.poll_next_unpin(cx) {
            ended = true;
        }
        ended
    }
}

impl<C> Drop for WithCalls<C> {
    fn drop(&mut self) {
        // Each call holds a handle to this queue, so calls left in it would form a reference cycle.
        let left = std::mem::take(&mut *self.queue.0.lock());
        drop(left);
    }
}

impl<C: Future + Unpin> Future for WithCalls<C> {
    type Output = C::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<C::Output> {
        loop {
            if let Poll::Ready(ended) = Pin::new(&mut self.connection).poll(cx) {
                return Poll::Ready(ended);
            }
            // Completed responses must still be written.
            if !self.poll_calls(cx) {
                return Poll::Pending;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::channel::oneshot;
    use hyper::rt::Executor;

    use super::*;

    #[test]
    fn a_call_that_waits_holds_up_no_other_and_is_dropped_with_its_connection() {
        let (respond, connection) = oneshot::channel();
        let (waiting, held) = oneshot::channel::<()>();
        let queue = CallQueue::default();
        queue.execute(async move {
            let _held = held;
            std::future::pending::<()>().await;
        });
        queue.execute(async move { respond.send("response").unwrap() });
        assert_eq!(WithCalls::new(connection, queue).now_or_never(), Some(Ok("response")));
        assert!(waiting.is_canceled());
    }
}
