//! Looks into file systems that may never answer. Such a call cannot be cancelled, so its thread is left behind, and
//! shows later reports for how long the file system has been silent.

use std::io;
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const TIMEOUT: Duration = Duration::from_secs(3);
const THREADS_MAX: usize = 64;

/// The place and the start of each call. Its thread holds the only strong reference.
static CALLS: Mutex<Vec<Weak<(String, Instant)>>> = Mutex::new(Vec::new());

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("its file system has not answered for {0} seconds")]
    Silent(u64),
    #[error(transparent)]
    Io(#[from] io::Error),
}

fn register(place: &str) -> Result<Arc<(String, Instant)>, Error> {
    let mut calls = CALLS.lock();
    calls.retain(|call| call.strong_count() > 0);

    let oldest = calls.iter().filter_map(Weak::upgrade).find(|call| call.0 == place);
    if let Some(silence) = oldest.map(|call| call.1.elapsed()).filter(|silence| *silence >= TIMEOUT) {
        return Err(Error::Silent(silence.as_secs()));
    }
    if calls.len() >= THREADS_MAX {
        return Err(io::Error::other("too many of the node's file systems do not answer").into());
    }

    let call = Arc::new((place.to_owned(), Instant::now()));
    calls.push(Arc::downgrade(&call));
    Ok(call)
}

/// Runs `work`, unless an earlier call for the same `place` still hangs.
pub fn call<T: Send + 'static>(
    place: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let registration = register(place)?;
    let (done, outcome) = mpsc::channel();
    std::thread::Builder::new().spawn(move || {
        let result = work();
        drop(registration);
        let _ = done.send(result);
    })?;

    Ok(outcome.recv_timeout(TIMEOUT).map_err(|_| Error::Silent(TIMEOUT.as_secs()))??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_that_hangs_gets_no_second_thread_and_holds_up_no_other() {
        let (_answer, answered) = mpsc::channel::<()>();

        std::assert_matches!(call("dead", move || Ok(answered.recv())), Err(Error::Silent(_)));
        std::assert_matches!(call("dead", || Ok(())), Err(Error::Silent(_)));
        call("alive", || Ok(())).unwrap();
    }
}
