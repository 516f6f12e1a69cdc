//! Several servers: each runs a control plane of its own and a member of one replicated store.
//!
//! The first server starts with `--cluster-init`. Each further one ([`join`]) authenticates with a token, obtains the
//! cluster's keys and store membership from a running server ([`members`]), and is an equal peer from then on.
//! [`life`] has the stages that a server goes through.

pub mod about;
pub mod agreement;
pub mod claims;
pub mod health;
pub mod join;
pub mod life;
pub mod members;
pub mod token;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use etcd::cluster::members::{Record, is_majority};
use etcd::cluster::{QuorumAlive, WeakEngine};
use etcd::rpc::Member;
use etcd::server::{Config, Peering, Prepared, Tls};
use tokio_util::sync::CancellationToken;

use crate::host::data_dir::{Marker, Stage};
use crate::host::output::print_line;
use crate::host::progress;
use crate::pki::Pki;
use crate::settings::{self, PEER_PORT, ServerFlags};

/// A failed leader is replaced after one to two election timeouts, so writes resume within a second.
const HEARTBEAT: Duration = Duration::from_millis(50);
const ELECTION: Duration = Duration::from_millis(400);
/// How often the servers' data is compared.
const COMPARE_EVERY: Duration = Duration::from_secs(3600);
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(200);
/// How soon a change of the members reaches the marker.
const REMEMBER_EVERY: Duration = Duration::from_secs(1);

/// The version prefix of a store that has been replicated.
const REPLICATED: &str = "3 ";

/// The peer URL of the server at `address`.
pub fn peer_url(address: IpAddr) -> String {
    format!("https://{}", SocketAddr::new(address, PEER_PORT))
}

/// The URL of the API server beside the member at `peer_url`, if that listens on the same port as this server's.
fn api_url(flags: &ServerFlags, peer_url: &str) -> Option<String> {
    let address: SocketAddr = peer_url.strip_prefix("https://")?.parse().ok()?;
    Some(settings::url(address.ip(), flags.https_listen_port))
}

/// How `isopod server remove` knows a member: one that has never started has no name.
fn label(record: &Record) -> String {
    if record.started() { record.name.clone() } else { record.peer_urls.join(",") }
}

/// The version of the store in a data directory, if there is one.
pub fn store_version(data_dir: &Path) -> Option<String> {
    std::fs::read_to_string(data_dir.join("etcd/VERSION")).ok().filter(|version| !version.is_empty())
}

/// Whether the store has been replicated, and must therefore be opened as a member.
pub fn is_member(data_dir: &Path) -> bool {
    store_version(data_dir).is_some_and(|version| version.starts_with(REPLICATED))
}

/// Opens this server's member of the replicated store. If it is joining, `initial` lists all members.
pub async fn open(flags: &ServerFlags, pki: &Pki, initial: Vec<(String, String)>) -> Result<Prepared> {
    let address = flags.node_ip()?;
    let name = flags.node_name()?;
    pki.store_peer(&name, address)?;
    let url = peer_url(address);
    let config = Config {
        name,
        sync: flags.durable_writes,
        // A new store gets new IDs: servers of the cluster that it was restored from have the same keys.
        token: rand::random::<u128>().to_string(),
        peer_urls: vec![url.clone()],
        ..Config::alone(flags.data_dir.join("etcd"))
    };
    let tls = Tls {
        certificate: pki.path("etcd-peer.crt"),
        key: pki.path("etcd-peer.key"),
        client_ca: Some(pki.path("etcd-ca.crt")),
    };
    let peering = Peering {
        listen_urls: vec![url],
        listen_always: true,
        tls: Some(tls),
        joining: !initial.is_empty(),
        initial,
        heartbeat: HEARTBEAT,
        election: ELECTION,
        compare: COMPARE_EVERY,
        force_new: flags.cluster_reset,
        history_events_max: etcd::Options::default().history_events_max,
        ..Peering::default()
    };
    let prepared = etcd::server::prepare_member(config, peering).await?;
    let flags = flags.clone();
    let about = move || serde_json::to_value(about::About::this_server(&flags)).unwrap_or_default();
    prepared.member().engine.describe(about);
    Ok(prepared)
}

/// Makes this the cluster's only server, unless the others still answer.
pub async fn reset(flags: &ServerFlags) -> Result<()> {
    ensure!(
        is_member(&flags.data_dir),
        "--cluster-reset: {} does not belong to a multi-server cluster",
        flags.data_dir.display()
    );
    let prepared = match open(flags, &Pki::open(&flags.pki_dir())?, Vec::new()).await {
        Err(error) if error.is::<QuorumAlive>() => bail!(
            "--cluster-reset: {error}. Nothing was changed. Start this server without --cluster-reset, or run isopod server \
             rejoin. To go on with its state alone, stop the others first"
        ),
        prepared => prepared.context("--cluster-reset")?,
    };
    let (member, shutdown) = (prepared.member(), CancellationToken::new());
    let work = tokio::spawn(prepared.run(shutdown.clone()));
    member.engine.linearize().await.context("become the store's leader")?;
    let (revision, left) = (member.engine.current_revision(), member.engine.members().len());
    drop(member);
    shutdown.cancel();
    work.await??;
    ensure!(left == 1, "the store still has {left} members");
    life::was_reset(&flags.data_dir)?;
    print_line!(
        "this server is the only one now, at revision {revision}. Start it without --cluster-reset, then run isopod server \
         rejoin on the others"
    );
    Ok(())
}

/// Waits until this member is a voter of a cluster with a quorum. Fails if it cannot work with the others.
/// `first` runs once there is a quorum, before this server writes to the store.
pub async fn take_seat(
    flags: &ServerFlags,
    member: &Member,
    first: impl Future<Output = Result<()>>,
) -> Result<()> {
    let (engine, id, url) = (&member.engine, member.header.member_id, peer_url(flags.node_ip()?));
    if engine.was_removed(id) {
        return Err(life::removed(&flags.data_dir));
    }
    let own = || engine.members().into_iter().find(|record| record.id == id);
    let is_alone = engine.members().len() == 1;
    let moved_from = own().map(|record| record.peer_urls).filter(|urls| !urls.contains(&url));
    if let Some(old) = moved_from.as_ref().filter(|_| !is_alone) {
        bail!(
            "this server is at {url} now, but the others know it at {}. Give it its old address, or run isopod server rejoin",
            old.join(",")
        );
    }
    let marker = Marker::read(&flags.data_dir)?.unwrap_or_default();
    await_quorum(&marker, member).await?;
    life::check_not_left_alone(&marker, engine.members().len())?;
    first.await?;
    if moved_from.is_some() {
        let request = etcd::api::MemberUpdateRequest { id, peer_urls: vec![url] };
        member.member_update(request).await.context("record this server's address")?;
    }
    if let Some(server) = flags.server.as_ref().filter(|_| is_alone) {
        tracing::warn!(
            server,
            "this server has a store of its own and does not join; isopod server rejoin would replace it"
        );
    }
    agreement::reach(flags, member).await?;
    while own().is_none_or(|record| record.learner) {
        if let Err(status) = member.member_promote(id).await {
            tracing::debug!(why = status.message(), "this server is not a voting member yet");
            tokio::time::sleep(ASK_AGAIN_AFTER).await;
        }
    }
    if engine.is_replicated() {
        progress::step("the store has caught up with the other servers".into());
    }
    remember_peers(flags, &engine.members(), id)?;
    life::settled(&flags.data_dir)
}

/// Fails if waiting cannot help.
async fn await_quorum(marker: &Marker, member: &Member) -> Result<()> {
    let (engine, mut said) = (&member.engine, String::new());
    while engine.linearize().await.is_err() {
        let (members, own) = (engine.members(), member.header.member_id);
        ensure!(
            marker.stage != Some(Stage::Member) || members.iter().any(|record| record.id == own),
            "this server is not among the members that its store names: it was removed, or the store is damaged. {}",
            life::REJOIN
        );
        let strangers = match member.replication.get() {
            Some(replication) => replication.strangers().await,
            None => Vec::new(),
        };
        ensure!(
            strangers.is_empty()
                || is_majority(&members, |id| strangers.iter().all(|record| record.id != id)),
            "another cluster answers in the place of {}: it was restored from a snapshot, or this server's store is \
             damaged. {}",
            strangers.iter().map(label).collect::<Vec<_>>().join(", "),
            life::REJOIN
        );
        // A member that was removed is told so when it asks.
        let answering = engine.answering().await;
        let is_silent =
            |record: &&Record| record.id != member.header.member_id && !answering.contains(&record.id);
        let silent: Vec<String> = engine.members().iter().filter(is_silent).map(label).collect();
        let why = if silent.is_empty() {
            format!("the other servers do not reach this one: open port {PEER_PORT}/tcp between all servers")
        } else {
            format!(
                "waiting for a quorum: no answer from {} on port {PEER_PORT}. If a clock is wrong, set it; if the cluster was \
                 restored, run isopod server rejoin; if those servers are lost for good, isopod server --cluster-reset",
                silent.join(", ")
            )
        };
        if why != said {
            tracing::warn!("{why}");
            said = why;
        }
        tokio::time::sleep(ASK_AGAIN_AFTER).await;
    }
    Ok(())
}

fn remember_peers(flags: &ServerFlags, members: &[Record], own: u64) -> Result<()> {
    let urls = members.iter().filter(|record| record.id != own).flat_map(|record| &record.peer_urls);
    Marker::update(&flags.data_dir, |marker| {
        marker.peers = urls.filter_map(|url| api_url(flags, url)).collect()
    })
}

/// Keeps the marker's list of the other servers current, for as long as the store is open.
pub async fn follow_members(flags: ServerFlags, engine: WeakEngine, own: u64) {
    let mut seen = None;
    loop {
        tokio::time::sleep(REMEMBER_EVERY).await;
        let Some(engine) = engine.upgrade() else { return };
        let version = Some(engine.meta_version_now());
        if std::mem::replace(&mut seen, version) != version
            && let Err(error) = remember_peers(&flags, &engine.members(), own)
        {
            tracing::warn!("could not record the other servers: {error:#}");
        }
    }
}
