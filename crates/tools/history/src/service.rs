//! The history of one server: takes its writes, exchanges blocks with the other servers, and answers queries.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use apimachinery::status::Status;
use backoff::Backoff;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::access::Caller;
use crate::copying::{self, Peer, Request};
use crate::encryption::Encryption;
use crate::log::{Limits, Log};
use crate::query::Query;
use crate::record::timestamp;
use crate::search::{Search, unreadable};
use crate::select::Write;
use crate::writer::Writer;

/// Writes are gathered for so long. A server that is killed loses them.
const GATHER: Duration = Duration::from_millis(50);
const PRUNE_EVERY: Duration = Duration::from_secs(600);
/// How long a request for blocks waits for new ones.
const POLL: Duration = Duration::from_secs(20);
const POLL_PAUSE: Duration = Duration::from_millis(200);
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));
/// How long a query waits for the other servers.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(3);
/// A search may read all files, and any user may start one.
const SEARCHES_MAX: usize = 2;
/// A search begins again if records have left their files meanwhile.
const ATTEMPTS_MAX: usize = 4;

/// Cheap to clone.
#[derive(Clone)]
pub struct History(Arc<Shared>);

struct Shared {
    log: Log,
    writer: Writer,
    is_failing: AtomicBool,
    /// Changes when the log has grown.
    grown: watch::Sender<()>,
    peers: Mutex<Vec<Arc<dyn Peer>>>,
    searches: Arc<Semaphore>,
}

impl Shared {
    /// A failure leaves a gap, of which answers tell.
    fn flush(&self) {
        let outcome = self.writer.flush(&self.log);
        let was_failing = self.is_failing.swap(outcome.is_err(), Ordering::Relaxed);
        match outcome {
            Ok(true) => self.grown.send_replace(()),
            Err(error) if !was_failing => {
                tracing::warn!(%error, "failed to write the change history; `isopod history` will have a gap")
            }
            _ => {}
        }
    }
}

impl History {
    /// Does not touch the disk, and so cannot keep a server from starting.
    pub fn new(directory: PathBuf, limits: Limits, encryption: impl Encryption) -> History {
        History(Arc::new(Shared {
            log: Log::new(directory, limits, Box::new(encryption)),
            writer: Writer::new(),
            is_failing: AtomicBool::new(false),
            grown: watch::Sender::new(()),
            peers: Mutex::default(),
            searches: Arc::new(Semaphore::new(SEARCHES_MAX)),
        }))
    }

    /// Never waits and never fails.
    pub fn record(&self, write: Write) {
        self.0.writer.push(write);
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shared) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let shared = self.0.clone();
        erased::spawn_blocking(move || work(&shared)).await?
    }

    /// Writes what is recorded and deletes what is old or encrypted, until `shutdown`; then it writes the rest.
    pub async fn run(self, shutdown: CancellationToken) {
        // Side by side, as the first search for what is encrypted reads all files.
        tokio::join!(self.keep_writing(&shutdown), self.keep_erasing(&shutdown));
    }

    async fn keep_erasing(&self, shutdown: &CancellationToken) {
        let mut ticks = tokio::time::interval(PRUNE_EVERY);
        while shutdown.run_until_cancelled(ticks.tick()).await.is_some() {
            if let Err(error) = self.erase_encrypted(shutdown.clone()).await {
                tracing::warn!(%error, "failed to erase plaintext copies of newly encrypted resources from the change history; trying again later");
            }
        }
    }

    pub(crate) async fn erase_encrypted(&self, stop: CancellationToken) -> io::Result<()> {
        self.blocking(move |shared| shared.log.erase_encrypted(&stop)).await
    }

    async fn keep_writing(&self, shutdown: &CancellationToken) {
        let mut pruning = tokio::time::interval(PRUNE_EVERY);
        while !shutdown.is_cancelled() {
            let outcome = tokio::select! {
                () = self.0.writer.waiting.notified() => {
                    sleep(GATHER).await;
                    self.blocking(|shared| {
                        shared.flush();
                        Ok(())
                    }).await
                }
                _ = pruning.tick() => self.blocking(|shared| shared.log.prune()).await,
                () = shutdown.cancelled() => Ok(()),
            };
            if let Err(error) = outcome {
                tracing::warn!(%error, "failed to update the change history on disk; `isopod history` may have a gap");
            }
        }
        let closing = self.blocking(|shared| {
            shared.flush();
            shared.log.sync()
        });
        if let Err(error) = closing.await {
            tracing::warn!(%error, "failed to save the change history at shutdown; `isopod history` may lack the latest changes");
        }
    }

    /// Copies what another server has, for as long as the future lives.
    pub async fn follow(self, peer: Arc<dyn Peer>) {
        struct Listed(History, Arc<dyn Peer>);
        impl Drop for Listed {
            fn drop(&mut self) {
                self.0.0.peers.lock().retain(|peer| !Arc::ptr_eq(peer, &self.1));
            }
        }
        self.0.peers.lock().push(peer.clone());
        let _listed = Listed(self.clone(), peer.clone());
        let mut delays = RETRY.delays();
        loop {
            match self.copy(&*peer, true).await {
                Ok(()) => {
                    delays.reset();
                    sleep(POLL_PAUSE).await;
                }
                Err(error) => {
                    tracing::debug!(server = peer.name(), %error, "cannot copy the history");
                    sleep(delays.next_delay()).await;
                }
            }
        }
    }

    pub(crate) async fn copy(&self, peer: &dyn Peer, wait: bool) -> io::Result<()> {
        loop {
            let request = self.blocking(move |shared| Request::new(&shared.log, wait)).await?;
            let response = timeout(POLL * 3, peer.post(serde_json::to_vec(&request)?)).await??;
            let taken = self.blocking(move |shared| copying::take(&shared.log, response)).await?;
            if taken.has_grown {
                self.0.grown.send_replace(());
            }
            if !taken.is_partial {
                return Ok(());
            }
        }
    }

    /// Answers a post to [`COPY_PATH`](crate::COPY_PATH). It does not wait once `ending` is cancelled.
    pub async fn blocks(&self, body: &[u8], ending: &CancellationToken) -> Result<Bytes, Status> {
        let request: Request =
            serde_json::from_slice(body).map_err(|e| Status::bad_request(e.to_string()))?;
        let request = Arc::new(request);
        let mut grown = self.0.grown.subscribe();
        let answer = || {
            let request = request.clone();
            self.blocking(move |shared| {
                if !request.wait {
                    shared.flush();
                }
                request.answer(&shared.log)
            })
        };
        let mut blocks = answer().await.map_err(Status::internal)?;
        if blocks.is_empty() && request.wait {
            let _ = ending.run_until_cancelled(timeout(POLL, grown.changed())).await;
            blocks = answer().await.map_err(Status::internal)?;
        }
        Ok(blocks.into())
    }

    /// Fetches what the other servers have recorded up to now; returns a warning for each that did not tell.
    async fn catch_up(&self) -> BTreeSet<String> {
        let peers = self.0.peers.lock().clone();
        let copies = peers.into_iter().map(|peer| async move {
            let is_done = matches!(timeout(CATCH_UP_WITHIN, self.copy(&*peer, false)).await, Ok(Ok(())));
            (!is_done).then(|| format!("the latest writes through the server {} may be missing", peer.name()))
        });
        futures::future::join_all(copies).await.into_iter().flatten().collect()
    }

    /// Answers a request for [`PATH`](crate::PATH) with a `Page` or a `Past`, as JSON.
    pub async fn answer(&self, query: &str, caller: impl Caller) -> Result<Bytes, Status> {
        let query = Query::parse(query)?;
        let mut warnings = self.catch_up().await;
        let permit = self.0.searches.clone().acquire_owned().await.map_err(Status::internal)?;
        let abandoned = CancellationToken::new();
        let _waiting = abandoned.clone().drop_guard();
        let shared = self.0.clone();
        let searching = erased::spawn_blocking(move || {
            let _permit = permit;
            shared.flush();
            let failing = |since| format!("this server cannot record writes since {}", timestamp(since));
            warnings.extend(shared.writer.lost_since().map(failing));

            for _ in 0..ATTEMPTS_MAX {
                let rewrites = shared.log.rewrites().map_err(unreadable)?;
                let search =
                    Search::new(&shared.log, query.clone(), &caller, warnings.clone(), abandoned.clone())?;
                let answer = match query.at {
                    Some(at) => search.past(at.as_millisecond()).map(|past| serde_json::to_vec(&past)),
                    None => search.page().map(|page| serde_json::to_vec(&page)),
                };
                if shared.log.rewrites().map_err(unreadable)? == rewrites {
                    return answer?.map(Bytes::from).map_err(Status::internal);
                }
            }
            Err(Status::service_unavailable("the history is written too fast to be searched").retry_after(1))
        });
        searching.await.map_err(Status::internal)?
    }
}
