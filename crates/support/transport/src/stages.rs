//! Runs concurrent requests stage by stage: all decode, then all are admitted, then all are validated.
//!
//! The code of a write is larger than the CPU's instruction caches and branch predictors, so requests that run one after the
//! other each find it cold. In stages, only the first request of a batch does. A request that is alone never pauses.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use futures::stream::{FuturesUnordered, StreamExt};

/// Batches of 16 measured no faster, and keep more decoded objects in memory.
pub const BATCH_MAX: usize = 8;

/// A request's whole handling, or one call of an HTTP/2 connection.
pub type Request = Pin<Box<dyn Future<Output = ()> + Send>>;

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    /// No batch is being polled on this thread.
    Unbatched,
    Batched,
    /// A request of the batch waits for the next stage.
    Paused,
}

thread_local! {
    static MODE: Cell<Mode> = const { Cell::new(Mode::Unbatched) };
}

/// Lets the other requests of the batch catch up. Does nothing outside a batch.
pub fn next_stage() -> impl Future<Output = ()> + Send {
    let mut paused = false;
    poll_fn(move |cx| {
        if paused || MODE.get() == Mode::Unbatched {
            return Poll::Ready(());
        }
        paused = true;
        MODE.set(Mode::Paused);
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}

/// Restores the thread's mode, also when a request panics.
struct RestoreMode(Mode);

impl Drop for RestoreMode {
    fn drop(&mut self) {
        MODE.set(self.0);
    }
}

/// Requests in flight on one task.
#[derive(Default)]
pub struct Requests(FuturesUnordered<Request>);

impl Requests {
    /// Starts the `new` requests and polls those that are ready. Returns whether any has ended.
    pub fn poll(&mut self, new: Vec<Request>, cx: &mut Context<'_>) -> bool {
        let mut ended = false;
        let mut new = new.into_iter();
        while new.len() > 1 {
            self.0.extend(new.by_ref().take(BATCH_MAX));
            ended |= self.poll_in_stages();
        }
        self.0.extend(new);
        self.poll_ready(cx) || ended
    }

    /// Pauses must not wake the task, so this leaves no waker behind: `poll_ready` has to follow.
    fn poll_in_stages(&mut self) -> bool {
        let _restore = RestoreMode(MODE.replace(Mode::Batched));
        let mut ended = false;
        loop {
            ended |= self.poll_ready(&mut Context::from_waker(Waker::noop()));
            if MODE.replace(Mode::Batched) != Mode::Paused {
                return ended;
            }
        }
    }

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> bool {
        let mut ended = false;
        while let Poll::Ready(Some(())) = self.0.poll_next_unpin(cx) {
            ended = true;
        }
        ended
    }
}

/// Runs these requests to their ends.
pub fn run(mut batch: Vec<Request>) -> impl Future<Output = ()> + Send {
    let mut requests = Requests::default();
    poll_fn(move |cx| {
        requests.poll(std::mem::take(&mut batch), cx);
        if requests.0.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Wake;

    use futures::FutureExt;
    use futures::channel::oneshot;
    use parking_lot::Mutex;

    use super::*;

    /// Runs requests with these numbers of stages; returns who ran each stage.
    fn order(stages: &[usize]) -> String {
        let log = Arc::new(Mutex::new(String::new()));
        let requests = stages.iter().zip('a'..).map(|(&stages, name)| -> Request {
            let log = log.clone();
            Box::pin(async move {
                for _ in 0..stages {
                    log.lock().push(name);
                    next_stage().await;
                }
            })
        });
        run(requests.collect()).now_or_never().expect("pauses do not outlast a poll");
        log.lock().clone()
    }

    #[test]
    fn requests_of_a_batch_advance_together() {
        for (stages, want) in [
            (&[][..], ""),
            (&[3], "aaa"),
            (&[3, 3, 3], "abcabcabc"),
            (&[1, 3, 2], "abcbcb"),
            (&[2; BATCH_MAX + 2], "abcdefghabcdefghijij"),
        ] {
            assert_eq!(order(stages), want);
        }
    }

    #[test]
    fn a_request_that_waits_holds_up_no_other_and_wakes_the_task() {
        struct Woken(AtomicBool);
        impl Wake for Woken {
            fn wake(self: Arc<Self>) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let woken = Arc::new(Woken(AtomicBool::new(false)));
        let waker = Waker::from(woken.clone());
        let mut cx = Context::from_waker(&waker);
        let (sender, receiver) = oneshot::channel();
        let waiting = async {
            next_stage().await;
            receiver.await.unwrap();
        };
        let mut requests = Requests::default();
        assert!(requests.poll(vec![Box::pin(waiting), Box::pin(next_stage())], &mut cx));
        assert!(!woken.0.load(Ordering::Relaxed), "pauses do not wake the task");
        sender.send(()).unwrap();
        assert!(woken.0.load(Ordering::Relaxed));
        assert!(requests.poll(vec![], &mut cx) && requests.0.is_empty());
    }

    #[test]
    fn nothing_pauses_outside_a_batch_even_after_a_panic_in_one() {
        let batch = run(vec![Box::pin(next_stage()), Box::pin(async { panic!("on purpose") })]);
        assert!(catch_unwind(AssertUnwindSafe(|| batch.now_or_never())).is_err());
        assert!(next_stage().now_or_never().is_some());
    }
}
