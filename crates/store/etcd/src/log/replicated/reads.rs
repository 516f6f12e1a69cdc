//! Linearizable reads that wait for Raft's ReadIndex: the leader's confirmation of how far the log is committed.
//!
//! Requests are numbered, and the answer to one serves every reader that arrived before it was sent. A retry is one
//! more request, so it invalidates no earlier answer. No number is sent twice: the leader would take the late
//! acknowledgements of the first request for those of the second.

use std::collections::VecDeque;

use storage::Error;
use tokio::sync::oneshot;

/// After how many ticks without an answer another request is sent. A request may be lost without notice.
const RETRY_TICKS: u64 = 3;

pub(super) type Reader = oneshot::Sender<Result<(), Error>>;

struct Unconfirmed {
    /// The first request that was sent after the reader arrived.
    request: u64,
    reader: Reader,
}

struct Confirmed {
    /// The entry that must be applied before the reader goes on.
    index: u64,
    reader: Reader,
}

pub(super) struct Reads {
    /// In the order of arrival.
    unconfirmed: VecDeque<Unconfirmed>,
    confirmed: Vec<Confirmed>,
    last_request: u64,
    /// The tick of the last request, while that is unanswered and the leader is the same.
    asked_at: Option<u64>,
}

impl Reads {
    /// Requests are numbered from `first_number` on. It must differ at every start, because an answer to the previous
    /// process may still arrive.
    pub fn new(first_number: u64) -> Reads {
        Reads {
            unconfirmed: VecDeque::new(),
            confirmed: Vec::new(),
            last_request: first_number,
            asked_at: None,
        }
    }

    pub fn add(&mut self, reader: Reader) {
        self.unconfirmed.push_back(Unconfirmed { request: self.last_request + 1, reader });
    }

    /// The number of the request to send at the tick `now`, if one is due. While an answer is awaited, new readers
    /// share one request for each tick.
    pub fn next_request(&mut self, now: u64) -> Option<u64> {
        let has_new_readers = self.unconfirmed.back()?.request > self.last_request;
        let pause = if has_new_readers { 1 } else { RETRY_TICKS };
        if self.asked_at.is_some_and(|at| now < at + pause) {
            return None;
        }

        self.last_request += 1;
        self.asked_at = Some(now);
        Some(self.last_request)
    }

    /// Makes the next request due at once, because the leader may have dropped the earlier ones.
    pub fn ask_again(&mut self) {
        self.asked_at = None;
    }

    /// Takes the answer to `request`: the log was committed up to `index`.
    pub fn confirm(&mut self, request: u64, index: u64) {
        if request > self.last_request {
            return;
        }
        if request == self.last_request {
            self.asked_at = None;
        }
        while let Some(Unconfirmed { reader, .. }) =
            self.unconfirmed.pop_front_if(|first| first.request <= request)
        {
            self.confirmed.push(Confirmed { index, reader });
        }
    }

    /// Wakes the readers whose entry is applied.
    pub fn wake(&mut self, applied: u64) {
        for Confirmed { reader, .. } in self.confirmed.extract_if(.., |read| read.index <= applied) {
            let _ = reader.send(Ok(()));
        }
    }

    pub fn drop_cancelled(&mut self) {
        self.unconfirmed.retain(|read| !read.reader.is_closed());
        self.confirmed.retain(|read| !read.reader.is_closed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_serves_exactly_the_readers_that_came_before_its_request() {
        // The early reader is asked for by request 101 and its retry 102, and the late one by 103.
        for (what, answered, want) in [
            ("the first attempt, after a retry", 101, [true, false]),
            ("the retry", 102, [true, false]),
            ("a later request", 103, [true, true]),
            ("a lower number of an earlier process", 7, [false, false]),
            ("a higher number of an earlier process", 900, [false, false]),
        ] {
            let mut reads = Reads::new(100);
            let ((early, mut early_woken), (late, mut late_woken)) = (oneshot::channel(), oneshot::channel());
            reads.add(early);
            assert_eq!([0, 1, 2, 3].map(|now| reads.next_request(now)), [Some(101), None, None, Some(102)]);
            reads.add(late);
            assert_eq!([3, 4].map(|now| reads.next_request(now)), [None, Some(103)]);

            reads.confirm(answered, 5);
            reads.wake(4);
            assert!(early_woken.try_recv().is_err(), "{what}: woken before the entry was applied");
            reads.wake(5);
            assert_eq!([early_woken.try_recv().is_ok(), late_woken.try_recv().is_ok()], want, "{what}");
        }
    }
}
