//! The events that are on their way to one watcher.
//!
//! A large cluster has a watch for each mounted object on each node, and nearly all of them are idle. An empty mailbox
//! takes about 100 bytes, where a channel of the runtime takes 1,600.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::Mutex;

use super::events::WatchBatch;

/// Events that a watcher may lag behind before it is cut off.
const LAG_MAX: usize = 4096;
/// A mailbox that has grown beyond this many batches frees its memory when it is empty.
const IDLE_CAPACITY_MAX: usize = 4;

#[derive(Default)]
struct Mailbox {
    batches: VecDeque<WatchBatch>,
    /// The number of events in `batches`.
    events: usize,
    is_closed: bool,
    waker: Option<Waker>,
}

impl Mailbox {
    fn take(&mut self) -> Option<WatchBatch> {
        let batch = self.batches.pop_front()?;
        self.events -= batch.events();
        if self.batches.is_empty() {
            self.batches.shrink_to(IDLE_CAPACITY_MAX);
        }
        Some(batch)
    }
}

pub(super) fn new() -> (Sender, Receiver) {
    let mailbox = Arc::new(Mutex::default());
    (Sender(mailbox.clone()), Receiver(mailbox))
}

/// The cache's end of a mailbox. Dropping it ends the watch, after the events that were sent.
pub(super) struct Sender(Arc<Mutex<Mailbox>>);

impl Sender {
    /// Returns false, and sends nothing, if the watcher lags too much.
    pub(super) fn send(&self, batch: WatchBatch) -> bool {
        let mut mailbox = self.0.lock();
        if mailbox.events > 0 && mailbox.events + batch.events() > LAG_MAX {
            return false;
        }
        mailbox.events += batch.events();
        mailbox.batches.push_back(batch);

        let waker = mailbox.waker.take();
        drop(mailbox);
        waker.into_iter().for_each(Waker::wake);
        true
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        let mut mailbox = self.0.lock();
        mailbox.is_closed = true;

        let waker = mailbox.waker.take();
        drop(mailbox);
        waker.into_iter().for_each(Waker::wake);
    }
}

/// The watcher's end of a mailbox.
pub(super) struct Receiver(Arc<Mutex<Mailbox>>);

impl Receiver {
    /// Waits for a batch; `None` when the watch has ended. A watcher that always finds one still lets other tasks run.
    pub(super) async fn receive(&self) -> Option<WatchBatch> {
        let receiving = std::future::poll_fn(|context| {
            let mut mailbox = self.0.lock();
            let batch = mailbox.take();
            if batch.is_some() || mailbox.is_closed {
                return Poll::Ready(batch);
            }
            mailbox.waker = Some(context.waker().clone());
            Poll::Pending
        });
        tokio::task::coop::cooperative(receiving).await
    }

    pub(super) fn try_receive(&self) -> Option<WatchBatch> {
        self.0.lock().take()
    }

    pub(super) fn waiting_events(&self) -> usize {
        self.0.lock().events
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.lock().is_closed
    }
}
