//! A server's store: an embedded engine, standalone or replicated, or an external datastore.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use etcd::rpc::Member;
use etcd::{Directory, Engine, Options};
use storage::Store;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::pki::Pki;
use crate::settings::ServerFlags;
use crate::{apiserver, progress, servers};

/// The timeout for closing the store.
const CLOSED_WITHIN: Duration = Duration::from_secs(2);

pub struct Opened {
    pub store: Arc<dyn Store>,
    /// Set if the store is replicated.
    pub member: Option<Arc<Member>>,
    /// Set if the store is embedded.
    pub engine: Option<Engine>,
    /// The store's background tasks.
    work: TaskTracker,
    shutdown: CancellationToken,
}

/// `initial` are the members that this server joins, itself among them.
pub async fn open(flags: &ServerFlags, pki: &Pki, initial: Vec<(String, String)>) -> Result<Opened> {
    let (work, shutdown) = (TaskTracker::new(), CancellationToken::new());
    let opened = |store: Arc<dyn Store>, member, engine, work: TaskTracker, shutdown| {
        work.close();
        Ok(Opened { store, member, engine, work, shutdown })
    };
    if !flags.datastore_endpoint.is_empty() {
        let options = etcd::remote::Options {
            endpoints: flags.datastore_endpoint.clone(),
            ca: apiserver::read(flags.datastore_cafile.as_deref())?,
            certificate: apiserver::read(flags.datastore_certfile.as_deref())?,
            key: apiserver::read(flags.datastore_keyfile.as_deref())?,
            prefix: None,
        };
        return opened(Arc::new(etcd::remote::Remote::connect(options).await?), None, None, work, shutdown);
    }
    if flags.is_replicated() {
        let prepared = servers::open(flags, pki, initial).await?;
        servers::join::is_done(&flags.data_dir)?;
        let member = prepared.member();
        let (ended, name) = (shutdown.clone(), flags.node_name()?);
        work.spawn(async move {
            if let Err(error) = prepared.run(ended).await {
                tracing::error!(member = name, "the store failed: {error:#}");
            }
        });
        if member.engine.is_replicated() {
            servers::promoted(&member).await;
            progress::step("the store has caught up with the other servers".into());
        }
        let engine = member.engine.clone();
        return opened(Arc::new(engine.clone()), Some(member), Some(engine), work, shutdown);
    }
    if servers::is_member(&flags.data_dir) {
        bail!(
            "the state in {} is shared with other servers: start with --cluster-init",
            flags.data_dir.display()
        );
    }
    let store_dir = flags.data_dir.join("etcd");
    let directory = Directory::open(&store_dir).with_context(|| format!("open {}", store_dir.display()))?;
    // Half the usual cache of values: the API server reads from its watch cache.
    let options = Options { sync: flags.durable_writes, cache_bytes: 4 << 20, ..Options::default() };
    let engine = Engine::open(Arc::new(directory), options).context("open the store")?;
    let (leases, ended) = (engine.clone(), shutdown.clone());
    work.spawn(async move { leases.run_leases(ended.cancelled_owned()).await });
    opened(Arc::new(engine.clone()), None, Some(engine), work, shutdown)
}

impl Opened {
    /// Returns when the other servers have removed this one.
    pub async fn ended(&self) {
        match &self.member {
            Some(member) => member.engine.left().await,
            None => std::future::pending().await,
        }
    }

    /// Closes the store, after transferring leadership to another server.
    pub async fn close(self) {
        let Opened { store, member, engine, work, shutdown } = self;
        drop((store, member, engine));
        shutdown.cancel();
        if tokio::time::timeout(CLOSED_WITHIN, work.wait()).await.is_err() {
            tracing::debug!("the store is still in use");
        }
    }
}
