//! From the queue of writes to blocks in the log. Requests only add to the queue, and never wait for the disk.

use std::collections::HashMap;
use std::io;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::block::{Block, Origin};
use crate::entry::Action;
use crate::log::Log;
use crate::omission::Notes;
use crate::record::{Head, Millis, Record, now};
use crate::select::Write;

/// A namespace's writes are dropped once they take more of this than is free, so one namespace gets at most half.
const QUEUE_BYTES_MAX: usize = 128 << 20;
/// Before compression.
const BLOCK_BYTES: usize = 256 << 10;

#[derive(Default)]
struct Queue {
    writes: Vec<Write>,
    bytes: usize,
    /// By namespace, with its deletions apart from its other writes.
    shares: HashMap<(Box<str>, bool), usize>,
    /// The writes for which there was no room.
    dropped: Notes,
    /// The time of the first write that was lost, until a record says so.
    lost_since: Option<Millis>,
}

pub struct Writer {
    queue: Mutex<Queue>,
    /// Notified when the queue is no longer empty.
    pub waiting: Notify,
    origin: Origin,
    /// The number of the next block. Held while flushing, which keeps the blocks in order.
    next: Mutex<u64>,
}

impl Writer {
    pub fn new() -> Writer {
        Writer {
            queue: Mutex::default(),
            waiting: Notify::new(),
            origin: rand::random(),
            next: Mutex::new(0),
        }
    }

    pub fn push(&self, write: Write) {
        if write.is_routine() {
            return;
        }
        let namespace = write.namespace.as_ref().map(|namespace| namespace.name.clone()).unwrap_or_default();
        let mut queue = self.queue.lock();
        let free = QUEUE_BYTES_MAX.saturating_sub(queue.bytes);

        let share = queue.shares.entry((namespace, write.is_deletion())).or_default();
        if *share >= free {
            if let Some(head) = write.into_head() {
                queue.dropped.add(head);
            }
            return;
        }

        *share += write.bytes();
        queue.bytes += write.bytes();
        queue.writes.push(write);
        let is_first = queue.writes.len() == 1;
        drop(queue);
        if is_first {
            self.waiting.notify_one();
        }
    }

    /// Since when writes are being lost.
    pub fn lost_since(&self) -> Option<Millis> {
        self.queue.lock().lost_since
    }

    /// Empties the queue into the log, and returns whether that has grown.
    pub fn flush(&self, log: &Log) -> io::Result<bool> {
        let mut next = self.next.lock();
        let Queue { writes, dropped, lost_since, .. } = std::mem::take(&mut *self.queue.lock());
        let gap = lost_since.map(|since| {
            let message = crate::record::timestamp(since).to_string();
            Record::new(Head { time: now(), action: Action::Gap, message, ..Head::default() }, Bytes::new())
        });
        let kept = writes.into_iter().filter_map(Write::into_record);
        let mut records = gap.into_iter().chain(kept).chain(dropped.into_records());
        let mut has_grown = false;
        loop {
            let (mut block, mut bytes) = (Vec::new(), 0);
            while bytes < BLOCK_BYTES
                && let Some(record) = records.next()
            {
                bytes += record.bytes();
                block.push(record);
            }
            let Some(first) = block.first() else { return Ok(has_grown) };
            *next += 1;
            if let Err(error) = Block::new(self.origin, *next, &block).and_then(|block| log.append(&block)) {
                let since = lost_since.filter(|_| !has_grown).unwrap_or(first.head.since());
                self.queue.lock().lost_since = Some(since);
                return Err(error);
            }
            has_grown = true;
        }
    }
}
