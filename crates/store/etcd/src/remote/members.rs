//! The members of a cluster, of which only reachable ones are used.
//!
//! Each member has a task that keeps a connection. A call is sent to the next member that has one. When a call finds
//! its connection gone, the member is skipped until the task has a new one, and the call fails over to another member
//! where that is safe.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use backoff::Backoff;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;

use crate::tls::dial::Dialer;
use tonic::{Code, Status};

/// The initial and maximum reconnect delay.
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// A call's side effect, which determines when it may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Idempotent.
    Repeatable,
    /// May be retried only if it certainly was not executed.
    Once,
}

/// One member's connection while it lasts.
#[derive(Clone)]
pub struct Connected {
    pub channel: Channel,
    member: Arc<Member>,
    number: usize,
}

struct Member {
    address: String,
    /// The channel and its connection number.
    channel: Mutex<Option<(usize, Channel)>>,
    lost: Notify,
}

pub struct Members {
    all: Vec<Arc<Member>>,
    next: AtomicUsize,
    /// Counts connections made.
    made: watch::Receiver<usize>,
    _tasks: Vec<AbortOnDropHandle<()>>,
}

impl Members {
    pub fn new(endpoints: Vec<(String, Dialer)>) -> Members {
        let made = Arc::new(watch::Sender::new(0));
        let (mut all, mut tasks) = (Vec::new(), Vec::new());
        for (address, endpoint) in endpoints {
            let member = Arc::new(Member { address, channel: Mutex::new(None), lost: Notify::new() });
            all.push(member.clone());
            tasks.push(AbortOnDropHandle::new(erased::spawn(keep(member, endpoint, made.clone()))));
        }
        // Every client begins with another member, so that the first does not get all requests.
        let next = AtomicUsize::new(rand::random_range(0..all.len().max(1)));
        Members { all, next, made: made.subscribe(), _tasks: tasks }
    }

    /// The next member with a connection.
    fn reachable(&self) -> Option<Connected> {
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        (0..self.all.len()).find_map(|i| {
            let member = &self.all[first.wrapping_add(i) % self.all.len()];
            let (number, channel) = member.channel.lock().clone()?;
            Some(Connected { channel, member: member.clone(), number })
        })
    }

    /// The next connected member, waiting for one until `deadline`.
    pub async fn connected(&self, deadline: Instant) -> Result<Connected, Status> {
        let mut made = self.made.clone();
        loop {
            made.mark_unchanged();
            if let Some(connected) = self.reachable() {
                return Ok(connected);
            }
            if !matches!(tokio::time::timeout_at(deadline, made.changed()).await, Ok(Ok(()))) {
                let all: Vec<&str> = self.all.iter().map(|member| member.address.as_str()).collect();
                return Err(Status::unavailable(format!("no member is reachable at {}", all.join(", "))));
            }
        }
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }
}

impl Connected {
    /// Excludes the member until it is reconnected.
    pub fn give_up(&self) {
        let mut channel = self.member.channel.lock();
        if channel.as_ref().is_some_and(|(number, _)| *number == self.number) {
            *channel = None;
            self.member.lost.notify_one();
        }
    }
}

/// Keeps a connection to a member.
async fn keep(member: Arc<Member>, endpoint: Dialer, made: Arc<watch::Sender<usize>>) {
    let mut delays = RETRY.delays();
    let mut is_missed = false;
    loop {
        match endpoint.connect().await {
            Ok(channel) => {
                if is_missed {
                    tracing::info!(endpoint = member.address, "etcd is reachable again");
                }
                delays.reset();
                is_missed = false;
                let number = *made.borrow() + 1;
                *member.channel.lock() = Some((number, channel));
                made.send_modify(|count| *count += 1);
                member.lost.notified().await;
            }
            Err(error) => {
                if !is_missed {
                    let why = error.source().map_or_else(|| error.to_string(), ToString::to_string);
                    tracing::warn!(endpoint = member.address, why, "etcd is unreachable");
                }
                is_missed = true;
                tokio::time::sleep(delays.next_delay()).await;
            }
        }
    }
}

/// How to handle a failed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The connection is broken.
    pub is_lost: bool,
    /// Another member may be tried.
    pub again: bool,
}

pub fn classify_failure(status: &Status, effect: Effect) -> Verdict {
    // Only transport errors have a source; a status from the server has none.
    let is_lost = status.source().is_some();
    let was_not_made = is_lost && never_sent(status) || status.message().contains("etcdserver: no leader");
    let passes = is_lost || status.code() == Code::Unavailable;
    Verdict { is_lost, again: was_not_made || effect == Effect::Repeatable && passes }
}

/// Whether the request surely did not leave this machine.
fn never_sent(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>()
            || error.downcast_ref::<hyper::Error>().is_some_and(|e| e.is_canceled())
        {
            return true;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_retried_only_if_not_applied() {
        let refused = || Status::from_error(Box::new(tonic::ConnectError("refused".into())));
        let broken = || Status::from_error(Box::new(std::io::Error::other("reset")));
        for (status, repeatable, once) in [
            (refused(), true, true),
            (broken(), true, false),
            (Status::unavailable("etcdserver: no leader"), true, true),
            (Status::unavailable("etcdserver: request timed out"), true, false),
            (Status::permission_denied("etcdserver: permission denied"), false, false),
            (Status::out_of_range("etcdserver: mvcc: required revision has been compacted"), false, false),
        ] {
            assert_eq!(classify_failure(&status, Effect::Repeatable).again, repeatable, "{status:?}");
            assert_eq!(classify_failure(&status, Effect::Once).again, once, "{status:?}");
        }
        assert!(classify_failure(&broken(), Effect::Once).is_lost);
        assert!(!classify_failure(&Status::unavailable("etcdserver: no leader"), Effect::Once).is_lost);
    }
}
