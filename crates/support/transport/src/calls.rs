//! Runs the calls of an HTTP/2 connection on the connection's own task.
//!
//! Most calls are a few microseconds of work; a task of its own for each would cost as much again, in spawning it and
//! in waking it from the log's thread. Responses that complete together are also written to the socket together.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;

use crate::stages::{Request, Requests};

/// The queue of calls that the connection has started.
#[derive(Clone, Default)]
pub struct Begun(Arc<Mutex<Vec<Request>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Begun {
    fn execute(&self, call: F) {
        self.0.lock().push(Box::pin(call));
    }
}

/// A connection together with its calls. Ends with the connection, and drops the calls that are then left.
pub struct WithCalls<C> {
    pub connection: C,
    begun: Begun,
    calls: Requests,
}

impl<C> WithCalls<C> {
    pub fn new(connection: C, begun: Begun) -> WithCalls<C> {
        WithCalls { connection, begun, calls: Requests::default() }
    }

    /// Polls the calls that are ready. Returns whether there were any.
    fn poll_calls(&mut self, cx: &mut Context<'_>) -> bool {
        let begun = std::mem::take(&mut *self.begun.0.lock());
        self.calls.poll(begun, cx)
    }
}

impl<C> Drop for WithCalls<C> {
    fn drop(&mut self) {
        // Each call holds a handle to this queue, so calls left in it would form a reference cycle.
        let left = std::mem::take(&mut *self.begun.0.lock());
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
