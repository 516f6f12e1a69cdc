//! Makes the short reads and writes of a thread's connections one after another, in a task of their own.
//!
//! The code of the kernel's TCP and that of hyper do not fit into the processor's caches together, so alternating between
//! them for each request is slow. Nothing waits for a batch to fill: it has what was ready in one turn of the scheduler.
//!
//! With 64 concurrent requests for 1 KB, this saves 14 % of a request's CPU time by HTTP/2, where several responses also
//! share one write, and 7 % by HTTP/1, with or without TLS. With one request at a time it saves nothing.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Once, Weak};
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop::unconstrained;

use crate::confined::socket::Stream;

/// More than this is not worth a copy, and is left to the connection's own task.
const SHORT_BYTES_MAX: usize = 8 << 10;

/// The connections of one thread that have something to read or write.
pub struct Batch {
    due: Mutex<Due>,
    started: Once,
}

#[derive(Default)]
struct Due {
    connections: Vec<Weak<Mutex<State>>>,
    task: Option<Waker>,
}

impl Default for Batch {
    fn default() -> Batch {
        Batch { due: Mutex::default(), started: Once::new() }
    }
}

impl Batch {
    pub fn join(self: &Arc<Batch>, stream: Box<dyn Stream>) -> Batched {
        self.started.call_once(|| drop(tokio::spawn(unconstrained(self.clone().run()))));

        Batched(Arc::new_cyclic(|state| {
            let waker = Arc::new(Member { batch: self.clone(), state: state.clone() }).into();
            Mutex::new(State {
                stream,
                waker,
                reading: Reading::Idle,
                is_bulk: false,
                writing: Writing::Done,
                unsent: vec![],
                writer: None,
                defers_writes: true,
            })
        }))
    }

    async fn run(self: Arc<Batch>) {
        let mut connections = vec![];
        poll_fn(|context| {
            let mut due = self.due.lock();
            due.task = Some(context.waker().clone());
            std::mem::swap(&mut due.connections, &mut connections);
            drop(due);

            for connection in connections.drain(..).filter_map(|connection| connection.upgrade()) {
                let mut state = connection.lock();
                // The other connections depend on this task.
                if catch_unwind(AssertUnwindSafe(|| state.take_turn())).is_err() {
                    state.writing = Writing::Failed(io::ErrorKind::Other);
                    state.wake_reader(Reading::Failed(io::ErrorKind::Other.into()));
                }
                if let Some(writer) = state.writer.take() {
                    writer.wake();
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// A stream's only waker. It puts the stream into the next batch.
struct Member {
    batch: Arc<Batch>,
    state: Weak<Mutex<State>>,
}

impl Wake for Member {
    fn wake(self: Arc<Member>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Member>) {
        let mut due = self.batch.due.lock();
        due.connections.push(self.state.clone());
        let task = due.task.take();
        drop(due);

        if let Some(task) = task {
            task.wake();
        }
    }
}

enum Reading {
    Idle,
    Awaited(Waker),
    /// Empty at the end of the stream.
    Arrived(Bytes),
    Failed(io::Error),
}

#[derive(Clone, Copy, PartialEq)]
enum Writing {
    Done,
    Queued,
    /// The stream has not taken all that was queued.
    Blocked,
    Failed(io::ErrorKind),
}

struct State {
    stream: Box<dyn Stream>,
    waker: Waker,
    reading: Reading,
    /// Whether the last read was long, so that the reader had better make the next one itself.
    is_bulk: bool,
    writing: Writing,
    unsent: Vec<u8>,
    /// The task that waits to write, flush or shut down.
    writer: Option<Waker>,
    defers_writes: bool,
}

impl State {
    fn take_turn(&mut self) {
        self.send_queued();
        if !matches!(self.reading, Reading::Awaited(_)) {
            return;
        }

        // The reader may be waiting for the answer to a write that has failed.
        if self.is_bulk || matches!(self.writing, Writing::Failed(_)) {
            return self.wake_reader(Reading::Idle);
        }

        let mut space = [MaybeUninit::uninit(); SHORT_BYTES_MAX];
        let mut buffer = ReadBuf::uninit(&mut space);
        match self.poll_stream(&mut buffer) {
            Poll::Pending => {}
            Poll::Ready(Ok(())) => {
                self.wake_reader(Reading::Arrived(Bytes::copy_from_slice(buffer.filled())))
            }
            Poll::Ready(Err(error)) => self.wake_reader(Reading::Failed(error)),
        }
    }

    fn wake_reader(&mut self, reading: Reading) {
        if let Reading::Awaited(reader) = std::mem::replace(&mut self.reading, reading) {
            reader.wake();
        }
    }

    fn poll_stream(&mut self, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(&mut Context::from_waker(&self.waker), buffer))?;
        self.is_bulk = buffer.filled().len() - before >= SHORT_BYTES_MAX;
        Poll::Ready(Ok(()))
    }

    fn send_queued(&mut self) {
        if matches!(self.writing, Writing::Queued | Writing::Blocked) {
            self.writing = match self.poll_unsent() {
                Poll::Pending => Writing::Blocked,
                Poll::Ready(Ok(())) => Writing::Done,
                Poll::Ready(Err(error)) => Writing::Failed(error.kind()),
            };
        }
    }

    fn poll_unsent(&mut self) -> Poll<io::Result<()>> {
        let mut context = Context::from_waker(&self.waker);
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(&mut context, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                length => self.unsent = self.unsent[length..].to_vec(),
            }
        }
        Pin::new(&mut self.stream).poll_flush(&mut context)
    }

    /// Sends what is queued at once, and then polls `operation` on the stream.
    fn poll_in_order<T>(
        &mut self,
        context: &Context<'_>,
        operation: impl FnOnce(Pin<&mut dyn Stream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.send_queued();
        let outcome = match self.writing {
            Writing::Done => operation(Pin::new(&mut *self.stream), &mut Context::from_waker(&self.waker)),
            Writing::Queued | Writing::Blocked => Poll::Pending,
            Writing::Failed(kind) => Poll::Ready(Err(kind.into())),
        };

        if outcome.is_pending() {
            self.writer = Some(context.waker().clone());
        }
        outcome
    }
}

/// A stream whose short writes count as flushed once they are queued. Before it is dropped, it has to be shut down or
/// [`sent`](Batched::sent). A clone refers to the same stream.
#[derive(Clone)]
pub struct Batched(Arc<Mutex<State>>);

impl Batched {
    pub fn has_clones(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Queues no more writes. The relay of an upgraded connection counts on that when the other side fails.
    pub fn stop_deferring(&self) {
        let mut state = self.0.lock();
        state.defers_writes = false;
        state.send_queued();
    }

    /// Waits until the stream has taken all that was written.
    pub async fn sent(&self) -> io::Result<()> {
        poll_fn(|context| self.0.lock().poll_in_order(context, |_, _| Poll::Ready(Ok(())))).await
    }
}

impl AsyncRead for Batched {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        match std::mem::replace(&mut state.reading, Reading::Idle) {
            Reading::Idle => {
                let outcome = state.poll_stream(buffer);
                if outcome.is_pending() {
                    state.reading = Reading::Awaited(context.waker().clone());
                }
                outcome
            }
            Reading::Awaited(mut reader) => {
                reader.clone_from(context.waker());
                state.reading = Reading::Awaited(reader);
                Poll::Pending
            }
            Reading::Arrived(mut bytes) => {
                let length = bytes.len().min(buffer.remaining());
                buffer.put_slice(&bytes[..length]);
                bytes.advance(length);
                if !bytes.is_empty() {
                    state.reading = Reading::Arrived(bytes);
                }
                Poll::Ready(Ok(()))
            }
            Reading::Failed(error) => Poll::Ready(Err(error)),
        }
    }
}

impl AsyncWrite for Batched {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        let is_flowing = matches!(state.writing, Writing::Done | Writing::Queued);
        if !state.defers_writes || !is_flowing || state.unsent.len() + length > SHORT_BYTES_MAX {
            return state
                .poll_in_order(context, |stream, context| stream.poll_write_vectored(context, slices));
        }

        state.unsent.reserve(length);
        for slice in slices {
            state.unsent.extend_from_slice(slice);
        }
        if state.writing == Writing::Done {
            state.writing = Writing::Queued;
            state.waker.wake_by_ref();
        }
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        if state.writing == Writing::Queued {
            return Poll::Ready(Ok(()));
        }
        state.poll_in_order(context, |stream, context| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_in_order(context, |stream, context| stream.poll_shutdown(context))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::time::timeout;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(1);

    fn pair(capacity: usize) -> (Batched, DuplexStream) {
        let (near, far) = tokio::io::duplex(capacity);
        (Arc::<Batch>::default().join(Box::new(near)), far)
    }

    #[tokio::test(start_paused = true)]
    async fn short_and_long_writes_arrive_in_order() {
        let lengths = [1, 5000, 5000, 30_000, 2, SHORT_BYTES_MAX, 3];
        let pieces: Vec<Vec<u8>> = (0..70).map(|number| vec![number as u8; lengths[number % 7]]).collect();
        for capacity in [100, 20_000] {
            let (mut near, far) = pair(capacity);
            let reading = tokio::spawn(async {
                let mut read = vec![];
                Arc::<Batch>::default().join(Box::new(far)).read_to_end(&mut read).await.unwrap();
                read
            });

            for piece in &pieces {
                timeout(PATIENCE, near.write_all(piece)).await.unwrap().unwrap();
            }
            timeout(PATIENCE, near.shutdown()).await.unwrap().unwrap();
            assert!(timeout(PATIENCE, reading).await.unwrap().unwrap() == pieces.concat());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_writer_waits_for_a_slow_peer_and_learns_that_it_has_left() {
        let (mut near, far) = pair(1);
        near.write_all(b"ab").await.unwrap();
        assert!(timeout(PATIENCE, near.sent()).await.is_err());
        assert!(timeout(PATIENCE, near.write_all(b"c")).await.is_err());

        drop(far);
        assert_eq!(near.flush().await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }

    #[tokio::test]
    async fn a_stream_that_no_longer_defers_loses_nothing_when_it_is_dropped() {
        let (mut near, mut far) = pair(10);
        near.write_all(b"a").await.unwrap();
        near.stop_deferring();
        near.write_all(b"b").await.unwrap();
        drop(near);

        let mut read = String::new();
        far.read_to_string(&mut read).await.unwrap();
        assert_eq!(read, "ab");
    }
}
