//! A server's store: an embedded engine, standalone or replicated, or an external datastore.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use component::Supervisor;
use component::plain::{self, Answer, Handler};
use component::scraping::{BuiltIn, MetricsPorts};
use data_dir::Marker;
use etcd::rpc::Member;
use etcd::{Directory, Engine, Options};
use futures::FutureExt as _;
use membership::life;
use pki::Pki;
use storage::Store;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::server::datastore_id;

/// The timeout for closing the store.
const CLOSED_WITHIN: Duration = Duration::from_secs(2);
const RENEW_EVERY: Duration = Duration::from_secs(5);

/// Where a server keeps the cluster's state.
pub enum Datastore {
    Single,
    Replicated,
    External(etcd::remote::Options),
}

pub struct Opened {
    pub store: Arc<dyn Store>,
    /// Set if the store is replicated.
    pub member: Option<Arc<Member>>,
    /// Set if the store is embedded.
    pub engine: Option<Engine>,
    /// Set if the store is an external etcd.
    pub external: Option<etcd::remote::Remote>,
    data_dir: PathBuf,
    /// The store's background tasks.
    work: TaskTracker,
    shutdown: CancellationToken,
}

/// `initial` are the members that this server joins, itself among them.
pub async fn open(
    datastore: &Datastore,
    config: &membership::Config,
    snapshots: &snapshots::Config,
    pki: &Pki,
    initial: Vec<(String, String)>,
) -> Result<Opened> {
    let (work, shutdown) = (TaskTracker::new(), CancellationToken::new());
    let opened = |store: Arc<dyn Store>, member, engine, work: TaskTracker, shutdown| {
        work.close();
        anyhow::Ok(Opened {
            store,
            member,
            engine,
            external: None,
            data_dir: config.data_dir.clone(),
            work,
            shutdown,
        })
    };
    if let Datastore::External(options) = datastore {
        let remote = etcd::remote::Remote::connect(options.clone()).await?;
        datastore_id::claim(&remote, &config.data_dir).await?;
        let external = Some(remote.clone());
        return Ok(Opened { external, ..opened(Arc::new(remote), None, None, work, shutdown)? });
    }
    if matches!(datastore, Datastore::Replicated) {
        let data_dir = &config.data_dir;
        let prepared = membership::open(config, pki, initial).await;
        let prepared = prepared.map_err(|error| with_remedy(error, data_dir))?;
        Marker::update(data_dir, |marker| drop(marker.flags.insert(life::REPLICATED.into(), "true".into())))?;
        let member = prepared.member();
        // Its error is the engine's, which `Opened::ended` returns.
        work.spawn(prepared.run(shutdown.child_token()));
        let engine = member.engine.clone();
        let following =
            membership::follow_members(config.clone(), engine.downgrade(), member.header.member_id);
        let opened = opened(Arc::new(engine.clone()), Some(member.clone()), Some(engine), work, shutdown)?;
        let seated = tokio::select! {
            seated = membership::take_seat(config, &member, save_if_upgraded(snapshots, member.engine.clone())) => seated,
            error = opened.ended() => Err(error),
            error = renew_peer_certificate(config) => Err(error),
        };
        drop(member);
        if let Err(error) = seated {
            opened.close().await;
            return Err(error);
        }
        opened.work.spawn(opened.shutdown.clone().run_until_cancelled_owned(following));
        return Ok(opened);
    }
    if membership::is_member(&config.data_dir) {
        bail!(
            "the state in {} is shared with other servers: start with --cluster-init",
            config.data_dir.display()
        );
    }
    let store_dir = config.data_dir.join("etcd");
    let directory = Directory::open(&store_dir).with_context(|| format!("open {}", store_dir.display()))?;
    // Half the usual cache of values: the API server reads from its watch cache.
    let options =
        Options { sync: config.durable_writes, cache_bytes: 4 << 20, frees_disk: true, ..Options::default() };
    let engine = Engine::open(Arc::new(directory), options).context("open the store");
    let engine = engine.map_err(|error| with_remedy(error, &config.data_dir))?;
    save_if_upgraded(snapshots, engine.clone()).await?;
    life::single(&config.data_dir)?;
    let (leases, ended) = (engine.clone(), shutdown.clone());
    work.spawn(async move {
        // Also after a panic, which would otherwise leave a server whose leases never expire.
        let _ended = ended.clone().drop_guard();
        leases.run_leases(ended.cancelled_owned()).await
    });
    opened(Arc::new(engine.clone()), None, Some(engine), work, shutdown)
}

async fn save_if_upgraded(config: &snapshots::Config, engine: Engine) -> Result<()> {
    // A trial leaves the data readable. If it counted as a new version, so would each return of the installed one, and
    // their snapshots would displace those of real upgrades.
    if host::on_trial::is_on_trial() {
        return Ok(());
    }

    let saver = Arc::new(snapshots::Saver::new(config.clone(), engine));
    if let Some(snapshot) = saver.save_if_upgraded().await? {
        host::progress::step(format!("saved {}", snapshot.path.display()));
    }
    Ok(())
}

/// Stands in for the server's maintenance, which needs a quorum: the others refuse a certificate that was issued before
/// the clock was set.
async fn renew_peer_certificate(config: &membership::Config) -> anyhow::Error {
    let renewing = async {
        loop {
            tokio::time::sleep(RENEW_EVERY).await;
            Pki::open(&config.data_dir.join("pki"))?.store_peer(&config.name, config.address)?;
        }
    };
    let outcome: Result<std::convert::Infallible> = renewing.await;
    let Err(error) = outcome;
    error
}

/// Serves the embedded store's metrics while the cluster scrapes them.
pub fn serve_metrics(components: &mut Supervisor, engine: &Engine, ports: &MetricsPorts) {
    let (port, engine) = (ports.offer(BuiltIn::Store), engine.downgrade());
    let page: Handler = Arc::new(move |path| match engine.upgrade().filter(|_| path == "/metrics") {
        Some(engine) => Answer::metrics(engine.metrics_text()),
        None => Answer::text(404, "404 page not found\n"),
    });

    components.keep_running("store-metrics", move |shutdown| {
        plain::serve(port.listener(None), page.clone(), shutdown).map(Ok)
    });
}

/// Adds what to do about damaged files.
fn with_remedy(error: anyhow::Error, data_dir: &Path) -> anyhow::Error {
    if !etcd::server::is_damage(&error) {
        return error;
    }
    let restore = "restore a snapshot (isopod snapshot list, isopod snapshot restore --force FILE)";
    // The store's own mark of a member may be what is damaged.
    let has_peers = Marker::read(data_dir).ok().flatten().is_some_and(|marker| !marker.peers.is_empty());
    match has_peers || membership::is_member(data_dir) {
        true => anyhow!("{error:#}. {}. Only if no other server is intact, {restore}", life::REJOIN),
        false => anyhow!("{error:#}. To recover, {restore}"),
    }
}

impl Opened {
    /// Completes when the store has stopped for good: it has failed or was emptied, or the other servers have removed this one.
    pub async fn ended(&self) -> anyhow::Error {
        let Some(engine) = &self.engine else {
            return datastore_id::lost(&*self.store, &self.data_dir).await;
        };
        tokio::select! {
            () = self.shutdown.cancelled() => anyhow!("the store's leases are no longer served"),
            () = engine.left() => life::removed(&self.data_dir),
            error = engine.failure() => with_remedy(anyhow!(error).context("the store has stopped"), &self.data_dir),
        }
    }

    /// Closes the store, after transferring leadership to another server.
    pub async fn close(self) {
        let Opened { store, member, engine, work, shutdown, .. } = self;
        drop((store, member, engine));
        shutdown.cancel();
        if tokio::time::timeout(CLOSED_WITHIN, work.wait()).await.is_err() {
            tracing::debug!("the store is still in use");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_with_peers_is_told_to_rejoin_whatever_is_left_of_its_store() {
        let directory = tempfile::tempdir().unwrap();
        let remedy = || with_remedy(storage::Error::Corrupt("x".into()).into(), directory.path()).to_string();
        assert!(!remedy().contains("rejoin"));
        Marker::update(directory.path(), |marker| marker.peers.push("https://a:6443".into())).unwrap();
        assert!(remedy().contains("isopod server rejoin"));
    }
}
