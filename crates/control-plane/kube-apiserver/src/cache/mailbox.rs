//! The events that are on their way to one watcher.
//!
//! A large cluster has a watch for each mounted object on each node, and nearly all of them are idle. An empty mailbox
//! takes about 130 bytes, where a channel of the runtime takes 1,600.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::Mutex;

use super::events::WatchBatch;
use crate::backlog::{Account, Claim, LARGE_BYTES};

/// Events that a watcher may lag behind before it is cut off.
const LAG_MAX: usize = 4096;
/// A mailbox that has grown beyond this many batches frees its memory when it is empty.
const IDLE_CAPACITY_MAX: usize = 4;

struct Queued {
    batch: WatchBatch,
    claim: Option<Claim>,
}

#[derive(Default)]
struct Mailbox {
    batches: VecDeque<Queued>,
    /// The number of events in `batches`.
    events: usize,
    is_closed: bool,
    waker: Option<Waker>,
    /// Counts the events that wait for a client on the network.
    account: Option<Arc<Account>>,
    /// The claim for the batch that was taken last, which the watcher keeps until it asks for the next.
    reading: Option<Claim>,
}

impl Mailbox {
    fn take(&mut self) -> Option<WatchBatch> {
        drop(self.reading.take());
        let Queued { batch, claim } = self.batches.pop_front()?;
        self.reading = claim;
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
    /// Returns false, and sends nothing, if the watcher lags too much. `bytes` is the memory that the batch keeps in use.
    pub(super) fn send(&self, batch: WatchBatch, bytes: usize) -> bool {
        let mut mailbox = self.0.lock();
        if mailbox.events > 0 && mailbox.events + batch.events() > LAG_MAX {
            return false;
        }

        // The usual case costs no claim: a small batch for a watcher that waits for it.
        let is_counted = mailbox.waker.is_none() || bytes >= LARGE_BYTES;
        let account = mailbox.account.as_ref().filter(|_| is_counted);
        let claim = account.map(|account| account.claim_shared(batch.address(), bytes));
        mailbox.events += batch.events();
        mailbox.batches.push_back(Queued { batch, claim });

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

    pub(super) fn count_in(&self, account: Arc<Account>) {
        self.0.lock().account = Some(account);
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
