//! Member bootstrap: alone, in a new cluster, joining an existing cluster, or restarting.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use storage::Error;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::peers::{self, Peers, Security};
use super::{Begin, Owner};
use crate::Engine;
use crate::access::Access;
use crate::cluster::identity::{Identity, cluster_id};
use crate::members::{self, Record};
use crate::tls::Tls;

/// A member's peer connection settings, inbound and outbound.
#[derive(Clone, Debug)]
pub struct Peering {
    /// URLs to serve other members at, once there are any.
    pub listen_urls: Vec<String>,
    /// Listen there while the member is alone, too.
    pub listen_always: bool,
    /// The peer certificate and, in `client_ca`, the CA that must have signed other members' certificates.
    pub tls: Option<Tls>,
    /// Accept peer certificates without verification.
    pub any_certificate: bool,
    /// The members of a new cluster, or of the one to join, this one included: names and URLs.
    pub initial: Vec<(String, String)>,
    /// Join an existing cluster to which this member was already added.
    pub joining: bool,
    pub heartbeat: Duration,
    pub election: Duration,
    /// Start a single-member cluster from this member's data.
    pub force_new: bool,
    /// Reject membership changes that would endanger the quorum.
    pub strict: bool,
    /// How often the members' data is compared; 0 is never.
    pub compare: Duration,
    /// Events kept for watchers before the store compacts by itself; 0 leaves compaction to clients, as in etcd.
    /// Any other number also turns [`Options::frees_disk`](crate::Options::frees_disk) on.
    pub history_events_max: usize,
    /// See [`Options::patient_prefix`](crate::Options::patient_prefix).
    pub patient_prefix: Option<&'static str>,
    /// Which clients are served.
    pub access: Access,
}

impl Default for Peering {
    fn default() -> Peering {
        Peering {
            listen_urls: Vec::new(),
            listen_always: false,
            tls: None,
            any_certificate: false,
            initial: Vec::new(),
            joining: false,
            heartbeat: Duration::from_millis(100),
            election: Duration::from_secs(1),
            force_new: false,
            strict: true,
            compare: Duration::ZERO,
            history_events_max: 0,
            patient_prefix: None,
            access: Access::default(),
        }
    }
}

/// The retry interval for publishing this member's attributes.
const PUBLISH_AGAIN: Duration = Duration::from_millis(500);

/// A member's identity at start-up, and its cluster, if any.
pub struct Start {
    pub identity: Identity,
    pub cluster: Option<(Owner, Vec<Record>)>,
}

impl Start {
    /// Determines the identity from the stored data or, for a new member, from its configuration and its peers.
    pub async fn plan(given: Identity, token: &str, config: &Peering, engine: &Engine) -> Result<Start> {
        let mut records = engine.members();
        if let Some(owner) = engine.owner() {
            let identity = Identity { member_id: owner.member, cluster_id: owner.cluster, ..given };
            if config.force_new {
                ensure!(!records.is_empty(), "this member never received the cluster's state");
                check_quorum_is_lost(owner, &records, &security(config)?).await?;
            }
            if records.is_empty() && config.initial.is_empty() {
                bail!(Error::Corrupt("the log ends before it names a member".into()));
            }
            if records.is_empty() {
                // The join was interrupted before the state arrived, and with it the others' addresses.
                records = ask_initial(config, &identity.name).await?.1;
            }
            return Ok(Start { identity, cluster: Some((owner, records)) });
        }
        if records.iter().any(|record| record.id == 0) {
            // A store that was once restored may have a record of member 0.
            let _ = engine.meta_write(None, members::removal(0)).await?;
            records = engine.members();
        }
        let here = |member: u64, records: Vec<Record>, cluster: u64| Start {
            identity: Identity { member_id: member, cluster_id: cluster, ..given.clone() },
            cluster: Some((Owner { member, cluster }, records)),
        };
        if records.len() > 1 {
            // The first start was interrupted after writing the member records, before replication began.
            let cluster = cluster_id(records.iter().map(|record| record.id));
            return Ok(here(given.member_id, records, cluster));
        }
        let used = !records.is_empty() || engine.applied_index() > 0;
        if used || (config.initial.len() <= 1 && !config.joining) {
            let identity = match Identity::read(engine) {
                Some(there) => Identity { name: given.name, client_urls: given.client_urls, ..there },
                None => given,
            };
            return Ok(Start { identity, cluster: None });
        }
        let security = security(config)?;
        let others = || config.initial.iter().filter(|(name, _)| *name != given.name).map(|(_, url)| url);
        if config.joining {
            let (cluster, records) = ask_initial(config, &given.name).await?;
            let member = own(&given, config, &records)?;
            return Ok(here(member, records, cluster));
        }
        let records = initial_records(&config.initial, token);
        let cluster = cluster_id(records.iter().map(|record| record.id));
        let requested =
            futures::future::join_all(others().map(|url| peers::ask_members(url, &security))).await;
        for (other, there) in requested.into_iter().flatten() {
            // A member that has lost its log must not vote under its old identity.
            ensure!(
                other == cluster,
                "--initial-cluster-state new: the others have already been bootstrapped, as cluster {other:x}; join them \
                 with --initial-cluster-state existing after `member add`"
            );
            let own = |r: &&Record| r.id == given.member_id || r.peer_urls == given.peer_urls;
            let known = there.iter().find(own).is_some_and(|r| !r.client_urls.is_empty());
            ensure!(!known, "member {:x} has already been bootstrapped", given.member_id);
        }
        let mut first: members::Changes = records.iter().map(Record::change).collect();
        first.push(crate::auth::first_revision());
        let _ = engine.meta_write(None, first).await?;
        Ok(here(given.member_id, records, cluster))
    }
}

/// The cluster's ID and members, from the first of the initial members that answers.
async fn ask_initial(config: &Peering, own_name: &str) -> Result<(u64, Vec<Record>)> {
    let security = security(config)?;
    let mut failure = anyhow::anyhow!("--initial-cluster names no other member");
    for (_, url) in config.initial.iter().filter(|(name, _)| name != own_name) {
        match peers::ask_members(url, &security).await {
            Ok(answer) => return Ok(answer),
            Err(error) => failure = error.context(format!("ask {url}")),
        }
    }
    Err(failure.context("could not get the cluster's members from any of them"))
}

/// Why a member may not continue alone: these members, by name, still answer.
#[derive(Debug)]
pub struct QuorumAlive(pub Vec<String>);

impl std::fmt::Display for QuorumAlive {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the cluster has not lost its quorum, because these members answer: {}", self.0.join(", "))
    }
}

impl std::error::Error for QuorumAlive {}

/// Fails with [`QuorumAlive`] if the members that answer are a majority, with or without this one. Their lists of
/// members count, because this member's may be outdated.
async fn check_quorum_is_lost(owner: Owner, known: &[Record], security: &Security) -> Result<()> {
    let (mut asked, mut next) = (vec![owner.member], known.to_vec());
    let mut answers: Vec<(Record, Vec<Record>)> = Vec::new();
    while let Some(record) = next.pop() {
        if asked.contains(&record.id) {
            continue;
        }
        asked.push(record.id);
        for url in &record.peer_urls {
            if let Ok((cluster, theirs)) = peers::ask_members(url, security).await
                && cluster == owner.cluster
            {
                next.extend(theirs.clone());
                answers.push((record.clone(), theirs));
                break;
            }
        }
    }
    let present = |id| id == owner.member || answers.iter().any(|(record, _)| record.id == id);
    if answers.iter().any(|(_, theirs)| members::is_majority(theirs, present)) {
        let mut names: Vec<String> = answers.into_iter().map(|(record, _)| record.name).collect();
        names.sort();
        bail!(QuorumAlive(names));
    }
    Ok(())
}

/// The records that each member of a new cluster begins with.
pub fn initial_records(initial: &[(String, String)], token: &str) -> Vec<Record> {
    let mut names: Vec<&String> = initial.iter().map(|(name, _)| name).collect();
    names.sort();
    names.dedup();
    let mut records: Vec<Record> = names
        .into_iter()
        .map(|name| {
            let urls = initial.iter().filter(|(n, _)| n == name).map(|(_, url)| url.clone()).collect();
            let Identity { member_id, peer_urls, .. } = Identity::new(name, token, urls, Vec::new());
            Record { id: member_id, name: name.clone(), peer_urls, ..Record::default() }
        })
        .collect();
    records.sort_unstable_by_key(|record| record.id);
    records
}

/// The id that the cluster has given this member.
fn own(given: &Identity, config: &Peering, records: &[Record]) -> Result<u64> {
    let names: std::collections::BTreeSet<&String> = config.initial.iter().map(|(name, _)| name).collect();
    ensure!(names.len() == records.len(), "error validating peerURLs: member count is unequal");
    let mut urls = given.peer_urls.clone();
    urls.sort();
    let same = |record: &&Record| {
        let mut theirs = record.peer_urls.clone();
        theirs.sort();
        theirs == urls
    };
    match records.iter().find(same) {
        Some(record) if !record.client_urls.is_empty() => {
            bail!("member {:x} has already been bootstrapped; remove it and add it again", record.id)
        }
        Some(record) => Ok(record.id),
        None => {
            bail!("error validating peerURLs: unmatched member while checking PeerURLs {}", urls.join(","))
        }
    }
}

fn security(config: &Peering) -> Result<Security> {
    let Some(tls) = &config.tls else { return Ok(Security::default()) };
    ensure!(
        tls.client_ca.is_some() || config.any_certificate,
        "--peer-cert-file needs --peer-trusted-ca-file: other members' certificates could not be checked"
    );
    let (server, client) = crate::tls::peer_configs(tls, config.any_certificate)?;
    Ok(Security { server: Some(Arc::new(server).into()), client: Some(Arc::new(client).into()) })
}

/// Turns an engine into a member of a cluster, now or when the first other member is added.
pub struct Replication {
    config: Peering,
    engine: Engine,
    listeners: Mutex<Vec<(TcpListener, bool)>>,
    peers: Mutex<Option<Arc<Peers>>>,
    tasks: TaskTracker,
    shutdown: CancellationToken,
}

impl Replication {
    pub async fn new(config: Peering, engine: Engine, listen: bool) -> Result<Replication> {
        let replication = Replication {
            engine,
            listeners: Mutex::default(),
            peers: Mutex::default(),
            tasks: TaskTracker::new(),
            shutdown: CancellationToken::new(),
            config,
        };
        if listen || replication.config.listen_always {
            match replication.listen().await {
                Err(error) if !listen => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "failed to listen for etcd peers; no other server can join until this is fixed"
                    );
                }
                listening => listening?,
            }
        }
        Ok(replication)
    }

    async fn listen(&self) -> Result<()> {
        let mut listeners = Vec::new();
        if !self.listeners.lock().is_empty() {
            return Ok(());
        }
        ensure!(!self.config.listen_urls.is_empty(), "no peer URL to listen on");
        for url in &self.config.listen_urls {
            let (scheme, authority) =
                url.split_once("://").with_context(|| format!("{url}: expected http://HOST:PORT"))?;
            let encrypted = scheme == "https";
            ensure!(
                !encrypted || self.config.tls.is_some(),
                "{url} needs --peer-cert-file and --peer-key-file"
            );
            let listener =
                crate::listener::listen(authority).await.with_context(|| format!("listen on {url}"))?;
            listeners.push((listener, encrypted));
        }
        *self.listeners.lock() = listeners;
        Ok(())
    }

    pub fn compare(&self) -> Duration {
        self.config.compare
    }

    pub fn election(&self) -> Duration {
        self.config.election
    }

    pub fn strict(&self) -> bool {
        self.config.strict
    }

    /// The members at whose addresses another cluster answers.
    pub async fn strangers(&self) -> Vec<Record> {
        let owner = self.peers.lock().as_ref().map(|peers| peers.owner());
        let (Some(owner), Ok(security)) = (owner, security(&self.config)) else {
            return Vec::new();
        };
        let mut strangers = Vec::new();
        for record in self.engine.members().into_iter().filter(|record| record.id != owner.member) {
            let Some(url) = record.peer_urls.first() else { continue };
            if peers::ask_members(url, &security).await.is_ok_and(|(cluster, _)| cluster != owner.cluster) {
                strangers.push(record);
            }
        }
        strangers
    }

    /// Makes the engine a member of the cluster whose members are `known`, and announces it to the others.
    pub async fn begin(&self, owner: Owner, known: &[Record], identity: &Identity) -> Result<()> {
        if self.engine.is_replicated() {
            return Ok(());
        }
        self.listen().await?;
        let peers = Peers::new(owner, security(&self.config)?, known);
        *self.peers.lock() = Some(peers.clone());
        let Peering { heartbeat, election, force_new, strict, .. } = self.config;
        let heartbeat = heartbeat.max(Duration::from_millis(1));
        let begin = Begin {
            owner,
            network: peers.clone(),
            tick: heartbeat,
            election_ticks: (election.as_millis() / heartbeat.as_millis()) as usize,
            seed: rand::random(),
            force_new,
            strict,
        };
        self.engine.replicate(begin).await?;
        peers.serve(&self.engine, std::mem::take(&mut *self.listeners.lock()));
        let (engine, shutdown) = (self.engine.downgrade(), self.shutdown.clone());
        self.tasks.spawn(async move {
            let mut interval = tokio::time::interval(heartbeat);
            // Time during which the process was suspended must not count toward the election timeout.
            interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            loop {
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    _ = interval.tick() => {}
                }
                let Some(engine) = engine.upgrade() else { return };
                engine.tick();
            }
        });
        let measuring = self.engine.downgrade().measure_round_trips();
        self.tasks.spawn(self.shutdown.clone().run_until_cancelled_owned(measuring));
        self.publish(owner.member, identity);
        Ok(())
    }

    /// Writes this member's name and client URLs into its record, once the cluster accepts writes.
    fn publish(&self, member: u64, identity: &Identity) {
        let (engine, shutdown) = (self.engine.downgrade(), self.shutdown.clone());
        let identity = identity.clone();
        self.tasks.spawn(async move {
            loop {
                let Some(engine) = engine.upgrade() else { return };
                let publishing = publish(&engine, member, &identity);
                let published = tokio::select! {
                    () = shutdown.cancelled() => return,
                    published = publishing => published,
                };
                match published {
                    Ok(true) => return,
                    Ok(false) => {}
                    Err(error) => tracing::debug!(%error, "could not publish this member yet"),
                }
                drop(engine);
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    () = tokio::time::sleep(PUBLISH_AGAIN) => {}
                }
            }
        });
    }

    /// Stops connections and tasks, so that the engine can close.
    pub async fn stop(&self) {
        self.shutdown.cancel();
        let peers = self.peers.lock().take();
        if let Some(peers) = peers {
            peers.stop().await;
        }
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// Returns whether the record is up to date.
async fn publish(engine: &Engine, member: u64, identity: &Identity) -> Result<bool, Error> {
    engine.linearize().await?;
    let version = engine.meta_version();
    let Some(record) = engine.members().into_iter().find(|record| record.id == member) else {
        return Ok(false);
    };
    let Identity { name, client_urls, peer_urls, .. } = identity.clone();
    // A member that continued alone after its removal has no URLs on record.
    let peer_urls = if record.peer_urls.is_empty() { peer_urls } else { record.peer_urls.clone() };
    let changed = Record { name, client_urls, peer_urls, ..record.clone() };
    if changed == record {
        return Ok(true);
    }
    // Conditional, so as not to overwrite a concurrent change; checked again afterwards in case another write won.
    let _ = engine.meta_write(Some(version), vec![changed.change()]).await?;
    Ok(false)
}
