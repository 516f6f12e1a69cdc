//! Changes the files that all servers of a cluster share, such as the keys of its CAs.
//!
//! Each change is a generation of all these files. Its author seals it to the servers' public keys ([`seal`]) and puts it
//! into the store ([`records`]). Every server, the author too, writes it to its disk, applies it and reports that. A
//! server that was stopped catches up before it serves.
//!
//! The store alone gives no key away, and cannot plant one: a server asks for the next generation by proving that it has
//! the present one, and accepts only a generation whose author had it. So a server that was left out once stays out.

mod records;
mod seal;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use storage::{LeaseId, Store};
use terminal::command;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::files::{self, Changes, Locked};
use crate::generation::{Generation, Server};
pub use records::{Member, Members};
use records::{Records, Report};

/// The entry of the data directory for what belongs to this server alone, and is in no snapshot.
pub const DIRECTORY: &str = "keyring";
const OWN_KEY: &str = "server.key";

/// A server that has not renewed its lease for so long counts as stopped.
const LEASE_SECONDS: i64 = 15;
const RENEW_EVERY: Duration = Duration::from_secs(5);
const RETRY_AFTER: Duration = Duration::from_secs(1);
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Longer than a lease, so that a server that has crashed does not fail a change.
const APPLIED_WITHIN: Duration = Duration::from_secs(40);
/// How long to wait for a running server that the keyring does not know. A server that has just joined or ended may
/// look for this long like one without a keyring.
const KNOWN_WITHIN: Duration = Duration::from_secs(12);
const POLL_EVERY: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "the cluster's keys have changed without this server: it was removed, or its keys are not the cluster's. Let it join \
         again with the present server token: isopod server rejoin --token-file FILE"
    )]
    LeftOut,
    #[error("another server has changed the cluster's keys meanwhile; run the command again")]
    Overtaken,
    #[error(
        "{0} cannot receive new keys: it is no server of Isopod, or has not started. Start it, or remove it"
    )]
    Stranger(String),
    #[error(
        "this change needs all servers, and {} is not running. Start it, or remove it: {}",
        .0,
        command!("isopod server delete", .0)
    )]
    Stopped(String),
    #[error(
        "the server {name} has not applied the newest keys: {why}. Repair or stop it, then run the command again"
    )]
    NotApplied { name: String, why: String },
    #[error("there is no other server {0}")]
    NoSuchServer(String),
    #[error(transparent)]
    Store(#[from] storage::Error),
    #[error("{0:#}")]
    Files(anyhow::Error),
}

impl From<anyhow::Error> for Error {
    fn from(error: anyhow::Error) -> Error {
        Error::Files(error)
    }
}

/// Makes a running server use the files that are on its disk.
pub type Hook = Box<dyn Fn() -> BoxFuture<'static, anyhow::Result<()>> + Send + Sync>;

/// Which servers a change waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Stopped servers catch up when they start.
    Running,
    /// For changes without which a server could not reach the store or read it.
    All,
}

#[derive(Clone, Debug)]
pub struct ServerState {
    pub server: Server,
    pub running: bool,
    /// Whether it uses the newest generation.
    pub applied: bool,
    pub failure: Option<String>,
}

pub struct Keyring {
    /// Of the shared files.
    directory: PathBuf,
    /// `None` on a single server.
    records: Option<Records>,
    hooks: parking_lot::Mutex<Vec<Arc<Hook>>>,
    /// The generation that the hooks last succeeded with.
    applied: Mutex<Option<Generation>>,
    changing: Mutex<()>,
    left_out: CancellationToken,
}

impl Keyring {
    /// The keyring of a single server, running or not.
    pub fn single(data_dir: &Path) -> Keyring {
        Keyring {
            directory: data_dir.join("pki"),
            records: None,
            hooks: parking_lot::Mutex::default(),
            applied: Mutex::default(),
            changing: Mutex::default(),
            left_out: CancellationToken::new(),
        }
    }

    /// The keyring of a server that may have others. Returns when the newest generation is on the disk, which takes a
    /// quorum.
    pub async fn shared(
        data_dir: &Path,
        name: String,
        store: Arc<dyn Store>,
        members: Option<Members>,
    ) -> Result<Keyring, Error> {
        files::make_directory(&data_dir.join(DIRECTORY))?;
        let key = seal::Key::keep(&data_dir.join(DIRECTORY).join(OWN_KEY))?;
        let own = Server {
            name,
            key: key.public.clone(),
            member: members.as_ref().map_or(0, |members| members.own_id),
        };

        let keyring = Keyring::single(data_dir);
        let records = Records { store, members, key, own };
        loop {
            match in_time(async { keyring.catch_up(&records, records.newest().await?.0) }).await {
                Err(Error::Store(error)) => {
                    tracing::warn!(%error, "failed to read the cluster's CAs and keys from the datastore; trying again")
                }
                outcome => break outcome.map(drop)?,
            }
            sleep(RETRY_AFTER).await;
        }

        *keyring.applied.lock().await = Some(keyring.generation()?);
        Ok(Keyring { records: Some(records), ..keyring })
    }

    /// Whether a server has used this data directory together with others, or been ready to.
    pub fn was_shared(data_dir: &Path) -> bool {
        data_dir.join(DIRECTORY).join(OWN_KEY).exists()
    }

    /// Adds a hook that runs after each generation is on the disk, and before it is reported as applied. A hook that
    /// fails is run again.
    pub fn on_change(&self, hook: Hook) {
        self.hooks.lock().push(Arc::new(hook));
    }

    /// Returns when the keys have changed without this server, which must then stop.
    pub async fn left_out(&self) {
        self.left_out.cancelled().await;
    }

    /// Applies the generations that other servers publish, until `shutdown`.
    pub async fn follow(&self, shutdown: CancellationToken) {
        let Some(records) = &self.records else { return shutdown.cancelled().await };
        let mut lease = None;
        let mut complaint = String::new();
        while let Some(outcome) = shutdown.run_until_cancelled(self.round(records, &mut lease)).await {
            let Err(error) = outcome else {
                complaint.clear();
                continue;
            };
            if complaint != error.to_string() {
                complaint = error.to_string();
                tracing::warn!(
                    "failed to synchronize this server's CAs and keys with the other servers: {complaint}"
                );
            }
            if matches!(error, Error::LeftOut) {
                self.left_out.cancel();
            }
            shutdown.run_until_cancelled(sleep(RETRY_AFTER)).await;
        }

        if let Some(lease) = lease {
            // Changes then do not wait for this server.
            let _ = timeout(RETRY_AFTER, records.store.lease_revoke(lease.id)).await;
        }
    }

    async fn round(&self, records: &Records, lease: &mut Option<RunningLease>) -> Result<(), Error> {
        let renewed = in_time(renew(records, lease)).await;
        // A store that is full takes no lease, and still hands out keys.
        let revision = in_time(self.sync(records)).await?;
        renewed?;
        timeout(RENEW_EVERY, records.changed(revision)).await.unwrap_or(Ok(()))
    }

    /// Makes the disk, the running server and the store agree. Returns the revision at which they did.
    async fn sync(&self, records: &Records) -> Result<storage::Revision, Error> {
        let mut applied = self.applied.lock().await;
        let (newest, expect, revision) = records.newest().await?;
        let is_published = self.catch_up(records, newest)?;
        let generation = self.generation()?;
        if !is_published {
            let files = generation.files(&self.lock()?)?;
            records.publish(&generation, &files, expect).await?;
        }

        let outcome = match applied.as_ref() == Some(&generation) {
            true => Ok(()),
            false => self.run_hooks().await,
        };

        let failure = outcome.as_ref().err().map(Error::to_string);
        *applied = outcome.is_ok().then(|| generation.clone());
        records.report(&Report::new(records.own.clone(), &generation, failure)).await?;
        outcome.map(|()| revision)
    }

    /// Writes a newer generation to the disk. Returns false if the disk's is newer, as after a restore of the store
    /// alone: revoked keys never come back that way.
    fn catch_up(&self, records: &Records, newest: Option<records::Published>) -> Result<bool, Error> {
        let directory = self.lock()?;
        let own = Generation::read(&directory)?;
        let Some(newest) = newest else { return Ok(own.number() == 0) };
        if newest.is(&own) || newest.number < own.number() {
            return Ok(newest.is(&own));
        }

        let files =
            newest.files.open(&records.key).and_then(|json| serde_json::from_slice::<Changes>(&json).ok());
        let follows = |files: &Changes| {
            Generation::among(files).is_some_and(|new| new.descends_from(&own) && newest.is(&new))
        };

        match files.filter(follows) {
            Some(files) => directory.commit(&files)?,
            // Restored from a snapshot that was taken in the middle of a change.
            None if records.is_alone() => return Ok(false),
            None => return Err(Error::LeftOut),
        }

        tracing::info!(generation = newest.number, "received new keys");
        Ok(true)
    }

    async fn run_hooks(&self) -> Result<(), Error> {
        let hooks = self.hooks.lock().clone();
        for hook in hooks {
            hook().await?;
        }
        Ok(())
    }

    fn lock(&self) -> Result<Locked, Error> {
        Ok(Locked::open(&self.directory)?)
    }

    fn generation(&self) -> Result<Generation, Error> {
        Ok(Generation::read(&self.lock()?)?)
    }

    /// The cluster's servers; none on a single server.
    pub async fn servers(&self) -> Result<Vec<ServerState>, Error> {
        let Some(records) = &self.records else { return Ok(Vec::new()) };
        Ok(in_time(records.roster(&self.generation()?)).await?.servers)
    }

    /// Begins a change, once the servers have applied the present generation. A command that was interrupted can
    /// therefore tell from the files which of its steps are done.
    pub async fn begin(&self, wait: Wait) -> Result<Change<'_>, Error> {
        let one = self.changing.lock().await;
        let generation = self.apply().await?;
        let mut change = Change { keyring: self, wait, generation, servers: Vec::new(), _one: one };
        change.settle(true).await?;
        Ok(change)
    }

    /// Leaves a server out of all further generations. A replicated store's members tell that by themselves; an external
    /// datastore has none.
    pub async fn leave_out(&self, name: &str) -> Result<(), Error> {
        let unknown = || Error::NoSuchServer(name.to_owned());
        let records = self.records.as_ref().filter(|records| records.own.name != name).ok_or_else(unknown)?;
        let one = self.changing.lock().await;
        let generation = self.apply().await?;
        let mut servers = in_time(records.roster(&generation)).await?.servers;
        servers.remove(servers.iter().position(|state| state.server.name == name).ok_or_else(unknown)?);
        Change { keyring: self, wait: Wait::Running, generation, servers, _one: one }
            .publish(Changes::new())
            .await
    }

    /// Applies the newest generation here, and returns it.
    async fn apply(&self) -> Result<Generation, Error> {
        if let Some(records) = &self.records {
            in_time(self.sync(records)).await?;
        }
        self.generation()
    }
}

/// The lease of the mark that says that this server runs.
struct RunningLease {
    id: LeaseId,
    has_mark: bool,
}

async fn renew(records: &Records, lease: &mut Option<RunningLease>) -> Result<(), Error> {
    if let Some(held) = lease {
        match records.store.lease_keep_alive(held.id).await {
            Err(storage::Error::LeaseNotFound) => *lease = None,
            outcome => outcome?,
        }
    }

    // A server that stops while it writes the mark must know the lease, to revoke it.
    let held = match lease {
        Some(held) => held,
        None => {
            let id = records.store.lease_grant(LEASE_SECONDS).await?;
            lease.insert(RunningLease { id, has_mark: false })
        }
    };
    if !held.has_mark {
        records.mark_running(held.id).await?;
        held.has_mark = true;
    }
    Ok(())
}

async fn in_time<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    timeout(ANSWER_WITHIN, work).await.map_err(|_| storage::Error::Unavailable("no answer in time".into()))?
}

/// A change of the shared files, in one or more steps.
pub struct Change<'a> {
    keyring: &'a Keyring,
    wait: Wait,
    /// The generation that the next step builds on.
    generation: Generation,
    servers: Vec<ServerState>,
    _one: MutexGuard<'a, ()>,
}

impl Change<'_> {
    /// The files as they are now. Drop the result before the next step.
    pub fn files(&self) -> Result<Locked, Error> {
        self.keyring.lock()
    }

    /// A file's text; `None` only if it does not exist.
    pub fn read(&self, name: &str) -> Result<Option<String>, Error> {
        Ok(self.files()?.read(name)?)
    }

    /// The servers as they were after the last step; none on a single server.
    pub fn servers(&self) -> &[ServerState] {
        &self.servers
    }

    /// Publishes the next generation and waits until the servers have applied it. Changes nothing if another generation
    /// was published since the last step.
    pub async fn publish(&mut self, changes: Changes) -> Result<(), Error> {
        let servers = self.servers.iter().map(|state| state.server.clone()).collect();
        let (next, files) = {
            let directory = self.files()?;
            if Generation::read(&directory)? != self.generation {
                return Err(Error::Overtaken);
            }
            let (next, files) = self.generation.next(&directory, changes, servers)?;
            if self.keyring.records.is_none() {
                directory.commit(&files)?;
            }
            (next, files)
        };

        match &self.keyring.records {
            None => self.keyring.run_hooks().await?,
            Some(records) => {
                let (newest, expect, _) = in_time(records.newest()).await?;
                if newest.is_some_and(|newest| !newest.is(&self.generation)) {
                    return Err(Error::Overtaken);
                }
                in_time(records.publish(&next, &files, expect)).await?;
            }
        }

        self.generation = next;
        self.settle(false).await
    }

    /// Waits until the servers have applied the generation. `beginning` refuses what would make the change fail halfway.
    async fn settle(&mut self, beginning: bool) -> Result<(), Error> {
        let Some(records) = &self.keyring.records else { return Ok(()) };
        let began = Instant::now();
        loop {
            let (problem, patience) = match self.keyring.apply().await {
                // A hook may succeed at its next run, and the store may be between two leaders.
                Err(error @ (Error::Files(_) | Error::Store(_))) if !beginning => (error, APPLIED_WITHIN),
                Err(error) => return Err(error),
                Ok(newest) if newest != self.generation => return Err(Error::Overtaken),
                Ok(_) => {
                    let roster = in_time(records.roster(&self.generation)).await?;
                    self.servers = roster.servers;
                    match roster.stranger.filter(|_| beginning) {
                        Some(stranger) => (Error::Stranger(stranger), KNOWN_WITHIN),
                        None => match self.laggard(beginning) {
                            Some(problem) => problem,
                            None => return Ok(()),
                        },
                    }
                }
            };
            if began.elapsed() >= patience {
                return Err(problem);
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// A server to wait for, and for how long.
    fn laggard(&self, beginning: bool) -> Option<(Error, Duration)> {
        self.servers.iter().find_map(|state| {
            let name = state.server.name.clone();
            if self.wait == Wait::All && !state.running && (beginning || !state.applied) {
                return Some((Error::Stopped(name), if beginning { RETRY_AFTER } else { APPLIED_WITHIN }));
            }
            let why = state.failure.clone().unwrap_or_else(|| "it does not answer".to_owned());
            (state.running && !state.applied).then_some((Error::NotApplied { name, why }, APPLIED_WITHIN))
        })
    }
}
