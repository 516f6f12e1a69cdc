//! What strangers and logins may cost the server. No limit is shared between the two, or between two makers, so
//! neither a flood nor one busy user keeps another user's login out.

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
/// The requests that all logins of one maker may have open.
const OPEN_PER_MAKER_MAX: usize = 3 * OPEN_PER_LOGIN_MAX;
/// How many requests of one maker's logins are worked on at once. The others wait.
const WORKING_PER_MAKER_MAX: usize = 8;
/// How many cookies of one maker's logins are confirmed by the store at once. The others wait.
const ADMITTING_PER_MAKER_MAX: usize = 4;

/// Counts the requests without a login.
#[derive(Default)]
pub struct Strangers {
    window: i64,
    total: usize,
    by_client: HashMap<Option<IpAddr>, usize>,
}

impl Strangers {
    /// Counts a request, and returns whether it is within the limits. A request that `opens_link` needs only its client's
    /// limit, or else a flood from many addresses would prevent all new logins.
    pub fn admit(&mut self, client: Option<IpAddr>, opens_link: bool, now: Timestamp) -> bool {
        let window = now.as_second() / WINDOW_SECONDS;
        if window != self.window {
            *self = Strangers { window, ..Strangers::default() };
        }
        if self.total >= STRANGER_REQUESTS_MAX {
            let count = self.by_client.get(&client).copied().unwrap_or_default();
            return opens_link && count < STRANGER_REQUESTS_PER_CLIENT_MAX;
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

impl Busy {
    /// See [`Connection::closer`].
    pub fn closer(&self) -> CancellationToken {
        self.0.closer.clone()
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.become_idle();
    }
}

/// The share of the server that the logins of one maker have.
pub struct Share {
    /// The key of its login's record for each open request.
    open: Mutex<Vec<Bytes>>,
    pub admitting: Semaphore,
    pub working: Semaphore,
}

impl Share {
    /// Counts a request of the login with this key as open, until the result is dropped. `None` if it has too many.
    pub fn open(self: &Arc<Share>, key: &Bytes) -> Option<OpenRequest> {
        let mut open = self.open.lock();
        let of_login = open.iter().filter(|other| *other == key).count();
        if of_login >= OPEN_PER_LOGIN_MAX || open.len() >= OPEN_PER_MAKER_MAX {
            return None;
        }

        open.push(key.clone());
        Some(OpenRequest { share: self.clone(), key: key.clone() })
    }
}

/// See [`Share::open`].
pub struct OpenRequest {
    share: Arc<Share>,
    key: Bytes,
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let mut open = self.share.open.lock();
        if let Some(position) = open.iter().position(|key| *key == self.key) {
            open.swap_remove(position);
        }
    }
}

/// The shares of the makers whose logins have a request open, by the makers' names.
#[derive(Default)]
pub struct Shares(HashMap<String, Weak<Share>>);

impl Shares {
    pub fn of(&mut self, maker: &str) -> Arc<Share> {
        if let Some(share) = self.0.get(maker).and_then(Weak::upgrade) {
            return share;
        }

        let share = Arc::new(Share {
            open: Mutex::default(),
            admitting: Semaphore::new(ADMITTING_PER_MAKER_MAX),
            working: Semaphore::new(WORKING_PER_MAKER_MAX),
        });
        self.0.retain(|_, other| other.strong_count() > 0);
        self.0.insert(maker.to_owned(), Arc::downgrade(&share));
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
            clients.filter(|client| strangers.admit(Some(*client), false, now)).count(),
            STRANGER_REQUESTS_MAX
        );
        assert!(strangers.admit(None, true, now), "a link can still be opened");
        assert_eq!(strangers.by_client.len(), STRANGER_REQUESTS_MAX);
        assert!(strangers.admit(None, false, now + jiff::SignedDuration::from_secs(WINDOW_SECONDS)));
    }

    #[test]
    fn more_logins_give_a_maker_no_larger_share() {
        let mut shares = Shares::default();
        let keys = (0..2 * OPEN_PER_MAKER_MAX).map(|number| Bytes::from(number.to_string()));

        let mut open: Vec<OpenRequest> = keys.filter_map(|key| shares.of("ada").open(&key)).collect();
        assert_eq!(open.len(), OPEN_PER_MAKER_MAX);
        assert!(shares.of("bob").open(&Bytes::new()).is_some());

        open.pop();
        assert!(shares.of("ada").open(&Bytes::new()).is_some());
    }
}
