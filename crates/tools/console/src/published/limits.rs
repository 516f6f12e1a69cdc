//! What strangers and logins may cost the server. No limit is shared between the two, or between two logins, so
//! neither a flood nor one busy login keeps another login out.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// Requests without a login are counted in windows of this many seconds.
pub const WINDOW_SECONDS: i64 = 10;
pub const STRANGER_REQUESTS_PER_CLIENT_MAX: usize = 200;
const STRANGER_REQUESTS_MAX: usize = 5000;

/// Connections on which no login waits for the cluster. A further one closes the oldest.
pub const IDLE_CONNECTIONS_MAX: usize = 512;

/// The requests for the cluster that one login may have open, with its streams. One tab needs up to ten.
pub const OPEN_PER_LOGIN_MAX: usize = 32;
/// How many of a login's requests are worked on at once. The others wait.
const WORKING_PER_LOGIN_MAX: usize = 6;

/// Counts the requests without a login.
#[derive(Default)]
pub struct Strangers {
    window: i64,
    total: usize,
    by_client: HashMap<Option<IpAddr>, usize>,
}

impl Strangers {
    /// Counts a request, and returns whether it is within the limits.
    pub fn admit(&mut self, client: Option<IpAddr>, now: Timestamp) -> bool {
        let window = now.as_second() / WINDOW_SECONDS;
        if window != self.window {
            *self = Strangers { window, ..Strangers::default() };
        }
        if self.total >= STRANGER_REQUESTS_MAX {
            return false;
        }

        let count = self.by_client.entry(client).or_default();
        if *count >= STRANGER_REQUESTS_PER_CLIENT_MAX {
            return false;
        }
        *count += 1;
        self.total += 1;
        true
    }
}

/// The connections on which no login waits for the cluster, the oldest first.
#[derive(Default)]
pub struct IdleConnections {
    next_number: u64,
    closers: BTreeMap<u64, CancellationToken>,
}

/// One connection. It is idle unless it has a [`Busy`].
pub struct Connection {
    /// Cancelling this closes the connection at once.
    pub closer: CancellationToken,
    idle: Arc<Mutex<IdleConnections>>,
    /// Its key among the idle connections, which it does not have while it is busy.
    number: Mutex<u64>,
}

impl Connection {
    pub fn new(idle: Arc<Mutex<IdleConnections>>, closer: CancellationToken) -> Arc<Connection> {
        let connection = Connection { closer, idle, number: Mutex::default() };
        connection.become_idle();
        Arc::new(connection)
    }

    /// Keeps newer connections from closing this one, until the result is dropped.
    pub fn busy(self: &Arc<Connection>) -> Busy {
        self.stop_being_idle();
        Busy(self.clone())
    }

    fn become_idle(&self) {
        let mut idle = self.idle.lock();
        idle.next_number += 1;
        let number = idle.next_number;
        idle.closers.remove(&std::mem::replace(&mut *self.number.lock(), number));
        idle.closers.insert(number, self.closer.clone());

        if idle.closers.len() > IDLE_CONNECTIONS_MAX
            && let Some((_, oldest)) = idle.closers.pop_first()
        {
            oldest.cancel();
        }
    }

    fn stop_being_idle(&self) {
        let mut idle = self.idle.lock();
        idle.closers.remove(&*self.number.lock());
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.stop_being_idle();
    }
}

/// See [`Connection::busy`].
pub struct Busy(Arc<Connection>);

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.become_idle();
    }
}

/// The share of the server that one login has.
pub struct Share {
    pub open: Arc<Semaphore>,
    pub working: Semaphore,
}

/// The shares of the logins that have a request open, by the keys of their records.
#[derive(Default)]
pub struct Shares(HashMap<Bytes, Weak<Share>>);

impl Shares {
    pub fn of(&mut self, key: &Bytes) -> Arc<Share> {
        if let Some(share) = self.0.get(key).and_then(Weak::upgrade) {
            return share;
        }

        let open = Arc::new(Semaphore::new(OPEN_PER_LOGIN_MAX));
        let share = Arc::new(Share { open, working: Semaphore::new(WORKING_PER_LOGIN_MAX) });
        self.0.retain(|_, other| other.strong_count() > 0);
        self.0.insert(key.clone(), Arc::downgrade(&share));
        share
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_connections_close_the_oldest_idle_one_and_never_a_busy_one() {
        let idle = Arc::new(Mutex::new(IdleConnections::default()));
        let connect = || Connection::new(idle.clone(), CancellationToken::new());
        let (streaming, oldest) = (connect(), connect());
        let busy = streaming.busy();

        let flood: Vec<_> = (0..IDLE_CONNECTIONS_MAX).map(|_| connect()).collect();
        assert!(oldest.closer.is_cancelled() && !streaming.closer.is_cancelled());
        assert!(!flood[0].closer.is_cancelled());

        drop((busy, streaming, oldest, flood));
        assert!(idle.lock().closers.is_empty());
    }

    #[test]
    fn many_clients_together_have_a_limit_that_ends_with_its_window() {
        let mut strangers = Strangers::default();
        let now = Timestamp::UNIX_EPOCH;
        let clients = (0..2 * STRANGER_REQUESTS_MAX as u32).map(|number| IpAddr::from(number.to_be_bytes()));

        assert_eq!(
            clients.filter(|client| strangers.admit(Some(*client), now)).count(),
            STRANGER_REQUESTS_MAX
        );
        assert_eq!(strangers.by_client.len(), STRANGER_REQUESTS_MAX);
        assert!(strangers.admit(None, now + jiff::SignedDuration::from_secs(WINDOW_SECONDS)));
    }
}
