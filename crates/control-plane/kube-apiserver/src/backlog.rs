//! The memory that waits for clients to read it, with one limit for the whole server.
//!
//! Each connection has an [`Account`]. Responses and watch events are claimed on it until they are sent or dropped. A
//! buffer that several clients wait for counts once for the server, but in full for each of their accounts. A request
//! whose body arrives slowly is claimed too.
//!
//! While the server is over its limit, it closes connections of the user with the largest backlog. Nothing less would
//! free the memory, because the HTTP library keeps the pieces that it has taken from a response. Slowness alone never
//! closes a connection.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ::metrics::FamilyWriter;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// A smaller buffer counts for each client that waits for it, which saves a lock for every small piece of a response.
pub const LARGE_BYTES: usize = 16 << 10;
/// How long the server may be over its limit, so that clients which do read survive a burst.
const GRACE: Duration = Duration::from_millis(500);
/// One buffer counts as at most this part of the limit, so that a list of any size can be sent.
const BUFFERS_MIN: usize = 4;
/// How long closed connections get to free their memory, before further connections are closed.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(1);
const RELEASE_CHECK_EVERY: Duration = Duration::from_millis(5);

/// The bytes that wait for all clients of a server.
pub struct Backlog {
    bytes_max: usize,
    bytes: AtomicUsize,
    exceeded: Notify,
    /// The buffers that several claims may have in common, by their addresses.
    shared: Mutex<HashMap<usize, SharedBuffer>>,
    accounts: Mutex<HashMap<u64, Weak<Account>>>,
    next_account: AtomicU64,
    closed_connections: AtomicU64,
}

struct SharedBuffer {
    bytes: usize,
    claims: usize,
}

impl Backlog {
    pub fn new(bytes_max: usize) -> Arc<Backlog> {
        Arc::new(Backlog {
            bytes_max,
            bytes: AtomicUsize::new(0),
            exceeded: Notify::new(),
            shared: Mutex::default(),
            accounts: Mutex::default(),
            next_account: AtomicU64::new(0),
            closed_connections: AtomicU64::new(0),
        })
    }

    /// Opens the account of a new connection.
    pub fn open(self: &Arc<Self>) -> Arc<Account> {
        let account = Arc::new(Account {
            backlog: self.clone(),
            id: self.next_account.fetch_add(1, Ordering::Relaxed),
            user: Mutex::default(),
            bytes: AtomicUsize::new(0),
            closing: CancellationToken::new(),
        });
        self.accounts.lock().insert(account.id, Arc::downgrade(&account));
        account
    }

    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    fn add(&self, bytes: usize) {
        if self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > self.bytes_max {
            self.exceeded.notify_one();
        }
    }

    fn remove(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Closes connections whenever the backlog stays over its limit.
    pub async fn enforce_limit(&self) -> Infallible {
        loop {
            self.exceeded.notified().await;
            sleep(GRACE).await;

            while self.bytes() > self.bytes_max {
                let closed = self.close_largest();
                let released = async {
                    sleep(RELEASE_CHECK_EVERY).await;
                    while closed.iter().any(|account| account.bytes() > 0) {
                        sleep(RELEASE_CHECK_EVERY).await;
                    }
                };
                if timeout(RELEASE_WAIT_MAX, released).await.is_err() {
                    tracing::debug!("closed connections have not freed their memory yet");
                }
            }
        }
    }

    /// Closes the fullest connection of the user with the largest backlog, and that user's other connections that are
    /// at least half as full. A shared buffer is freed only with the last connection that waits for it.
    fn close_largest(&self) -> Vec<Arc<Account>> {
        let accounts: Vec<Arc<Account>> = self.accounts.lock().values().filter_map(Weak::upgrade).collect();
        let mut by_user: HashMap<String, Vec<Arc<Account>>> = HashMap::new();
        for account in accounts {
            if account.bytes() > 0 && !account.closing.is_cancelled() {
                let user = account.user.lock().clone();
                by_user.entry(user).or_default().push(account);
            }
        }

        let Some((user, mut accounts)) = by_user.into_iter().max_by_key(|(_, accounts)| sum(accounts)) else {
            return Vec::new();
        };
        let fullest = accounts.iter().map(|account| account.bytes()).max().unwrap_or(0);
        accounts.retain(|account| account.bytes() >= fullest / 2);

        tracing::warn!(
            user,
            connections = accounts.len(),
            waiting_bytes = self.bytes(),
            "closing connections of the user with the most unread responses and unfinished requests, because too much memory waits for clients"
        );
        self.closed_connections.fetch_add(accounts.len() as u64, Ordering::Relaxed);
        accounts.iter().for_each(|account| account.closing.cancel());
        accounts
    }

    pub fn render(&self, out: &mut String) {
        let help = "Bytes of responses, watch events and unfinished requests that wait for clients.";
        FamilyWriter::new(out, "isopod_apiserver_unread_bytes", "gauge", help).sample(&[], self.bytes());

        let help = "Connections that were closed because too many bytes waited for clients.";
        FamilyWriter::new(out, "isopod_apiserver_unread_closed_connections_total", "counter", help)
            .sample(&[], self.closed_connections.load(Ordering::Relaxed));
    }
}

fn sum(accounts: &[Arc<Account>]) -> usize {
    accounts.iter().map(|account| account.bytes()).sum()
}

/// The bytes that wait for one connection.
pub struct Account {
    backlog: Arc<Backlog>,
    id: u64,
    /// The user of the connection's latest request.
    user: Mutex<String>,
    bytes: AtomicUsize,
    closing: CancellationToken,
}

impl Account {
    pub fn set_user(&self, name: &str) {
        name.clone_into(&mut self.user.lock());
    }

    /// Returns when the connection must be closed.
    pub async fn closing(&self) {
        self.closing.cancelled().await;
    }

    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Counts memory that is kept for this connection alone.
    pub fn claim(self: &Arc<Self>, bytes: usize) -> Claim {
        let claim = self.new_claim(bytes, None);
        self.backlog.add(claim.bytes);
        claim
    }

    /// Counts the buffer at `address`, which other connections may wait for too.
    pub fn claim_shared(self: &Arc<Self>, address: usize, bytes: usize) -> Claim {
        let claim = self.new_claim(bytes, Some(address));

        let mut shared = self.backlog.shared.lock();
        let buffer = shared.entry(address).or_insert(SharedBuffer { bytes: claim.bytes, claims: 0 });
        if buffer.claims == 0 {
            self.backlog.add(buffer.bytes);
        }
        buffer.claims += 1;
        claim
    }

    fn new_claim(self: &Arc<Self>, bytes: usize, address: Option<usize>) -> Claim {
        let bytes = bytes.min(self.backlog.bytes_max / BUFFERS_MIN);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Claim { account: self.clone(), bytes, address }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.backlog.accounts.lock().remove(&self.id);
    }
}

impl std::fmt::Debug for Account {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Account").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

/// Counts some memory in an [`Account`] until it is dropped.
pub struct Claim {
    account: Arc<Account>,
    bytes: usize,
    /// Set for a shared buffer.
    address: Option<usize>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        let backlog = &self.account.backlog;
        match self.address {
            None => backlog.remove(self.bytes),
            Some(address) => {
                if let Entry::Occupied(mut buffer) = backlog.shared.lock().entry(address) {
                    buffer.get_mut().claims -= 1;
                    if buffer.get().claims == 0 {
                        backlog.remove(buffer.remove().bytes);
                    }
                }
            }
        }
        self.account.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinHandle;

    use super::*;

    const LIMIT: usize = 1000;

    fn enforced() -> Arc<Backlog> {
        let backlog = Backlog::new(LIMIT);
        let enforcing = backlog.clone();
        tokio::spawn(async move { enforcing.enforce_limit().await });
        backlog
    }

    /// A connection that reads nothing. Its task ends when the connection is closed.
    fn connection(backlog: &Arc<Backlog>, user: &str, buffers: &[usize]) -> JoinHandle<()> {
        let account = backlog.open();
        account.set_user(user);
        let claims: Vec<Claim> = buffers.iter().map(|bytes| account.claim(*bytes)).collect();
        tokio::spawn(async move {
            account.closing().await;
            drop(claims);
        })
    }

    #[tokio::test(start_paused = true)]
    async fn the_largest_user_is_shed_although_another_has_the_fullest_connection() {
        let backlog = enforced();
        let slow = connection(&backlog, "slow", &[200, 200]);
        let greedy: Vec<_> = (0..10).map(|_| connection(&backlog, "greedy", &[100])).collect();
        let modest = connection(&backlog, "greedy", &[10]);

        sleep(Duration::from_secs(3600)).await;
        assert!(greedy.iter().all(JoinHandle::is_finished));
        assert!(!slow.is_finished() && !modest.is_finished());
        assert_eq!(backlog.bytes(), 410);
        assert_eq!(backlog.accounts.lock().len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn shedding_goes_on_until_the_rest_fits() {
        let backlog = enforced();
        let users =
            [250, 240, 230, 220, 210, 200].map(|bytes| connection(&backlog, &bytes.to_string(), &[bytes]));

        sleep(2 * GRACE).await;
        assert_eq!(users.map(|user| user.is_finished()), [true, true, false, false, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn neither_a_burst_nor_one_huge_response_closes_a_connection() {
        let backlog = enforced();
        let account = backlog.open();
        let burst: Vec<Claim> = (0..20).map(|_| account.claim(100)).collect();
        sleep(GRACE / 2).await;
        drop(burst);

        let _huge = account.claim(10 * LIMIT);
        assert!(timeout(Duration::from_secs(3600), account.closing()).await.is_err());
    }

    #[test]
    fn a_shared_buffer_counts_once_until_its_last_client_has_it() {
        let backlog = Backlog::new(LIMIT);
        let mut claims: Vec<Claim> = (0..5000).map(|_| backlog.open().claim_shared(7, 100)).collect();
        assert_eq!(backlog.bytes(), 100);

        claims.drain(..4999);
        assert_eq!(backlog.bytes(), 100);
        claims.clear();
        assert_eq!(backlog.bytes(), 0);
        assert!(backlog.shared.lock().is_empty());
    }
}
