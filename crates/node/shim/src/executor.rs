//! Runs futures on one thread, around `poll(2)`.
//!
//! A pod has a few dozen futures, so there are no wakers: each round polls all of them, and the thread sleeps
//! after a round in which none advanced. That lets a future wait for any condition on shared state ([`until`]).

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};

type Task = Pin<Box<dyn Future<Output = ()>>>;

#[derive(Default)]
struct Round {
    spawned: Vec<Task>,
    advanced: bool,
    deadline: Option<Instant>,
    awaited: Vec<libc::pollfd>,
    /// The descriptors that were ready at the end of the previous round.
    ready: Vec<libc::pollfd>,
}

thread_local! {
    static ROUND: RefCell<Round> = RefCell::default();
}

impl Round {
    fn wait(&mut self) {
        let timeout = match (std::mem::take(&mut self.advanced), self.deadline.take()) {
            (true, _) => 0,
            (false, None) => -1,
            (false, Some(deadline)) => {
                let left = deadline.saturating_duration_since(Instant::now());
                i32::try_from(left.as_micros().div_ceil(1000)).unwrap_or(i32::MAX)
            }
        };

        // SAFETY: pointer and length describe the vector. A failure leaves nothing ready, for another round.
        unsafe { libc::poll(self.awaited.as_mut_ptr(), self.awaited.len() as libc::nfds_t, timeout) };

        self.ready.clear();
        self.ready.extend(self.awaited.drain(..).filter(|entry| entry.revents != 0));
    }
}

/// Runs `main` to its end, and spawned futures for as long.
pub fn block_on<T>(main: impl Future<Output = T>) -> T {
    let mut main = pin!(main);
    let mut context = Context::from_waker(Waker::noop());
    let mut tasks: Vec<Task> = Vec::new();

    loop {
        if let Poll::Ready(output) = main.as_mut().poll(&mut context) {
            return output;
        }

        ROUND.with_borrow_mut(|round| {
            round.advanced |= !round.spawned.is_empty();
            tasks.append(&mut round.spawned);
        });
        tasks.retain_mut(|task| task.as_mut().poll(&mut context).is_pending());
        ROUND.with_borrow_mut(Round::wait);
    }
}

pub fn spawn(future: impl Future<Output = ()> + 'static) {
    ROUND.with_borrow_mut(|round| round.spawned.push(Box::pin(future)));
}

/// Waits until `check` yields a value. Every other wait is built on this one.
pub async fn until_some<T>(mut check: impl FnMut() -> Option<T>) -> T {
    let value = poll_fn(|_| check().map_or(Poll::Pending, Poll::Ready)).await;
    ROUND.with_borrow_mut(|round| round.advanced = true);
    value
}

/// Waits for a condition that another future brings about.
pub async fn until(mut condition: impl FnMut() -> bool) {
    until_some(|| condition().then_some(())).await;
}

/// Lets the other futures run once.
pub async fn yield_now() {
    ROUND.with_borrow_mut(|round| round.advanced = true);
    let mut yielded = false;
    until(|| std::mem::replace(&mut yielded, true)).await;
}

/// A condition for [`until`]: whether `end` has come. It makes the thread wake then.
pub fn is_due(end: Instant) -> bool {
    ROUND.with_borrow_mut(|round| round.deadline = Some(round.deadline.map_or(end, |other| other.min(end))));
    Instant::now() >= end
}

pub async fn sleep(duration: Duration) {
    let end = Instant::now() + duration;
    until(|| is_due(end)).await;
}

/// Runs `work`, but drops it and yields `None` if `stop` ends first.
pub async fn unless<T>(stop: impl Future, work: impl Future<Output = T>) -> Option<T> {
    let mut stop = pin!(stop);
    let mut work = pin!(work);
    poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => stop.as_mut().poll(context).map(|_| None),
    })
    .await
}

pub fn timeout<T>(limit: Duration, work: impl Future<Output = T>) -> impl Future<Output = Option<T>> {
    unless(sleep(limit), work)
}

/// Delays that double from a millisecond to a second, for changes that the kernel does not announce.
#[derive(Default)]
pub struct Backoff(Duration);

impl Backoff {
    pub async fn wait(&mut self) {
        self.0 = (self.0 * 2).clamp(Duration::from_millis(1), Duration::from_secs(1));
        sleep(self.0).await;
    }
}

/// Mutual exclusion between futures.
#[derive(Default)]
pub struct Lock(Cell<bool>);

pub struct Guard<'a>(&'a Lock);

impl Lock {
    pub async fn acquire(&self) -> Guard<'_> {
        until(|| !self.0.replace(true)).await;
        Guard(self)
    }

    pub fn is_held(&self) -> bool {
        self.0.get()
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.0.0.set(false);
    }
}

/// Always lets a round pass, so that a busy descriptor cannot starve the others.
async fn ready(descriptor: impl AsFd, events: i16) {
    let fd = descriptor.as_fd().as_raw_fd();
    let mut registered = false;
    until(|| {
        ROUND.with_borrow_mut(|round| {
            if registered && round.ready.iter().any(|entry| entry.fd == fd && entry.events == events) {
                return true;
            }
            round.awaited.push(libc::pollfd { fd, events, revents: 0 });
            registered = true;
            false
        })
    })
    .await;
}

pub async fn readable(descriptor: impl AsFd) {
    ready(descriptor, libc::POLLIN).await;
}

pub fn set_nonblocking(descriptor: impl AsFd) -> io::Result<()> {
    fcntl(descriptor, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok(())
}

/// Reads up to `limit` bytes from a non-blocking descriptor; none at its end.
pub fn try_read(descriptor: impl AsFd, limit: usize) -> nix::Result<Vec<u8>> {
    let mut buffer = vec![0; limit];
    let length = nix::unistd::read(descriptor, &mut buffer)?;
    buffer.truncate(length);
    Ok(buffer)
}

/// Like [`try_read`], but waits for data. It holds no buffer meanwhile.
pub async fn read(descriptor: impl AsFd, limit: usize) -> io::Result<Vec<u8>> {
    loop {
        readable(&descriptor).await;
        match try_read(&descriptor, limit) {
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            result => return Ok(result?),
        }
    }
}

pub async fn write_all(descriptor: impl AsFd, mut data: &[u8]) -> io::Result<()> {
    let mut backoff = Backoff::default();
    let mut reported_writable = false;

    while !data.is_empty() {
        match nix::unistd::write(&descriptor, data) {
            Ok(length) => {
                data = &data[length..];
                reported_writable = false;
            }
            Err(Errno::EAGAIN | Errno::EINTR) => {
                // A full terminal whose other side is closed always counts as ready.
                if reported_writable {
                    backoff.wait().await;
                }
                ready(&descriptor, libc::POLLOUT).await;
                reported_writable = true;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn a_change_reaches_futures_that_were_polled_before_it() {
        let step = Rc::new(Cell::new(0));
        for number in (0..5).rev() {
            let step = step.clone();
            spawn(async move {
                until(|| step.get() == number).await;
                step.set(number + 1);
            });
        }

        assert!(block_on(timeout(Duration::from_secs(30), until(|| step.get() == 5))).is_some());
    }

    #[test]
    fn an_endless_stream_does_not_starve_a_timer() {
        let zeros = std::fs::File::open("/dev/zero").unwrap();
        let endless = async { while read(&zeros, 1).await.is_ok() {} };

        assert!(block_on(timeout(Duration::from_millis(5), endless)).is_none());
    }
}
