//! Decides whether a link or a cookie belongs to a login.
//!
//! A cookie is the link's secret, a dot, and a new secret. So every server finds its record in memory from the start,
//! even one that has not yet learnt that the link was redeemed.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::status::Status;
use bytes::Bytes;
use http::StatusCode;
use kube_apiserver::Delegate;
use storage::Expect;

use super::Published;
use super::limits::Connection;
use crate::guard;
use crate::logins::record::{Publication, Record};
use crate::logins::store::Stored;
use crate::reply::Failure;

/// How often an open request's login is checked again. Each check is a read of the store.
const RECHECK_EVERY: Duration = Duration::from_secs(2);
/// Long enough for the servers to elect a leader.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a request is not let in.
pub enum Refusal {
    /// It has no valid login, for whatever reason.
    Stranger,
    Failed(Failure),
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Refusal {
        Refusal::Failed(failure)
    }
}

/// Neither lets the request in nor logs the browser out. The cause is only logged, as the client may be a stranger.
fn unavailable(cause: impl std::fmt::Display) -> Refusal {
    tracing::debug!(%cause, "failed to check a login of the console");
    Failure::new(StatusCode::SERVICE_UNAVAILABLE, "the cluster cannot check logins now").into()
}

async fn in_time<T>(work: impl Future<Output = Result<T, storage::Error>>) -> Result<T, Refusal> {
    tokio::time::timeout(STORE_TIMEOUT, work).await.map_err(unavailable)?.map_err(unavailable)
}

impl Published {
    /// Finds a login in memory, which costs neither the store nor the API server anything.
    async fn remembered(&self, link_secret: &str, publication: &Publication) -> Result<Stored, Refusal> {
        let found = self.logins.remembered(link_secret).await.map_err(unavailable)?;
        found.filter(|stored| stored.record.is_current(publication, self.now())).ok_or(Refusal::Stranger)
    }

    async fn check_maker(&self, record: &Record) -> Result<(), Refusal> {
        match self.api.delegate(record.chain()).user().await {
            Ok(user) if user.name == record.maker => Ok(()),
            Ok(_) | Err(Status { code: 401 | 403, .. }) => Err(Refusal::Stranger),
            Err(status) => Err(unavailable(status.message)),
        }
    }

    /// Turns a link into a cookie. Of all servers, only one can do that, and only once.
    pub(super) async fn redeem(
        &self,
        secret: &str,
        publication: &Publication,
        connection: &Arc<Connection>,
    ) -> Result<String, Refusal> {
        let Stored { key, revision, record } = self.remembered(secret, publication).await?;
        if !record.accepts_link(secret) {
            return Err(Refusal::Stranger);
        }

        // A connection that is closed from here on could use up the link, and deliver no cookie.
        let _busy = connection.busy();
        self.check_maker(&record).await?;

        let cookie = format!("{secret}.{}", guard::secret());
        let used = record.used(&cookie, self.now());
        if !in_time(self.logins.put(&key, Expect::ModRevision(revision), &used)).await? {
            return Err(Refusal::Stranger);
        }
        tracing::info!(name = record.name, maker = record.maker, "a browser has logged in to the console");
        Ok(cookie)
    }

    /// The login that a cookie may belong to, by this server's memory.
    pub(super) async fn recognize(&self, cookie: &str, publication: &Publication) -> Result<Stored, Refusal> {
        let (link_secret, _) = cookie.split_once('.').ok_or(Refusal::Stranger)?;
        let stored = self.remembered(link_secret, publication).await?;

        let is_other_cookie = stored.record.session.is_some() && !stored.record.accepts_cookie(cookie);
        if is_other_cookie { Err(Refusal::Stranger) } else { Ok(stored) }
    }

    /// The `recognized` login, as all servers have agreed on it. This reads the store, within the maker's share.
    pub(super) async fn admit(&self, recognized: &Stored, cookie: &str) -> Result<Stored, Refusal> {
        let share = self.shares.lock().of(&recognized.record.maker);
        let _turn = share.admitting.acquire().await;

        self.check_maker(&recognized.record).await?;
        self.confirm(&recognized.key, cookie).await
    }

    async fn confirm(&self, key: &Bytes, cookie: &str) -> Result<Stored, Refusal> {
        let stored = in_time(self.logins.read(key)).await?.ok_or(Refusal::Stranger)?;
        let publication = self.publication().ok_or(Refusal::Stranger)?;

        let is_valid =
            stored.record.accepts_cookie(cookie) && stored.record.is_current(&publication, self.now());
        is_valid.then_some(stored).ok_or(Refusal::Stranger)
    }

    /// Writes the time of a use if that is due, and returns whether it has. A failure only delays it: the page must
    /// still work when the disk is full.
    pub(super) async fn note_use(&self, stored: &Stored, cookie: &str) -> bool {
        let now = self.now();
        if !stored.record.is_use_due(now) {
            return false;
        }

        let used = stored.record.used(cookie, now);
        let written =
            in_time(self.logins.put(&stored.key, Expect::ModRevision(stored.revision), &used)).await;
        written.unwrap_or(false)
    }

    /// Returns when an open request must end: its login has ended or cannot be confirmed, or the maker has lost the
    /// right to one of its streams.
    pub(super) async fn access_lost(self: Arc<Self>, key: Bytes, cookie: String, delegate: Arc<Delegate>) {
        loop {
            tokio::time::sleep(RECHECK_EVERY).await;
            if self.confirm(&key, &cookie).await.is_err() || !delegate.may_continue().await {
                return;
            }
        }
    }
}
